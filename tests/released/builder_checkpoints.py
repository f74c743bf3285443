"""Saved applications that mix features, each with a checkpoint from the middle of its run.

`python -m tests.released.builder_checkpoints` records them with the code on `PYTHONPATH`. They show that later code
opens the files of earlier code, so add new ones instead of recording these again.
"""

from __future__ import annotations

import logging
import shutil
import tempfile
import threading
from importlib import import_module
from pathlib import Path

import rolecall as rc
from rolecall.learn import ArrayDataset, LogisticRegression, load

from .builder_results import CENTRAL, LOCAL, RECORDED, SPARSE, read, summarize, write

ROUNDS = 6


def read_site(index):
    """Return the training and validation data of a client."""
    digits = load("digits")
    x, y = digits.x[index:300:4], digits.y[index:300:4]
    return ArrayDataset(x[:60], y[:60], 10), ArrayDataset(x[60:], y[60:], 10)


GUARDS = {"early_stopping": 3, "min_clients": 2}
MIXES = {
    "fedavg-codecs-guards": {"upload": SPARSE, "download": SPARSE, "fraction": 0.75, **GUARDS},
    "fedavg-secure-central": {"secure": "secagg", "privacy": CENTRAL},
    "fedavg-adaptive-upload": {"privacy": CENTRAL.replace("clip", "quantile=0.5, clip"), "upload": "half"},
    "fedprox-local-momentum": {"privacy": LOCAL, "keep_optimizer": True},
    "scaffold-validation": {"data": read_site, "test": "digits", "test_every": 2},
    "hfl-upload-validation": {"data": read_site, "test": "digits", "upload": SPARSE, **GUARDS},
    "etree-organized": {"organize_every": 2},
    "ps-codecs-shards": {"upload": SPARSE, "download": "half", "shards": 2, **GUARDS},
    "fedbuff-upload-validation": {"data": read_site, "test": "digits", "upload": SPARSE, "buffer_size": 2},
    "dpsgd-choco-stopping": {"topology": "ring", "sharing": "choco(0.3)", "early_stopping": 3},
    "dpsgd-secure": {"topology": "ring", "secure": "secagg"},
    "prsgd-codec": {"codec": "half", "local_steps": 2},
    "allreduce-stopping": {"early_stopping": 3},
}


def build(name):
    options = {"data": "digits", "clients": 4, "rounds": ROUNDS, "test_every": 1, "seed": 3} | MIXES[name]
    model = rc.ElementSpec(LogisticRegression, options={"momentum": 0.9} if "momentum" in name else {})
    return import_module(f"rolecall.architectures.{name.partition('-')[0]}").app(model, **options)


def resume(name, scratch):
    copy = shutil.copytree(RECORDED / name, scratch / name)
    return rc.run_sync(copy / "app.yaml", engine="sim", checkpoints=copy, resume="last")


def record(name, scratch):
    stop, folder, written = threading.Event(), RECORDED / name, scratch / "first"

    def stop_halfway(event):
        if getattr(event, "values", {}).get("round", 0) >= ROUNDS // 2:
            stop.set()

    rc.save(build(name), folder / "app.yaml")
    options = {"checkpoints": written, "checkpoint_every": 1, "observers": [stop_halfway], "stop": stop}
    rc.run_sync(folder / "app.yaml", engine="sim", **options)
    for file in written / "last-checkpoint.safetensors", *written.glob("privacy-*"):
        shutil.copy(file, folder)
    history = resume(name, scratch)
    assert 0 < history.resumed_round < ROUNDS, history.resumed_round
    return {"resumed_round": history.resumed_round, **summarize(history)}


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    entries = read("resumed")
    for name in MIXES:
        if name not in entries:
            with tempfile.TemporaryDirectory() as directory:
                entries[name] = record(name, Path(directory))
            write("resumed", entries)
