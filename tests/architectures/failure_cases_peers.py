"""The rows of the failure matrix for architectures without a server."""

from __future__ import annotations

from .failure_cells import Case

CASES: dict[str, Case] = {}
