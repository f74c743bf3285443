"""Methods that researchers build with the hooks of parameter servers and peers."""

from __future__ import annotations

import copy
import dataclasses

import msgspec
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import (
    adpsgd,
    allreduce,
    asp,
    dpsgd,
    ebsp,
    etree,
    fedasync,
    fedat,
    fedavg,
    fedbuff,
    pdp,
    prsgd,
    ps,
    ssp,
)
from rolecall.architectures.base import (
    GradientServer,
    Job,
    Organizer,
    ParameterServer,
    PushWorker,
    parameter_server_app,
)
from rolecall.learn import MLP, LogisticRegression, Objective, SignFlip

UNEQUAL = {"clients": 3, "devices": [1, 0.7, 0.4], "rounds": 4, "seed": 1}
SERVERS = [
    (asp, asp.AsynchronousServer),
    (ps, ssp.StaleSynchronousServer),
    (ssp, ssp.StaleSynchronousServer),
    (ebsp, ebsp.ElasticServer),
    (pdp, pdp.ProactiveServer),
]


def run(app):
    return rc.run_sync(app, engine="sim", seed=1)


def watch_pulls(pulled):
    class Watching(Objective):
        def on_start(self, net, context):
            if context.client == "client1":
                pulled.append(rc.Tensors(context.received_parameters))

    return Watching()


@pytest.mark.sample(7)
@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize(("builder", "server"), SERVERS[:4])
def test_assign_sees_the_model_that_the_worker_pulls_and_does_not_change_the_steps(builder, server, shards):
    pulled, seen = [], []

    class Remembering(server):
        def assign(self, worker):
            seen.extend([self.params] * worker.startswith("client1"))
            return super().assign(worker)

        async def on_update(self, worker, update, staleness):  # as in DC-ASGD; it makes a server collect its shards
            await super().on_update(worker, update, staleness)

    options = {"objective": watch_pulls(pulled), "shards": shards, **UNEQUAL}
    final = run(builder.app(MLP, "digits", coordinator=Remembering, **options)).final
    assert len(pulled) >= 4 and all(np.array_equal(a.flat, b.flat) for a, b in zip(seen, pulled, strict=False))
    assert final == run(builder.app(MLP, "digits", **options)).final


def prune(params):
    return params.like(np.where(np.arange(params.size) % 2, params.flat, 0))


@pytest.mark.sample(8)
@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize(("builder", "server"), SERVERS)
def test_pruning_before_the_step_gets_a_warning_whose_advice_works(builder, server, shards, caplog):
    class Early(server):
        async def after_job(self):
            await super().after_job()
            self.set_model(prune(self.params))

    class EachStep(server):
        def set_model(self, params):
            super().set_model(prune(params))

    class EachRound(server):
        async def finish_round(self):
            await super().finish_round()
            self.set_model(prune(self.params))

    pulled, advised = [], EachStep if shards == 1 else EachRound
    app = builder.app(MLP, "digits", coordinator=advised, objective=watch_pulls(pulled), shards=shards, **UNEQUAL)
    final = run(app).final
    assert not final.flat[::2].any() and final.flat[1::2].all() and not caplog.text
    assert shards > 1 or not pulled[-1].flat[::2].any()
    run(builder.app(MLP, "digits", coordinator=Early, shards=shards, **UNEQUAL))
    assert "`after_job` changes the model before the step" in caplog.text


def test_an_override_of_assign_alone_adds_no_traffic_of_shards():
    class Assigning(asp.AsynchronousServer):
        def assign(self, worker):
            return Job()

    plain, own = (run(asp.app(MLP, "digits", coordinator=each, shards=2, **UNEQUAL)) for each in (None, Assigning))
    assert plain.final == own.final and plain.sent_bytes[-1] == pytest.approx(own.sent_bytes[-1], rel=0.01)


def test_a_worker_that_candidates_adds_starts_beyond_the_limit():
    started = []

    class Trusting(fedasync.FedAsyncServer):
        def candidates(self):
            yield from super().candidates()
            yield rc.RoleId("client8/trainer")
            started.append("client8/trainer" in self.clocks.busy)

    run(fedasync.app(MLP, "digits", clients=8, rounds=2, concurrency=2, coordinator=Trusting))
    assert len(started) > 8 and all(started)


