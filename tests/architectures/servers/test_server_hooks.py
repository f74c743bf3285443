"""What a server's own hooks do to its model holds with shards and codecs too."""

from __future__ import annotations

import anyio
import numpy as np
import pytest
from torch import nn

import rolecall as rc
from rolecall.architectures import dpsgd, etree, fedavg, fedbuff, ps, ssp
from rolecall.learn import ClipNorm, LogisticRegression


def prune(params):
    return params.like(np.where(np.abs(params.flat) < 0.02, 0, params.flat))


class BeforeRound(ssp.StaleSynchronousServer):
    async def round(self, round, params):
        return await super().round(round, prune(params))


class AfterRound(ssp.StaleSynchronousServer):
    async def round(self, round, params):
        return prune(await super().round(round, params))


class BeforeTest(ssp.StaleSynchronousServer):
    async def finish_round(self):
        await super().finish_round()
        self.set_model(prune(self.params))


def run(builder, rounds=6, engine="sim", clients=3, **options):
    return rc.run_sync(
        builder.app(LogisticRegression, "digits", clients=clients, rounds=rounds, seed=1, **options), engine=engine
    )


@pytest.mark.sample(4)
@pytest.mark.parametrize("download", [None, "lossless"])
@pytest.mark.parametrize("server", [BeforeRound, AfterRound, BeforeTest])
def test_a_change_of_the_model_reaches_the_shards(server, download, caplog):
    one, two = (run(ps, coordinator=server, shards=shards, download=download) for shards in (1, 2))
    assert two.final == one.final != run(ps).final
    assert two.curve("loss") == one.curve("loss") and "set_model" not in caplog.text


def clamp(params):
    return params.like(params.flat.clip(-0.02, 0.02))


class ThreeJobs(ssp.StaleSynchronousServer):
    """For one worker, whose pushes have the same order with shards and without."""

    def is_round_over(self):
        return self.jobs_done == 3


class AfterJob(ThreeJobs):
    async def after_job(self):
        await super().after_job()
        self.set_model(clamp(self.params))


class OnUpdate(ThreeJobs):
    async def on_update(self, worker, update, staleness):
        self.set_model(clamp(self.params))
        await super().on_update(worker, update, staleness)


class RollingBack(ThreeJobs):
    async def finish_round(self):
        if self.state.round == 2:
            self.set_model(self.good)
        await super().finish_round()
        self.good = self.params


@pytest.mark.sample(6)
@pytest.mark.parametrize("download", [None, "lossless"])
@pytest.mark.parametrize("server", [AfterJob, OnUpdate, RollingBack])
def test_a_change_within_a_round_is_the_same_with_shards(server, download, caplog):
    one, two = (run(ssp, clients=1, coordinator=server, shards=shards, download=download) for shards in (1, 2))
    assert two.final == one.final != run(ssp, clients=1, coordinator=ThreeJobs).final
    assert "`params` lacks" not in caplog.text


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_change_of_an_outdated_model_keeps_the_steps_and_gets_a_warning(is_copy, caplog):
    class InBarrier(ssp.StaleSynchronousServer):
        def is_round_over(self):
            self.set_model(self.params * 1.0 if is_copy else self.params)
            return super().is_round_over()

    assert run(ssp, coordinator=InBarrier, shards=2).final == run(ssp, shards=2).final
    assert caplog.text.count("`params` lacks") == 1


def test_an_extension_gets_the_current_model_at_the_end_of_a_round(caplog):
    class Clamping(rc.Extension, ssp.StaleSynchronousServer):
        async def finish_round(self):
            self.set_model(clamp(self.params))
            await super().finish_round()

    def train(shards):
        app = ssp.app(LogisticRegression, "digits", clients=1, rounds=3, seed=1, shards=shards)
        return rc.run_sync(rc.replace(app, "server/coordinator", rc.RoleSpec(ThreeJobs, extensions=[Clamping]))).final

    assert train(2) == train(1) and "`params` lacks" not in caplog.text


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("builder", "base", "options"),
    [
        (ps, ssp.StaleSynchronousServer, {}),
        (ps, ssp.StaleSynchronousServer, {"shards": 2, "upload": "half"}),
        (fedavg, fedavg.Coordinator, {"transforms": [ClipNorm(0.1)]}),
        (etree, etree.ETreeCoordinator, {"transforms": [ClipNorm(0.1)]}),
    ],
)
def test_a_rebuilt_model_that_is_given_to_a_round_keeps_its_statistics(builder, base, options):
    class Rebuilding(base):
        async def round(self, round, params):
            return await super().round(round, rc.Tensors(dict(params.items())))

    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Linear(8, 10))
    apps = [builder.app(net, "digits", clients=3, rounds=3, coordinator=each, **options) for each in (Rebuilding, base)]
    rebuilt, plain = (rc.run_sync(app, engine="sim", seed=1).final for app in apps)
    assert rebuilt == plain


