"""How the applications of each family of architectures are assembled."""

from __future__ import annotations
