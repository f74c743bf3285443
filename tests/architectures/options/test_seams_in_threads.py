"""Objectives and transforms that clients share, and that worker threads call."""

from __future__ import annotations

import time

import pytest
from torch import nn

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.notices import forget_warnings
from rolecall.learn import ArrayDataset, Objective, Transform
from tests.architectures.conftest import small_net, small_shards

SITES = [ArrayDataset(x, y, 3) for x, y in small_shards()]
PROBE = {}


class Probing(Transform):
    """Uses shared memory within a call, as one does that loads each change into a module to score it."""

    def on_client(self, change, context):
        PROBE["norm"] = change.norm()
        time.sleep(0.02)  # another client's thread would overwrite it meanwhile
        return change / (1 + PROBE["norm"])


def test_calls_of_a_transform_do_not_overlap_with_a_large_model():
    net = nn.Sequential(nn.Linear(5, 70_000), nn.Linear(70_000, 3)).double()  # 5 MB
    app = fedavg.app(net, SITES, rounds=2, lr=1e-4, local_steps=1, test=SITES[0], transforms=[Probing()], seed=1)
    assert rc.run_sync(app).final == rc.run_sync(app, engine="sim").final


class DecayingTransform(Transform):
    calls = 0

    def on_client(self, change, context):
        self.calls += 1
        return change / self.calls


class WarmUp(Objective):
    calls = 0

    def penalty(self, net, inputs, outputs, context):
        self.calls += 1
        return 0.002 * self.calls * outputs.square().mean()


class Caching(Objective):
    def __init__(self):
        self.weights, self.teacher = None, small_net()

    def penalty(self, net, inputs, outputs, context):
        self.teacher.requires_grad_(False)
        self.is_ready = True
        if self.weights is None:
            self.weights = outputs.new_ones(3)
        return (self.weights * outputs).square().mean()


@pytest.mark.parametrize(
    ("keyword", "kind", "warnings"),
    [("transforms", DecayingTransform, 1), ("objective", WarmUp, 1), ("objective", Caching, 0)],
)
def test_state_in_an_attribute_gets_a_warning(keyword, kind, warnings, caplog):
    forget_warnings()
    rc.run_sync(fedavg.app(small_net(), SITES, rounds=2, test=SITES[0], **{keyword: [kind()]}), engine="sim")
    assert caplog.text.count(f"{kind.__name__} changes its attribute") == warnings
