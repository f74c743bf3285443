"""An entry of the catalogue of architectures."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


class Demo(NamedTuple):
    """An architecture of the catalogue: a line on it, its module, and the options with which it learns the digits.

    `parameters` can be overridden by their names, `fixed` cannot.
    """

    shows: str
    module: str
    parameters: Mapping[str, Any]
    fixed: Mapping[str, Any]
