"""A model that lacks what a role needs is refused before the first round."""

from __future__ import annotations

import re
from importlib import import_module

import numpy as np
import pytest

import rolecall as rc
from rolecall import learn
from rolecall.architectures import ditto, dpsgd, fedasync, fedavg, fedbuff
from rolecall.architectures.base.server.worker import Push, PushWorker
from rolecall.architectures.catalogue import CATALOGUE
from rolecall.errors import ApplicationFailed, ElementError

DATA = learn.ArrayDataset(np.zeros((120, 2)), np.arange(120) % 2)
NEED_MORE_THAN_FIT = {
    "allreduce", "apdp", "asp", "dedloc", "ebsp", "edgegossip", "feddyn", "fedprox", "fedrep", "fedsgd", "hfl", "moon",
    "pdp", "ps", "rna", "scaffold", "selsync", "ssp",
}  # fmt: skip


class FitOnly:
    def parameters(self):
        return rc.Tensors({"w": np.zeros(2)})

    def load(self, params):
        pass

    def fit(self, params, data, *, epochs, batch_size, lr, seed):
        return learn.Update(rc.Tensors({"w": params["w"] + 1}), len(data), 1.0)

    def evaluate(self, params, data):
        return learn.Score(0.5, 1 / (1 + abs(params["w"][0])), len(data))


def make_model():
    return FitOnly()


def run(builder, model=make_model, **options):
    return rc.run_sync(builder.app(model, DATA, clients=4, rounds=4, test=DATA, **options), engine="sim", seed=1)


@pytest.mark.sample(7)
@pytest.mark.parametrize("name", sorted({demo.module for demo in CATALOGUE.values()}))
def test_every_builder_runs_or_refuses_with_advice_that_works(name):
    builder = import_module(f"rolecall.architectures.{name}")
    try:
        history = run(builder)
    except ElementError as error:  # a failure in a round would be ApplicationFailed
        assert re.search("has no|not a torch model", str(error))
        advice = re.search(r"Give (\w+)=(\d)", str(error))
        history = advice and run(builder, **{advice[1]: int(advice[2])})
    assert (history is None) == (name in NEED_MORE_THAN_FIT)
    if history is not None:
        assert not history.failures
        assert history.last("train_loss") == 1


@pytest.mark.parametrize(
    ("builder", "options", "advice"),
    [(fedavg, {"local_steps": 2}, "epochs=1"), (fedbuff, {"local_steps": 2}, "epochs=1"), (fedbuff, {"mu": 1}, "mu=0")],
)
def test_needs_follow_the_options(builder, options, advice):
    with pytest.raises(ElementError, match=advice):
        run(builder, **options)


def test_gradients_suffice_for_proximal_steps_but_not_for_ditto():
    class WithGradient(FitOnly):
        def gradient(self, params, data, **settings):
            return learn.Gradient(rc.Tensors({"w": -np.ones(2)}), len(data), 1.0)

    assert run(fedasync, WithGradient, local_steps=2).final["w"][0] > 0
    with pytest.raises(ElementError, match="apply_gradient"):
        run(ditto, WithGradient)


def test_a_subclass_may_train_in_its_own_way():
    class Adding(PushWorker):
        async def compute_push(self, params, job):
            return Push(values=rc.Tensors({"w": params["w"] + 1}), samples=1, loss=1.0)

    assert run(fedasync, trainer=Adding).final["w"][0] > 0


def test_the_same_traceback_is_logged_once(caplog):
    class Broken(FitOnly):
        def fit(self, *args, **settings):
            raise ValueError("wrong size")

    with pytest.raises(ApplicationFailed, match="wrong size"):
        run(dpsgd, Broken, epochs=1)
    assert (caplog.text.count("failed in main"), caplog.text.count("Traceback")) == (4, 1)
