from __future__ import annotations

MATRIX = {"fedasync": {"rounds": 5}, "fedbuff": {"rounds": 8, "buffer_size": 2}, "fedat": {"rounds": 5, "tiers": 2}}
CHANGED = {
    "fedasync": {"discount": "constant", "halve_at": [2]},
    "fedbuff": {"discount": "constant", "buffer_size": 3},
    "fedat": {"tiers": 2},
}
FIXED = {"fedasync": {"halve_at"}}
NEEDS = {
    ("fedasync", "discount_b"): {"discount": "hinge"},
    ("fedbuff", "discount_b"): {"discount": "hinge", "buffer_size": 2},
    ("fedat", "fraction"): {"tiers": 2},
    ("fedat", "rule"): {"tiers": 1},
}
