from __future__ import annotations

MATRIX = {"hermes": {"rounds": 16, "test_every": 16}}
CHANGED = {
    "hermes": {
        "allocation": False,
        "data_server": False,
        "gate": False,
        "loss_weights": False,
        "prefetch": False,
        "shard_size": 8,
        "upload": "bf16",
        "validation": 0.25,
    }
}
FIXED = {"data_server"}
NEEDS = {
    ("hermes", "allocation"): {"devices": [1, 1, 1, 0.5], "rounds": 6},
    ("hermes", "early_stopping"): {"rounds": 5},
    ("hermes", "keep_optimizer"): {"gate": False},
    ("hermes", "loader"): {"gate": False, "loss_weights": False, "validation": 0.0},
    ("hermes", "loss_weights"): {"gate": False},
    ("hermes", "test_every"): {"test_every": 3},
    ("hermes", "upload"): {"gate": False},
}
