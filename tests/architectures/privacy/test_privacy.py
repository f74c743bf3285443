"""Federated averaging with `secure=` and `privacy=`, against plain runs and serial computations."""

from __future__ import annotations

import math
import os
from collections.abc import AsyncIterator
from functools import partial
from itertools import cycle, product

import anyio
import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import fedavg, fedprox
from rolecall.architectures.base import CyclicSelector, LossSelector, Trainer
from rolecall.architectures.base.privacy.secure_sum import SecureReply, SecureTraining
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ArrayDataset, FedAdam, LogisticRegression, Median, TorchModel, Update, WeightedMean, hold_out
from rolecall.learn.privacy import CentralDP, LocalDP, MaskingClient, SecureSum
from rolecall.learn.privacy.summands import SummandFormat
from tests.architectures.failures.test_moved_roles import wander
from tests.architectures.small import MODEL, SEED, shares, start
from tests.conftest import SOAK

accounting = pytest.importorskip("dp_accounting")
STEP = 2.0**-24
WAYS = ("raise", "hang", "crash")


def build(clients=5, model=MODEL, builder=fedavg, **options):
    data = [ArrayDataset(part.x, part.y, part.classes) for part in shares(clients)]
    return builder.app(model, data, **{"rounds": 2, "batch_size": 4, "test": data[0], "seed": SEED} | options)


def run(app, **options):
    return rc.run_sync(app, engine="sim", **options)


def values(history, name):
    return [metric.values[name] for metric in history.metrics if name in metric.values]


def with_batch_norm():
    inputs = shares(1)[0].x.shape[1]
    module = nn.Sequential(nn.Linear(inputs, 4), nn.BatchNorm1d(4), nn.Linear(4, 3)).double()
    module[0].bias.requires_grad_(False)
    return module


def shift_of(number, size):
    return np.random.default_rng(number).normal(size=size) * number / 10


class Shifting(Trainer):
    """Client i changes the model by a known vector, which is longer for a larger i."""

    async def fitted(self, params, step, seed):
        number = int(self.id.home.removeprefix("client"))
        metrics = {"even": float(number)} if number % 2 == 0 else {}
        return Update(params.like(params.flat + shift_of(number, params.size)), len(self.data), number / 2, metrics)


class Failing(Trainer):
    async def fitted(self, params, step, seed):
        raise KeyError("label")


class Still(Trainer):
    async def fitted(self, params, step, seed):
        return Update(params, len(self.data), 1.0)


def mean_shift(numbers, clients=5):
    weights = [len(shares(clients)[number - 1]) for number in numbers]
    return np.average([shift_of(number, start().size) for number in numbers], axis=0, weights=weights)


# ---------------------------------------------------------------------------------------------------------- secure sum


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "options",
    [
        {"fraction": 0.6},
        {"model": with_batch_norm, "batch_size": 32, "keep_optimizer": True},
        {"rule": WeightedMean("loss"), "optimizer": FedAdam(tau=0.1), "builder": fedprox},
    ],
)
def test_a_secure_run_equals_the_plain_one(options):
    plain = run(build(**options))
    secure = run(build(secure=SecureSum(), **options), verify_messages=True)
    np.testing.assert_allclose(secure.final.flat, plain.final.flat, atol=4 * STEP, rtol=0)
    assert secure.digest != plain.digest
    expected = [loss for _, loss in plain.curve("train_loss", role="server/coordinator")]
    assert values(secure, "train_loss") == pytest.approx(expected, abs=1e-6)
    assert sum(values(secure, "trained")) == sum(values(plain, "trained"))
    assert not [metric for metric in secure.metrics if metric.role.startswith("client")]


def test_a_secure_run_is_reproducible_although_its_keys_are_random():
    assert run(build(3, rounds=2, secure="secagg")).digest == run(build(3, rounds=2, secure="secagg")).digest


def test_bfloat16_weights_differ_from_the_plain_ones_by_a_rounding_at_most():
    model = TorchModel(lambda: nn.Linear(shares(1)[0].x.shape[1], 3).bfloat16(), seed=0)
    plain, secure = (run(build(model=model, rounds=1, secure=secure)).final for secure in (None, "secagg"))
    assert secure.spec == plain.spec and secure.allclose(plain, rtol=2**-7)


