"""Rules and server optimizers of the user's that keep state, or return values that are not finite."""

from __future__ import annotations

import threading
from functools import partial

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import allreduce, dpsgd, etree, fedavg, fedbuff, fedsgd, hfl, prsgd, ps
from rolecall.errors import ApplicationFailed
from rolecall.learn import FedAvgM, LogisticRegression, weighted_mean


def run(builder, **options):
    app = builder.app(LogisticRegression, "digits", **{"clients": 4, "rounds": 3, "seed": 1, **options})
    return rc.run_sync(app, engine="sim").final


class Decaying(FedAvgM):
    def step(self, params, mean, state):
        result = super().step(params, mean, state)
        self.lr *= 0.5
        return result


class DecayingWithoutState(FedAvgM):
    def step(self, params, mean, state):
        return FedAvgM(0.5**state.steps).step(params, mean, state)


class Counting:
    """A rule that notes, outside of its copies, which of its calls each one is."""

    def __init__(self, note):
        self.note, self.calls = note, 0

    def __call__(self, updates):
        self.calls += 1
        self.note(self.calls)
        return weighted_mean(updates)


@pytest.mark.sample(4)
@pytest.mark.parametrize("builder", [allreduce, prsgd, hfl, etree, fedavg])
def test_optimizer_with_attributes_steps_once_per_round(builder):
    assert run(builder, optimizer=Decaying()) == run(builder, optimizer=DecayingWithoutState())


@pytest.mark.parametrize(
    ("builder", "options", "holders"), [(hfl, {"steps": 1}, 2), (etree, {"steps": (1,)}, 2), (dpsgd, {}, 4)]
)
def test_each_role_has_a_rule_of_its_own(builder, options, holders):
    seen = []
    run(builder, rule=Counting(lambda calls: seen.append(calls)), **options)
    assert sorted(seen) == sorted([1, 2, 3] * holders)


def test_owner_of_a_bound_method_is_not_copied():
    run(dpsgd, rule=(owner := Counting(print)).__call__)
    assert owner.calls == 12


def test_single_server_uses_the_given_rule_itself():
    run(fedavg, rule=(rule := Counting(print)))
    assert rule.calls == 3


def test_each_run_of_a_comparison_starts_from_the_given_optimizer():
    def list_losses(optimizer):
        contenders = {"shared": fedavg.app, "bound": partial(fedavg.app, optimizer=optimizer)}
        found = rc.compare(contenders, LogisticRegression, "digits", clients=3, rounds=2, seeds=2, optimizer=optimizer)
        return [each.points[-1].loss for each in found.runs]

    assert list_losses(Decaying()) == list_losses(DecayingWithoutState())


def test_rule_that_cannot_be_copied_is_shared_with_a_warning(caplog):
    rule = Counting(print)
    rule.lock = threading.Lock()
    run(hfl, rule=rule, steps=1)
    assert rule.calls == 6
    assert caplog.text.count("Counting cannot be copied") == 1


def divide_by_zero(updates):
    return updates[0].params * np.nan


class Overflowing(FedAvgM):
    def step(self, params, mean, state):
        return mean * np.nan, state


@pytest.mark.parametrize(
    ("builder", "options"),
    [(fedavg, {}), (fedsgd, {}), (fedbuff, {"buffer_size": 3}), (ps, {}), (dpsgd, {}), (hfl, {})],
)
def test_rule_that_returns_nan_fails_the_run(builder, options):
    with pytest.raises(ApplicationFailed, match="divide_by_zero returned NaN or infinite values"):
        run(builder, rule=divide_by_zero, rounds=1, **options)


@pytest.mark.parametrize("builder", [fedavg, fedbuff, allreduce, etree])
def test_optimizer_that_returns_nan_fails_the_run(builder):
    with pytest.raises(ApplicationFailed, match="Overflowing returned NaN or infinite values"):
        run(builder, optimizer=Overflowing(), rounds=1)