def test_a_model_that_is_rebuilt_for_the_download_keeps_its_statistics():
    class Rebuilding(fedavg.Coordinator):
        async def prepare_download(self, params, round):
            return rc.Tensors(dict((await super().prepare_download(params, round)).items()))

    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Linear(8, 10))
    options = {"clients": 3, "rounds": 3, "transforms": [ClipNorm(0.1)]}
    apps = [fedavg.app(net, "digits", coordinator=each, **options) for each in (Rebuilding, fedavg.Coordinator)]
    rebuilt, plain = (rc.run_sync(app, engine="sim", seed=1).final for app in apps)
    assert rebuilt == plain


@pytest.mark.simulation
async def test_a_round_that_loses_a_shard_starts_again_from_the_unchanged_model():
    class Halving(ssp.StaleSynchronousServer):
        async def round(self, round, params):
            return await super().round(round, params * 0.5)

    def build():
        options = {"clients": 3, "rounds": 4, "seed": 1, "shards": 2, "devices": "edge", "coordinator": Halving}
        return rc.with_policy(ps.app(LogisticRegression, "digits", **options), "rerun", "shard*/*")

    async with rc.simulation(build(), heartbeat_timeout_s=1) as sim:
        plain = await sim.finished()
    async with rc.simulation(build(), heartbeat_timeout_s=1) as sim:
        await sim.until(lambda: any(m.values.get("round") == 3 and "pushed" in m.values for m in sim.metrics))
        sim.at(sim.time_s).crash("shard1", for_s=2)
        assert (await sim.finished()).final.allclose(plain.final, atol=1e-6)


def test_workers_download_a_model_that_has_changed_without_a_step():
    class Halving(fedbuff.FedBuffServer):
        async def round(self, round, params):
            return await super().round(round, params) * 0.5

    plain, coded = (run(fedbuff, 8, buffer_size=7, coordinator=Halving, download=each) for each in (None, "lossless"))
    assert coded.final == plain.final


@pytest.mark.parametrize("failing", [2, 3])
def test_an_error_in_the_background_ends_the_run_in_any_round(failing):
    class Exporting(ssp.StaleSynchronousServer):
        async def export(self, round):
            if round == failing:
                raise OSError("disk full")

        async def finish_round(self):
            await super().finish_round()
            self.run_in_background(self.export, self.state.round + 1)

    with pytest.raises(rc.errors.RolecallError, match="disk full"):
        run(ps, 3, coordinator=Exporting)


@pytest.mark.parametrize("shards", [1, 2])
def test_a_step_whose_gradients_all_weigh_nothing_is_skipped(shards):
    class Ignoring(ssp.StaleSynchronousServer):
        def weigh(self, update):
            return float(self.state.round < 2)

    assert run(ps, 4, coordinator=Ignoring, shards=shards).final == run(ps, 2).final


def test_a_peers_first_report_has_the_time_of_its_work():
    seconds = []

    class Timed(dpsgd.DPSGDNode):
        async def report(self, round, samples, loss, began_s, metrics=None):
            if self.id.home == "node1":
                seconds.append(anyio.current_time() - began_s)
            await super().report(round, samples, loss, began_s, metrics)

    run(dpsgd, 30, devices="edge", trainer=Timed)
    assert seconds[0] == pytest.approx(seconds[1], rel=0.2)


def test_the_model_is_collected_from_the_shards_if_an_override_skips_its_base_class():
    class Skipping(ssp.StaleSynchronousServer):
        async def finish_round(self):
            pass

    one, two = (run(ps, coordinator=Skipping, shards=shards) for shards in (1, 2))
    assert two.final == one.final and two.last("loss") < two.curve("loss")[0][1]


def test_a_warm_start_through_an_own_set_model_reaches_the_shards(caplog):
    class Warm(ssp.StaleSynchronousServer):
        async def setup(self):
            await super().setup()
            self.set_model(self.params.like(self.params.flat + 0.1), reason="warm")

        def set_model(self, params, reason=None):
            super().set_model(params)

    one, two = (run(ps, coordinator=Warm, shards=shards).final for shards in (1, 2))
    assert one == two != run(ps).final
    assert caplog.text.count("override of `set_model`") == 1
