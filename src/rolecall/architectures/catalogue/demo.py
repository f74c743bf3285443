"""An entry of the catalogue of architectures."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


class Demo(NamedTuple):
    """A catalogue entry: an architecture's one-line description, its module, and its options for the digits demo.

    `parameters` can be overridden by name; `fixed` options cannot.
    """

    shows: str
    module: str
    parameters: Mapping[str, Any]
    fixed: Mapping[str, Any]
