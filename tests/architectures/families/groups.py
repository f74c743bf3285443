from __future__ import annotations

MATRIX = {
    "wagma": {"rounds": 30, "size": 2, "test_every": 10},
    "ring-allreduce": {"rounds": 20, "test_every": 10},
    "butterfly-allreduce": {"rounds": 20, "test_every": 10},
    "tree-allreduce": {"rounds": 20, "test_every": 10},
    "moshpit": {"rounds": 30, "group_size": 2},
    "dedloc": {"rounds": 20, "target_batch_size": 32},
    "rna": {"rounds": 25},
    "edgegossip": {"rounds": 16, "topology": "ring", "fanout": 2, "devices": [1, 0.1], "budget_s": 0.2},
}
_DENSE = {"upload": "half"}
CHANGED = {
    "wagma": {"size": 2},
    "moshpit": _DENSE,
    "dedloc": {**_DENSE, "target_batch_size": 20, "bandwidths": [1, 9], "helpers": [2]},
    "rna": _DENSE,
    "edgegossip": {"budget_s": 1e-6, "groups": 2, "period_s": 2.0},
}
FIXED = {"allreduce": {"kind"}, "dedloc": {"bandwidths", "helpers"}}
NEEDS = {
    ("dedloc", "bandwidths"): {"network": "wifi"},
    ("rna", "probes"): {"devices": [1, 0.5, 0.2, 0.1]},
    ("edgegossip", "budget_s"): {"batch_size": 4, "devices": 1},
    ("edgegossip", "groups"): {"batch_size": 4},
}
