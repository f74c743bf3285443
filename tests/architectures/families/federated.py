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
    "feddyn": {"rounds": 4},
}
CHANGED = {"qfedavg": {"q": 0.2}, "etree": {"steps": (3,)}}
FIXED = set()
NEEDS = {}
REFUSED = {
    "fednova": ["privacy", "secure"],
    "scaffold": ["privacy", "secure"],
    "qfedavg": ["privacy", "rule", "secure"],
}
