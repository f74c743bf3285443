"""An option that a builder refuses cannot be given by another way without an error or a warning."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.architectures import allreduce, feddyn, ifca, local_only
from rolecall.architectures.base import Trainer
from rolecall.core.notices import forget_warnings
from rolecall.errors import ConfigError
from rolecall.learn import LogisticRegression


def build(architecture, **options):
    return architecture.app(LogisticRegression, "digits", clients=3, rounds=1, seed=1, **options)


@pytest.mark.parametrize(
    ("architecture", "given", "setting"),
    [(feddyn, {"secure": "secagg"}, "privacy=central(1.0)"), (ifca, {"upload": "half"}, "download=topk(0.01)")],
)
def test_a_refused_keyword_is_no_parameter(architecture, given, setting, tmp_path):
    app = build(architecture, **given)
    rc.save(app, tmp_path / "app.yaml")
    both = app, rc.load(tmp_path / "app.yaml")
    assert len({rc.run_sync(each, engine="sim").digest for each in both}) == 1
    for each in both:
        with pytest.raises(ConfigError, match="there is no parameter"):
            rc.run_sync(each, engine="sim", overrides=[setting])


def test_an_empty_list_counts_as_not_given():
    assert build(local_only, transforms=[]).parameters == build(local_only).parameters


class FiveSteps(allreduce.AllReduceWorker):
    local_steps = 5


class OwnSteps(FiveSteps):
    async def gradient(self, params, step, data=None):
        return await super().gradient(params, step * self.local_steps, data)


@pytest.mark.parametrize(
    ("change", "warnings"),
    [
        (lambda: rc.replace(build(allreduce), "node*/worker", local_steps=5), 1),
        (lambda: build(allreduce, trainer=FiveSteps), 1),
        (lambda: build(allreduce, trainer=OwnSteps), 0),
        (lambda: build(allreduce), 0),
    ],
)
def test_local_steps_of_a_worker_that_takes_none_get_a_warning(change, warnings, caplog):
    forget_warnings()
    rc.run_sync(change(), engine="sim")
    assert sum("local_steps=5 has no effect" in text for text in caplog.messages) == warnings


def test_feddyn_refuses_a_second_regularizer():
    with pytest.raises(ConfigError, match=r"DynamicRegularizer.*alpha="):
        build(feddyn, objective=feddyn.DynamicRegularizer(0.1))


def test_feddyn_refuses_a_second_regularizer_of_a_trainer():
    class Regularized(Trainer):
        own_objective = feddyn.DynamicRegularizer(0.1)

    with pytest.raises((ConfigError, rc.errors.ApplicationFailed), match=r"DynamicRegularizer.*alpha="):
        rc.run_sync(build(feddyn, trainer=Regularized), engine="sim")
