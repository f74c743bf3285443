"""Private parts of torch that only save time may disappear without a change in results."""

from __future__ import annotations

import numpy as np
import pytest
from torch import nn

from rolecall.learn import ArrayDataset, TorchModel
from rolecall.learn.pytorch import internals

DATA = ArrayDataset(np.random.default_rng(0).normal(size=(12, 1, 6, 6)).astype("float32"), np.arange(12) % 3)
OPTIONAL = [
    "_parameters",
    "_buffers",
    "_modules",
    "_save_to_state_dict",
    "_state_dict_pre_hooks",
    "_state_dict_hooks",
    "_load_state_dict_pre_hooks",
    "_load_state_dict_post_hooks",
    "_backward_hooks",
    "_compiled_call_impl",
]


def network():
    return nn.Sequential(nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(64, 3))


def compute():
    model = TorchModel(network, device="cpu", momentum=0.9)
    first = model.fit(model.parameters(), DATA, batch_size=4)
    gradients = [model.gradient(first.params, DATA, batch_size=4, step=step) for step in range(2)]
    return (first, gradients), model.evaluate(first.params, DATA).loss


@pytest.mark.parametrize("hidden", OPTIONAL)
def test_results_are_the_same_without_a_private_name(hidden, monkeypatch):
    trained, loss = compute()
    missed = []

    def get_unless_hidden(owner, name, default):
        if name != hidden:
            return getattr(owner, name, default)
        missed.append(hasattr(owner, name))
        return default

    monkeypatch.setattr(internals, "getattr", get_unless_hidden, raising=False)  # torch itself still needs the name
    assert compute() == (trained, pytest.approx(loss, rel=1e-5))
    assert missed and all(missed), "the fast way no longer works with this version of torch"
