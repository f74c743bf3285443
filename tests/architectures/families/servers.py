from __future__ import annotations

MATRIX = {
    "ps": {"rounds": 20},
    "asp": {"rounds": 60, "lr": 0.02},  # a step for each gradient needs a lower rate
    "ssp": {"rounds": 40},
    "ebsp": {"rounds": 20},
    "pdp": {"rounds": 20, "samples": 16},
    "apdp": {"rounds": 20, "samples": 16},
}
_PROACTIVE = {"samples": 24, "period_s": 0.001}
CHANGED = {"pdp": _PROACTIVE, "apdp": _PROACTIVE}
FIXED = {name: {"shards"} for name in MATRIX}
NEEDS = {
    ("ebsp", "lookahead"): {"devices": [0.03, 0.01]},
    ("pdp", "period_s"): {"devices": 0.01},
    ("apdp", "period_s"): {"devices": 0.01},
}
