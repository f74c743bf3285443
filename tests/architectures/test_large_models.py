"""Models of many megabytes are merged in worker threads: the event loop is there for messages."""

from __future__ import annotations

import threading
from typing import Any

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import adpsgd, allreduce, dpsgd, fedavg, gossip, wagma
from rolecall.learn import FedAvgM
from rolecall.learn.models import MLP

from .references import serial
from .small import SEED, shares

LARGE = rc.ElementSpec(class_=MLP, options={"inputs": serial.INPUTS, "classes": serial.CLASSES, "hidden": 140_000})


@pytest.fixture
def threads(monkeypatch: pytest.MonkeyPatch) -> set[threading.Thread]:
    """Return the threads that make passes over the values of large models."""
    found = set[threading.Thread]()

    def note(owner: object, name: str) -> None:
        function = getattr(owner, name)

        def noted(*args: Any, **options: Any) -> Any:
            result = function(*args, **options)
            if result is not args[0] and result.size > 300_000:
                found.add(threading.current_thread())
            return result

        monkeypatch.setattr(owner, name, noted)

    note(rc.Tensors, "mean")
    note(np, "isfinite")
    note(np, "divide")
    for name in ("__add__", "__sub__", "replace"):
        note(rc.Tensors, name)
    return found


@pytest.mark.sample(6)
@pytest.mark.parametrize("architecture", [adpsgd, allreduce, dpsgd, fedavg, gossip, wagma], ids=lambda of: of.__name__)
def test_large_models_are_merged_in_threads(architecture: Any, threads: set[threading.Thread]) -> None:
    options = {"optimizer": FedAvgM()} if architecture is fedavg else {}
    rc.run_sync(architecture.app(LARGE, shares(3), rounds=2, seed=SEED, **options))
    assert threads and threading.main_thread() not in threads
