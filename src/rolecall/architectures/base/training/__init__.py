"""Local training and testing, and the roles that do it."""

from __future__ import annotations