@pytest.mark.parametrize(("secure", "step"), [("secagg(neighbours=2)", STEP), ("secagg(bits=32)", 2.0**-16)])
def test_weights_and_metrics_are_summed_under_the_masks(secure, step):
    history = run(build(rounds=1, trainer=Shifting, secure="none"), overrides=[f"secure={secure}"])
    np.testing.assert_allclose(history.final.flat - start(), mean_shift([1, 2, 3, 4, 5]), atol=step / 2, rtol=0)
    sizes = [len(part) for part in shares(5)]
    assert history.last("train_even") == pytest.approx(np.average([2, 4], weights=sizes[1::2]))


@pytest.mark.sample(4)
@pytest.mark.simulation(seeds=1)
@pytest.mark.parametrize(("way", "stage"), list(product(WAYS, range(4)) if SOAK else zip(cycle(WAYS), range(4))))
async def test_a_client_that_drops_out_at_any_stage_does_not_spoil_the_sum(way, stage):
    class Dropping(SecureTraining):
        async def train_securely(
            self, params: rc.Tensors, round: int, token: bytes, format: SummandFormat
        ) -> AsyncIterator[SecureReply]:
            passed = 0
            async for reply in super().train_securely(params, round, token, format):
                if (round, passed) == (1, stage):
                    if way == "raise":
                        raise OSError("out of battery")
                    if way == "crash":
                        sim.at(sim.time_s).crash("client2", how="reset")
                    await anyio.sleep_forever()
                passed += 1
                yield reply

    app = build(rounds=2, trainer=Shifting, secure=SecureSum(), deadline_s=60 if way == "hang" else None)
    app = rc.replace(app, "client2/trainer", rc.RoleSpec(Shifting, extensions=[Dropping]))
    async with rc.simulation(app, seed=SEED) as sim:
        history = await sim.finished()
    everyone, others = mean_shift([1, 2, 3, 4, 5]), mean_shift([1, 3, 4, 5])
    expected = (everyone if stage == 3 else others) + (others if way == "crash" else everyone)
    assert values(history, "left_out") == ([] if stage == 3 else ["client2/trainer"]), values(history, "why")
    np.testing.assert_allclose(history.final.flat - start(), expected, atol=STEP, rtol=0)


def test_a_value_beyond_the_range_fails_the_run_and_names_its_client():
    largest = max(np.abs(shift_of(n, start().size)).max() * len(data) for n, data in enumerate(shares(5), 1))
    secure = SecureSum(bits=32, step=0.99 * 5 * largest / 2**31)
    with pytest.raises(ApplicationFailed, match=r"client3/trainer in round 1.*Raise `bits`.*number of samples"):
        run(build(rounds=1, trainer=Shifting, secure=secure))


def test_a_comparison_gives_a_secure_run_the_points_of_the_plain_one():
    builders = {"plain": fedavg.app, "secure": partial(fedavg.app, secure="secagg")}
    found = rc.compare(builders, LogisticRegression, "digits", clients=3, seeds=1, points=3, samples=3 * 1442)
    plain, secure = ([(point.samples, point.round, point.accuracy) for point in each.points] for each in found.runs)
    assert secure == plain and [point[1] for point in plain] == [1, 2, 3]


@pytest.mark.parametrize(
    ("options", "problem"),
    [({"secure": "secagg(threshold=5)"}, "needs 5 clients"), ({"secure": "secagg", "quorum": 1.0}, "KeyError")],
)
def test_too_few_clients_fail_the_run(options, problem):
    with pytest.raises(ApplicationFailed, match=problem):
        run(rc.replace(build(**options), "client2/trainer", Failing))


def read_part(index):
    part = shares(2)[index]
    return ArrayDataset(part.x, part.y, part.classes)


def read_with_held_out(index):
    return hold_out(read_part(index))


@pytest.mark.parametrize(("read", "warnings"), [(read_part, 0), (read_with_held_out, 1)])
def test_scores_without_masks_get_a_warning_only_if_clients_report_some(read, warnings, caplog):
    app = fedavg.app(MODEL, read, clients=2, rounds=2, test=read_part(0), secure="none")
    history = run(app, overrides=["secure=secagg"])
    assert caplog.text.count("without masks or noise") == warnings == bool(values(history, "client_accuracy"))


