from __future__ import annotations

MATRIX = {
    "gossip": {"rounds": 30, "topology": "ring", "test_every": 10},
    "dpsgd": {"rounds": 30, "topology": "ring", "test_every": 10},
    "adpsgd": {"rounds": 30, "topology": "ring", "test_every": 10},
}
CHANGED = {}
FIXED = set()
NEEDS = {}
