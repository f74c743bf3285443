"""The common keywords and the transforms in the architectures that average by all-reduce."""

from __future__ import annotations

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import allreduce, dedloc, gossip_pga, moshpit, prsgd, rna, selsync, wagma
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ClipNorm, FedAvgM, Objective, ProximalTerm, Scale, SignFlip, TorchModel, Transform
from tests.architectures.references import serial
from tests.architectures.small import MODEL, SEED, assert_same, nodes, shares, start

from .test_periodic import RING, linear

LR, ROUNDS = 0.2, 3
NODES = list(nodes(4, lr=LR).values())
ATTACKS, FACTORS = [SignFlip([1]), Scale(["node3"], 2.0)], np.array([[-1.0], [1.0], [2.0], [1.0]])
MEAN = np.full((4, 4), 0.25)
# With these options, all four workers contribute to every round, with equal weights.
LOCAL_STEPS = {
    wagma: {"tau": 1},
    moshpit: {},
    prsgd: {},
    selsync: {"delta": 0.0, "rotate": False},
    gossip_pga: {"period": 2},
}


def each(*modules):
    return pytest.mark.parametrize("module", modules, ids=lambda module: module.__name__.rpartition(".")[2])


def build(module, model=MODEL, **options):
    usual = {"rounds": ROUNDS, "batch_size": 4, "lr": LR, "seed": SEED} | LOCAL_STEPS.get(module, {})
    return module.app(model, shares(4), **usual | options)


def run(app):
    return rc.run_sync(app, engine="sim", verify_messages=True)


def models(history):
    return {who: model.flat for who, model in sorted(history.models.items())}


def assert_models(app, expected):
    found = models(run(app))
    assert_same(found, dict(zip(found, np.broadcast_to(expected, (4, serial.SIZE)), strict=True)))


def clip(change, limit):
    return change * min(1.0, limit / np.linalg.norm(change))


def list_changes(params, round, steps):
    pairs = zip(NODES, np.broadcast_to(params, (4, serial.SIZE)), strict=True)
    return np.array([node.descend(x, range(round * steps, (round + 1) * steps)) - x for node, x in pairs])


@pytest.mark.sample(2)
@each(*LOCAL_STEPS)
def test_a_client_transform_gets_the_change_of_a_whole_round(module):
    expected = start()
    for round in range(ROUNDS):
        changes = np.array([clip(change, 0.1) for change in list_changes(expected, round, 2)])
        expected = (RING if module is gossip_pga and round != 1 else MEAN) @ (expected + FACTORS * changes)
    assert_models(build(module, local_steps=2, transforms=[ClipNorm(0.1, on="client"), *ATTACKS]), expected)


def test_wagma_sends_transformed_models_to_its_groups():
    frozen = [Scale([1, 2, 3, 4], 0.0)]
    assert_models(build(wagma, tau=10, size=2, transforms=frozen), start())


class Recorder(Transform):
    """Records the round and the client of each call."""

    calls: list

    def on_client(self, change, context):
        self.calls.append((context.round, context.client))
        return change

    def __deepcopy__(self, memo):
        return self


class PunctualRNA(rna.RNAWorker):
    async def contribute(self, params, round):
        await self.wait_until(lambda: bool(self.state.cached))
        return await super().contribute(params, round)


@pytest.mark.sample(2)
@each(allreduce, rna, dedloc, prsgd)
def test_attacks_a_result_transform_and_an_outer_optimizer_equal_a_serial_loop(module):
    recorder, steps = Recorder([]), 2 if module is prsgd else 1
    options = {prsgd: {"local_steps": 2}, dedloc: {"target_batch_size": 20}, rna: {"trainer": PunctualRNA}}
    transforms = [recorder, *ATTACKS, ClipNorm(0.05, on="result")]
    found = models(run(build(module, transforms=transforms, optimizer=FedAvgM(0.7, 0.5), **options.get(module, {}))))
    expected, momentum, made = start(), 0.0, [0] * 4
    for round in range(ROUNDS):
        changes, weights = [], []
        for at, node in enumerate(NODES):
            count = recorder.calls.count((round + 1, f"node{at + 1}"))  # in dedloc, the timing decides
            assert count == 1 or (count and module is dedloc)
            for first in range(made[at], made[at] + count * steps, steps):
                changes.append(FACTORS[at] * (node.descend(expected, range(first, first + steps)) - expected))
                weights.append(len(node.batch(first)) if module is dedloc else 1)
            made[at] += count * steps
        momentum = 0.5 * momentum + clip(np.average(changes, 0, weights), 0.05 if module is prsgd else 0.05 * LR)
        expected = expected + 0.7 * momentum
    assert_same(found, dict.fromkeys(found, expected))


