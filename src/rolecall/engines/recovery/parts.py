"""Describes a run's rule, server optimizer, objective, transforms and schedule, so that a resume can name changes."""

from __future__ import annotations

import re
from contextlib import suppress
from numbers import Real
from typing import Any, Final

from rolecall.app.population import sample_roles
from rolecall.app.portable import imported
from rolecall.app.saved_objects import describe_function, pack_small_object
from rolecall.app.spec import App
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError

_KINDS: Final = ("rule", "optimizer", "objective", "transforms")
"""The last words of the names of these elements, as in `builder_rule`."""


def describe_parts(app: App) -> dict[str, str]:
    """Return a text for each kind of part in an expanded application."""
    roles = [role for own in sample_roles(app).values() for role in own.values()]
    given: dict[str, dict[int, Any]] = {kind: {} for kind in _KINDS}
    for name, spec in (item for role in roles for item in role.elements.items()):
        if (kind := name.rpartition("_")[2]) in given:
            value = spec.options.get("objectives", spec.class_ or spec.factory or spec.value)
            given[kind][id(value)] = value
    has_codecs = any(name.endswith("_codec") for role in roles for name in role.elements)
    found = {"compression": "on" if has_codecs else "off"}  # without codecs, no parameter says so
    for kind, values in given.items():
        describe = _name if kind == "objective" else _describe  # an objective's settings are among the parameters
        with suppress(ConfigError):  # the role that cannot build it reports that
            parts = [imported(value, kind, tuple(app.import_from)) for value in values.values()]
            texts = {", ".join(map(describe, each if isinstance(each, list | tuple) else [each])) for each in parts}
            found[f"the choice of {kind}"] = " and ".join(sorted(texts)) or "none"
    with suppress(ConfigError):
        rates = (imported(role.options.get("lr"), "lr", tuple(app.import_from)) for role in roles)
        found["the schedule of lr"] = (
            " and ".join(sorted({describe_function(lr) for lr in rates if callable(lr)})) or "none"
        )
    return found


def _name(part: object) -> str:
    if isinstance(part, str) and (reference := re.fullmatch(r"[\w.]+:(?:\w+\.)*(\w+)", part)):
        return reference[1]
    return str(getattr(part, "__name__", type(part).__name__))


def _describe(part: object) -> str:
    """Name a part with those arguments that its application file would hold, except for texts of a user's class."""
    attributes = getattr(part, "__dict__", {}) if pack_small_object(part) else {}
    is_own = type(part).__module__.startswith("rolecall.")
    shown = {name: _show(attributes.get(name), is_own) for name in signature_of(type(part).__init__).parameters}
    settings = [f"{name}={text}" for name, text in shown.items() if text]
    return f"{_name(part)}({', '.join(settings)})" if settings else _name(part)


def _show(value: object, with_texts: bool) -> str:
    if isinstance(value, list | tuple):
        items = [_show(each, with_texts) for each in value]
        return f"[{', '.join(items)}]" if all(items) else ""
    if isinstance(value, Real):
        return str(value).removesuffix(".0")
    return value if with_texts and isinstance(value, str) else ""
