from __future__ import annotations

import numpy as np

MATRIX = {
    "prsgd": {"rounds": 6, "local_steps": 5},
    "cosgd": {"rounds": 30, "tau": 2, "topology": "ring"},
    "easgd": {"rounds": 20, "tau": 1, "local_steps": 2},
    "selsync": {"rounds": 30, "delta": 0.2},
    "gossip-pga": {"rounds": 30, "period": 5},
    "diloco": {"rounds": 4, "local_steps": 10, "lr": 0.01},
}
CHANGED = {
    "prsgd": {"budget_s": 0.05, "upload": "half"},
    "cosgd": {"weights": np.eye(4) * 0.6 + 0.1},
    "easgd": {"alpha": 0.1},
    "selsync": {"smoothing": 1.0, "upload": "half"},
    "gossip_pga": {"period": 2, "warmup": 3},
}
FIXED = {"cosgd": {"weights", "auxiliary"}, "selsync": {"rotate"}}
NEEDS = {
    ("diloco", "all"): {"local_steps": 4},  # the default of 500 is too slow here
    ("diloco", "epochs"): {"local_steps": None, "epochs": 1},
    ("diloco", "loader"): {"local_steps": 4},
    ("prsgd", "budget_s"): {"devices": 1, "local_steps": 8},
    ("prsgd", "epochs"): {"local_steps": 1},
    ("selsync", "all"): {"window": 2},  # until the window is full, every step is averaged
    ("selsync", "codec"): {"delta": 0.0},
    ("selsync", "upload"): {"delta": 0.0},
    ("selsync", "rotate"): {"delta": 9.0},
    ("selsync", "window"): {"batch_size": 2, "rounds": 8, "delta": 0.9},
    ("selsync", "smoothing"): {"batch_size": 2, "rounds": 8, "delta": 0.9},
    ("gossip_pga", "adaptive"): {"period": 1},
    ("gossip_pga", "warmup"): {"period": 1, "adaptive": True},
}
REFUSED = {"cosgd": ["auxiliary"]}
