from __future__ import annotations

MATRIX = {
    "ditto": {"rounds": 4},
    "fedrep": {"rounds": 6, "head_epochs": 2},
    "ifca": {"rounds": 6},
    "local-only": {"rounds": 12},
}
CHANGED = {}
FIXED = {}
NEEDS = {("ifca", "rule"): {"clients": 6}}  # so that one of the two clusters has three
