from __future__ import annotations

MATRIX = {
    "gossip": {"rounds": 30, "topology": "ring", "test_every": 10},
    "dpsgd": {"rounds": 30, "topology": "ring", "test_every": 10},
    "epidemic": {"rounds": 30, "fanout": 2, "test_every": 10},
    "epidemic-local": {"mode": "local", "rounds": 30, "fanout": 2, "test_every": 10},
    "epidemic-timeout": {"mode": "timeout", "rounds": 30, "fanout": 2, "listen_s": 0.01, "test_every": 10},
    "adpsgd": {"rounds": 30, "topology": "ring", "test_every": 10},
}
CHANGED = {"gossip": {"period_s": 2.0}, "epidemic": {"fanout": 2, "listen_s": 2.0}}
FIXED = {"dpsgd": {"adapt_first"}, "epidemic": {"mode"}, "adpsgd": {"bipartite"}}
NEEDS = {("epidemic", option): {"mode": "timeout"} for option in ("aggregator", "listen_s")}
REFUSED = {"epidemic": ["aggregator"]}
