"""The emulated GPU is as strict as a real one, so the tests that pass on it mean something."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from rolecall.learn import ArrayDataset, TorchModel
from tests import emulated_gpu
from tests.emulated_gpu import DEVICE


def test_tensors_of_two_devices_cannot_be_mixed():
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(2, device=DEVICE) + torch.ones(2)


def test_numpy_needs_a_copy_to_the_host():
    with pytest.raises(TypeError, match="to numpy"):
        torch.ones(2, device=DEVICE).numpy()


def test_copies_and_waits_are_counted():
    emulated_gpu.counts.clear()
    assert torch.ones(3).to(DEVICE).sum().item() == 3
    assert emulated_gpu.counts == {"copies to device": 1, "bytes to device": 12, "waits": 1}


@pytest.mark.parametrize(("device", "expected"), [(None, "emu"), ("auto", "emu"), ("cpu", "cpu")])
def test_models_compute_on_the_device_by_default(device, expected):
    module, seen = nn.Linear(2, 2), set()
    module.register_forward_pre_hook(lambda _, inputs: seen.add(inputs[0].device.type))
    model = TorchModel(module, device=device)
    model.fit(model.parameters(), ArrayDataset(np.ones((2, 2), np.float32), np.arange(2)))
    assert seen == {expected}
