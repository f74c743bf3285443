from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.learn import RunningMean

PARTS = {"frozen": "frozen", "count": "counter", "running": "statistics"}


def model(seed):
    rng = np.random.default_rng(seed)
    arrays = {
        "weight": rng.standard_normal(70_000, dtype=np.float32),
        "frozen": rng.standard_normal(3, dtype=np.float32),
        "running": rng.random(5, dtype=np.float32),
        "half": rng.standard_normal(4).astype(np.float16),
        "count": rng.integers(2**60, 2**61, 2),
    }
    return rc.Tensors(arrays, PARTS)


@pytest.mark.parametrize("weights", [[3], [7, 7, 7], [7, 7, 2, 9], [1, 0, 0.25]])
def test_it_equals_the_mean_of_all_models(weights):
    models, mean = [model(seed) for seed in range(len(weights))], RunningMean()
    for each, weight in zip(models, weights, strict=True):
        mean.add(each, weight)
    result = mean.result()
    assert result.spec == models[0].spec and result.digest() == rc.Tensors.mean(models, weights).digest()
    expected = np.average([each["weight"].astype(np.float64) for each in models], axis=0, weights=weights)
    np.testing.assert_allclose(result["weight"], expected, rtol=1e-6)


def test_bad_input_is_refused():
    mean = RunningMean()
    with pytest.raises(rc.errors.CallerError, match="nothing to average"):
        mean.result()
    with pytest.raises(rc.errors.CallerError, match="weight is -1"):
        mean.add(model(0), -1)
    mean.add(model(0))
    with pytest.raises(rc.errors.WrongType):
        mean.add(rc.Tensors({"weight": np.zeros(2)}))
