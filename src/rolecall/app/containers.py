"""The key `containers` of an application: its overrides, its checks, and the settings that apply to each node."""

from __future__ import annotations

import math
import posixpath
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from msgspec import structs

from rolecall.app.conversion import app_of, is_quoted, read_value, shown, tree_of
from rolecall.app.spec import App, Containers, KeyPath, PodSettings, SourceMap, with_fields
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.ids import matches

RESOURCE_NAMES: Final = {"memory_mb": "memory", "cpus": "cpu", "gpus": "nvidia.com/gpu"}
_MINIMUM: Final = {"memory_mb": 6, "cpus": 0.01, "gpus": 0, "start_timeout_s": 1}
_NAME: Final = r"[a-z0-9](?:[a-z0-9.-]{0,251}[a-z0-9])?"
_CLAIM: Final = re.compile(rf"({_NAME})(?:/([^:]+))?:(/[^:]*)(?::(ro|rw))?")
_TEXT_KEYS: Final = ("image", "user", "namespace", "context", "runs_claim")
_TEXT_MAPPINGS: Final = ("env", "node_selector", "labels", "annotations", "requests", "limits")
"""Mappings of text, whose keys may contain dots."""


class Claim(NamedTuple):
    """A mounted volume claim, or a subdirectory of one."""

    name: str
    subdirectory: str
    target: str
    is_read_only: bool


def parse_claim(text: str) -> Claim | None:
    """Return the parts of `name[/subdirectory]:/target[:rw]`, or None if it is malformed."""
    found = _CLAIM.fullmatch(text)
    return Claim(found[1], found[2] or "", posixpath.normpath(found[3]), found[4] != "rw") if found else None


def patterns_of(spec: Containers, node: str) -> tuple[str, ...]:
    """Return the keys of `containers.nodes` that match a node. Only nodes with the same keys can share a pod."""
    return tuple(pattern for pattern in spec.nodes if matches(pattern, node))


def settings_for(spec: Containers, node: str) -> Containers:
    """Return the settings of a node: the common ones, changed by each matching pattern in turn."""
    for pattern in patterns_of(spec, node):
        spec = apply_settings(spec, spec.nodes[pattern])
    return spec


def apply_settings(spec: Containers, own: PodSettings) -> Containers:
    """Return settings with those of some pods applied: `env`, `resources` and `pod_template` merge, others replace."""
    changes = {key: value for key, value in structs.asdict(own).items() if value is not None}
    replaced = {name for key, name in RESOURCE_NAMES.items() if key in changes}
    inherited = {
        kind: {name: amount for name, amount in amounts.items() if name not in replaced}
        for kind, amounts in spec.resources.items()
    }
    for key, below in (("env", spec.env), ("resources", inherited), ("pod_template", spec.pod_template)):
        changes[key] = merge_manifests(below, changes.get(key, {}))
    return structs.replace(spec, **changes)


def merge_manifests(below: Any, above: Any, key: str = "") -> Any:
    """Merge parts of Kubernetes objects: mappings by key, and lists by name where their items have one."""
    if isinstance(below, Mapping) and isinstance(above, Mapping):
        return {**below, **{name: merge_manifests(below.get(name), item, name) for name, item in above.items()}}
    if not isinstance(below, list) or not isinstance(above, list):
        return above
    if key == "tolerations":
        return [*below, *above]
    identity = "mountPath" if key == "volumeMounts" else "name"
    if not all(isinstance(item, dict) and isinstance(item.get(identity), str) for item in (*below, *above)):
        return above
    items = {item[identity]: item for item in below}
    for item in above:
        old = items.get(item[identity], {})
        # A volume or a variable has exactly one source, so another kind of source replaces it.
        is_replaced = key in ("volumes", "env") and old.keys() != item.keys()
        items[item[identity]] = item if is_replaced else merge_manifests(old, item)
    return list(items.values())


def override_containers(app: App, override: str) -> App:
    """Apply an override such as `containers.conductor.cpus=2`. The value `null` removes a setting."""
    name, equals, text = (part.strip() for part in override.partition("="))
    where, path = f"--set {override}", name.split(".")
    if not equals:
        raise ConfigError(where, f"found {override!r}, expected NAME=VALUE")
    is_text = path[-1] in _TEXT_KEYS
    if start := next((index for index, key in enumerate(path[:-1], 1) if key in _TEXT_MAPPINGS), None):
        path, is_text = [*path[:start], ".".join(path[start:])], True
    value = text if is_text and text != "null" and not is_quoted(text) else read_value(text, where)
    level = tree = {"name": app.name, "containers": tree_of(app.containers)}
    for key in path[:-1]:
        if not isinstance(level := level.setdefault(key, {}), dict):
            raise ConfigError(where, f"{key} is {shown(level)}, which has no keys", hint="Set it as a whole")
    if value is None and (path[-1] in level or path[-1] in Containers.__struct_fields__):
        level.pop(path[-1], None)
    else:
        level[path[-1]] = value
    return with_fields(app, containers=app_of(tree, SourceMap(where)).containers)


def list_sections(spec: Containers) -> Iterator[tuple[KeyPath, Containers | PodSettings]]:
    """Yield the common settings, the conductor's and those of each pattern, with their key paths."""
    yield ("containers",), spec
    yield ("containers", "conductor"), spec.conductor
    for pattern, own in spec.nodes.items():
        yield ("containers", "nodes", pattern), own


def check_containers(app: App) -> None:
    """Raise `ConfigError` for settings that are wrong on every engine."""
    spec, error = app.containers, app.source.error
    for key in ("namespace", "runs_claim"):
        if (name := getattr(spec, key)) is not None and not re.fullmatch(_NAME, name):
            raise error(("containers", key), f"found {shown(name)}, expected lowercase letters, digits and '-'")
    if spec.project_dir is not None and not re.fullmatch(r"(/[\w.-]+)+/?", spec.project_dir):
        problem = f"found {shown(spec.project_dir)}, expected an absolute path in the container, such as /app"
        raise error(("containers", "project_dir"), problem)
    for path, section in list_sections(spec):
        for key, minimum in _MINIMUM.items():
            if (value := getattr(section, key, None)) is not None and not minimum <= value < math.inf:
                raise error((*path, key), f"found {value}, expected at least {minimum:g}")
        for index, claim in enumerate(section.claims or ()):
            if parse_claim(claim) is None:
                hint = "Write CLAIM:/data, CLAIM:/data:rw or CLAIM/subdirectory:/data"
                raise error((*path, "claims", index), f"found {shown(claim)}", hint)
        for key, known in (("resources", ("requests", "limits")), ("pod_template", ("metadata", "spec"))):
            for name in getattr(section, key) or ():
                if name not in known:
                    hint = f"{nearest(name, known)} Available: {', '.join(known)}"
                    raise error((*path, key, name), f"unknown key {name!r}", hint)
