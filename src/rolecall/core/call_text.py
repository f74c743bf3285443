"""Text of the form `name(argument, ...)` whose arguments are plain text, such as a topology or a partition scheme."""

from __future__ import annotations

from collections.abc import Collection

from rolecall.core.errors import ConfigError


def split_call(where: str, text: str, unsplit: Collection[str] = ()) -> tuple[str, list[str]]:
    """Return the name and the arguments; the names in `unsplit` take one argument, which may contain commas."""
    name, opened, rest = map(str.strip, text.partition("("))
    if opened and not rest.endswith(")"):
        raise ConfigError(where, "the closing parenthesis is missing")
    return name, [item.strip() for item in rest[:-1].split(",", 0 if name in unsplit else -1)] if opened else []


def means_none(value: object) -> bool:
    """Return whether an option is switched off: None, or text that spells it as Python or YAML does, in any case."""
    return value is None or (isinstance(value, str) and value.strip().lower() in ("none", "null", "~"))
