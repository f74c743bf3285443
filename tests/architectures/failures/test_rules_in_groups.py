"""Robust rules where clients form cells or clusters."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.architectures import dpsgd, etree, fedavg, hfl, ifca
from rolecall.architectures.base import Learner
from rolecall.errors import ConfigError
from rolecall.learn import LogisticRegression, Median, Transform, TrimmedMean


class Fixed(Transform):
    """Each client sends `value(number, round)` in all coordinates; the results are noted, and not applied."""

    def __init__(self, value):
        self.value, self.results = value, []

    def on_client(self, change, context):
        number = int("".join(filter(str.isdigit, context.client)))
        return change * 0 + self.value(number, context.round)

    def on_result(self, change, context):
        self.results.append(abs(float(change.flat[0])))
        return change * 0


def build(builder, fixed, **options):
    return builder.app(LogisticRegression, "digits", transforms=[fixed], seed=1, **options)


@pytest.mark.sample(4)
@pytest.mark.parametrize(("builder", "options"), [(fedavg, {}), (ifca, {"clusters": 1})])
@pytest.mark.parametrize("is_lost", [False, True])
def test_trimming_keeps_its_tolerance_when_a_client_fails(builder, options, is_lost):
    def value(number, round):
        if number == 10 and round > 1 and not is_lost:
            raise OSError("the disk has failed")
        return [0, 1, 2, 3, 4, 5, 6, 1000, 1000, 7][number - 1]

    app = build(builder, fixed := Fixed(value), clients=10, rounds=4, devices=1, rule=TrimmedMean(0.2), **options)

    async def main():
        async with rc.simulation(app) as sim:
            await sim.until(lambda: fixed.results)
            if is_lost:
                sim.at(sim.time_s).crash("client10", how="reset")
            await sim.finished()

    rc.simulate(main)
    assert fixed.results == pytest.approx([4.5, 4, 4, 4])


class TwoOutliers(Transform):
    def on_client(self, change, context):
        return change * 0 + [0, 1, 2, 3, 4, 5, 6, 1000, 1000, 7][int(context.client.removeprefix("client")) - 1]


def test_trimming_keeps_its_tolerance_when_a_client_returns_in_the_first_round_of_a_restarted_server():
    app = build(fedavg, TwoOutliers(), clients=10, rounds=3, devices=0.005, rule=TrimmedMean(0.2))

    async def main():
        async with rc.simulation(app, on_failure="rerun", heartbeat_timeout_s=2) as sim:
            await sim.until(lambda: sum("accuracy" in metric.values for metric in sim.metrics) == 2, within_s=999)
            sim.at(sim.time_s + 0.1).crash("client10", how="reset", for_s=80)
            sim.at(sim.time_s + 0.1).crash("server", how="reset")
            return await sim.finished()

    history = rc.simulate(main, seed=1)
    assert history.last("clients") == 9
    assert history.final.flat == pytest.approx(4.5 + 4.5 + 4, abs=0.2)  # plus the initial weights


def test_cell_trims_as_before_once_it_has_given_back_adopted_devices():
    fixed = Fixed(lambda number, round: [0, 1, 2, 10, 100][(number - 1) % 5])
    app = build(hfl, fixed, clients=10, rounds=14, steps=1, lr=1.0, devices=1, rule=TrimmedMean(0.2))

    async def main():
        async with rc.simulation(rc.with_policy(app, "rerun")) as sim:
            await sim.until(lambda: len(fixed.results) == 2)
            sim.at(sim.time_s).crash("cell2", how="reset", for_s=0.5)
            return await sim.finished()

    adoptions = {each.values["round"] for each in rc.simulate(main).metrics if "adopted" in each.values}
    assert adoptions and max(adoptions) < 10
    assert fixed.results == pytest.approx([13 / 3] * 14)


@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (hfl, {"clients": 10, "cells": 4}),
        (hfl, {"clients": 7, "fraction": 0.7}),
        (etree, {"clients": 10, "clusters": (4,)}),
        (etree, {"clients": 7, "fraction": 0.7}),
    ],
)
def test_group_that_is_too_small_for_the_rule_is_refused(builder, options):
    with pytest.raises(ConfigError, match=r"Median needs 3 updates, and the smallest (cell|cluster) .* combines 2"):
        builder.app(LogisticRegression, "digits", rule=Median(), **options)


def test_resuming_with_fewer_clusters_names_the_discarded_model(tmp_path, caplog):
    def train(**options):
        app = ifca.app(LogisticRegression, "digits", clients=6, partition="shards(2)", seed=1, **options)
        return rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last")

    train(clusters=3, rounds=1)
    assert train(clusters=2, rounds=2, fraction=0.2).status == "ok"
    assert "clusters=2 discards the saved models of 2 clients" in caplog.text


class NearestOnly(dpsgd.DPSGDNode):
    async def neighbours_in(self, round):
        group, own = await super().neighbours_in(round), int(self.id.home[4:])
        return group.only(who for who in group if (int(who.home[4:]) - own) % 10 in (1, 2, 8, 9))


class FirstFive(etree.Cluster):
    async def gathered(self, params, round):
        some = self.own.only(self.own.ids[:5])
        return await self.usable(self.call_round(some, Learner.train, params, round), params, round)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("builder", "options"),
    [(dpsgd, {"topology": "complete", "trainer": NearestOnly}), (etree, {"clusters": (1,), "aggregator": FirstFive})],
)
def test_members_that_a_subclass_does_not_call_have_not_failed(builder, options):
    def run(share):
        app = builder.app(
            LogisticRegression, "digits", clients=10, rounds=2, rule=TrimmedMean(share), seed=1, **options
        )
        return rc.run_sync(app, engine="sim").final

    assert run(0.2) == run(0.1) != run(0.4)  # of five, the first two trim one at each end
