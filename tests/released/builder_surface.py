"""The keywords, defaults, parameters and roles of the builders, and the constructors of their roles.

`python -m tests.released.builder_surface` records them with the code on `PYTHONPATH`. Keywords are found by building,
since a signature does not show what `**options` takes.
"""

from __future__ import annotations

import inspect
import json
import logging
import pkgutil
from importlib import import_module

import rolecall as rc
from rolecall import architectures
from rolecall.app import importing
from rolecall.core.ids import natural_key
from rolecall.errors import ConfigError
from rolecall.learn import MLP

from .builder_results import read, write

# fmt: off
OTHER_VALUES = {
    "rounds": 7, "lr": 0.07, "epochs": 2, "local_steps": 3, "batch_size": 8, "clients": 8, "nodes": 8, "seed": 3,
    "fraction": 0.5, "test": "digits", "test_every": 2, "partition": "shards(2)", "devices": "edge", "network": "lte",
    "server_network": "lte", "quorum": 0.8, "deadline_s": 9.0, "min_clients": 2, "min_clients_wait_s": 1.0,
    "early_stopping": 2, "upload": "half", "download": "half", "codec": "half", "sharing": "topk(0.3)",
    "secure": "secagg", "privacy": "central(1.0)", "rule": {"call": "rolecall.learn:Median"},
    "optimizer": {"call": "rolecall.learn:FedAdam"}, "topology": "complete", "kind": "tree", "mode": "local",
    "discount": "hinge", "organize_every": 2, "period_s": 0.5, "listen_s": 0.5, "budget_s": 0.5, "max_staleness": 4,
    "concurrency": 4, "shard_size": 50, "alpha": 0.05, "smoothing": 0.5, "size": 2, "halve_at": [3], "clusters": [3],
    "data_server": False, "bandwidths": [1.0] * 10, "helpers": [1.0], "weights": "metropolis",
}
"""A value other than the default, for the keywords whose default does not suggest one."""
# fmt: on


def decode(value):
    if isinstance(value, dict):
        return importing.find(value["call"])() if "call" in value else importing.find(value["class"])
    return tuple(value) if isinstance(value, list) else value


def encode(value):
    return {"class": importing.reference(value)} if isinstance(value, type) else json.loads(json.dumps(value))


def build(module, **options):
    builder = import_module(f"rolecall.architectures.{module}").app
    return builder(MLP, "digits", **{name: decode(value) for name, value in options.items()})


def try_build(module, **options):
    try:
        app = build(module, **options)
        rc.expand(app)
    except TypeError, ConfigError:
        return None
    return app


def describe(app):
    """Return what an application runs, for comparison with another one of the same code."""
    expanded = rc.expand(app, seed=app.seed or 0)
    return expanded.roles, expanded.nodes, expanded.relationships, app.seed


def list_roles(app):
    return sorted((f"{node}/{name}" for node, roles in rc.expand(app).roles.items() for name in roles), key=natural_key)


def get_parameters(app):
    return json.loads(json.dumps(app.parameters))


def list_other_values(plain, name, default):
    if name in ("trainer", "aggregator", "selector"):  # the builder's own role, given explicitly
        for specs in rc.expand(plain).roles.values():
            kinds = ("trainer", "worker") if name == "trainer" else (name,)
            yield from ({"class": specs[kind].class_} for kind in kinds if kind in specs)
    if name in OTHER_VALUES:
        yield OTHER_VALUES[name]
    if isinstance(default, bool):
        yield not default
    elif isinstance(default, int | float):
        yield default + 1 if isinstance(default, int) else default / 2
    elif isinstance(default, list):
        yield [each + 1 for each in default]


def record_keyword(module, plain, name, defaults):
    """Return the value that equals leaving a keyword out, another that is accepted, and the parameters that it sets."""
    entry, expected = {}, describe(plain)
    for value in defaults:
        if (app := try_build(module, **{name: value})) and describe(app) == expected:
            entry["default"] = value
            break
    for value in list_other_values(plain, name, entry.get("default")):
        if app := try_build(module, **{name: value}):
            before = get_parameters(plain)
            changed = {key: new for key, new in get_parameters(app).items() if key not in before or before[key] != new}
            return entry | {"other": value, "sets": changed, "has_effect": describe(app) != expected}
    return entry


def record_builders():
    modules = dict.fromkeys(demo.module for demo in architectures.CATALOGUE.values())
    signatures = {name: inspect.signature(import_module(f"rolecall.architectures.{name}").app) for name in modules}
    declared = {
        module: {p.name: encode(p.default) for p in signature.parameters.values() if p.default is not p.empty}
        for module, signature in signatures.items()
    }
    names = sorted({name for defaults in declared.values() for name in defaults})
    for module in modules:
        plain = build(module)
        parameters = get_parameters(plain)
        yield module, {"name": plain.name, "parameters": parameters, "roles": " ".join(list_roles(plain))}
        for name in names:
            sources = declared[module], parameters, declared["fedavg"]
            if entry := record_keyword(module, plain, name, [*(d[name] for d in sources if name in d), None]):
                yield f"{module}({name}=)", entry


def describe_constructor(role):
    """Return the parameters as `name` or `name=default`, with `*` before those that are keyword-only."""
    found = []
    for p in inspect.signature(role).parameters.values():
        if p.kind is p.KEYWORD_ONLY and "*" not in found:
            found.append("*")
        if p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL):
            found.append(p.name if p.default is p.empty else f"{p.name}={p.default!r}")
    return found


def record_constructors():
    """Yield the roles that a module exports, and those that applications name."""
    modules = [f"rolecall.architectures.{found.name}" for found in pkgutil.iter_modules(architectures.__path__)]
    exported = [f"{module}:{name}" for module in modules for name in getattr(import_module(module), "__all__", ())]
    seen = set()
    for path in *sorted(exported, key=lambda path: ".base:" not in path), *read("paths"):
        role = importing.find(path)
        if isinstance(role, type) and issubclass(role, rc.Role) and role not in seen:
            seen.add(role)
            yield path, describe_constructor(role)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    write("keywords", dict(record_builders()))
    write("constructors", dict(record_constructors()))
