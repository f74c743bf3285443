"""Parameter servers: equal to serial loops, with shards and codecs, under faults, resumed and moved."""

from __future__ import annotations

import gc
import os
import random
import threading
from collections import defaultdict
from functools import cache

import anyio
import numpy as np
import pytest
import torch
from msgspec import structs
from torch import nn

import rolecall as rc
from rolecall.architectures import apdp, asp, ebsp, fedavg, pdp, ps, ssp
from rolecall.architectures.base import Job, ParameterServer, PushWorker, blend_statistics, parameter_server_app
from rolecall.comparing.workload import packaged
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ArrayDataset, EarlyStopping, Gradient, TorchModel
from rolecall.learn.codecs import Encoded
from tests.architectures import small
from tests.architectures.references import serial
from tests.architectures.references import serial_parameter_servers as reference

SOAK = "ROLECALL_SOAK" in os.environ
BUILDERS = {module.__name__.rpartition(".")[2]: module.app for module in (ps, asp, ssp, ebsp, pdp, apdp)}
DATA = [ArrayDataset(share.x, share.y, serial.CLASSES) for share in small.shares(4)]
FLOAT32 = [ArrayDataset(np.resize(share.x, (12, 4)).astype("f4"), np.resize(share.y, 12), 3) for share in DATA]
LR = 0.1
NODES = {
    f"client{number}/trainer": serial.Node(
        data.x, data.y, serial.seed_for(small.SEED, f"client{number}/trainer", "batches", 0), 4, LR
    )
    for number, data in enumerate(DATA, 1)
}


@cache
def speed_for(batch_s):
    """Return the speed of a device on which a batch of four takes so long."""
    app = ps.app(small.MODEL, DATA[1:2], test=DATA[1], rounds=1, batch_size=4, devices=0.001)
    history = rc.run_sync(app, engine="sim")
    took_s = next(metric.time_s for metric in history.metrics if "trained" in metric.values)
    return 0.001 * took_s / batch_s


def build(name, model=small.MODEL, data=DATA, batch_s=(0.1, 0.2, 0.33, 0.9), **options):
    devices = [speed_for(seconds) for seconds in batch_s]
    given = {"rounds": 6, "lr": LR, "batch_size": 4, "seed": small.SEED, "devices": devices, "test": data[-1]}
    given |= {"samples": 24} if "pdp" in name else {}
    return BUILDERS[name](model, data, **given | options)


def run(name, *args, **options):
    return rc.run_sync(build(name, *args, **options), engine="sim")


def logged(history, *names):
    return [tuple(metric.values[name] for name in names) for metric in history.metrics if names[0] in metric.values]


def pushes(history):
    return logged(history, "pushed", "clock", "version", "staleness")


def assert_close(params, expected):
    np.testing.assert_allclose(params.flat, expected, rtol=1e-11, atol=1e-13)


def normalized(**options):
    def module():
        return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 3))

    return TorchModel(module, seed=0, **options)


# ---------------------------------------------------------------------------------------------------------- references


def test_bsp_steps_along_the_mean_gradient():
    assert_close(run("ps").final, serial.allreduce(small.start(), list(NODES.values()), 6, LR))


@pytest.mark.sample(2)
@pytest.mark.parametrize(("name", "shards"), [("asp", 1), ("ssp", 1), ("ebsp", 1), ("asp", 2)])
def test_a_replay_of_the_arrivals_gives_the_model(name, shards):
    rate = LR if name == "asp" else LR / 4
    history = run(name, rounds=10, shards=shards)
    found = pushes(history)
    assert len(found) == 40 and max(staleness for *_, staleness in found) > 1
    for worker in NODES:
        clocks = [clock for who, clock, *_ in found if who == worker]
        assert clocks == list(range(len(clocks)))
    assert_close(history.final, reference.replay(small.start(), NODES, found, rate))


