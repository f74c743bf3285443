"""Copies of a user's rule or server optimizer, whose attributes may hold state."""

from __future__ import annotations

import copy
import inspect
from functools import partial
from typing import Any

from msgspec import UNSET, structs

import rolecall as rc
from rolecall.core.errors import summary_of
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged


def with_own_copies(element: rc.ElementSpec) -> rc.ElementSpec:
    """Return an element of which each role gets a copy, as it does in a process of its own."""
    part = element.value
    is_function = inspect.isroutine(part) or isinstance(part, partial)  # whose owner or arguments may hold all the data
    if part is UNSET or is_function or is_packaged(part) or element.initialize:
        return element
    return structs.replace(element, initialize=copy_part)


def copy_part(part: Any) -> Any:
    """Return a deep copy, or the object itself if it cannot be copied."""
    try:
        return copy.deepcopy(part)
    except Exception as error:
        shared = "so roles and runs in one process share it. Keep no state in its attributes"
        warn_once(f"{type(part).__name__} cannot be copied ({summary_of(error)}), {shared}.")
        return part
