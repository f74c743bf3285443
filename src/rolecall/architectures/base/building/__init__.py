"""The declarations from which builders are derived."""

from __future__ import annotations
