from __future__ import annotations

MATRIX = {"hermes": {"rounds": 16, "test_every": 16}}
CHANGED = {
    "hermes": {"data_server": False, "shard_memory": 2e-7, "shard_size": 8, "upload": "bf16", "validation": 0.25}
}
FIXED = {"hermes": {"data_server"}}
_OF_PUSHES = ("keep_optimizer", "loss_weights", "optimizer", "transforms", "upload")
NEEDS = {
    ("hermes", "allocation"): {"devices": [1, 1, 1, 0.5], "rounds": 6},
    ("hermes", "early_stopping"): {"rounds": 5},
    ("hermes", "loader"): {"gate": False, "loss_weights": False, "validation": 0.0},
    ("hermes", "shard_memory"): {"devices": "edge"},
    ("hermes", "test_every"): {"test_every": 3},
    **{("hermes", option): {"gate": False} for option in _OF_PUSHES},
}
