"""A server that forks the processes of nodes."""

from __future__ import annotations
