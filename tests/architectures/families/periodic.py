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
    "prsgd": {"budget_s": 0.05, "codec": "half", "keep_optimizer": False},
    "cosgd": {"sharing": "topk(0.5)", "weights": np.eye(4) * 0.6 + 0.1, "auxiliary": 1, "keep_optimizer": False},
    "easgd": {"sharing": "topk(0.5)", "alpha": 0.1, "keep_optimizer": False},
    "selsync": {"delta": 0.0, "window": 1, "smoothing": 1.0, "rotate": False, "codec": "half"},
    "gossip_pga": {"sharing": "topk(0.5)", "period": 2, "adaptive": True, "warmup": 3, "keep_optimizer": False},
    "diloco": {"outer_lr": 0.3, "outer_momentum": 0.5},
}
FIXED = {"weights", "auxiliary", "rotate"}
NEEDS = {
    ("diloco", "all"): {"local_steps": 4},  # the default of 500 is too slow here
    ("diloco", "loader"): {"local_steps": 4},
    ("prsgd", "budget_s"): {"devices": 1, "local_steps": 8},
    ("prsgd", "epochs"): {"local_steps": 1},
    ("selsync", "all"): {"window": 2},  # until the window is full, every step is averaged
    ("selsync", "codec"): {"delta": 0.0},
    ("selsync", "rotate"): {"delta": 9.0},
    ("selsync", "window"): {"batch_size": 2, "rounds": 8, "delta": 0.9},
    ("selsync", "smoothing"): {"batch_size": 2, "rounds": 8, "delta": 0.9},
    ("gossip_pga", "adaptive"): {"period": 1},
    ("gossip_pga", "warmup"): {"period": 1, "adaptive": True},
}
REFUSED = {"cosgd": ["auxiliary"]}