@pytest.mark.parametrize(("name", "shards"), [("pdp", 1), ("apdp", 1), ("apdp", 2)])
def test_proactive_servers_step_along_all_samples_read(name, shards):
    history = run(name, shards=shards)
    rounds = defaultdict(dict)
    for metric in history.metrics:
        if "first_batch" in (values := metric.values):
            rounds[values["round"]][metric.role] = values["first_batch"], values["batches"], values["stale_batches"]
    assert_close(history.final, reference.proactive(small.start(), NODES, rounds.values(), LR))
    assert any(stale for each in rounds.values() for *_, stale in each.values()) == (name == "apdp")
    assert all(each["client1/trainer"][1] > each["client4/trainer"][1] for each in rounds.values())


class BadBatch(pdp.AccumulatingWorker):
    async def compute_gradient(self, params, job, batch):
        if batch in (2, 9):
            raise ValueError("corrupt sample")
        return await super().compute_gradient(params, job, batch)


@pytest.mark.parametrize("name", ["pdp", "apdp"])
def test_proactive_workers_report_a_bad_batch_once_and_continue(name):
    history = rc.run_sync(rc.replace(build(name, rounds=10, batch_s=[0.1]), "client2/trainer", BadBatch), engine="sim")
    assert logged(history, "left_out") == [("client2/trainer",)] * 2
    assert history.last("first_batch", "client2/trainer") > 9


def test_pdp_asks_after_its_samples_or_its_period():
    def samples(**options):
        return sum(count for (count,) in logged(run("pdp", rounds=1, batch_s=[0.1], **options), "trained"))

    assert 100 <= samples(samples=100) <= 100 + 2 * 4 * 4  # each worker finishes the batch that it has begun
    assert samples(samples=100, period_s=1e-9) == 3 + 4 + 4 + 4


@pytest.mark.parametrize(("name", "options"), [("ssp", {"staleness": 0}), ("ebsp", {"lookahead": 1})])
def test_the_limits_are_bsp(name, options):
    model, options = normalized(momentum=0.9), {"rounds": 3, **options}
    assert run(name, model, FLOAT32, **options).final == run("ps", model, FLOAT32, rounds=3, batch_s=[0.2, 0.1]).final


def test_zipline_finds_the_earliest_of_the_best_barriers():
    draws = random.Random(0)
    for _ in range(60):
        durations = [draws.randint(1, 9) for _ in range(draws.randint(1, 4))]
        ends = np.multiply(ebsp.zipline(durations, 4), durations)
        assert (np.ptp(ends), ends.max()) == reference.best_barrier(durations, 4)
    assert ebsp.zipline([0.1, 0.3], 15) == [3, 1]
    assert ebsp.zipline([0.0, 0.0], 15) == [1, 1]


def test_ebsp_lets_fast_workers_do_more_and_then_meet():
    history = run("ebsp", data=[DATA[2].subset(range(16))] * 2, batch_s=[0.1, 0.3], lookahead=4, rounds=5)
    assert [jobs for (jobs,) in logged(history, "jobs")] == [1, 1, 3, 1, 3, 1]
    assert sorted(who for who, *_ in pushes(history)[2:6]) == ["client1/trainer"] * 3 + ["client2/trainer"]


class Averages(ParameterServer):
    """FedAvg, as a server of the user's."""

    updates = ()

    def may_start(self, worker, clocks):
        return clocks[worker] == clocks.slowest

    async def on_update(self, worker, update, staleness):
        self.updates += (update,)

    async def finish_round(self):
        self.set_model(rc.Tensors.mean([each.values for each in self.updates], [each.samples for each in self.updates]))
        self.updates = ()


class AddsChanges(ParameterServer):
    async def on_update(self, worker, update, staleness):
        self.set_model((self.params + update.values).replace(blend_statistics(self.params, update.buffers, staleness)))


@pytest.mark.parametrize("upload", [None, "topk(0.5)"])
def test_a_barrier_over_trained_models_is_fedavg(upload):
    common = {"rounds": 3, "seed": small.SEED, "test": DATA[2], "upload": upload}
    app = parameter_server_app("own", Averages, small.MODEL, DATA, common, pushes="model", batch_size=4)
    expected = rc.run_sync(fedavg.app(small.MODEL, DATA, batch_size=4, **common), engine="sim")
    assert_close(rc.run_sync(app, engine="sim").final, expected.final.flat)


