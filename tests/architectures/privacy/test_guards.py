"""Thresholds, adaptive bounds and rounding at the edges of their ranges."""

from __future__ import annotations

from collections.abc import AsyncIterator

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.architectures.base.privacy.secure_sum import SecureReply, SecureTraining
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.errors import ConfigError
from rolecall.learn import ArrayDataset, Update, WeightedMean
from rolecall.learn.privacy import CentralDP, ClientSampling, LocalDP, NoisyRounds, SecureSum, compute_epsilon
from rolecall.learn.privacy.summands import SummandFormat
from tests.architectures.small import MODEL, SEED, shares, start
from tests.conftest import SOAK

accounting = pytest.importorskip("dp_accounting")


class Moving(fedavg.Trainer):
    """Client i adds i times `change` to each weight, with the loss i times `loss`; those from `failing` on fail."""

    def __init__(self, change=0.01, loss=1.0, failing=99, **options):
        super().__init__(**options)
        self.change, self.loss, self.failing = change, loss, failing

    async def fitted(self, params, step, seed):
        if (number := int(self.id.home.removeprefix("client"))) >= self.failing:
            raise KeyError("label")
        return Update(params.like(params.flat + number * self.change), 1, number * self.loss)


def build(trainer, clients=4, **options):
    data = [ArrayDataset(part.x, part.y, part.classes) for part in shares(clients)]
    options = {"rounds": 1, "test": data[0], "seed": SEED} | options
    return fedavg.app(MODEL, data, trainer=rc.RoleSpec(Moving, trainer), **options)


def run(app, **options):
    return rc.run_sync(app, engine="sim", **options)


# ----------------------------------------------------------------------------------------------------------- thresholds


@pytest.mark.parametrize(
    ("settings", "clients"),
    [
        (SecureSum(corrupt=0.25, neighbours=10, threshold=2), 12),
        (SecureSum(corrupt=0.4, neighbours=4), 20),  # by the default threshold
        (SecureSum(neighbours=4), 1000),  # by one of many neighbourhoods
    ],
)
def test_a_threshold_that_corrupt_neighbours_would_reach_is_refused(settings, clients):
    with pytest.raises(ConfigError, match=f"of {clients} clients may collude.*`neighbours`"):
        settings.plan_graph(clients)


def test_a_small_chance_of_exposure_is_computed_and_gets_a_warning(caplog):
    hypergeom = pytest.importorskip("scipy.stats").hypergeom
    assert SecureSum(neighbours=20).plan_graph(1000) == (20, 11)
    assert SecureSum(neighbours=20).compute_exposure(1000) == pytest.approx(900 * hypergeom.sf(10, 999, 100, 20))
    run(build({}, 7, rounds=2, secure=SecureSum(corrupt=0.3, neighbours=2)))
    assert caplog.text.count("with a probability of up to 0.33") == 1


def test_the_default_threshold_stays_near_a_majority_where_the_graph_becomes_sparse():
    for clients in [*range(48, 72), 100, 200]:
        degree, threshold = SecureSum().plan_graph(clients)
        assert threshold == (degree + 1) // 2 + 1
        assert SecureSum().compute_exposure(clients) < 2**-41


# ---------------------------------------------------------------------------------------------------- adaptive clipping


@pytest.mark.parametrize("quantile", [0.1, 0.5, 0.9])
def test_noise_does_not_push_the_bound_away_from_its_quantile(quantile):
    privacy, noise = LocalDP(4, quantile=quantile), np.linspace(-3, 3, 61)
    steps = [np.log(privacy.adapt_bound(1.0, quantile - 0.5 + each)) for each in noise]
    assert np.mean(steps) == pytest.approx(0, abs=1e-12)
    assert np.mean([np.log(privacy.adapt_bound(1.0, 0.5 + each)) for each in noise]) < 0  # nothing was clipped
    assert np.mean([np.log(privacy.adapt_bound(1.0, each - 0.5)) for each in noise]) > 0


@pytest.mark.parametrize(("vote_noise", "is_stable"), [(0.3, True), (3.0, False)])
def test_a_bound_is_called_stable_if_it_stays_near_the_norms(vote_noise, is_stable):
    privacy, rng, bounds = CentralDP(quantile=0.9), np.random.default_rng(0), [1.0]
    for noise in rng.normal(0, vote_noise, 20_000):
        bounds.append(privacy.adapt_bound(bounds[-1], (bounds[-1] > 1) - 0.5 + noise))
    assert privacy.is_bound_stable(vote_noise) == (np.abs(np.log(bounds)).mean() < 1) == is_stable


@pytest.mark.parametrize(("privacy", "warnings"), [("local(4, quantile=0.9)", 1), ("central(1, quantile=0.5)", 0)])
def test_a_bound_that_noise_would_drive_gets_one_warning(privacy, warnings, caplog):
    run(build({}, rounds=2, privacy=privacy))
    assert caplog.text.count("makes the clipping bound wander") == warnings


