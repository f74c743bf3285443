"""A pytest plugin that runs tests on the emulated GPU: `pytest -p tests.on_emulated_gpu PATHS`.

A `TorchModel` that is given no `device=` gets `device="auto"`, and the tests in `tests/gpu` are collected. Models with
`train=` or `evaluate=` keep the CPU, since such a function has to move its batches itself. A device cannot be removed
from a process, so these tests need a pytest command of their own.
"""

from __future__ import annotations

from functools import wraps

import pytest
import torch

from rolecall.learn import TorchModel

from . import emulated_gpu  # noqa: F401 (registers the device)

# The device computes backwards in a thread that keeps its first number of intra-op threads, which decides the bits.
torch.set_num_threads(1)

ONLY_ON_CPU = {
    "the device has no sparse tensors": ["sparse_embeddings", "sparse_adam", "sparse_gradients"],
    "the device has no autocast": ["test_mixed_precision_computes_in_bfloat16", "test_penalty_runs_under_autocast"],
    "an optimization of the CPU": ["test_torch_layout.py", "test_a_slow_test_has_several_threads"],
    "jobs take turns on a GPU": ["test_parallel_draws.py"],
}
"""Why tests are skipped, with parts of their ids."""


def pytest_collection_modifyitems(items):
    for item in items:
        for reason, parts in ONLY_ON_CPU.items():
            if any(part in item.nodeid for part in parts):
                item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture(autouse=True, scope="session")
def _emulated_gpu_is_default():
    construct = TorchModel.__init__

    @wraps(construct)
    def construct_on_gpu(self, *args, **options):
        if not any(options.get(name) for name in ("device", "train", "evaluate")):
            options["device"] = "auto"
        construct(self, *args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TorchModel, "__init__", construct_on_gpu)
        yield
