"""How a builder's keywords become an application."""

from __future__ import annotations
