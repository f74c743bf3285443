from __future__ import annotations

MATRIX = {
    "ditto": {"rounds": 4},
    "fedrep": {"rounds": 6, "head_epochs": 2},
    "ifca": {"rounds": 6},
    "local-only": {"rounds": 12},
}
CHANGED = {"ditto": {"lam": 0.5, "personal_epochs": 2}, "fedrep": {"head_epochs": 2}, "ifca": {"clusters": 3}}
FIXED = set()
NEEDS = {}
REFUSED = {
    "ifca": ["download", "optimizer", "privacy", "secure"],
    "local_only": ["aggregator", "download", "optimizer", "privacy", "rule", "secure", "transforms", "upload"],
}