def test_no_secret_is_in_a_checkpoint_or_a_log(tmp_path, monkeypatch, caplog):
    secrets, urandom = [], os.urandom

    def recording(size):
        secrets.append(urandom(size))
        return secrets[-1]

    monkeypatch.setattr(os, "urandom", recording)
    MaskingClient("a")
    assert len(secrets) == 3, "the keys no longer come from os.urandom"
    caplog.set_level("DEBUG")
    run(build(secure=SecureSum(), privacy=CentralDP()), checkpoints=tmp_path, checkpoint_every=1)
    written = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()) + caplog.text.encode()
    keys = [secret for secret in secrets if len(secret) == 32]
    assert len(keys) > 45 and b"server/coordinator" in written
    assert not any(form in written for key in keys for form in (key, key.hex().encode(), repr(key).encode()))


# ------------------------------------------------------------------------------------------------ differential privacy


@pytest.mark.parametrize("secure", [None, "secagg"])
def test_without_noise_central_rounds_equal_the_serial_algorithm(secure):
    app = build(rounds=4, trainer=Shifting, secure=secure, privacy=CentralDP(0, clip=1.5, quantile=0.3))
    history = run(rc.replace(app, "client2/trainer", Failing))
    model, bounds = start(), [1.5]
    shifts = [shift_of(number, model.size) for number in (1, 3, 4, 5)]
    for _ in range(4):
        model += sum(shift * min(1, bounds[-1] / np.linalg.norm(shift)) for shift in shifts) / 5
        unclipped = (sum(np.linalg.norm(shift) <= bounds[-1] for shift in shifts) + 0.3) / 5  # client2 is neutral
        bounds.append(bounds[-1] * math.exp(-0.2 * (unclipped - 0.3)))
    np.testing.assert_allclose(history.final.flat, model, atol=4 * STEP if secure else 1e-12, rtol=0)
    assert values(history, "clip") == pytest.approx(bounds[:4])
    assert values(history, "epsilon") == [math.inf] * 4


@pytest.mark.parametrize(
    "options", [{"upload": "lossless"}, *([{}, {"secure": "secagg"}, {"rule": Median()}] if SOAK else [])]
)
def test_the_local_bound_converges_to_the_median_norm(options):
    norms = sorted(np.linalg.norm(shift_of(number, start().size)) for number in (1, 2, 3, 4))
    privacy = LocalDP(0, clip=norms[0] / 2, quantile=0.5, clip_lr=1)
    history = run(build(4, rounds=7, trainer=Shifting, privacy=privacy, **options))
    assert norms[1] <= history.last("clip") < norms[2]
    assert not values(history, "train_loss") and not values(history, "train_even")


def wide():
    return nn.Sequential(nn.Linear(shares(1)[0].x.shape[1], 1000), nn.BatchNorm1d(1000), nn.Linear(1000, 3)).double()


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("options", "deviation"),
    [
        ({"privacy": CentralDP(2, clip=0.1), "secure": "secagg"}, 0.2 / 4),
        ({"privacy": CentralDP(2, clip=0.1), "upload": "topk(0.1)"}, 0.2 / 4),
        ({"privacy": CentralDP(2, clip=1e-10), "fraction": 1e-9}, 0.2 / 4),  # nobody is selected
        ({"privacy": CentralDP(2, clip=0.1), "trainer": Failing, "quorum": 0}, 0.2 / 4),
        ({"privacy": LocalDP(2, clip=0.1), "upload": "half"}, 0.2 / 2),
    ],
)
def test_every_value_gets_noise_that_the_seed_of_the_run_does_not_decide(options, deviation):
    model = TorchModel(wide, seed=0)
    before = model.parameters()
    first, second = (run(build(4, model, **{"rounds": 1, "trainer": Still} | options)) for _ in range(2))
    for part in "trained", "statistics":
        assert (first.final - before).only(part).flat.std() == pytest.approx(deviation, rel=0.1)
    assert first.digest != second.digest
    assert 0 <= first.last("epsilon") < math.inf


def test_counters_do_not_leak_and_variances_stay_positive():
    for privacy in CentralDP(50, clip=1, noise_seed=0), LocalDP(50, clip=1, noise_seed=0):
        final = run(build(model=wide, rounds=1, batch_size=32, privacy=privacy)).final
        assert final["1.num_batches_tracked"] == 0
        assert (final["1.running_var"] > 0).all()


