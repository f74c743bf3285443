from __future__ import annotations

MATRIX = {"fedasync": {"rounds": 5}, "fedbuff": {"rounds": 8, "buffer_size": 2}, "fedat": {"rounds": 5, "tiers": 2}}
_STALENESS = {"discount": "constant", "discount_a": 2.0, "discount_b": 0, "max_staleness": 0, "concurrency": 2}
CHANGED = {
    "fedasync": {**_STALENESS, "mixing": 0.3, "halve_at": [2]},
    "fedbuff": {**_STALENESS, "buffer_size": 3, "server_lr": 0.5, "distinct": True},
    "fedat": {"tiers": 2},
}
FIXED = {"halve_at"}
NEEDS = {
    ("fedasync", "discount_b"): {"discount": "hinge"},
    ("fedbuff", "discount_b"): {"discount": "hinge", "buffer_size": 2},
    ("fedat", "fraction"): {"tiers": 2},
}
