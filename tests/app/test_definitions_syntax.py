"""The comparison of a program's values with those of its workers, for what newer releases of Python have added."""

import importlib
import sys
from types import MappingProxyType

import pytest

import rolecall as rc
from rolecall.app.definitions import hash_definitions, list_differences

needs_3_15 = pytest.mark.skipif(sys.version_info < (3, 15), reason="Python 3.15 adds it")


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that imports a program anew, as a worker does."""
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "own_settings.py").write_text("LR, STEPS = 0.1, 3\n")

    def forget():
        for name in "own_program", "own_settings":
            sys.modules.pop(name, None)

    def load(source):
        forget()
        if not (file := tmp_path / "own_program.py").exists():
            file.write_text(source)
        importlib.invalidate_caches()
        return importlib.import_module("own_program")

    yield load
    forget()


def compare(load, source, change):
    change(load(source))
    expected = hash_definitions({"roles": {"a": {"trainer": {"class": "own_program:Trainer"}}}})
    assert expected
    load(source)
    return list_differences(expected)


def test_the_annotations_of_a_class_are_no_difference(load):
    source = "class Trainer:\n    lr: float = 0.1\n"
    assert compare(load, source, lambda program: setattr(program.Trainer, "_cache", {"a": 1})) == []


LAZY = """
lazy import own_settings
lazy from own_settings import STEPS

class Trainer:
    def train(self):
        return own_settings.LR * STEPS
"""


@needs_3_15
def test_a_lazy_import_is_compared_by_its_value(load):
    assert compare(load, LAZY, lambda program: program.Trainer().train()) == []
    assert compare(load, LAZY, lambda program: setattr(program.own_settings, "LR", 5.0)) == ["own_settings:LR"]


@needs_3_15
def test_a_frozendict_is_compared_by_its_items(load):
    source = "CONFIG = frozendict(lr=0.1)\nclass Trainer:\n    def train(self):\n        return CONFIG\n"
    found = compare(load, source, lambda program: setattr(program, "CONFIG", program.CONFIG | {"lr": 5.0}))
    assert found == ["own_program:CONFIG"]


@needs_3_15
def test_a_write_behind_a_lazy_import_is_found(load, tmp_path):
    from rolecall.learn.pytorch.shared_state import find_shared_state

    (tmp_path / "own_settings.py").write_text("SEEN = {}\ndef note():\n    SEEN[1] = 1\n")
    program = load("lazy from own_settings import note\ndef train():\n    note()\n")
    assert "writes to `SEEN`" in find_shared_state(program.train)


class Logging(rc.Role):
    lr: float = rc.option(0.1, "the rate")

    async def main(self):
        self.log(lr=self.lr)


def test_options_may_be_any_mapping():
    roles = {"a": {"role": rc.RoleSpec(Logging, MappingProxyType({"lr": 0.5}))}}
    assert rc.run_sync(rc.App(name="frozen", nodes={"a": rc.NodeSpec()}, roles=roles)).last("lr") == 0.5
