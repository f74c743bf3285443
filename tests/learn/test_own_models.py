"""A model without a library gives the same results however it is given, and whether or not it repeats its parts."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import adpsgd, allreduce, dedloc, dpsgd, fedavg, fedsgd, gossip, hfl, prsgd, ps, rna, wagma
from rolecall.learn import ArrayDataset, Gradient, Score, Update

DATA = ArrayDataset(np.array([[9.0], [11.0]]), np.array([-1.0, 1.0]))
PARTS = {"mean": "statistics", "count": "counter"}


class Centred:
    """A regression that centres its input by a running mean."""

    def __init__(self, parts=None):
        self.parts, self.w = parts, np.zeros(1)

    def parameters(self):
        return rc.Tensors({"w": self.w, "mean": np.zeros(1), "count": np.zeros(1, np.int64)}, parts=PARTS)

    def load(self, params):
        pass

    def gradient(self, params, data, **settings):
        x = data.x - data.x.mean(0)
        values = {"w": x.T @ (x @ params["w"] - data.y) / len(data), "mean": np.zeros(1), "count": 0 * params["count"]}
        buffers = {"mean": (params["mean"] + data.x.mean(0)) / 2, "count": params["count"] + len(data)}
        return Gradient(rc.Tensors(values, parts=self.parts), len(data), 1.0, rc.Tensors(buffers, parts=self.parts))

    def fit(self, params, data, *, lr, **settings):
        found = self.gradient(params, data)
        after = {"w": params["w"] - lr * found.values["w"], **found.buffers}
        return Update(rc.Tensors(after, parts=self.parts), len(data), 1.0)

    def evaluate(self, params, data):
        return Score(np.nan, float((((data.x - params["mean"]) @ params["w"] - data.y) ** 2).mean()), len(data))


class Seeded(Centred):
    def __init__(self):
        super().__init__()
        self.default_lr = 0.003

    def for_run(self, seed):
        made = Seeded()
        made.w = np.random.default_rng(seed).normal(size=1)
        return made


def make_seeded():
    return Seeded()


def test_allreduce_averages_running_statistics_as_a_serial_loop_does():
    history = rc.run_sync(allreduce.app(Centred(), [DATA] * 3, test=DATA, rounds=20, lr=0.1), engine="sim")
    assert history.final["mean"] == pytest.approx(10 * (1 - 0.5**20))
    assert history.final["w"] == pytest.approx(1 - 0.9**20) and history.final["count"] == 40


@pytest.mark.sample(9)
@pytest.mark.parametrize(
    ("builder", "options"),
    [
        *((each, {}) for each in (allreduce, dedloc, rna, fedsgd, hfl, gossip, prsgd)),
        *((each, {"epochs": 1}) for each in (dpsgd, adpsgd, prsgd, wagma)),
    ],
    ids=lambda each: getattr(each, "__name__", "").rpartition(".")[2],
)
def test_results_need_not_repeat_the_parts_of_the_parameters(builder, options):
    data = [ArrayDataset(np.tile(DATA.x + at, (at + 1, 1)), np.tile(DATA.y, at + 1)) for at in range(8)]
    marked, *others = (
        rc.run_sync(builder.app(model, data, test=DATA, rounds=3, lr=0.1, **options), engine="sim", seed=1).final
        for model in (Centred(PARTS), Centred(), Centred({"mean": "statistics"}))
    )
    assert [(each.spec, each.digest()) for each in others] == [(marked.spec, marked.digest())] * 2


def make_pretrained():
    made = Seeded()
    made.w = np.full(1, 7.0)
    return made


class TakesSeed(Seeded):
    def __init__(self, seed=0):
        super().__init__()


@pytest.mark.parametrize(("model", "warnings"), [(Seeded(), 0), (Seeded, 1), (make_seeded, 1), (TakesSeed, 0)])
def test_warning_where_for_run_is_not_called(model, warnings, caplog):
    rc.run_sync(fedavg.app(model, [DATA] * 2, test=DATA, rounds=1, lr=0.003))
    assert caplog.text.count("for_run is called only") == warnings


def test_weights_that_a_function_has_loaded_are_kept():
    history = rc.run_sync(fedavg.app(make_pretrained, [DATA], test=DATA, rounds=1, lr=0.003))
    assert history.final["w"] == pytest.approx(7 - 0.003 * 6)


@pytest.mark.parametrize(("model", "warnings"), [(Seeded(), 0), (Seeded, 1), (make_seeded, 1)])
@pytest.mark.parametrize("builder", [fedavg, allreduce])
def test_warning_for_a_default_rate_that_the_builder_cannot_see(builder, model, warnings, caplog):
    rc.run_sync(builder.app(model, [DATA] * 2, test=DATA, rounds=2))
    assert caplog.text.count("Give lr=0.003 to keep it") == warnings


class Constants(Centred):
    """Leaves its statistics and its counter as they are, and decays all weights, also a frozen one."""

    def parameters(self):
        values = {"w": self.w, "mean": np.full(1, 0.5), "count": np.full(1, 7), "base": np.ones(1)}
        return rc.Tensors(values, parts={**PARTS, "base": "frozen"})

    def gradient(self, params, data, **settings):
        found = super().gradient(params, data)
        return Gradient(rc.Tensors({**found.values, "base": params["base"]}), len(data), 1.0)


@pytest.mark.sample(3)
@pytest.mark.parametrize("builder", [allreduce, dedloc, rna, fedsgd, ps, dpsgd], ids=lambda each: each.__name__)
def test_entries_without_new_values_and_frozen_ones_stay_as_they_are(builder):
    final = rc.run_sync(builder.app(Constants(), [DATA] * 6, test=DATA, rounds=3, lr=0.1), engine="sim", seed=1).final
    assert [final[name].item() for name in ("mean", "count", "base")] == pytest.approx([0.5, 7, 1])
    assert final["w"] > 0.2


class Reversed(Centred):
    def gradient(self, params, data, **settings):
        found = super().gradient(params, data)
        return Gradient(found.values, len(data), 1.0, rc.Tensors(dict(reversed([*found.buffers.items()]))))


def test_buffers_may_come_in_any_order():
    final = rc.run_sync(fedsgd.app(Reversed(), [DATA] * 2, test=DATA, rounds=2)).final
    assert (final["mean"].item(), final["count"].item()) == (7.5, 4)


class Unmarked(Centred):
    def parameters(self):
        return rc.Tensors(dict(super().parameters()))


def test_warning_for_buffers_that_count_as_trained(caplog):
    rc.run_sync(fedsgd.app(Unmarked(), [DATA] * 2, test=DATA, rounds=2))
    assert caplog.text.count("returns 'mean' in `buffers`") == 1
