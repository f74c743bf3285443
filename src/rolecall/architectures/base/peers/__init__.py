"""Nodes that hold their own model and exchange it without a server."""

from __future__ import annotations
