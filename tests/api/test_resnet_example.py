"""`examples/resnet` learns with batch normalisation, augmented images and a `DataLoader` for each client."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest

import rolecall as rc
from rolecall.learn.data.loading import about

FILE = Path(__file__).parents[2] / "examples" / "resnet" / "train.py"


@pytest.mark.skipif(about("fashion-mnist").found() is None, reason="needs Debian's package dataset-fashion-mnist")
def test_fewer_images_are_enough_to_learn_something() -> None:
    spec = importlib.util.spec_from_file_location("resnet_example", FILE)
    assert spec is not None and spec.loader is not None
    example = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(example)
    # The running statistics of batch normalisation need ten rounds of so few steps to settle.
    history = rc.run_sync(example.application(clients=2, images=200, rounds=11), seed=7)
    accuracy = history.last("accuracy")
    assert isinstance(accuracy, float) and accuracy > 0.55
    assert history.final is not None and "1.running_var" in history.final
