"""Models that implement the protocols themselves."""

from __future__ import annotations

import typing
from types import SimpleNamespace

import numpy as np
import pytest

import rolecall as rc
from rolecall import learn
from rolecall.app.portable import packed, unpacked
from rolecall.architectures import diloco, dpsgd, fedavg, fedsgd, gossip
from tests.learn.adapters.common import CLASSES, run


class Sorting:
    def parameters(self):
        return rc.Tensors({"w": np.zeros(2), "b": np.ones(2)})

    def load(self, params):
        pass

    def fit(self, params, data, *, seed, **settings):
        np.random.RandomState(seed)  # refuses more than 32 bits
        first = float(next(learn.batches(data, 1, seed=seed)).x[0, 0])
        return learn.Update(rc.Tensors({name: params[name] + 1 for name in sorted(params)}), len(data), first)

    def evaluate(self, params, data):
        return learn.Score(0.0, 0.0, len(data))


class SortingGradients(Sorting):
    def gradient(self, params, data, *, seed, **settings):
        np.random.RandomState(seed)
        return learn.Gradient(rc.Tensors({"b": np.ones(2), "w": np.zeros(2)}), len(data), 0.0)


@pytest.mark.parametrize("builder", [fedavg, dpsgd, gossip, diloco])
def test_fit_suffices_for_epochs_whatever_the_order(builder):
    final = run(builder, Sorting, how={"engine": "sim"}, epochs=1).final
    assert final["w"].min() > 0
    assert final["b"] - final["w"] == pytest.approx(1)


@pytest.mark.parametrize("builder", [fedsgd, dpsgd])
def test_gradients_may_have_another_order(builder):
    assert run(builder, SortingGradients, lr=1.0).final.flat == pytest.approx([0, 0, -1, -1])


def test_batches_are_shuffled_by_the_full_seed():
    found = learn.train(Sorting(), Sorting().parameters(), CLASSES, seed=2**60 + 1)
    assert found.update.loss == next(learn.batches(CLASSES, 1, seed=2**60 + 1)).x[0, 0]


def test_a_wrapped_torch_model_trains_as_by_itself():
    inner, data = learn.MLP(), learn.test_set("digits")
    models = inner, SimpleNamespace(fit=inner.fit)
    own, wrapped = (learn.train(model, inner.parameters(), data, seed=2**60 + 1) for model in models)
    assert own.update == wrapped.update


def test_type_annotations_can_be_sent():
    old = [typing.Optional[np.ndarray], typing.Tuple[int, ...], typing.List]  # noqa: UP006, UP045
    kinds = [*old, int | None, dict[str, list[int]], typing.Callable[[int], None], typing.Literal["a"], typing.Any]
    assert unpacked(packed(kinds)) == kinds