def test_may_start_sees_one_version_for_all_workers_that_start_together():
    seen = {}

    class Waiting(GradientServer):
        def may_start(self, worker, clocks):
            seen.setdefault((self.state.round, self.jobs_done), set()).add(self.version)
            return self.jobs_done % 2 == 0 or not clocks.busy

        def assign(self, worker):
            return Job()

    run(parameter_server_app("own", Waiting, MLP, "digits", UNEQUAL))
    assert set(map(len, seen.values())) == {1}


@pytest.mark.parametrize(
    ("builder", "server", "options"),
    [(fedbuff, fedbuff.FedBuffServer, {"concurrency": 2}), (asp, asp.AsynchronousServer, {"fraction": 0.25})],
)
def test_sorted_candidates_keep_the_limit_of_busy_workers(builder, server, options):
    busy = []

    class Sorting(server):
        def candidates(self):
            return sorted(super().candidates())

        def assign(self, worker):
            busy.append(len(self.clocks.busy))
            return super().assign(worker)

    run(builder.app(MLP, "digits", clients=8, rounds=2, coordinator=Sorting, **options))
    assert max(busy) == 2


def test_a_tier_continues_after_candidates_has_passed_over_a_client():
    class Picky(fedat.FedATServer):
        def candidates(self):
            return [each for each in super().candidates() if each.home != "client1" or self.state.round != 1]

    app = fedat.app(MLP, "digits", clients=4, tiers=2, rounds=8, devices=[1, 0.9, 0.5, 0.4], coordinator=Picky)
    merged = [tier for _, tier in run(app).curve("merged_tier")]
    assert merged.count(1) > merged.count(2)


def test_flushing_an_empty_buffer_does_nothing():
    class Flushing(fedbuff.FedBuffServer):
        async def finish_round(self):
            await self.flush()

    options = {"clients": 4, "rounds": 2, "buffer_size": 2}
    plain, flushed = (run(fedbuff.app(MLP, "digits", coordinator=each, **options)) for each in (None, Flushing))
    assert plain.final == flushed.final


@pytest.mark.sample(2)
@pytest.mark.parametrize("upload", [None, "half"])
@pytest.mark.parametrize("is_ignored", [True, False])
def test_limits_that_call_round_replaces_get_a_warning(is_ignored, upload, caplog):
    class Hasty(fedavg.Coordinator):
        async def ask(self, chosen, round, params):
            group = self.trainers.only(chosen)
            return await self.call_round(group.within(enough=2), fedavg.Trainer.train, params, round)

    class Impatient(fedavg.Coordinator):
        def patient(self, members):
            return members.within(enough=2)

    history = run(fedavg.app(MLP, "digits", coordinator=Hasty if is_ignored else Impatient, upload=upload, **UNEQUAL))
    assert ("Override `patient`" in caplog.text) == is_ignored
    assert history.last("clients") == (3 if is_ignored else 2)


@pytest.mark.parametrize("count", [1, 2, 3])
def test_an_organizer_with_another_number_of_groups_gets_a_warning(count, caplog):
    class Dealing(Organizer):
        @rc.service
        async def organize(self, groups: int) -> list[list[rc.RoleId]]:
            return [list(self.clients.ids[at::count]) for at in range(count)]

    run(rc.replace(etree.app(MLP, "digits", clients=6, rounds=1, organize_every=1), "node1/organizer", Dealing))
    assert (f"{count} groups for 2 clusters" in caplog.text) == (count != 2)


def test_a_hook_that_adpsgd_does_not_call_gets_a_warning(caplog):
    class Own(adpsgd.ADPSGDWorker):
        async def one_round(self, params, round):
            return params

    run(adpsgd.app(MLP, "digits", clients=4, topology="ring", rounds=1, trainer=Own))
    assert "does not call `one_round` or `finish_round`" in caplog.text


