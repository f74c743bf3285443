"""A hook of a peer or a parameter server works beside another option, or a warning says that it does not."""

from __future__ import annotations

import anyio
import pytest
from msgspec.structs import replace

import rolecall as rc
from rolecall.architectures import asp, dpsgd, gossip, ps, ssp
from rolecall.architectures.base import PushWorker
from rolecall.core.notices import forget_warnings
from rolecall.learn import LogisticRegression, weighted_mean


def run(builder, **options):
    forget_warnings()
    app = builder.app(LogisticRegression, "digits", **{"clients": 4, "rounds": 3, "seed": 1, "lr": 0.3, **options})
    return rc.run_sync(app, engine="sim")


class Damping(asp.AsynchronousServer):
    async def on_update(self, worker, update, staleness):
        await super().on_update(worker, replace(update, values=update.values / 2), staleness)


class Passing(asp.AsynchronousServer):
    """Gets whole gradients too, so that they arrive in the same order."""

    async def on_update(self, worker, update, staleness):
        await super().on_update(worker, update, staleness)


class WeighingByNorm(ssp.StaleSynchronousServer):
    def weigh(self, update):
        return 1 / (1e-3 + update.values.norm())


class Weighing(asp.AsynchronousServer):
    def weigh(self, update):
        return 0.5


@pytest.mark.parametrize("shards", [1, 2])
def test_a_server_may_scale_the_gradients_that_it_receives(shards):
    halved = run(asp, shards=shards, coordinator=Damping)
    assert halved.final.distance(run(asp, shards=shards, coordinator=Passing, lr=0.15).final) < 1e-6


def test_weights_from_the_gradients_are_the_same_with_shards():
    one, two = (run(ps, shards=shards, coordinator=WeighingByNorm).final for shards in (1, 2))
    assert one.distance(two) < 1e-6 < one.distance(run(ps).final)


@pytest.mark.parametrize(
    ("builder", "options", "is_ignored"),
    [
        (asp, {"coordinator": Weighing}, True),
        (ps, {"coordinator": WeighingByNorm, "rule": "median"}, True),
        (ps, {"coordinator": WeighingByNorm}, False),
    ],
)
def test_a_weight_without_effect_gets_a_warning(builder, options, is_ignored, caplog):
    run(builder, **options)
    assert ("`weigh` has no effect" in caplog.text) == is_ignored


def test_a_rule_gets_the_metrics_of_the_pushes():
    seen = []

    class Tagging(PushWorker):
        async def compute_push(self, params, job):
            return replace(await super().compute_push(params, job), metrics={"trust": 0.5})

    def rule(updates):
        seen.append([update.metrics for update in updates])
        return weighted_mean(updates)

    run(ps, trainer=Tagging, rule=rule, rounds=1)
    assert seen[-1] == [{"trust": 0.5}] * 4


class Relative(dpsgd.DPSGDNode):
    def mixing_weights(self, degree, degrees):
        return [2.0] + [1.0] * len(degrees)


@pytest.mark.parametrize("sharing", ["lossless", "topk(1.0)"])
def test_mixing_weights_are_relative_with_a_sharing_method_too(sharing):
    assert run(dpsgd, trainer=Relative, sharing=sharing).final.distance(run(dpsgd, trainer=Relative).final) < 1e-5


class Exchanging(dpsgd.DPSGDNode):
    async def one_round(self, params, round):
        trained = await self.run_local_steps(params, round)
        found = await self.exchange(trained, round, to=await self.neighbours_in(round))
        return rc.Tensors.mean([trained, *found.values()])


class Receiving(dpsgd.DPSGDNode):
    async def received(self, round, like):
        return await super().received(round, like)


class Merging(gossip.GossipNode):
    async def merge(self, params, received):
        return await super().merge(params, received)


@pytest.mark.parametrize(
    ("builder", "trainer", "options", "text"),
    [
        (dpsgd, Relative, {"rule": "median"}, "`mixing_weights` has no effect"),
        (dpsgd, Exchanging, {"sharing": "half"}, "sharing= had no effect"),
        (dpsgd, Receiving, {"sharing": "topk(0.5)"}, "`received` gets messages whose `params` are empty"),
        (gossip, Merging, {"sharing": "half"}, "`merge` gets messages whose `params` are empty"),
    ],
)
def test_a_peer_whose_hook_and_option_do_not_combine_gets_a_warning(builder, trainer, options, text, caplog):
    run(builder, trainer=trainer)
    run(builder, **options)
    assert text not in caplog.text
    run(builder, trainer=trainer, **options)
    assert caplog.text.count(text) == 1


def test_a_late_message_is_not_taken_for_that_of_a_second_mixing():
    class Tracking(dpsgd.DPSGDNode):
        async def one_round(self, params, round):
            if self.id.home == "node2" and round == 0:
                await anyio.sleep(7)
            tracker = await self.mix_with_neighbours(params * 0, round)
            model = await self.mix_with_neighbours(params * 0 + 1, round)
            self.log(tracker=tracker.flat[0], model=model.flat[0])
            return model

    history = run(dpsgd, trainer=Tracking, rounds=2, topology="ring", deadline_s=5)
    mixed = [(each.values["tracker"], each.values["model"]) for each in history.metrics if "model" in each.values]
    assert mixed == [(0, pytest.approx(1))] * 8