class Buffered(nn.Module):
    """Has a constant mask, a buffer that remembers private data, and statistics that only look like a layer's."""

    def __init__(self):
        super().__init__()
        self.layers = with_batch_norm()
        self.register_buffer("mask", torch.ones(3, 3).tril())
        self.register_buffer("seen", torch.zeros(1))
        self.register_buffer("running_mean", torch.zeros(1))

    def forward(self, x):
        self.seen += 100 * x.abs().sum()
        return self.layers(x)


@pytest.mark.parametrize(("kind", "secure"), list(product(("central", "local"), (None, "secagg"))))
def test_other_buffers_get_no_noise_and_reveal_nothing(kind, secure, caplog):
    model = TorchModel(Buffered, seed=0)
    before = model.parameters()
    final = run(build(3, model, batch_size=32, privacy=f"{kind}(0.1, noise_seed=1)", secure=secure)).final
    unchanged = {name for name in before if np.array_equal(final[name], before[name])}
    assert unchanged == {"mask", "seen", "running_mean", "layers.1.num_batches_tracked"}
    assert caplog.text.count("not updated by training: mask, seen, running_mean") == 1


@pytest.mark.parametrize("bits", [32, 64])
def test_a_secure_sum_keeps_clipped_changes_however_small(bits):
    options = {"rounds": 1, "trainer": Shifting, "privacy": CentralDP(0, clip=1e-6)}
    plain, secure = (run(build(secure=each, **options)).final.flat for each in (None, SecureSum(bits=bits)))
    assert np.linalg.norm(secure - plain) < 1e-6 * np.linalg.norm(plain - start())


def epsilon_of(event, relation):
    accountant = accounting.rdp.RdpAccountant(neighboring_relation=getattr(accounting.NeighboringRelation, relation))
    # The events of a replaced client have half the multiplier already, so the PLD keeps its default relation.
    if (pld := accounting.pld.PLDAccountant(value_discretization_interval=1e-3)).supports(event):
        accountant = pld
    return accountant.compose(event).get_epsilon(1e-5)


GAUSSIAN = accounting.GaussianDpEvent


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("options", "event", "count", "relation"),
    [
        ({"privacy": "central(4)"}, accounting.PoissonSampledDpEvent(0.2, GAUSSIAN(4)), 6, "ADD_OR_REMOVE_ONE"),
        (
            {"privacy": "central(4, quantile=0.5, lost_rounds=2)"},
            accounting.PoissonSampledDpEvent(0.2, GAUSSIAN(4)),
            8,
            "ADD_OR_REMOVE_ONE",
        ),
        (
            {"privacy": "central(4, sampling=fixed)", "secure": "secagg"},
            accounting.SampledWithoutReplacementDpEvent(10, 2, GAUSSIAN(2)),
            6,
            "REPLACE_ONE",
        ),
        ({"privacy": "central(4)", "selector": CyclicSelector}, GAUSSIAN(2), 6, "REPLACE_ONE"),
        ({"privacy": "local(4)", "selector": CyclicSelector}, GAUSSIAN(2), 2, "REPLACE_ONE"),
    ],
)
def test_epsilon_is_that_of_the_sampling_in_use(options, event, count, relation):
    history = run(build(10, rounds=6, fraction=0.2, trainer=Still, **options))
    expected = epsilon_of(accounting.SelfComposedDpEvent(event, count), relation)
    grid_error = 3e-3 if relation == "ADD_OR_REMOVE_ONE" else 1e-6
    assert 1 - 1e-6 <= history.last("epsilon") / expected <= 1 + grid_error
    assert len(values(history, "epsilon")) == 6


def test_poisson_samples_vary_in_size_and_do_not_follow_the_seed_of_the_run():
    def select(privacy, rounds=12):
        return values(run(build(10, rounds=rounds, fraction=0.2, trainer=Still, privacy=privacy)), "clients")

    counts = select("central(4, noise_seed=1)", 30)
    assert np.mean(counts) == pytest.approx(2, abs=0.5) and min(counts) == 0 and max(counts) >= 4
    assert select("central(4)") != select("central(4)")


