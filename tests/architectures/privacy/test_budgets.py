"""Noise that is calibrated to `epsilon=`, the end of a budget, and simulated cohorts."""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import diloco, fedavg
from rolecall.architectures.base import CyclicSelector
from rolecall.errors import ApplicationFailed
from rolecall.learn import SklearnModel
from rolecall.learn.privacy import CentralDP, ClientSampling, LocalDP, NoisyRounds, compute_epsilon
from rolecall.learn.privacy.budget import calibrate_noise
from tests.architectures.small import start

from .test_privacy import Still, accounting, build, run, values

KINDS = pytest.mark.parametrize("kind", [CentralDP, LocalDP])


def compute_reference(noises, rate=1.0, count=1, delta=1e-5, step=1e-3):
    accountant = accounting.pld.PLDAccountant(value_discretization_interval=step)
    for noise in set(noises):
        event = accounting.PoissonSampledDpEvent(rate, accounting.GaussianDpEvent(noise))
        accountant.compose(event, count * noises.count(noise))
    return accountant.get_epsilon(delta)


def fail_once(app, failing_round):
    due = {failing_round}

    class FailingOnce(fedavg.Coordinator):
        async def after_round(self, round, params):
            if round in due:
                due.clear()
                raise OSError("crash")
            await super().after_round(round, params)

    return rc.with_policy(rc.replace(app, "server/coordinator", FailingOnce), "rerun", snapshot_every=1)


@pytest.mark.parametrize(
    ("epsilon", "rate", "rounds"),
    [
        (0.3, 0.01, 1001),
        *(pytest.param(*case, marks=pytest.mark.soak) for case in [(2, 0.001, 1500), (8, 0.3, 50), (1, 0.1, 1)]),
    ],
)
def test_calibrated_noise_suffices_and_is_within_one_percent_of_dp_accounting(epsilon, rate, rounds):
    noise = calibrate_noise(epsilon, 1e-6, ClientSampling("poisson", 1000, 1000 * rate), rounds)
    found, with_less = (compute_reference([each], rate, rounds, 1e-6, 1e-4) for each in (noise, 0.99 * noise))
    assert found <= epsilon < with_less


@pytest.mark.parametrize(("noise", "rounds", "delta"), [(0.05, 10, 1e-5), (2, 10**9, 1e-5), (2, 100, 1e-20)])
def test_extreme_settings_get_the_renyi_bound(noise, rounds, delta):
    event = accounting.PoissonSampledDpEvent(0.01, accounting.GaussianDpEvent(noise))
    found = compute_epsilon([NoisyRounds(ClientSampling("poisson", 100, 1), noise, rounds)], delta)
    assert found == pytest.approx(accounting.rdp.RdpAccountant().compose(event, rounds).get_epsilon(delta))


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("kind", "options", "rate", "sensitivity"),
    [
        (CentralDP, {"fraction": 0.4}, 0.4, 1),
        (CentralDP, {"secure": "secagg"}, 1, 1),
        (CentralDP, {"fraction": 0.4, "selector": CyclicSelector}, 1, 2),
        (LocalDP, {"secure": "secagg"}, 1, 2),
        (LocalDP, {"builder": diloco, "upload": "fp16"}, 1, 2),
    ],
)
def test_a_run_adds_the_noise_that_spends_its_budget(kind, options, rate, sensitivity):
    history = run(build(privacy=kind(epsilon=2, quantile=0.5, noise_seed=1), **options))
    noise = history.last("noise_multiplier")
    assert 1.96 <= history.last("epsilon") <= 2 and not values(history, "stopped_early")
    assert 1.96 <= compute_reference([noise / sensitivity], rate, 2) <= 2
    assert history.digest == run(build(privacy=kind(noise, quantile=0.5, noise_seed=1), **options)).digest


def test_options_that_are_set_after_building_are_calibrated_for():
    history = run(build(privacy="central(epsilon=2)"), overrides=["rounds=4", "fraction=0.4"])
    assert 1.96 <= compute_reference([history.last("noise_multiplier")], 0.4, 4) <= history.last("epsilon") <= 2


