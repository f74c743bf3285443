"""The reported epsilon and the clipping bound follow the settings, also with overrides and in resumed runs."""

from __future__ import annotations

import math

import dp_accounting as accounting
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.architectures.base import RandomSelector
from rolecall.learn import EarlyStopping, LogisticRegression
from tests.architectures.privacy.test_privacy import build, run, values

KINDS = pytest.mark.parametrize(("kind", "sensitivity"), [("central", 1), ("local", 2)])


def gaussian(rounds, noise, delta=1e-5):
    return pytest.approx(accounting.get_epsilon_gaussian(noise / math.sqrt(rounds), delta))


class AddsAnchor(fedavg.Coordinator):
    async def ask(self, chosen, round, params):
        return await super().ask(sorted({*chosen, self.clients.ids[0]}), round, params)


class Filters(fedavg.Coordinator):
    async def usable(self, call, like, round):
        return dict(list((await super().usable(call, like, round)).items())[:2])


@pytest.mark.parametrize("sampling", ["poisson", "fixed"])
def test_override_cannot_call_a_client_outside_of_the_secret_sample(sampling, caplog):
    options = {"rounds": 8, "fraction": 0.4, "privacy": f"central(2, noise_seed=1, sampling={sampling})"}
    assert run(build(coordinator=AddsAnchor, **options)).final == run(build(**options)).final
    assert "client1/trainer, which was not selected" in caplog.text


def test_override_that_sees_all_updates_is_told_what_epsilon_assumes(caplog):
    run(build(privacy="central(2)"))
    run(build(coordinator=Filters, privacy="local(2)"))
    assert "epsilon holds only if" not in caplog.text
    run(build(coordinator=Filters, privacy="central(2)"))
    assert caplog.text.count("Filters overrides `usable`, so epsilon holds only if") == 1


def test_poisson_sample_has_the_size_that_a_selector_counts():
    class Two(RandomSelector):
        def count(self, clients):
            return 2

    own = run(build(8, rounds=5, selector=Two, privacy="central(2, noise_seed=1)"))
    plain = run(build(8, rounds=5, fraction=0.25, privacy="central(2, noise_seed=1)"))
    assert own.final == plain.final and own.last("epsilon") == plain.last("epsilon")


@pytest.mark.sample(2)
@KINDS
def test_resume_without_a_round_reports_the_whole_account(kind, sensitivity, tmp_path):
    def resume(rounds, more="", checkpoints=tmp_path / "first"):
        app = build(2, rounds=rounds, privacy=f"{kind}(3{more})")
        return run(app, checkpoints=checkpoints, resume="last" if rounds != 6 else tmp_path / "first").last("epsilon")

    noise = 3 / sensitivity
    resume(2)
    resume(6, checkpoints=tmp_path / "branch")
    assert resume(2) == gaussian(6, noise)
    assert resume(2, ", delta=1e-9") == gaussian(6, noise, 1e-9)
    assert resume(2, ", lost_rounds=10") == gaussian(16, noise)
    assert resume(3) == gaussian(17, noise)


def test_run_that_stays_stopped_charges_lost_rounds(tmp_path):
    def resume(more):
        stopping = EarlyStopping(1, min_delta=1)
        app = build(2, rounds=8, privacy=f"central(epsilon=4{more})", early_stopping=stopping)
        return run(app, checkpoints=tmp_path, resume="last")

    noises = values(resume(""), "noise_multiplier")
    assert len(noises) == 2
    assert resume(", lost_rounds=3").last("epsilon") >= gaussian(5, noises[0]).expected


@pytest.mark.sample(2)
@pytest.mark.parametrize("privacy", ["central(3{})", "local(3{})"])
def test_lost_rounds_cost_the_same_with_and_without_a_round(privacy, tmp_path):
    def resume(directory, rounds, fraction=1.0, more=""):
        app = build(rounds=rounds, fraction=fraction, privacy=privacy.format(", noise_seed=1" + more))
        return run(app, checkpoints=tmp_path / directory, resume="last").last("epsilon")

    resume("a", 2, 0.2), resume("b", 2, 0.2), resume("b", 2, more=", lost_rounds=5")
    assert resume("a", 3, more=", lost_rounds=5") == pytest.approx(resume("b", 3))


@pytest.mark.parametrize("sampling", ["poisson", "fixed"])
def test_round_is_charged_for_the_count_with_which_it_was_sampled(sampling):
    class Shrinking(RandomSelector):
        calls = 0

        def count(self, clients):
            self.calls += 1
            return 4 if self.calls == 1 else 1

    privacy = f"central(2, noise_seed=1, sampling={sampling})"
    own, plain = (
        run(build(8, rounds=1, privacy=privacy, **each)) for each in ({"selector": Shrinking}, {"fraction": 0.5})
    )
    assert own.last("epsilon") == plain.last("epsilon")


def test_lost_rounds_that_are_given_again_get_a_warning(tmp_path, caplog):
    for rounds in 1, 2:
        assert "added again" not in caplog.text
        run(build(2, rounds=rounds, privacy="central(3, lost_rounds=4)"), checkpoints=tmp_path, resume="last")
    assert "lost_rounds=4 is added again" in caplog.text


@pytest.mark.sample(4)
@KINDS
@pytest.mark.parametrize("earlier", ["", ", quantile=0.5"])
def test_adaptive_bound_starts_again_from_a_new_clip(kind, sensitivity, earlier, tmp_path):
    def resume(rounds, settings):
        app = build(4, rounds=rounds, lr=0.0, privacy=f"{kind}(1, noise_seed=1, {settings})")
        return run(app, checkpoints=tmp_path, resume="last")

    first, second = resume(2, f"clip=10{earlier}"), resume(3, "clip=0.01, quantile=0.5")
    assert values(second, "clip")[-1] == 0.01
    assert np.std((second.final - first.final).flat) < 0.02
    assert values(resume(4, "clip=0.01, quantile=0.5"), "clip")[-1] != 0.01


def test_budget_after_another_mechanism_does_not_ask_to_be_raised(tmp_path, caplog):
    run(build(2, privacy="central(3)"), checkpoints=tmp_path)
    history = run(build(2, rounds=4, privacy="local(epsilon=1000)"), resume=tmp_path)
    assert history.last("stopped_early") and "no budget can cover" in caplog.text and "Raise it" not in caplog.text


def test_comparison_shows_the_highest_epsilon_of_its_seeds():
    options = {"clients": 4, "rounds": 3, "fraction": 0.25, "privacy": "local(2)"}
    found = rc.compare(["fedavg"], LogisticRegression, "digits", seeds=4, **options)
    spent = [each.points[-1].epsilon for each in found.runs]
    assert found.summary()[0]["epsilon"] == max(spent) > min(spent)
