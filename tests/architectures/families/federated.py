from __future__ import annotations

MATRIX = {
    "fedavg": {"rounds": 4},
    "fedprox": {"rounds": 4, "mu": 0.01},
    "scaffold": {"rounds": 4},
    "fednova": {"rounds": 4},
    "qfedavg": {"rounds": 6, "q": 0.01},
    "etree": {"rounds": 2},
    "fedsgd": {"rounds": 20},
    "hfl": {"rounds": 5},
    "moon": {"rounds": 4},
    "feddyn": {"rounds": 4, "alpha": 0.5},  # five local steps need a strong regularizer
}
CHANGED = {"etree": {"clusters": (3,), "organize_every": 1, "steps": (3,)}, "moon": {"head": "1"}}
FIXED = {"etree": {"clusters", "organize_every", "relocate", "steps"}, "hfl": {"cells"}}
NEEDS = {
    ("etree", "fraction"): {"fraction": 0.75},
    ("etree", "relocate"): {"organize_every": 2},
    ("etree", "rule"): {"clients": 6},
    ("hfl", "rule"): {"clients": 6},
}