SEEDED = [
    {"privacy": CentralDP(4, quantile=0.5, noise_seed=7), "secure": SecureSum()},
    {"privacy": LocalDP(0.5, quantile=0.5, noise_seed=7), "fraction": 0.6},
]


@pytest.mark.sample(2)
@pytest.mark.parametrize("options", SEEDED)
def test_a_resumed_run_has_the_same_model_and_account(options, tmp_path):
    whole = run(build(rounds=4, **options))
    run(build(rounds=2, **options), checkpoints=tmp_path)
    resumed = run(build(rounds=4, **options), resume=tmp_path)
    assert (resumed.resumed_round, resumed.digest) == (2, whole.digest)
    assert values(resumed, "epsilon") == values(whole, "epsilon")


def test_the_account_keeps_the_noise_that_earlier_rounds_had(tmp_path):
    run(build(rounds=2, privacy="central(1)"), checkpoints=tmp_path / "noisy")
    resumed = run(build(rounds=3, privacy="central(3)"), resume=tmp_path / "noisy")
    event = accounting.ComposedDpEvent([GAUSSIAN(1), GAUSSIAN(1), GAUSSIAN(3)])
    assert resumed.last("epsilon") == pytest.approx(epsilon_of(event, "ADD_OR_REMOVE_ONE"))
    run(build(rounds=2, privacy="none"), checkpoints=tmp_path / "plain")
    assert run(build(rounds=3, privacy="central(3)"), resume=tmp_path / "plain").last("epsilon") == math.inf


KINDS = [("central", 1, "ADD_OR_REMOVE_ONE"), ("local", 0.5, "REPLACE_ONE")]


def epsilon_after(multipliers, scale, relation):
    return pytest.approx(epsilon_of(accounting.ComposedDpEvent([GAUSSIAN(z * scale) for z in multipliers]), relation))


@pytest.mark.sample(2)
@pytest.mark.parametrize(("kind", "scale", "relation"), KINDS)
def test_lost_rounds_keep_their_noise_and_stay_in_the_account(kind, scale, relation, tmp_path):
    def resume(rounds, settings):
        app = build(2, rounds=rounds, privacy=f"{kind}({settings})")
        return run(app, checkpoints=tmp_path, resume="last").last("epsilon")

    resume(1, "1")
    assert resume(3, "3, lost_rounds=2") == epsilon_after([1, 1, 1, 3, 3], scale, relation)
    assert resume(4, "3, lost_rounds=1") == epsilon_after([1, 1, 1, 3, 3, 3, 3], scale, relation)
    assert resume(5, "3") == epsilon_after([1, 1, 1, *[3] * 5], scale, relation)


@pytest.mark.sample(2)
@pytest.mark.parametrize(("kind", "scale", "relation"), KINDS)
def test_resuming_from_the_best_round_does_not_rewind_the_account(kind, scale, relation, tmp_path):
    def go(rounds, resume, privacy=f"{kind}(2, clip=1e-12)"):  # the accuracy never improves
        app = build(2, rounds=rounds, trainer=Still, privacy=privacy)
        return run(app, checkpoints=tmp_path, checkpoint_every=1, resume=resume)

    go(4, None)
    for released in 5, 6:
        history = go(2, "best")
        assert history.resumed_round == 1
        assert history.last("epsilon") == epsilon_after([2] * released, scale, relation)
    go(3, "last", "none")
    assert go(2, "best").last("epsilon") == math.inf
    (tmp_path / "last-checkpoint.safetensors").write_bytes(b"damaged")
    assert go(2, "best").last("epsilon") == math.inf


def test_a_limit_on_rounds_that_is_never_reached_does_not_refuse_a_poisson_sample():
    options = {"clients": 10, "fraction": 0.97, "secure": "secagg", "privacy": "central(1, noise_seed=1)"}
    found = rc.compare([fedavg.app], LogisticRegression, "digits", seeds=1, points=1, samples=100, **options)
    assert found.runs[0].points[-1].round == 1