def test_the_changes_of_local_steps_add_up_to_sgd():
    common, options = {"rounds": 3, "seed": small.SEED, "test": DATA[2]}, {"local_steps": 2}
    app = parameter_server_app(
        "own", AddsChanges, small.MODEL, DATA[1:2], common, pushes="change", worker_options=options, batch_size=4
    )
    node = serial.Node(DATA[1].x, DATA[1].y, NODES["client1/trainer"].seed, 4, LR)
    assert_close(rc.run_sync(app, engine="sim").final, node.descend(small.start(), range(6)))


def test_a_server_that_admits_nobody_is_told_so():
    class Closed(Averages):
        def may_start(self, worker, clocks):
            return False

    with pytest.raises(ApplicationFailed, match=r"may_start\(\) admits none"):
        rc.run_sync(parameter_server_app("own", Closed, small.MODEL, DATA), engine="sim")


def test_a_job_without_a_pull_needs_a_local_model():
    class Withholds(Averages):
        def assign(self, worker):
            return Job(pull=False)

    with pytest.raises(ApplicationFailed, match="has no model of its own yet"):
        rc.run_sync(parameter_server_app("own", Withholds, small.MODEL, DATA), engine="sim")


# ---------------------------------------------------------------------------------------------- shards, codecs, models


class SignDescent:
    """An optimizer that is not torch's, so that a shard has to step the whole module."""

    def __init__(self, parameters, lr):
        self.parameters, self.lr = parameters, lr

    def step(self):
        for parameter in self.parameters:
            parameter.data -= self.lr * parameter.grad.sign()

    def state_dict(self):
        return {"state": {}, "param_groups": []}

    def load_state_dict(self, state):
        pass


@pytest.mark.parametrize(
    ("optimizer", "shards", "codecs"),
    [("adamw", 3, {}), (SignDescent, 2, {}), ("sgd", 10, {"upload": "half", "download": "half"})],
)
def test_shards_change_nothing(optimizer, shards, codecs):
    model = normalized(optimizer=optimizer)
    one, several = (run("ps", model, FLOAT32, rounds=2, shards=count, **codecs) for count in (1, shards))
    assert several.final == one.final


def test_each_shard_has_the_optimizer_state_of_its_own_tensors():
    model = normalized(momentum=0.9)
    states = run("ps", model, FLOAT32, rounds=1, shards=2).states
    sizes = [states[f"shard{number}/shard"].memory.size for number in (1, 2)]
    assert min(sizes) > 0 and sum(sizes) == model.parameters().only("trained").size


@pytest.mark.parametrize("options", [{}, {"momentum": 0.9, "weight_decay": 0.1}, {"optimizer": "adamw"}])
def test_steps_on_tensors_are_those_of_torch(options):
    model = normalized(**options)
    module, params, memory = normalized().module, model.parameters(), None
    kind = torch.optim.AdamW if "optimizer" in options else torch.optim.SGD
    optimizer = kind(module.parameters(), 0.1, **{} if "optimizer" in options else options)
    for step in range(3):
        gradient = model.gradient(params, FLOAT32[2], batch_size=4, step=step)
        digest = gradient.values.digest()
        found = model.apply_gradient(params, Gradient(gradient.values, 4, None), lr=0.1, memory=memory)
        params, memory = found.update.params, found.memory
        for name, parameter in module.named_parameters():
            parameter.grad = gradient.values.torch()[name]
        optimizer.step()
        assert params == rc.Tensors(module.state_dict()) and gradient.values.digest() == digest


def test_codecs_round_what_is_sent_and_not_the_servers_model():
    def rounded(vector):
        return vector.astype(np.float16).astype(np.float64)

    params = small.start()
    for step in range(6):
        params = params - LR * sum(rounded(node.gradient(rounded(params), step)) for node in NODES.values()) / 4
    assert_close(run("ps", upload="half", download="half").final, params)


