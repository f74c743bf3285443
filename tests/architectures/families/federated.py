from __future__ import annotations

MATRIX = {
    "fedavg": {"rounds": 4},
    "fedprox": {"rounds": 4, "mu": 0.01},
    "scaffold": {"rounds": 4},
    "fednova": {"rounds": 4},
    "etree": {"rounds": 2},
    "fedsgd": {"rounds": 20},
    "hfl": {"rounds": 5},
}
CHANGED = {"etree": {"steps": (3,)}}
FIXED = set()
NEEDS = {}
