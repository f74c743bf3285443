"""Failures that an option or a rule promises to tolerate: faulty clients under robust rules, and `quorum=0`."""

from __future__ import annotations

import importlib
import re
from typing import Any

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import etree, fedavg, fedbuff
from rolecall.learn import ArrayDataset, Bulyan, Krum, Median, TrimmedMean, Update
from rolecall.learn.model import NO_TENSORS, Gradient, Score, Trained


class Stepping:
    """Training adds the client's number to the only weight, or NaN if the client fails in that round."""

    def __init__(self, failing: dict[int, Any]) -> None:
        self.failing = failing

    def parameters(self) -> rc.Tensors:
        return rc.Tensors({"w": np.zeros(1)})

    def load(self, params: rc.Tensors) -> None:
        pass

    def fit(self, params: rc.Tensors, data: Any, **settings: Any) -> Update:
        return self.train(params, data).update

    fit_proximal = fit

    def train(self, params: rc.Tensors, data: Any, *, round: int = 1, **settings: Any) -> Trained:
        number = int(data.x[0, 0])
        change = np.nan if round in self.failing.get(number, ()) else number
        return Trained(Update(params + change, len(data), 1.0))

    def gradient(self, params: rc.Tensors, data: Any, *, step: int = 0, **settings: Any) -> Gradient:
        return Gradient(params - self.train(params, data, round=step + 1).update.params, len(data), 1.0, NO_TENSORS)

    def apply_gradient(self, params: rc.Tensors, gradient: Gradient, *, lr: float = 1.0, memory: Any = None) -> Trained:
        return Trained(Update(params - gradient.values * lr, gradient.samples))

    def evaluate(self, params: rc.Tensors, data: Any) -> Score:
        return Score(float(params["w"][0]), 0.0, len(data))


def build(builder: Any, numbers: Any, failing: dict[int, Any], **options: Any) -> rc.App:
    data = [ArrayDataset(np.full((2, 1), float(number)), [0, 1]) for number in numbers]
    return builder.app(Stepping(failing), data, test=data[0], seed=1, **options)


def weights(history: rc.History) -> list[float]:
    return [value for _, value in history.curve("accuracy")]


def skipped_rounds(history: rc.History) -> list[int]:
    return [m.values["round"] for m in history.metrics if m.values.get("skipped") and "coordinator" in m.role]


@pytest.mark.parametrize(
    ("rule", "numbers", "faulty", "expected"),
    [
        (Median(), (1, 2, 4), [2], 2.5),
        (TrimmedMean(0.2), (1, 2, 4), [4], 1.5),
        (Krum(faulty=1), (1, 2, 4, 9, 50), [9], 2),
        (Krum(faulty=1, chosen=4), (1, 2, 4, 9, 50), [50], 4),
        (Krum(faulty=2), (1, 2, 4, 7, 1000, 8, 9), [8], 4),  # the other faulty update is still rejected
        (Bulyan(faulty=1), range(1, 8), [7], 3.5),
    ],
)
def test_a_robust_rule_counts_excluded_clients_as_faulty(rule: Any, numbers: Any, faulty: Any, expected: float) -> None:
    app = build(fedavg, numbers, dict.fromkeys(faulty, (1, 2)), rule=rule, rounds=2)
    assert weights(rc.run_sync(app, engine="sim")) == [expected, 2 * expected]