@pytest.mark.sample(2)
@pytest.mark.simulation(seeds=10 if SOAK else 1)
@pytest.mark.parametrize("options", SEEDED)
async def test_roles_that_migrate_learn_the_same(options, sim_seed):
    app = build(4, rounds=4 if SOAK else 3, devices="edge", network="lte", **options)
    async with rc.simulation(app) as sim:
        expected = await sim.finished()
    moved = []
    async with rc.simulation(app) as sim, anyio.create_task_group() as tasks:
        for role in [role for role in sim.world.roles.locations if role.name != "node"]:
            tasks.start_soon(wander, sim, role, sim_seed, moved)
        history = await sim.finished()
        tasks.cancel_scope.cancel()
    assert (history.digest, history.last("epsilon")) == (expected.digest, expected.last("epsilon"))
    assert len(set(moved)) >= 5


@pytest.mark.integration
def test_processes_give_the_result_of_the_simulation():
    app = build(2, **SEEDED[0])
    assert rc.run_sync(app, engine="processes").digest == run(app).digest


# ------------------------------------------------------------------------------------------------- wrong combinations


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"secure": "secagg", "rule": Median()}, "Median needs each client's update"),
        ({"privacy": "central", "rule": Median()}, "Median needs each client's update"),
        ({"secure": "secagg", "upload": "topk(0.1)"}, "dense vectors"),
        ({"secure": "secagg", "download": "half"}, "Remove download="),
        ({"privacy": "central", "rule": WeightedMean("samples")}, "weights by samples"),
        ({"privacy": "local", "selector": LossSelector}, "loss, which is private"),
        ({"secure": True}, "Give SecureSum"),
    ],
)
def test_the_builder_refuses_wrong_combinations(options, problem):
    with pytest.raises(ConfigError, match=problem):
        build(**options)


class Asking(fedavg.Coordinator):
    async def ask(self, chosen, round, params):
        return await super().ask(chosen, round, params)


@pytest.mark.parametrize(
    ("app", "override", "problem"),
    [
        (lambda: build(secure="none", rule=Median()), "secure=secagg", "needs each client's update"),
        (lambda: build(secure="none", selector=LossSelector), "secure=secagg", "loss, which is private"),
        (lambda: rc.replace(build(secure="none"), "server/selector", LossSelector), "privacy=central", "is private"),
        (lambda: build(secure="none", upload="half"), "secure=secagg", "dense vectors"),
        (lambda: build(secure="secagg", fraction=0.5), "privacy=central", "`fraction` to 1, .*'fixed'"),
        (lambda: rc.replace(build(secure="none"), "server/coordinator", Asking), "privacy=local", "overrides `ask`"),
    ],
)
def test_what_the_builder_cannot_see_is_refused_before_any_client_trains(app, override, problem):
    with pytest.raises(ApplicationFailed, match=problem) as raised:
        run(app(), overrides=[override])
    assert not values(raised.value.history, "trained")


class Counting(Buffered):
    def __init__(self):
        super().__init__()
        self.register_buffer("primes", torch.tensor([2**61 - 1, 2**63 - 1]))
        self.register_buffer("pointer", torch.ones(1, dtype=torch.long))
        self.register_buffer("usage", torch.zeros(2, dtype=torch.long))

    def forward(self, x):
        self.pointer += 1
        self.usage += 1
        return self.layers(x)


def test_a_secure_sum_keeps_large_integer_constants():
    final = run(build(3, TorchModel(Counting, seed=0), batch_size=32, secure="secagg")).final
    assert final["primes"].tolist() == [2**61 - 1, 2**63 - 1]
    assert final["usage"].tolist() == [final["layers.1.num_batches_tracked"]] * 2 != [0, 0]


def test_counters_of_any_shape_that_privacy_stops_are_named(caplog):
    run(build(3, TorchModel(Counting, exchange=["layers.*", "p*", "usage"]), batch_size=32, privacy="central(0.1)"))
    assert "pointer, usage. " in caplog.text and "primes" not in caplog.text


@pytest.mark.parametrize("is_excluded", [False, True])
def test_noise_on_the_statistics_of_a_frozen_layer_gets_a_warning(is_excluded, caplog):
    net = with_batch_norm()
    net[1].requires_grad_(False).eval().train = lambda mode=True: None
    model = TorchModel(net, exchange=["*weight", "*bias"] if is_excluded else None)
    run(build(3, model, batch_size=32, privacy="central(0.1)"))
    assert ("the statistics of the frozen layer '1' get noise" in caplog.text) != is_excluded
