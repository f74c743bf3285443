"""A packaged architecture on work that others share: the same data, model, devices and network for each."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec import structs

from rolecall.app import importing
from rolecall.app.conversion import app_of, read, tree_of
from rolecall.app.spec import App, ElementSpec, RoleSpec
from rolecall.app.values import Substitution, overridden
from rolecall.architectures import CATALOGUE
from rolecall.architectures.base import Tester
from rolecall.architectures.base.workloads import model_element
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError, nearest
from rolecall.learn import load, partition

MODELS = {
    "mlp": "rolecall.learn.models:MLP",
    "lenet5": "rolecall.learn.models:LeNet5",
    "cnn": "rolecall.learn.models:CNN",
}
"""Classes of models by name; each takes the data set as an option."""

ENDLESS = 1_000_000
"""Rounds of a run that its budget ends."""


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """The work that all architectures of a comparison share; a client reads its data once a round.

    `model` is a name in `MODELS`, or that of a class or function, `module:Class`, as builders take it.
    """

    dataset: str
    model: str
    clients: int
    partition: str
    device: str | None = None
    network: str | None = None
    lr: float = 0.1
    batch_size: int = 32


def packaged(name: str, *, nodes: int | None = None, where: str = "packaged", what: str = "architecture") -> App:
    """Return the application with which an architecture learns the digits, on so many nodes that hold data (10).

    It is what the builder makes, with parameters for its options. Raises `ConfigError` where there is no such `what`.
    """
    if name not in CATALOGUE:
        hint = f"{nearest(name, CATALOGUE).strip()} There are: {', '.join(CATALOGUE)}".strip()
        raise ConfigError(where, f"there is no {what} {name!r}", hint=hint)
    demo, data = CATALOGUE[name], {"dataset": "digits", "partition": "dirichlet(0.1)"}
    fixed = {key: nodes if nodes and key in ("clients", "nodes") else value for key, value in demo.fixed.items()}
    model = ElementSpec(MODELS["mlp"], options={"hidden": 64, "dataset": data["dataset"]})
    build = importing.find(f"rolecall.architectures.{demo.module}:app")
    app: App = build(model, data["dataset"], partition=data["partition"], **demo.parameters, **fixed)
    app = app_of(Substitution(app.parameters, app.source).of(tree_of(app), ()), app.source)  # a demo has its own
    known = {key: (value, f"${{{key}}}") for key, value in demo.parameters.items()}
    known |= {key: (value, f"${{data.{key}}}") for key, value in data.items()}

    def referring(options: Mapping[str, Any]) -> dict[str, Any]:
        """Return options that refer to the parameters that they came from."""
        found = {key: text for key, (value, text) in known.items() if key in options and options[key] == value}
        return {**options, **found}

    def role(spec: RoleSpec) -> RoleSpec:
        elements = {slot: structs.replace(e, options=referring(e.options)) for slot, e in spec.elements.items()}
        return structs.replace(spec, options=referring(spec.options), elements=elements)

    roles = {key: {name: role(spec) for name, spec in of.items()} for key, of in app.roles.items()}
    return structs.replace(app, parameters={**demo.parameters, "data": data}, roles=roles)


def total_samples(work: Workload) -> int:
    """Return how many samples all clients hold; raise `ConfigError` for an impossible partition."""
    return sum(map(len, partition(work.partition, load(work.dataset).y, work.clients)))


def model_for(dataset: str) -> str:
    """Return the default model for a data set: `cnn`, or `mlp` for data that is no images."""
    try:
        importing.find(MODELS["cnn"])(dataset=dataset)
    except ConfigError:
        return "mlp"
    return "cnn"


def application(name: str, work: Workload, overrides: Sequence[str] = ()) -> App:
    """Return the application of an architecture for a workload, not expanded, without an end and without testers.

    `overrides` (`KEY=VALUE`) set parameters of the application, or options of its roles. Raises `ConfigError` for an
    unknown architecture, model or key.
    """
    app = packaged(name, nodes=work.clients, where="rolecall compare")
    app = _with_settings(app, _shared_settings(name, app, work))
    for text in overrides:
        key, equals, value = text.partition("=")
        if not equals or not key:
            raise ConfigError(f"--set {text}", f"found {text!r}, expected KEY=VALUE")
        if key.partition(".")[0] in app.parameters:
            app = structs.replace(app, parameters=overridden(app.parameters, [text]))
            continue
        if key not in _options(app):
            known = [*app.parameters, *_options(app)]
            hint = f"{nearest(key, known).strip()} There are: {', '.join(dict.fromkeys(known))}".strip()
            raise ConfigError(f"--set {text}", f"{name} has no parameter or option {key!r}", hint=hint)
        app = _with_settings(app, {key: read(value, f"--set {text}").tree})
    nodes = {key: structs.replace(node, device=work.device, network=work.network) for key, node in app.nodes.items()}
    roles = {key: {role: _adapted(spec, work) for role, spec in of.items()} for key, of in app.roles.items()}
    return structs.replace(app, nodes=nodes, roles=roles)


def accepts(name: str, key: str) -> bool:
    """Return whether an architecture has a parameter or an option of that name."""
    return _accepts(packaged(name), key)


def _shared_settings(name: str, app: App, work: Workload) -> dict[str, Any]:
    """Return the settings that all architectures share, as far as the application has them."""
    settings: dict[str, Any] = {
        "rounds": ENDLESS,
        "epochs": 1,
        "fraction": 0.4,
        "batch_size": work.batch_size,
        "lr": work.lr,
        "data": {"dataset": work.dataset, "partition": work.partition},
    }
    if name == "gossip":  # one pass over the data, like a round of the other architectures
        settings |= {"local_steps": math.ceil(total_samples(work) / work.clients / work.batch_size), "test_every": 1}
    return {key: value for key, value in settings.items() if _accepts(app, key)}


def _accepts(app: App, key: str) -> bool:
    return key.partition(".")[0] in app.parameters or key in _options(app)


def _options(app: App) -> set[str]:
    return {option for of in app.roles.values() for spec in of.values() for option in _options_of(spec)}


def _options_of(spec: RoleSpec) -> list[str]:
    found = importing.find(spec.class_)
    return [name for name in signature_of(found).parameters if name != "self"]


def _with_settings(app: App, settings: Mapping[str, Any]) -> App:
    """Return the application with each setting as a parameter, if it has one of that name, or as an option of roles."""
    parameters, roles = dict(app.parameters), {key: dict(of) for key, of in app.roles.items()}
    for key, value in settings.items():
        if key in parameters:
            parameters[key] = value
            continue
        for of in roles.values():
            for role, spec in of.items():
                if key in _options_of(spec):
                    of[role] = structs.replace(spec, options={**spec.options, key: value})
    return structs.replace(app, parameters=parameters, roles=roles)


def _adapted(spec: RoleSpec, work: Workload) -> RoleSpec:
    """Return a role with the model of the workload, and without its tester."""
    extensions = [each for each in spec.extensions if each is not Tester]
    elements = dict(spec.elements)
    if len(extensions) < len(spec.extensions):
        elements.pop("test_data", None)
    if "model" in elements:
        elements["model"] = model_of(work)
    return structs.replace(spec, extensions=extensions, elements=elements)


def model_of(work: Workload) -> ElementSpec:
    """Return the element for the model of a workload; raise `ConfigError` if there is none of that name.

    Modules of the user's are looked up in the current directory.
    """
    if ":" in work.model:
        return model_element(importing.load(work.model, f"--model {work.model}", [str(Path.cwd())]))
    if work.model not in MODELS:
        hint = f"{nearest(work.model, MODELS).strip()} There are: {', '.join(MODELS)}, or module:Class".strip()
        raise ConfigError(f"--model {work.model}", f"there is no model {work.model!r}", hint=hint)
    return ElementSpec(importing.find(MODELS[work.model]), options={"dataset": work.dataset})