class Mixing(ParameterServer):
    receives = "model"

    async def on_update(self, worker, update, staleness):
        self.set_model(rc.Tensors.mean([self.params, update.values]))


@pytest.mark.parametrize(("server", "pushes"), [(Mixing, None), (GradientServer, "change")])
def test_workers_that_push_something_else_than_the_server_receives_get_a_warning(server, pushes, caplog):
    parameter_server_app("own", server, MLP, "digits", UNEQUAL, pushes=pushes)
    assert f"Give pushes={server.receives!r}" in caplog.text


def test_a_transform_may_convert_the_pushes_without_a_warning(caplog):
    common = {**UNEQUAL, "transforms": [SignFlip([1, 2, 3])]}
    parameter_server_app("own", GradientServer, MLP, "digits", common, pushes="change")
    assert not caplog.text


def test_a_server_or_worker_that_converts_the_pushes_itself_gets_no_warning(caplog):
    class Negating(GradientServer):
        async def on_update(self, worker, update, staleness):
            await super().on_update(worker, msgspec.structs.replace(update, values=update.values * -1), staleness)

    class Training(PushWorker):
        async def compute_push(self, params, job):
            push = await super().compute_push(params, job)
            return msgspec.structs.replace(push, values=params - push.values)

    class Constructed(PushWorker):
        def __init__(self, **options):
            super().__init__(pushes="model", **options)

    cases = (Negating, {"pushes": "change"}), (Mixing, {"worker": Training}), (Mixing, {"worker": Constructed})
    for server, options in cases:
        losses = run(parameter_server_app("own", server, MLP, "digits", UNEQUAL, **options)).curve("loss")
        assert losses[-1][1] < losses[0][1] and "pushes=" not in caplog.text


@pytest.mark.parametrize(("builder", "server", "steps"), [(*SERVERS[0], 5), (fedasync, fedasync.FedAsyncServer, 0)])
def test_steps_of_a_job_that_are_ignored_get_a_warning(builder, server, steps, caplog):
    class Assigning(server):
        def assign(self, worker):
            return Job(local_steps=steps)

    run(builder.app(MLP, "digits", coordinator=Assigning, **UNEQUAL))
    assert "`epochs` and `local_steps` of its job have no effect" in caplog.text


def test_a_job_without_a_pull_names_what_the_worker_has_to_keep(caplog):
    class Lazy(fedasync.FedAsyncServer):
        def assign(self, worker):
            return Job(pull=not self.clocks[worker])

    with pytest.raises(rc.errors.ApplicationFailed, match=r"self\.training\.local"):
        run(fedasync.app(MLP, "digits", coordinator=Lazy, **UNEQUAL))


class Tracker(msgspec.Struct):
    y: rc.Tensors | None = None
    gradient: rc.Tensors | None = None


class Tracking(dpsgd.DPSGDNode):
    tracker = rc.State(Tracker)
    tracker_name = "tracker"

    async def one_round(self, params, round):
        gradient, before = (params - await self.run_local_steps(params, round)) / 0.2, self.tracker
        y = gradient if before.y is None else before.y + gradient - before.gradient
        params = await self.mix_with_neighbours(params - y * 0.2, round)
        self.tracker = Tracker(await self.mix_with_neighbours(y, round, name=self.tracker_name), gradient)
        return params


def make_tracking_workload():
    torch.manual_seed(0)
    parts = [TensorDataset(x, x[:, :3].argmax(1)) for x in (torch.randn(16, 5).double() + at / 2 for at in range(4))]
    return nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 3)).double(), parts


def build_tracking(trainer=Tracking, rounds=8, sharing="choco(0.3)"):
    net, parts = make_tracking_workload()
    return dpsgd.app(
        net, parts, test=parts[0], trainer=trainer, topology="ring", lr=0.2, rounds=rounds, sharing=sharing
    )