def test_fixed_noise_stops_at_the_budget_and_tests_its_last_round(caplog):
    history = run(build(rounds=50, test_every=20, privacy=CentralDP(4, epsilon=1.9)))
    assert compute_reference([4], count=3) < 1.9 < compute_reference([4], count=4)
    assert [round for round, _ in history.curve("accuracy")] == [3] and len(values(history, "epsilon")) == 3
    assert "stopping after round 3 of 50" in caplog.text


@pytest.mark.sample(2)
@KINDS
def test_more_rounds_need_a_larger_budget(kind, tmp_path):
    first = run(build(privacy=kind(epsilon=2)), checkpoints=tmp_path)
    again = run(build(rounds=4, privacy=kind(epsilon=2)), checkpoints=tmp_path, resume="last")
    assert (again.digest, again.last("epsilon")) == (first.digest, first.last("epsilon"))
    assert values(again, "stopped_early") == [True]
    more = run(build(rounds=4, privacy=kind(epsilon=4)), resume=tmp_path)
    assert len(more.curve("accuracy")) == 4
    assert (3.92 if kind is CentralDP else 2) <= more.last("epsilon") <= 4


@pytest.mark.parametrize("before", ["none", "local(100)"])
def test_an_account_without_a_guarantee_has_no_budget_left(before, tmp_path):
    first = run(build(privacy=before), checkpoints=tmp_path)
    assert run(build(rounds=4, privacy=CentralDP(epsilon=2)), resume=tmp_path).digest == first.digest


@pytest.mark.sample(3)
@pytest.mark.parametrize(("kind", "failing", "finished"), [(CentralDP, 2, 4), (CentralDP, 4, 3), (LocalDP, 2, 3)])
def test_a_repeated_round_is_paid_from_the_budget(kind, failing, finished, tmp_path):
    history = rc.run_sync(fail_once(build(rounds=4, privacy=kind(epsilon=2)), failing), checkpoints=tmp_path)
    lines = next(tmp_path.glob("privacy-ledger-*")).read_text().splitlines()
    noises = [json.loads(line)["release"]["noise_multiplier"] / (2 if kind is LocalDP else 1) for line in lines]
    assert len(noises) == finished + 1 and 1.96 <= compute_reference(noises) <= 2.00001
    assert 1.96 <= history.last("epsilon") <= 2


def test_a_repeated_round_does_not_raise_the_noise_beyond_what_count_noise_allows():
    noise = run(build(rounds=4, privacy=CentralDP(epsilon=2))).last("noise_multiplier")
    privacy = CentralDP(epsilon=2, quantile=0.5, count_noise=0.6 * noise)
    history = rc.run_sync(fail_once(build(rounds=4, privacy=privacy), 2))
    assert set(values(history, "noise_multiplier")) == {noise} and values(history, "stopped_early") == [True]
    assert 1.96 <= history.last("epsilon") <= 2


@pytest.mark.sample(2)
@pytest.mark.parametrize(("population", "size", "noise", "rounds"), [(100, 10, 4, 20), (10_000, 10, 12, 3)])
def test_samples_of_a_fixed_size_get_the_best_renyi_order(population, size, noise, rounds):
    event = accounting.SampledWithoutReplacementDpEvent(population, size, accounting.GaussianDpEvent(noise / 2))
    reference = accounting.rdp.RdpAccountant(neighboring_relation=accounting.NeighboringRelation.REPLACE_ONE)
    found = compute_epsilon([NoisyRounds(ClientSampling("fixed", population, size), noise, rounds)], 1e-5)
    assert found == pytest.approx(reference.compose(event, rounds).get_epsilon(1e-5))


@KINDS
def test_lost_rounds_are_paid_from_the_budget(kind):
    assert 1.96 <= run(build(rounds=3, privacy=kind(epsilon=2, lost_rounds=1))).last("epsilon") <= 2


