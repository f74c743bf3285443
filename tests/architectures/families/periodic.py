from __future__ import annotations

MATRIX = {}
CHANGED = {}
FIXED = set()
NEEDS = {}