def track_serially(rounds):
    net, parts = make_tracking_workload()
    weights = (1 - torch.eye(4).roll(2, 0)).double() / 3

    def compute_gradient(vector, part):
        own = copy.deepcopy(net)
        nn.utils.vector_to_parameters(vector.clone(), own.parameters())
        nn.functional.cross_entropy(own(part.tensors[0]), part.tensors[1]).backward()
        return torch.cat([each.grad.flatten() for each in own.parameters()])

    def mix(values, estimates):
        largest = (values - estimates).abs().topk(12, 1).indices
        estimates.scatter_add_(1, largest, (values - estimates).gather(1, largest))
        return values + 0.5 * (weights @ estimates - estimates)

    x = nn.utils.parameters_to_vector(net.parameters()).detach().repeat(4, 1)
    y, before, of_x, of_y = (torch.zeros_like(x) for _ in range(4))
    for _ in range(rounds):
        gradients = torch.stack([compute_gradient(*each) for each in zip(x, parts, strict=True)])
        y, before = y + gradients - before, gradients
        x, y = mix(x - 0.2 * y, of_x), mix(y, of_y)
    return x.numpy()


def test_gradient_tracking_with_choco_has_an_estimate_for_each_name_also_after_a_resume(tmp_path, caplog):
    rc.run_sync(build_tracking(rounds=4), engine="sim", seed=1, checkpoints=tmp_path)
    resumed = rc.run_sync(build_tracking(), engine="sim", seed=1, checkpoints=tmp_path, resume="last")
    for history in run(build_tracking()), resumed:
        found = [history.models[f"node{number}/worker"].flat for number in (1, 2, 3, 4)]
        np.testing.assert_allclose(found, track_serially(8), atol=1e-12)
    assert "name=" not in caplog.text


@pytest.mark.sample(7)
@pytest.mark.parametrize(
    ("sharing", "warns"), [("choco(0.3)", True), ("topk(0.3)", True), ("half", False), (None, False)]
)
@pytest.mark.parametrize("name", [None, ""])
def test_mixing_twice_with_one_sharing_state_gets_a_warning_unless_it_is_declared(name, sharing, warns, caplog):
    class Unnamed(Tracking):
        tracker_name = name

    run(build_tracking(Unnamed, 2, sharing))
    assert ("name=" in caplog.text) == (warns and name is None)


@pytest.mark.parametrize("names", ["abc", "aaa"])
def test_each_named_gossip_step_samples_other_coordinates(names):
    changed = set()

    class Gossiping(dpsgd.DPSGDNode):
        async def one_round(self, params, round):
            params = await self.run_local_steps(params, round)
            for name in names:
                before, params = params, await self.mix_with_neighbours(params, round, name=name)
                changed.add((self.id, *np.flatnonzero(before.flat != params.flat)))
            return params

    options = {"clients": 4, "topology": "ring", "rounds": 2, "sharing": "subsampling(0.02)"}
    run(dpsgd.app(LogisticRegression, "digits", trainer=Gossiping, **options))
    assert len(changed) == 4 * 2 * 3


@pytest.mark.parametrize("sharing", [None, "lossless", "half", "topk(1.0)"])
def test_a_negative_own_mixing_weight_is_applied_with_any_sharing(sharing):
    class Relaxed(dpsgd.DPSGDNode):
        def mixing_weights(self, degree, degrees):
            return [-0.2, 0.6, 0.6]

        async def one_round(self, params, round):
            return await self.mix_with_neighbours(params * 0 + float(self.id.startswith("node1")), round)

    app = dpsgd.app(
        LogisticRegression, "digits", clients=4, topology="ring", trainer=Relaxed, sharing=sharing, rounds=1
    )
    assert [model.flat[0] for model in run(app).models.values()] == pytest.approx([-0.2, 0.6, 0, 0.6], abs=1e-6)


class SlowMomentum:
    velocity = None

    def step(self, params, mean, state):
        self.velocity = mean - params if self.velocity is None else self.velocity * 0.9 + (mean - params)
        return params + self.velocity, state

    def state_dict(self):
        return {"velocity": self.velocity}

    def load_state_dict(self, saved):
        self.velocity = saved["velocity"]


