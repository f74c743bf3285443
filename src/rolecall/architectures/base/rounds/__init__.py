"""Synchronous rounds with a server or a tree of servers."""

from __future__ import annotations
