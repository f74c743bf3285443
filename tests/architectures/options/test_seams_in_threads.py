"""Objectives and transforms that clients share, and that worker threads call."""

from __future__ import annotations

import threading
import time
from importlib import import_module

import pytest

import rolecall as rc
from rolecall.architectures import CATALOGUE, fedavg
from rolecall.core.notices import forget_warnings
from rolecall.learn import ArrayDataset, Objective, Transform
from tests.architectures.conftest import small_net, small_shards
from tests.architectures.families import MATRIX

SITES = [ArrayDataset(x, y, 3) for x, y in small_shards()]
CALLS = []


class Counting(Transform):
    def on_server(self, change, context):
        count = context.state.get("calls", 0)
        time.sleep(0.002)  # another thread would read the same count meanwhile
        context.state["calls"] = count + 1
        CALLS.append((count, threading.current_thread()))
        return change


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", ["fedavg", "fedbuff", "fedasync", "ps", "asp", "fedat", "scaffold", "ssp", "fedsgd"])
async def test_transform_of_a_small_model_runs_in_a_thread_and_loses_no_state(name):
    CALLS.clear()
    builder = import_module(f"rolecall.architectures.{CATALOGUE[name].module}")
    options = MATRIX[name] | {"rounds": 6, "lr": 0.1, "test": SITES[0], "transforms": [Counting()]}
    await rc.run(builder.app(small_net(), SITES, **options))
    counts, threads = zip(*CALLS, strict=True)
    assert threading.current_thread() not in threads
    assert list(counts) == list(range(len(CALLS)))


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
    def penalty(self, net, inputs, outputs, context):
        if not hasattr(self, "weights"):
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
