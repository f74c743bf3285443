"""The buffers that differential privacy updates."""

from __future__ import annotations

import numpy as np
import pytest

from rolecall import Tensors
from rolecall.learn.privacy.changes import apply_noisy_change, compute_change, freeze_buffers


@pytest.mark.parametrize(
    ("mean", "variance"),
    [
        ("norm.running_mean", "norm.running_var"),
        ("9.moving_mean", "10.moving_variance"),
        ("batch_stats.Block_0.BatchNorm_0.mean", "batch_stats.Block_0.BatchNorm_0.var"),
        ("batch_stats.mean", "batch_stats.var"),
        ("batch_stats.norm.mean.value", "batch_stats.norm.var.value"),
    ],
)
def test_running_statistics_change_and_variances_stay_positive(mean, variance):
    constants = ["scaler.mean", "scaler.var", "running_var", "3.moving_mean", "batch_stats.SpectralNorm_0.u"]
    parts = dict.fromkeys([mean, variance, *constants], "statistics") | {"norm.num_batches_tracked": "counter"}
    before, after = (Tensors(dict.fromkeys(parts, np.array(each)), parts) for each in ([1.0, 1, 1], [-2.0, 0, 3]))
    moved = apply_noisy_change(before, compute_change(after, freeze_buffers(before)))
    changed = {name: value.tolist() for name, value in moved.items() if (value != 1).any()}
    assert changed == {mean: [-2, 0, 3], variance: [1, 1, 3]}