def test_a_simulated_cohort_scales_the_noise_and_epsilon_stays_real(tmp_path):
    privacy = CentralDP(epsilon=1, noise_cohort=20, population=100, noise_seed=1)
    history = run(build(privacy=privacy, trainer=Still), checkpoints=tmp_path)
    noise = history.last("noise_multiplier")
    assert 0.98 <= compute_reference([noise], 0.2, 2) <= history.last("simulated_epsilon") <= 1
    assert history.last("epsilon") == pytest.approx(compute_reference([noise / 4], 1, 2, step=0.01), rel=1e-4)
    unscaled = run(build(privacy=CentralDP(noise, noise_seed=1), trainer=Still))
    np.testing.assert_allclose(4 * (history.final.flat - start()), unscaled.final.flat - start(), atol=1e-6)
    for later in privacy, CentralDP(epsilon=5):
        assert run(build(rounds=3, privacy=later, trainer=Still), resume=tmp_path).digest == history.digest


def test_observers_get_the_simulated_epsilon_of_a_repeated_round():
    records = []
    rc.run_sync(fail_once(build(privacy="central(4, noise_cohort=20, population=20)"), 2), observers=[records.append])
    last = [each.values for each in records if "epsilon" in getattr(each, "values", ())][-1]
    assert last["simulated_epsilon"] == pytest.approx(compute_reference([4], count=3), rel=1e-4)


@pytest.mark.parametrize(
    ("privacy", "options", "problem"),
    [
        ("central(1, epsilon=0.1)", {}, "one round with noise_multiplier=1 exceeds"),
        ("central(epsilon=1e30)", {}, "no usable noise"),
        ("central(epsilon=1, quantile=0.5, count_noise=1)", {}, "whole budget"),
        ("central(noise_cohort=2)", {}, "at least the 5 clients"),
        ("central(noise_cohort=50)", {}, "population="),
        ("central(noise_cohort=5)", {"selector": CyclicSelector}, "needs random sampling"),
    ],
)
def test_impossible_settings_fail_before_anything_is_spent(privacy, options, problem):
    with pytest.raises(ApplicationFailed, match=problem) as failed:
        run(build(privacy=privacy, **options))
    assert failed.value.history.last("epsilon") is None


@KINDS
def test_a_budget_replaces_only_the_default_noise(kind):
    assert kind().noise_multiplier == 1 and kind() == kind(1.0)
    assert replace(replace(kind(), clip=0.5), epsilon=8) == kind(clip=0.5, epsilon=8)
    assert replace(kind(1.0), epsilon=8).noise_multiplier == 1


@pytest.mark.sample(3)
@pytest.mark.parametrize(("noise", "secure"), [(None, None), (None, "secagg"), (4, None)])
def test_a_trainer_keeps_its_own_budget_also_after_a_resume(noise, secure, tmp_path, caplog):
    app = build(rounds=3, privacy=LocalDP(noise, epsilon=4), secure=secure)
    app = rc.replace(app, "client2/trainer", privacy=rc.ElementSpec(value=LocalDP(noise, epsilon=3.3)))
    history = run(app, checkpoints=tmp_path)
    used = (noise or history.last("noise_multiplier")) / 2
    assert compute_reference([used], count=2) < 3.3 < compute_reference([used], count=3)
    assert values(history, "clients") == [5, 5, 4] and "its own budget of epsilon=3.3" in caplog.text
    resumed = run(app, resume=tmp_path, overrides=["rounds=4", "privacy=local(epsilon=5)"])
    assert values(resumed, "clients") == [5, 5, 4, 4]


def test_the_summary_has_epsilon_and_says_whether_the_budget_ended_the_run(tmp_path):
    for budget, rounds, resume in (1.9, 3, None), (1.91, 3, tmp_path / "1.9"), (9, 5, tmp_path / "1.91"):
        directory = tmp_path / str(budget)
        rc.run_sync(build(rounds=5, privacy=CentralDP(4, epsilon=budget)), run_dir=directory, resume=resume)
        summary = json.loads((directory / "summary.json").read_text())
        assert summary["epsilon"] == pytest.approx(compute_reference([4], count=rounds), rel=1e-4)
        assert (summary["rounds"], summary["stopped_early"]) == (rounds, rounds < 5)


@KINDS
def test_a_step_counter_is_not_revealed_and_a_warning_names_it(kind, caplog):
    model = SklearnModel(pytest.importorskip("sklearn.linear_model").SGDClassifier(), inputs=64, classes=10)
    assert run(fedavg.app(model, "digits", clients=2, rounds=1, privacy=kind())).final["steps"] == 0
    assert "not updated by training: steps" in caplog.text
