"""Every name, parameter and flag of each release still exists. `record.py` writes the lists."""

from __future__ import annotations

import enum
import functools
import importlib
import inspect
import json
import typing
from pathlib import Path

import pytest
import typer

from rolecall.cli import app

HERE = Path(__file__).parent
RELEASES = sorted(path.parent.name for path in HERE.glob("*/surface.txt"))

ON_INSTANCES = {"rolecall.architectures.fedavg:ClientTester.trainers"}
"""Attributes that the class itself lacks, since they would hide those of the role that it extends."""

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")


def find(path):
    module, _, name = path.partition(":")
    package = importlib.import_module(module)
    if "." not in name and not hasattr(package, name):
        return importlib.import_module(f"{module}.{name}")
    return functools.reduce(getattr, name.split("."), package)


def missing_parameters(value, wanted):
    if isinstance(value, enum.EnumType):  # the recorded signature is Python's own
        return []
    value = getattr(getattr(value, "channel", None), "handler", value)
    parameters = inspect.signature(value).parameters
    rest = next((name for name, parameter in parameters.items() if parameter.kind is parameter.VAR_KEYWORD), None)
    if rest is not None:
        if not str(parameters[rest].annotation).startswith("Unpack["):
            return []
        [options] = typing.get_args(typing.get_type_hints(value)[rest])
        parameters = {**parameters, **options.__annotations__}
    return [name for name in wanted if name not in parameters]


def test_all_releases_are_recorded():
    assert {"c2b6e31", "ccf39ca", "b932679"} <= set(RELEASES)


@pytest.mark.parametrize("release", RELEASES)
def test_names_and_parameters_exist(release):
    missing = []
    for line in (HERE / release / "surface.txt").read_text().splitlines():
        path, *parameters = line.split()
        try:
            value = find(path)
        except ImportError, AttributeError:
            missing.append(path)
            continue
        missing += [f"{path}({name}=)" for name in parameters and missing_parameters(value, parameters)]
    assert set(missing) <= ON_INSTANCES


@pytest.mark.parametrize("release", RELEASES)
def test_commands_and_flags_exist(release):
    root = typer.main.get_command(app)
    for words, flags in json.loads((HERE / release / "flags.json").read_text()).items():
        command = functools.reduce(lambda group, word: group.commands[word], words.split(), root)
        assert set(flags.split()) <= {flag for parameter in command.params for flag in parameter.opts}, words