@pytest.mark.parametrize("secure", [None, "secagg"])
def test_clients_that_fail_do_not_make_the_bound_grow(secure):
    privacy = CentralDP(0, clip=10, quantile=0.9)  # no change is clipped
    assert run(build({"failing": 4}, rounds=2, privacy=privacy, secure=secure)).last("clip") < 10


@pytest.mark.parametrize("secure", [None, "secagg"])
def test_a_round_without_updates_is_charged_and_keeps_the_model_and_the_bound(secure):
    privacy = LocalDP(2, clip=10, quantile=0.9)
    history = run(build({"failing": 1}, rounds=2, privacy=privacy, secure=secure, quorum=0))
    assert history.last("clip") == 10 and np.array_equal(history.final.flat, start())
    expected = accounting.get_epsilon_gaussian(2**-0.5, 1e-5)
    assert history.last("epsilon") == pytest.approx(expected)


# -------------------------------------------------------------------------------------------------------------- epsilon


def test_a_fixed_sample_costs_at_most_what_either_bound_gives():
    def compute_directly(event):
        relation = accounting.NeighboringRelation.REPLACE_ONE
        return accounting.rdp.RdpAccountant([2, 3, 4, 8, 16], relation).compose(event, 30).get_epsilon(1e-5)

    gaussian = accounting.GaussianDpEvent(2)
    for count in (1, 5, 9) if SOAK else (9,):
        found = compute_epsilon([NoisyRounds(ClientSampling("fixed", 10, count), 4, 30)], 1e-5)
        sampled = compute_directly(accounting.SampledWithoutReplacementDpEvent(10, count, gaussian))
        assert 0.9 < found / min(sampled, accounting.get_epsilon_gaussian(2 / 30**0.5, 1e-5)) <= 1 + 1e-12


# ------------------------------------------------------------------------------------------------------------- rounding


def weighted_change(numbers):
    return 0.01 * np.average(numbers, weights=[1 / number for number in numbers])


@pytest.mark.parametrize(("loss", "bits", "step"), [(1e13, 64, 2**-24), (1e6, 32, 2**-16), (1e-7, 32, 2**-16)])
def test_weights_by_loss_of_any_magnitude_give_the_plain_mean(loss, bits, step, caplog):
    history = run(build({"loss": loss}, rule=WeightedMean("loss"), secure=SecureSum(bits=bits)))
    np.testing.assert_allclose(history.final.flat - start(), weighted_change([1, 2, 3, 4]), atol=step, rtol=0)
    assert "lost in rounding" not in caplog.text


@pytest.mark.parametrize("stage", range(8) if SOAK else [2, 4])
def test_a_client_may_drop_out_of_either_sum_of_a_round_with_weights_by_loss(stage):
    class Dropping(SecureTraining):
        async def train_securely(
            self, params: rc.Tensors, round: int, token: bytes, format: SummandFormat
        ) -> AsyncIterator[SecureReply]:
            passed = 0
            async for reply in super().train_securely(params, round, token, format):
                if passed == stage:
                    raise OSError("out of battery")
                passed += 1
                yield reply

    app = build({"loss": 1e6}, rule=WeightedMean("loss"), secure="secagg")
    history = run(rc.replace(app, "client2/trainer", rc.RoleSpec(Moving, {"loss": 1e6}, extensions=[Dropping])))
    expected = weighted_change([1, 2, 3, 4] if stage == 7 else [1, 3, 4])
    np.testing.assert_allclose(history.final.flat - start(), expected, atol=2**-24, rtol=0)


@pytest.mark.parametrize("options", [{"secure": "secagg(bits=32)"}, {"secure": "secagg(step=1)", "privacy": "central"}])
def test_changes_that_are_lost_in_rounding_get_one_warning(options, caplog):
    run(build({"change": 1e-6}, rounds=2, **options))
    assert caplog.text.count("lost in rounding") == 1


def test_a_checkpoint_of_a_secure_run_has_no_sample_counts(tmp_path, caplog):
    for secure, is_listed in ("secagg", False), ("none", True):
        run(build({}, secure=secure), checkpoints=tmp_path / secure)
        described = read_checkpoint(tmp_path / secure / "last-checkpoint.safetensors").data["client2/trainer"]
        assert (f"of {len(shares(4)[1])}" in described) == is_listed
    run(build({}, rounds=2, secure="secagg"), resume=tmp_path / "none")
    assert "different data" not in caplog.text


@pytest.mark.parametrize("fraction", [0.01, 0.5])
def test_a_sample_that_is_mostly_empty_is_named(fraction, caplog):
    app = fedavg.app(MODEL, shares(4), rounds=2, fraction=fraction, privacy=CentralDP(1, clip=1))
    rc.run_sync(app, engine="sim")
    assert ("add noise alone" in caplog.text) == (fraction == 0.01)


def test_an_adaptive_bound_recovers_after_many_rounds_without_change():
    privacy, bound = CentralDP(0, clip=1, quantile=0.5, clip_lr=10), 1.0
    for vote in [0.5] * 200 + [-0.5] * 6:
        bound = privacy.adapt_bound(bound, vote)
    assert bound > 1