def test_statistics_stay_valid_and_cover_all_workers_under_stale_updates():
    draws = np.random.default_rng(0)
    data = [ArrayDataset(draws.normal(mean, 0.01, (8, 1)).astype("f4"), np.arange(8) % 2) for mean in (0, 2, 4, 6)]
    model = TorchModel(lambda: nn.Sequential(nn.BatchNorm1d(1, momentum=0.9), nn.Linear(1, 2)), seed=0)
    final = run("asp", model, data, batch_s=[0.1], rounds=20).final
    assert 0 < final["0.running_var"] < 0.001
    assert 2 < final["0.running_mean"] < 4
    assert final["0.num_batches_tracked"] >= 20


@pytest.mark.parametrize(
    ("name", "options", "text"),
    [
        ("ssp", {"staleness": -1}, "staleness is -1"),
        ("ssp", {"staleness": 1.5}, r"staleness is 1\.5"),
        ("ebsp", {"lookahead": 0}, "lookahead is 0"),
        ("pdp", {"samples": 0}, "samples is 0"),
        ("ps", {"shards": 0}, "shards is 0"),
        ("asp", {"download": "topk(0.1)"}, "encodes changes"),
        ("ps", {"shards": 2, "model": normalized(clip_norm=1.0)}, "clip_norm needs the norm of the whole"),
        ("ps", {"model": normalized(local="3.*"), "test": None}, "personal layers would never be trained"),
    ],
)
def test_invalid_options_are_refused_by_the_builder(name, options, text):
    with pytest.raises(ConfigError, match=text):
        build(name, **options)


# ------------------------------------------------------------------------------------------------------------ failures


def run_with_faults(app, schedule):
    async def main():
        async with rc.simulation(app) as sim:
            schedule(sim)
            return await sim.finished()

    return rc.simulate(main, seed=small.SEED)


@pytest.mark.sample(6)
@pytest.mark.parametrize(("name", "shards"), [*((name, 1) for name in BUILDERS), ("ssp", 2)])
def test_a_dead_worker_is_excluded_by_name(name, shards):
    app = build(name, shards=shards, batch_s=[2, 2.5, 3, 3.5])
    history = run_with_faults(app, lambda sim: sim.at(4).crash("client4", how="reset"))
    assert logged(history, "left_out") == [("client4/trainer",)]
    assert [round for round, _ in history.curve("accuracy")] == [1, 2, 3, 4, 5, 6]


class Hangs(PushWorker):
    async def compute_push(self, params, job):
        await anyio.sleep_forever()


class SendsNaN(PushWorker):
    async def compute_push(self, params, job):
        push = await super().compute_push(params, job)
        return structs.replace(push, values=push.values * float("nan"))


class SendsGarbage(PushWorker):
    async def compute_push(self, params, job):
        return structs.replace(await super().compute_push(params, job), values=rc.Tensors({}), encoded=Encoded())


@pytest.mark.parametrize(
    ("worker", "shards", "why"),
    [
        (Hangs, 1, "DeadlineExceeded"),
        (SendsNaN, 1, "not a number"),
        (SendsNaN, 2, "not a number"),
        (SendsGarbage, 1, "malformed"),
    ],
)
def test_a_failing_worker_is_in_no_step_and_is_tried_ever_less_often(worker, shards, why):
    app = build("ps", rounds=8, deadline_s=5.0, shards=shards, devices=None)
    history = rc.run_sync(rc.replace(app, "client2/trainer", worker), engine="sim")
    assert logged(history, "left_out", "round") == [("client2/trainer", round) for round in (1, 2, 4, 8)]
    assert all(why in text for (text,) in logged(history, "why"))
    others = [node for name, node in NODES.items() if name != "client2/trainer"]
    assert_close(history.final, serial.allreduce(small.start(), others, 8, LR))


