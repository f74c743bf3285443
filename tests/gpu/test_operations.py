"""A model costs the simulator the same operations on every device."""

from __future__ import annotations

import numpy as np
import torch
from torch import nn

from rolecall.learn import ArrayDataset, TorchModel


def test_layers_with_a_kernel_of_the_device_are_counted():
    def build():
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.Linear(32, 10))

    data = ArrayDataset(np.ones((2, 1, 64), np.float32), np.zeros(2, np.int64))
    kernels = torch.library.Library("aten", "IMPL")  # as on MPS; removed with this object
    kernels.impl("linear", lambda x, weight, bias: x @ weight.T + bias, "PrivateUse1")
    kernels.impl("linear_backward", lambda x, grad, weight, _: (grad @ weight, grad.T @ x, grad.sum(0)), "PrivateUse1")
    try:
        assert TorchModel(build, device="auto").count_flops(data) == 4 * 64 * 32 + 6 * 32 * 10
    finally:
        del kernels
