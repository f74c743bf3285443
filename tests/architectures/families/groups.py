from __future__ import annotations

MATRIX = {
    "wagma": {"rounds": 30, "size": 2, "test_every": 10},
    "ring-allreduce": {"rounds": 20, "test_every": 10},
    "butterfly-allreduce": {"rounds": 20, "test_every": 10},
    "tree-allreduce": {"rounds": 20, "test_every": 10},
}
CHANGED = {}
FIXED = set()
NEEDS = {}