def test_a_worker_returns_after_one_bad_batch():
    class FailsOnce(PushWorker):
        async def compute_push(self, params, job):
            if job.clock == 1:
                raise ValueError("a bad batch")
            return await super().compute_push(params, job)

    history = rc.run_sync(rc.replace(build("ps"), "client2/trainer", FailsOnce), engine="sim")
    assert [clock for who, clock, *_ in pushes(history) if who == "client2/trainer"] == [0, 2, 3, 4, 5]


def test_with_too_few_workers_the_run_ends_with_their_names():
    def crash(sim):
        for number in (1, 2, 4):
            sim.at(0.1 * number).crash(f"client{number}", how="reset")

    with pytest.raises(ApplicationFailed) as failure:
        run_with_faults(build("asp", rounds=1000, batch_s=[2]), crash)
    assert [f"client{number}/trainer" in str(failure.value) for number in (1, 2, 3, 4)] == [True, True, False, True]


def test_a_lost_shard_ends_the_run_with_its_name():
    with pytest.raises(ApplicationFailed, match="shard2"):
        run_with_faults(build("ps", rounds=1000, shards=2), lambda sim: sim.at(0.1).crash("shard2", how="reset"))


@pytest.mark.sample(2)
@pytest.mark.simulation(seeds=20 if SOAK else 2)
async def test_the_bound_of_ssp_holds_under_faults(sim_seed):
    app = build("ssp", staleness=2, rounds=25, deadline_s=2.0, quorum=1)
    async with rc.simulation(app, faults="crashes", faults_s=6.0, spare=["server", "client1"]) as sim:
        history = await sim.finished()
    found, leads = pushes(history), []
    for _, clock, version, staleness in found:
        not_in_its_model = [other for _, other, arrived, _ in found if arrived >= version - staleness]
        leads.append(clock - min(not_in_its_model))
    assert max(leads) == 2
    assert history.last("round") == 25


# -------------------------------------------------------------------------------------------------------------- rounds


def test_tests_take_no_virtual_time():
    def arrivals(**options):
        history = run("asp", **options)
        return history.digest, [metric.time_s for metric in history.metrics if "pushed" in metric.values]

    assert arrivals(test_every=1) == arrivals(test_every=100)
    assert [round for round, _ in run("asp", test_every=4).curve("accuracy")] == [4, 6]


def test_early_stopping_ends_an_asynchronous_run():
    history = run("asp", rounds=50, early_stopping=EarlyStopping(2, min_delta=1.0))
    assert history.last("stopped_early") and len(pushes(history)) == 3 * 4


@pytest.mark.parametrize("name", ["ps", "asp"])
def test_without_test_data_the_workers_test_every_round(name):
    history = run(name, data=small.shares(4), test=None, batch_s=[0.1])
    assert [round for round, _ in history.curve("client_accuracy")] == [1, 2, 3, 4, 5, 6]


def test_the_test_of_a_slow_worker_holds_nobody_up():
    history = run("asp", data=small.shares(2), test=None, batch_s=[0.1, 20])
    assert max(metric.time_s for metric in history.metrics if "pushed" in metric.values) < 2
    assert [round for round, _ in history.curve("client_accuracy")] == [1, 2, 3, 6]


def test_the_best_model_is_the_one_that_the_workers_tested(tmp_path):
    data = [ArrayDataset(DATA[2].x, DATA[2].y, 3, held_out=ArrayDataset(DATA[2].x, (DATA[2].y + 1) % 3, 3))] * 2
    history = rc.run_sync(build("asp", data=data, test=None, batch_s=[0.1, 0.25]), engine="sim", checkpoints=tmp_path)
    best = max(history.curve("client_accuracy"), key=lambda point: point[1])[0]
    assert best < 6
    score = small.regression().evaluate(rc.Tensors.load(tmp_path / "best-model.safetensors"), data[0].held_out)
    assert score.loss == pytest.approx(dict(history.curve("client_loss"))[best], rel=1e-9)


