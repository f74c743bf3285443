"""A pytest plugin that runs tests on the emulated GPU: `pytest -p tests.on_emulated_gpu PATHS`.

Each `TorchModel` of the test process that is given no `device=` computes on it, and the tests in `tests/gpu` are
collected. A device cannot be removed from a process, so these tests need a pytest command of their own.
"""

from __future__ import annotations

import pytest

from rolecall.learn.pytorch import devices

from . import emulated_gpu


@pytest.fixture(autouse=True, scope="session")
def _emulated_gpu_is_default():
    checked_device = devices.checked_device
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            devices, "checked_device", lambda choice, module: checked_device(choice or emulated_gpu.DEVICE, module)
        )
        yield