@pytest.mark.parametrize(
    ("rule", "numbers", "failed", "expected", "lowered"),
    [
        (TrimmedMean(0.2), (*range(1, 9), 1000, 1001), [1], 6, None),  # the mean of 4 to 8
        (TrimmedMean(0.4), (*range(1, 9), 1000, 1001), [1, 2], 6.5, "from 4 to 3"),
        (TrimmedMean(0.2), (1, 2, 4), [4], 1.5, "from 1 to none"),
        (Median(), (1, 2, 4, 1000), [1], 4, None),
        (Median(), (1, 2, 4, 8, 1000), [1], 6, "from 2 to 1"),
        (Median(), (1, 2, 4), [2], 2.5, "from 1 to none"),
        (Krum(faulty=1), (1, 2, 4, 9, 50, 1000), [50], 2, None),
        (Krum(faulty=2), (1, 2, 4, 7, 1000, 8, 9), [8], 4, "from 2 to 1"),
        (Bulyan(faulty=1), range(1, 8), [7], 3.5, "from 1 to none"),
    ],
)
def test_failures_lower_the_protection_only_if_forced_and_with_a_warning(
    rule: Any, numbers: Any, failed: Any, expected: float, lowered: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    app = build(fedavg, numbers, dict.fromkeys(failed, (1, 2)), rule=rule, rounds=2)
    assert weights(rc.run_sync(app, engine="sim")) == [expected, 2 * expected]
    assert re.findall(r"that it tolerates (from \w+ to \w+)", caplog.text) == ([lowered] if lowered else [])


@pytest.mark.simulation
async def test_a_robust_rule_continues_without_a_lost_client() -> None:
    app = build(fedavg, (1, 2, 6), {}, rule=Median(), rounds=40, devices="sensor", network="lte")
    async with rc.simulation(app) as sim:
        await sim.until(lambda: sim.role("server/coordinator").state.round >= 2)
        sim.at(sim.time_s).crash("client3")
        found = weights(await sim.finished())
    assert (found[0], found[-1] - found[-2]) == (2, 1.5)


def test_a_cluster_with_a_robust_rule_survives_a_faulty_leaf() -> None:
    app = build(etree, (1, 2, 4), {2: (1,)}, clusters=(1,), steps=(1,), rounds=1)
    app = rc.replace(app, "node1/cluster1", rule=rc.ElementSpec(Median))
    assert weights(rc.run_sync(app, engine="sim")) == [2.5]


def test_more_failures_than_a_rule_tolerates_end_the_run_or_skip_the_round() -> None:
    options = {"numbers": (1, 2, 4, 9, 50), "failing": {1: (1,), 2: (1,)}, "rule": Krum(faulty=1), "rounds": 2}
    with pytest.raises(rc.errors.ApplicationFailed, match=r"Krum does not tolerate 2 failed clients.*set quorum=0"):
        rc.run_sync(build(fedavg, **options), engine="sim")
    assert weights(rc.run_sync(build(fedavg, quorum=0, **options), engine="sim")) == [0, 2]


def test_a_rule_for_more_clients_than_are_selected_is_still_refused() -> None:
    with pytest.raises(rc.errors.ApplicationFailed, match="4 updates cannot tolerate 1 faulty"):
        rc.run_sync(build(fedavg, (1, 2, 3, 4), {}, rule=Krum(faulty=1), rounds=1), engine="sim")


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("fedavg", {}),
        ("fedavg", {"rule": TrimmedMean(0.0)}),
        ("fedavg", {"upload": "half"}),
        ("fednova", {}),
        ("fedsgd", {"lr": 1.0}),
        ("hfl", {"lr": 1.0, "cells": 2, "steps": 1}),
        ("etree", {"clusters": (2,), "steps": (1,)}),
        ("ps", {"lr": 1.0}),
        ("ps", {"lr": 1.0, "shards": 2}),
        ("ebsp", {"lr": 1.0, "lookahead": 1}),
        ("fedbuff", {"buffer_size": 2, "distinct": True}),
    ],
)
def test_quorum_zero_skips_a_round_in_which_all_clients_fail(name: str, options: dict[str, Any]) -> None:
    builder = importlib.import_module(f"rolecall.architectures.{name}")
    history = rc.run_sync(build(builder, (1, 3), {1: (2,), 3: (2,)}, quorum=0, rounds=3, **options), engine="sim")
    assert (weights(history), skipped_rounds(history)) == ([2, 2, 4], [2])


@pytest.mark.parametrize("name", ["asp", "ssp", "pdp", "apdp", "fedasync", "fedat", "hermes"])
def test_a_server_whose_workers_always_fail_ends_with_warnings(name: str, caplog: pytest.LogCaptureFixture) -> None:
    builder = importlib.import_module(f"rolecall.architectures.{name}")
    options = {"validation": ArrayDataset([[0.0]], [0])} if name == "hermes" else {}
    app = build(builder, (1, 3), dict.fromkeys((1, 3), range(10_000)), quorum=0, rounds=3, **options)
    assert skipped_rounds(rc.run_sync(app, engine="sim")) == [1, 2, 3]
    assert "round 3 is skipped, since quorum is 0" in caplog.text


def test_skipped_rounds_use_up_no_patience() -> None:
    app = build(fedavg, (1,), {1: (2, 3, 4)}, quorum=0, rounds=6, early_stopping=2)
    assert weights(rc.run_sync(app, engine="sim")) == [1, 1, 1, 1, 2, 3]


@pytest.mark.sample(4)
@pytest.mark.parametrize("builder", [fedavg, fedbuff])
@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.simulation
async def test_quorum_zero_waits_a_while_when_all_clients_are_lost(builder: Any, returns: bool) -> None:
    options = {"buffer_size": 1} if builder is fedbuff else {}
    app = build(builder, (1,), {}, quorum=0, rounds=30, devices="sensor", network="lte", **options)
    async with rc.simulation(rc.with_policy(app, "rerun") if returns else app) as sim:
        await sim.until(lambda: sim.role("server/coordinator").state.round >= 2)
        sim.at(sim.time_s).crash("client1")
        if returns:
            history = await sim.finished()
            assert (len(skipped_rounds(history)), weights(history)[-1]) == (1, 29)
        else:
            with pytest.raises(rc.errors.ApplicationFailed, match="after waiting 60 s for a client"):
                await sim.finished()
