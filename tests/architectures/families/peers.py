from __future__ import annotations

MATRIX = {
    "gossip": {"rounds": 30, "topology": "ring", "test_every": 10},
    "dpsgd": {"rounds": 30, "topology": "ring", "test_every": 10},
    "epidemic": {"rounds": 30, "fanout": 2, "test_every": 10},
    "epidemic-local": {"mode": "local", "rounds": 30, "fanout": 2, "test_every": 10},
    "epidemic-timeout": {"mode": "timeout", "rounds": 30, "fanout": 2, "listen_s": 0.01, "test_every": 10},
    "adpsgd": {"rounds": 30, "topology": "ring", "test_every": 10},
}
_COMMON = {"sharing": "topk(0.5)", "keep_optimizer": False}
CHANGED = {
    "dpsgd": {**_COMMON, "secure": "secagg"},
    "gossip": _COMMON,
    "epidemic": {**_COMMON, "mode": "timeout", "fanout": 2, "listen_s": 2.0},
}
FIXED = {"mode"}
NEEDS = {("epidemic", "listen_s"): {"mode": "timeout"}}