@pytest.mark.sample(2)
@pytest.mark.parametrize("options", [{}, {"shards": 2, "upload": "stc(0.5)"}])
def test_bsp_resumes_with_the_same_digest(options, tmp_path):
    def app(rounds):
        return build("ps", normalized(optimizer="adam"), FLOAT32, rounds=rounds, **options)

    rc.run_sync(app(2), engine="sim", checkpoints=tmp_path)
    assert rc.run_sync(app(3), engine="sim", resume=tmp_path).digest == rc.run_sync(app(3), engine="sim").digest


@pytest.mark.parametrize("name", ["ssp", "ebsp"])
def test_a_resumed_asynchronous_run_still_equals_its_replay(name, tmp_path):
    rc.run_sync(build(name, rounds=4), engine="sim", checkpoints=tmp_path, checkpoint_every=2)
    history = rc.run_sync(build(name, rounds=8), engine="sim", resume=tmp_path)
    assert len({(who, clock) for who, clock, *_ in pushes(history)}) == 32
    assert_close(history.final, reference.replay(small.start(), NODES, pushes(history), LR / 4))


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", ["ps", "ssp", "apdp"])
def test_the_server_and_a_worker_move(name):
    async def main():
        async with rc.simulation(build(name)) as sim:
            await anyio.sleep(0.2)
            await sim.proxy("server/node").move(rc.RoleId("server/coordinator"), "client1")
            await sim.proxy("client2/node").move(rc.RoleId("client2/trainer"), "client3")
            return await sim.finished()

    history = rc.simulate(main, seed=small.SEED)
    assert history.last("round") == 6 and not logged(history, "left_out")
    if name != "apdp":
        assert_close(history.final, reference.replay(small.start(), NODES, pushes(history), LR / 4))


def test_workers_at_a_barrier_take_no_memory_on_the_server():
    class Counts(ssp.StaleSynchronousServer):
        async def after_job(self):
            if len(self.clocks.busy) == 1:
                self.log(models=sum(type(each) is rc.Tensors and each.size == serial.SIZE for each in gc.get_objects()))

    def count(workers):
        gc.collect()
        app = build("ps", data=[DATA[2]] * workers, rounds=1, batch_s=[1] + [0.1] * (workers - 1))
        return rc.run_sync(rc.replace(app, "server/coordinator", Counts), engine="sim").last("models")

    assert count(15) <= count(5) + 2


def test_records_that_wait_for_a_slow_observer_keep_no_models():
    counted = threading.Event()

    class Counts(ssp.StaleSynchronousServer):
        async def after_job(self):
            if len(self.clocks.busy) == 1:
                self.log(models=sum(type(each) is rc.Tensors and each.size == serial.SIZE for each in gc.get_objects()))
                counted.set()

    gc.collect()
    app = build("ps", data=[DATA[2]] * 15, rounds=1, batch_s=[1] + [0.1] * 14)
    app = rc.replace(app, "server/coordinator", Counts)
    history = rc.run_sync(app, engine="sim", observers=[lambda record: counted.wait(60)])
    assert history.last("models") <= 3


@pytest.mark.skipif(not SOAK, reason="starts processes")
@pytest.mark.parametrize(("name", "shards"), [*((name, 1) for name in BUILDERS), ("ps", 2)])
def test_each_finishes_on_processes(name, shards):
    history = rc.run_sync(build(name, shards=shards, devices=None), engine="processes")
    assert len(pushes(history)) == 24
    if "pdp" not in name:
        rate = LR if name == "asp" else LR / 4
        assert_close(history.final, reference.replay(small.start(), NODES, pushes(history), rate))


@pytest.mark.skipif(not SOAK, reason="takes many seeds")
@pytest.mark.parametrize("name", BUILDERS)
@pytest.mark.parametrize("seed", range(5))
def test_the_demos_learn(name, seed, request):
    if (name, seed) == ("ebsp", 3):
        reason = "a worker whose batches alternate between 32 and 16 samples is planned three times as many jobs"
        request.applymarker(pytest.mark.xfail(reason=reason, raises=AssertionError, strict=True))
    assert rc.run_sync(packaged(name), engine="sim", seed=seed).last("accuracy") > 0.8
