"""An overridden hook works beside another option, or a warning says that it does not."""

from __future__ import annotations

import anyio
import pytest
import torch
from msgspec.structs import replace

import rolecall as rc
from rolecall.architectures import (
    asp,
    dpsgd,
    ebsp,
    etree,
    fedasync,
    fedat,
    fedbuff,
    fedsgd,
    gossip,
    hfl,
    ifca,
    prsgd,
    ps,
    scaffold,
    selsync,
    ssp,
)
from rolecall.architectures.base import GradientAggregator, PushWorker
from rolecall.core.notices import forget_warnings
from rolecall.learn import FedAvgM, LogisticRegression, TorchModel, weighted_mean


def run(builder, cell=None, model=LogisticRegression, **options):
    forget_warnings()
    app = builder.app(model, "digits", **{"clients": 4, "rounds": 3, "seed": 1, "lr": 0.3, **options})
    return rc.run_sync(app if cell is None else rc.replace(app, "cell*/cell", cell), engine="sim")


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


class WeighingElastic(ebsp.ElasticServer):
    weigh = WeighingByNorm.weigh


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
        (ebsp, {"coordinator": WeighingElastic, "devices": [1, 1, 0.3, 1]}, True),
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
        return list(torch.tensor([2.0] + [1.0] * len(degrees)))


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


def test_a_second_wait_gets_the_late_message_of_the_same_mixing():
    class Patient(dpsgd.DPSGDNode):
        async def share(self, params, round):
            await anyio.sleep(7 if self.id.home == "node2" else 0)
            return await super().share(params, round)

        async def received(self, round, like):
            found = dict(await super().received(round, like))
            if len(found) < 2:
                found |= await super().received(round, like)
            self.log(heard=len(found))
            return found

    history = run(dpsgd, trainer=Patient, rounds=1, topology="ring", deadline_s=5)
    assert [each.values["heard"] for each in history.metrics if "heard" in each.values] == [2] * 4


def test_a_tier_goes_on_after_one_of_its_clients_was_held_back():
    class Pausing(fedat.FedATServer):
        def may_start(self, worker, clocks):
            return not (worker.home == "client4" and self.state.round == 3)

    history = run(fedat, coordinator=Pausing, tiers=2, devices=[1, 1, 0.8, 0.8], rounds=10)
    assert [each.values.get("merged_tier") for each in history.metrics].count(2) >= 7


def test_the_timed_job_of_a_tiered_client_is_discarded_whatever_is_assigned():
    class Assigning(fedat.FedATServer):
        def assign(self, worker):
            return replace(super().assign(worker), is_probe=False)

    net = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 8), torch.nn.Linear(8, 10))
    options = {"tiers": 2, "model": TorchModel(net, local="2.*")}  # which would keep a trace of that job
    assert run(fedat, coordinator=Assigning, **options).final == run(fedat, **options).final


class SettingModel:
    async def on_update(self, worker, update, staleness):
        self.set_model(rc.Tensors.mean([self.params, update.values]))


class Stepping:
    async def stepped(self, gradients, params, round, *, equal=False):
        return params - rc.Tensors.mean([each.values for each in gradients.values()])


class Averaging:
    async def merged(self, updates, params):
        return rc.Tensors.mean([each.params for each in updates.values()])


@pytest.mark.sample(6)
@pytest.mark.parametrize(
    ("builder", "keyword", "bases", "option"),
    [
        (fedasync, "coordinator", (SettingModel, fedasync.FedAsyncServer), "optimizer"),
        (fedbuff, "coordinator", (SettingModel, fedbuff.FedBuffServer), "optimizer"),
        (fedbuff, "coordinator", (SettingModel, fedbuff.FedBuffServer), "rule"),
        (fedsgd, "aggregator", (Stepping, GradientAggregator), "rule"),
        (hfl, "cell", (Stepping, hfl.Cell), "rule"),
        (etree, "aggregator", (Averaging, etree.Cluster), "rule"),
        (etree, "aggregator", (Averaging, etree.Cluster), "optimizer"),
    ],
)
def test_an_override_that_ignores_the_rule_or_the_optimizer_gets_a_warning(builder, keyword, bases, option, caplog):
    given = {"clients": 6, option: "median" if option == "rule" else FedAvgM()}
    run(builder, **given, **{keyword: type("Plain", bases[1:], {})})
    run(builder, **{keyword: type("Own", bases, {})})
    assert "has no effect" not in caplog.text
    run(builder, **given, **{keyword: type("Own", bases, {})})
    assert f"{option}= has no effect" in caplog.text


@pytest.mark.parametrize("options", [{}, {"epochs": 1}])
def test_epochs_that_bypass_own_steps_get_a_warning(options, caplog):
    class Own(prsgd.RestartedWorker):
        async def run_steps(self, params, round, steps, data=None):
            return await super().run_steps(params, round, steps, data)

    run(prsgd, trainer=Own, **options)
    assert ("`run_steps` has no effect with epochs=" in caplog.text) == bool(options)


@pytest.mark.parametrize("calls_super", [True, False])
def test_a_merge_that_loses_the_control_variates_gets_a_warning(calls_super, caplog):
    class Own(scaffold.ControlledCoordinator):
        async def merged(self, sent, params):
            return await (super().merged if calls_super else self.aggregator.aggregate)(sent, params)

    run(scaffold, coordinator=Own)
    assert ("control variates" in caplog.text) != calls_super


def test_a_client_trains_the_model_whose_index_it_returns():
    class Returning(ifca.ClusterTrainer):
        async def choose(self, models, preferred):
            return int(self.id.home == "client4")

    class Correcting(ifca.ClusterTrainer):
        async def choose(self, models, preferred):
            await super().choose(models, preferred)
            return int(self.id.home == "client4")

    class Keeping(Returning):
        async def choose(self, models, preferred):
            self.own.params = models[index := await super().choose(models, preferred)]
            return index

    wanted = run(ifca, trainer=Keeping, rounds=15).final
    assert run(ifca, trainer=Correcting, rounds=15).final == wanted == run(ifca, trainer=Returning, rounds=15).final


def test_the_clients_of_all_tiers_train_under_a_limit_of_busy_workers():
    class Limited(fedat.FedATServer):
        def may_start(self, worker, clocks):
            return len(clocks.busy) < 2

    history = run(fedat, coordinator=Limited, clients=6, tiers=3, devices=[1, 1, 0.7, 0.7, 0.5, 0.5], rounds=10)
    merged = [each.values.get("merged_tier") for each in history.metrics]
    assert min(map(merged.count, (1, 2, 3))) >= 5


def test_selsync_calls_an_override_of_run_steps():
    class Resting(selsync.SelSyncWorker):
        async def run_steps(self, params, round, steps, data=None):
            return params

    assert run(selsync, trainer=Resting).final.distance(run(selsync, lr=1e-12).final) < 1e-6
