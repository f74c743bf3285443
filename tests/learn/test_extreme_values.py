"""Means, rules and codecs on values at the limits of their dtypes, and on models that mix dtypes."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.learn import Bulyan, Krum, Median, TrimmedMean, Update
from rolecall.learn.codecs import Encoded, MalformedUpdate, Uncompressed
from rolecall.learn.merging import krum_scores

MASK = [0.0, float(np.finfo(np.float32).min)]
CONSTANTS = [2**61 - 1, 2**63 - 1, -(2**63), 6_364_136_223_846_793_005, 3]


class Constant(nn.Linear):
    def __init__(self, values):
        super().__init__(64, 10)
        self.register_buffer("constant", torch.tensor(values))

    def forward(self, x):
        return super().forward(x.flatten(1))


@pytest.mark.parametrize("weights", [None, [0.1, 0.7, 0.2], [3, 5, 7]], ids=str)
@pytest.mark.parametrize("part", ["trained", "counter"])
def test_a_mean_in_float32_does_not_overflow(weights, part):
    model = rc.Tensors({"mask": np.float32(MASK), "other": np.float32([1])}, {"other": part})
    assert rc.Tensors.mean([model] * 3, weights, dtype="float32").allclose(model)


@pytest.mark.parametrize("values", [MASK, CONSTANTS], ids=["mask", "integers"])
@pytest.mark.parametrize(("builder", "options"), [(dpsgd, {}), (fedavg, {"rule": "median"})], ids=["dpsgd", "median"])
def test_a_run_keeps_constant_buffers(builder, options, values, caplog):
    app = builder.app(Constant(values), "digits", clients=4, rounds=3, **options)
    history = rc.run_sync(app, engine="sim", seed=1)
    assert history.final["constant"].tolist() == values and not caplog.records


@pytest.mark.parametrize("rule", [Median(), TrimmedMean(0.1), Krum(1), Bulyan(1)], ids=lambda rule: type(rule).__name__)
def test_rules_keep_large_integers_that_all_updates_have(rule):
    arrays = [{"w": np.float32([at]), "hash": np.int64(CONSTANTS), "own": np.int64([at])} for at in range(9)]
    found = rule([Update(rc.Tensors(each, {"hash": "statistics", "own": "statistics"}), 1) for each in arrays])
    assert found["hash"].tolist() == CONSTANTS and found["own"].tolist() == [4]


def test_the_median_of_integers_that_float64_holds_is_exact():
    updates = [Update(rc.Tensors({"time": np.int64([1_700_000_000_000_000 + late])}), 1) for late in (1, 0, 0)]
    assert Median()(updates)["time"].tolist() == [1_700_000_000_000_000]


@pytest.mark.parametrize("sizes", [[3] * 3000, [40_000, 0, 5, 20_000], [0]], ids=["small", "large", "empty"])
def test_krum_scores_are_those_of_all_pairs(sizes):
    rng, names = np.random.default_rng(0), [f"t{at}" for at in range(len(sizes))]
    dtypes = {name: (np.float32, np.float16, np.float32)[at % 3] for at, name in enumerate(names)}
    parts = dict.fromkeys(names[2::4], "statistics")
    drawn = [
        {name: rng.normal(size=size).astype(dtypes[name]) for name, size in zip(names, sizes, strict=True)}
        for _ in range(5)
    ]
    drawn[0]["t0"] += 1e30  # a Gram matrix would lose the distances of the others
    rows = np.array([np.concatenate([each[name] for name in names if name not in parts]) for each in drawn], float)
    expected = np.sort(((rows[:, None] - rows) ** 2).sum(2))[:, 1:3].sum(1)
    assert krum_scores([rc.Tensors(each, parts) for each in drawn], 1) == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize(("bulk", "rest"), [(torch.bfloat16, torch.float32), (torch.float32, torch.float64)], ids=str)
def test_uncompressed_takes_the_size_of_a_model_that_mixes_dtypes(bulk, rest):
    values = torch.linspace(0.1, 1, 1000, dtype=torch.float64)
    arrays = {"scale": values[:3].to(rest), "mean": values[:2].float(), "w": values.to(bulk)}
    model = rc.Tensors(arrays, {"mean": "statistics"})
    encoded, _ = Uncompressed().encode(model, None, np.random.default_rng(0))
    assert encoded.nbytes == model.nbytes and Uncompressed().decode(encoded, model).digest() == model.digest()
    with pytest.raises(MalformedUpdate):
        Uncompressed().decode(Encoded({name: array[1:] for name, array in encoded.arrays.items()}), model)