class TorchMomentum:
    def __init__(self):
        self.weights = torch.zeros(650, requires_grad=True)
        self.sgd = torch.optim.SGD([self.weights], 1.0, momentum=0.9)

    def step(self, params, mean, state):
        self.weights.data, self.weights.grad = torch.tensor(params.flat), torch.tensor((params - mean).flat)
        self.sgd.step()
        return params.like(self.weights.detach().numpy()), state

    def state_dict(self):
        return self.sgd.state_dict()

    def load_state_dict(self, saved):
        self.sgd.load_state_dict(saved)


class LazyMomentum(TorchMomentum):
    def __init__(self):
        self.sgd = None

    def step(self, params, mean, state):
        if self.sgd is None:
            super().__init__()
        return super().step(params, mean, state)


@dataclasses.dataclass
class Record:
    velocity: rc.Tensors | None


class RecordedMomentum(SlowMomentum):
    def state_dict(self):
        return {"record": Record(self.velocity)}

    def load_state_dict(self, saved):
        self.velocity = saved["record"].velocity


def run_with_crash(builder, optimizer):
    options = {"clients": 4, "rounds": 30, "devices": [1] * 4, "deadline_s": 5, "lr": 0.05, "optimizer": optimizer()}

    async def main():
        async with rc.simulation(rc.with_policy(builder.app(LogisticRegression, "digits", **options), "rerun")) as sim:
            await sim.until(lambda: any(each.values.get("round") == 10 for each in sim.metrics))
            sim.at(sim.time_s).crash("node3", how="reset", for_s=0.1)
            return await sim.finished()

    return rc.simulate(main, seed=1)


@pytest.mark.sample(4)
@pytest.mark.parametrize("optimizer", [SlowMomentum, TorchMomentum])
@pytest.mark.parametrize("builder", [allreduce, prsgd])
def test_a_worker_that_catches_up_gets_the_state_dict_of_the_outer_optimizer(builder, optimizer):
    history = run_with_crash(builder, optimizer)
    first, *others = history.models.values()
    assert history.last("caught_up") and others == [first] * 3


def test_an_outer_optimizer_may_have_no_state_dict_before_its_first_step():
    apps = (
        prsgd.app(LogisticRegression, "digits", rounds=3, optimizer=each()) for each in (LazyMomentum, TorchMomentum)
    )
    lazy, eager = map(run, apps)
    assert lazy.final == eager.final


def test_a_worker_continues_with_a_warning_if_the_state_dict_cannot_be_sent(caplog):
    assert len(run_with_crash(prsgd, RecordedMomentum).curve("caught_up")) == 1
    assert "did not get the state of RecordedMomentum" in caplog.text


@pytest.mark.parametrize(
    ("builder", "server"),
    [(fedasync, fedasync.FedAsyncServer), (fedbuff, fedbuff.FedBuffServer), (asp, asp.AsynchronousServer)],
)
def test_candidates_are_idle_also_with_a_fraction(builder, server):
    class Fair(server):
        def candidates(self):
            found = [*super().candidates()]
            assert set(found) <= set(self.clocks.idle)
            return sorted(found, key=self.clocks.__getitem__)

    deadline_s = 0.5 if builder is asp else 5  # its jobs are single batches
    options = {"clients": 4, "devices": [1, 1e-4, 1, 1], "deadline_s": deadline_s, "fraction": 0.5, "rounds": 12}
    history = run(builder.app(MLP, "digits", coordinator=Fair, **options))
    assert "client2/trainer.work did not answer" in history.last("why")


def test_fedbuff_does_not_step_early_for_what_may_start_says_of_busy_workers():
    sizes, started = [], {}

    class OncePerVersion(fedbuff.FedBuffServer):
        def may_start(self, worker, clocks):
            return super().may_start(worker, clocks) and started.get(worker, -1) < self.version

        def assign(self, worker):
            started[worker] = self.version
            return super().assign(worker)

        async def flush(self):
            sizes.append(len(self.buffer.senders))
            await super().flush()

    options = {"clients": 4, "rounds": 4, "devices": [1, 0.8, 0.6, 0.4], "buffer_size": 4, "distinct": True}
    run(fedbuff.app(MLP, "digits", coordinator=OncePerVersion, **options))
    assert sizes == [4, 4, 4, 4]
