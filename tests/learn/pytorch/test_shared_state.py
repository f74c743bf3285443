"""Code whose calls share an object takes turns; other code runs in parallel."""

from __future__ import annotations

import random
import threading
from collections import Counter
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import ArrayDataset, Objective, TorchModel
from rolecall.learn.pytorch.shared_state import find_shared_state

X = np.random.default_rng(0).standard_normal((64, 4), dtype=np.float32)
DATA = ArrayDataset(X, np.arange(64) % 2)
SCRATCH, LOSS, LOCK = nn.Linear(4, 2), nn.CrossEntropyLoss(torch.ones(2)), threading.Lock()
SETTINGS, BUFFER, HOLDER = {"lr": 0.1}, torch.zeros(2), SimpleNamespace(net=SCRATCH, lr=0.1)
CALLS = 0


def count():
    global CALLS
    CALLS += 1


def lock():
    with LOCK:
        pass


def store():
    SETTINGS["lr"] *= 0.5


def reads_only(module, loader, context):
    optimizer, losses = torch.optim.SGD(module.parameters(), SETTINGS["lr"] * HOLDER.lr), []
    for x, y in loader:
        losses.append(LOSS(module(torch.add(x, np.random.default_rng(context.seed).random())) + BUFFER, y))
        context.state["last"] = nn.init.zeros_(torch.empty(2))
    optimizer.step()


class Stateful:
    def __init__(self):
        self.seen = []

    def __call__(self):
        self.seen.append(1)


@pytest.mark.parametrize(
    ("code", "name"),
    [
        (lambda x: SCRATCH(x), "`SCRATCH`"),
        (lambda x: HOLDER.net(x), "`HOLDER.net`"),
        (lambda x, net=SCRATCH: net(x), "`net`"),
        (lambda x: BUFFER.copy_(x), "`BUFFER`"),
        (lambda: [count() for _ in range(2)], "`CALLS`"),
        (lambda: random.random(), "`random.random`"),
        (lambda: np.random.beta(8, 1), "`np.random.beta`"),
        (torch.no_grad()(store), "`SETTINGS`"),
        (partial(print, SCRATCH), "Linear"),
        (Stateful(), "`self.seen`"),
        (lock, "`LOCK`"),
    ],
)
def test_shared_object_is_named(code, name):
    assert name in find_shared_state(code)


def test_reading_settings_and_losses_shares_nothing():
    assert find_shared_state(reads_only, nn.TransformerEncoderLayer, None) is None


def run(model, **options):
    return rc.run_sync(fedavg.app(model, DATA, test=DATA, clients=4, rounds=4, batch_size=4, **options), seed=1)


def test_function_that_counts_its_calls_is_never_repeated():
    calls = Counter()

    def train(module, loader, context):
        calls[context.client] += 1
        module.bias.data += __import__("random").random() if context.round == 3 else 1

    run(TorchModel(nn.Linear(4, 2), train=train))
    assert list(calls.values()) == [4] * 4


class UsesScratch(Objective):
    def penalty(self, net, inputs, outputs, context):
        SCRATCH.load_state_dict(net.state_dict())
        threading.Event().wait(0.004)  # another client would load its weights now
        return (outputs - 2 * SCRATCH(inputs).detach()).square().mean()


def test_objective_with_a_scratch_module_gives_the_result_of_turns():
    def digest(**options):
        return run(TorchModel(lambda: nn.Linear(4, 2), seed=0, device="cpu", **options), objective=UsesScratch()).digest

    assert digest() == digest(uses_rng=True)