class NoisyAverage(Transform):
    """Adds noise to a running mean of the results."""

    def on_result(self, change, context):
        context.state["calls"] = context.state.get("calls", 0) + 1
        context.state["total"] = change + context.state.get("total", change * 0.0)
        return context.state["total"] * (context.rng.uniform(0.5, 1) / context.state["calls"])


@pytest.mark.sample(4)
@each(allreduce, rna, dedloc, prsgd)
def test_a_worker_that_was_late_gets_the_state_of_the_common_step(module):
    class Stalling(module.app.architecture.roles["trainer"]):
        async def finish_round(self, params):
            await super().finish_round(params)
            await anyio.sleep(0.45 if self.state.round == 2 and self.id.home == "node3" else 0.05)

    options = {"rounds": 14, "deadline_s": 0.2, "optimizer": FedAvgM(0.7, 0.5)}
    options |= {"target_batch_size": 8} if module is dedloc else {}
    history = run(build(module, trainer=Stalling, transforms=[NoisyAverage()], **options))
    caught_up = [one.values["caught_up"] for one in history.metrics if "caught_up" in one.values]
    assert caught_up
    assert max(caught_up) < 13  # it has made steps of its own since
    assert len({vector.tobytes() for vector in models(history).values()}) == 1


def test_an_override_cannot_drop_the_outer_optimizer():
    class Plain(prsgd.RestartedWorker):
        async def mix(self, params, round):
            return await self.average_or_catch_up(params, round)

    with pytest.raises(ApplicationFailed, match="an override bypasses `optimizer=`"):
        run(build(prsgd, trainer=Plain, optimizer=FedAvgM()))


def test_a_time_budget_transforms_the_change_of_a_whole_round():
    options = {"local_steps": 3, "transforms": [ClipNorm(0.1, on="client"), *ATTACKS]}
    assert_same(models(run(build(prsgd, budget_s=9.0, **options))), models(run(build(prsgd, **options))))


def with_momentum(seed: int = 0):
    return TorchModel(linear, momentum=0.9, seed=seed)


@pytest.mark.sample(4)
@pytest.mark.parametrize("keep", [False, True])
@pytest.mark.parametrize(("module", "options"), [(wagma, {}), (selsync, {}), (prsgd, {"budget_s": 9.0})])
def test_keep_optimizer_decides_between_rounds_and_not_between_steps(module, options, keep):
    model = rc.ElementSpec(factory=with_momentum)
    expected, velocity = start(), np.zeros((4, serial.SIZE))
    for round in range(ROUNDS):
        trained, velocity = np.tile(expected, (4, 1)), velocity * keep
        for step in (2 * round, 2 * round + 1):
            velocity = 0.9 * velocity + [node.gradient(x, step) for node, x in zip(NODES, trained, strict=True)]
            trained -= LR * velocity
        expected = trained.mean(axis=0)
    assert_models(build(module, model, local_steps=2, keep_optimizer=keep, **options), expected)


