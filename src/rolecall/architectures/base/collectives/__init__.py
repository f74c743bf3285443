"""Sums and averages in groups of peers."""

from __future__ import annotations
