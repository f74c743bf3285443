"""Converts the single numbers of numpy and torch to Python's, whose precision does not spread to what they meet."""

from __future__ import annotations

from typing import Any

import msgspec


def python_number(value: Any) -> Any:
    """Return a numpy scalar, or an array or a tensor without dimensions, as a number; else `value`."""
    is_single = type(value).__module__ in ("numpy", "torch") and getattr(value, "shape", None) == ()
    return value.item() if is_single else value


def convert_numbers(struct: msgspec.Struct) -> None:
    """Apply `python_number` to the fields of a struct that is being constructed."""
    for name in struct.__struct_fields__:
        msgspec.structs.force_setattr(struct, name, python_number(getattr(struct, name)))