@each(wagma, selsync)
def test_epochs_equal_a_serial_loop(module):
    expected = start()
    for round in range(ROUNDS):
        trained = []
        for number, node in enumerate(NODES, 1):
            steps = 2 * -(-len(node.y) // 4)
            if module is wagma:
                trained.append(node.fit(expected, 2, serial.seed_for(SEED, f"node{number}/worker", "epochs", round)))
            else:
                trained.append(node.descend(expected, range(round * steps, (round + 1) * steps)))
        expected = np.mean(trained, axis=0)
    assert_models(build(module, epochs=2), expected)


@pytest.mark.sample(5)
@each(moshpit, rna, dedloc, prsgd, selsync)
def test_upload_is_another_name_for_codec(module):
    first, second = (build(module, rounds=1, **{name: "half"}) for name in ("upload", "codec"))
    assert first.parameters["upload"] == "half"
    assert run(first).digest == run(second).digest
    with pytest.raises(ConfigError, match="another name"):
        build(module, upload="half", codec="half")


@each(allreduce, rna, dedloc, *LOCAL_STEPS)
def test_what_has_no_meaning_is_refused_with_its_reason(module):
    assert not [reason for reason in module.app.architecture.refusals.values() if "no role of" in reason]
    with pytest.raises(ConfigError, match="on_server"):
        build(module, transforms=[ClipNorm(1.0)])
    if "optimizer" not in module.app.architecture.keywords:
        with pytest.raises(ConfigError, match="on_result"):
            build(module, transforms=[ClipNorm(1.0, on="result")])


@each(allreduce, rna, dedloc)
def test_personal_layers_are_refused_where_only_gradients_are_exchanged(module):
    with pytest.raises(ConfigError, match="personal layers would never be trained"):
        build(module, TorchModel(linear, local="1.bias"))


class ProximalPenalty(Objective):
    def penalty(self, net, inputs, outputs, context):
        return sum(((a - b) ** 2).sum() for a, b in zip(net.parameters(), context.received.parameters(), strict=True))


@pytest.mark.sample(4)
@pytest.mark.parametrize("objective", [ProximalTerm(2.0), ProximalPenalty()], ids=["gradients", "penalty"])
@pytest.mark.parametrize(("module", "options"), [(selsync, {}), (prsgd, {"budget_s": 9.0})])
def test_a_proximal_term_pulls_toward_the_model_before_the_round(module, options, objective):
    expected = start()
    for round in range(2):
        trained = [expected] * 4
        for step in range(3 * round, 3 * round + 3):
            trained = [x - LR * (n.gradient(x, step) + 2 * (x - expected)) for n, x in zip(NODES, trained, strict=True)]
        expected = np.mean(trained, axis=0)
    assert_models(build(module, rounds=2, local_steps=3, objective=objective, **options), expected)


def test_an_objective_warns_if_it_ends_after_each_step(caplog):
    class Ending(Objective):
        def on_end(self, net, context): ...

    run(build(selsync, rounds=1, local_steps=2, objective=Ending()))
    assert "`on_start` and `on_end` of its objective run at each step" in caplog.text


@pytest.mark.soak
@each(prsgd, allreduce)
def test_a_resumed_run_keeps_the_state_of_the_common_step(module, tmp_path):
    options = {"transforms": [NoisyAverage()], "optimizer": FedAvgM(0.7, 0.5)}
    rc.run_sync(build(module, rounds=2, **options), engine="sim", checkpoints=tmp_path)
    resumed = rc.run_sync(build(module, rounds=4, **options), engine="sim", checkpoints=tmp_path, resume="last")
    assert_same(models(resumed), models(run(build(module, rounds=4, **options))))


class Overshoot:
    """A server optimizer that does not look at the parts of a model."""

    def step(self, params, mean, state):
        return params + (mean - params) * 3.0, state


@each(allreduce, prsgd)
def test_a_users_outer_optimizer_leaves_running_statistics_alone(module):
    nn = pytest.importorskip("torch.nn")
    net = nn.Sequential(nn.Linear(shares(4)[0].x.shape[1], 10), nn.BatchNorm1d(10))
    plain, stepped = (
        run(build(module, net, rounds=1, optimizer=optimizer)).models["node1/worker"]
        for optimizer in (None, Overshoot())
    )
    np.testing.assert_array_equal(stepped["1.running_var"], plain["1.running_var"])
    initial = net[0].weight.detach().numpy()
    np.testing.assert_allclose(stepped["0.weight"] - initial, 3 * (plain["0.weight"] - initial), atol=1e-6)
