"""A GPU holds frozen weights once, sends back only results, and is not waited for once for each tensor."""

from __future__ import annotations

import gc
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from pytorch_lightning import LightningModule
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import ArrayDataset, TorchModel
from rolecall.wire import encode
from tests import emulated_gpu

WIDTH = 256
DATA = ArrayDataset(np.random.default_rng(0).normal(size=(5, WIDTH)).astype("float32"), np.arange(5) % 2)
BACKBONE_BYTES = 4 * (WIDTH + 1) * WIDTH * 4


def fine_tuned():
    backbone = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4))).requires_grad_(False)
    return nn.Sequential(backbone, nn.Dropout(), nn.Linear(WIDTH, 2))


class Lit(LightningModule):
    def __init__(self, make=fine_tuned):
        super().__init__()
        self.net = make()

    def training_step(self, batch, index):
        assert batch[0].device.type == "emu"
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def own_loop(net, loader, context):
    optimizer = torch.optim.SGD(net.parameters(), context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x.to(context.device)), y.to(context.device)).backward()
        optimizer.step()


MODELS = {
    "built-in loop": lambda make: TorchModel(make, device="auto"),
    "train=": lambda make: TorchModel(make, device="auto", train=own_loop),
    "lightning": lambda make: TorchModel(lambda: Lit(make), device="auto"),
}


def measure(function):
    """Return the counts of a call, and the most bytes that it had on the device at once."""
    gc.collect()
    emulated_gpu.counts.clear()
    before = emulated_gpu.memory["peak"] = emulated_gpu.memory["used"]
    function()
    return emulated_gpu.counts.copy(), emulated_gpu.memory["peak"] - before


def assert_one_backbone(function):
    counts, peak = measure(function)
    assert BACKBONE_BYTES <= peak < 1.5 * BACKBONE_BYTES
    assert BACKBONE_BYTES <= counts["bytes to device"] < 1.5 * BACKBONE_BYTES
    assert counts["bytes to host"] < 0.5 * BACKBONE_BYTES


@pytest.mark.parametrize("kind", MODELS)
def test_a_run_puts_frozen_weights_on_the_device_once(kind):
    assert_one_backbone(lambda: rc.run_sync(fedavg.app(MODELS[kind](fine_tuned), [DATA] * 3, test=DATA, rounds=2)))


def test_threads_and_their_trial_passes_share_frozen_weights():
    model, items = TorchModel(fine_tuned), TensorDataset(torch.tensor(DATA.x), torch.tensor(DATA.y))

    def fit_side_by_side():
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda seed: model.fit(model.parameters(), items, batch_size=2, seed=seed), range(4)))

    assert_one_backbone(fit_side_by_side)


def test_replicas_that_take_their_own_module_still_share_frozen_weights():
    model = TorchModel(fine_tuned)
    replicas = [model.replicate() for _ in range(3)]
    assert len({id(replica.module) for replica in replicas}) == 3
    assert_one_backbone(lambda: [replica.fit(model.parameters(), DATA) for replica in replicas])


def test_a_gradient_of_lightning_leaves_frozen_weights_on_the_device():
    model = TorchModel(Lit)
    assert_one_backbone(lambda: [model.gradient(model.parameters(), DATA, step=step) for step in range(2)])


def deep(layers):
    def make():
        frozen = nn.Sequential(*(nn.Linear(8, 8) for _ in range(layers))).requires_grad_(False)
        return nn.Sequential(nn.Linear(WIDTH, 8), frozen, *(nn.Linear(8, 8) for _ in range(layers)))

    return make


CALLS = {
    "fit": (1, lambda model, params: model.fit(params, DATA)),
    "proximal": (1, lambda model, params: model.fit(params, DATA, mu=0.1)),
    "control": (2, lambda model, params: model.train(params, DATA, control=params * 0)),
    "gradient": (1, lambda model, params: model.gradient(params, DATA)),
    "evaluate": (0, lambda model, params: model.evaluate(params, DATA)),
}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("kind", MODELS)
def test_only_results_come_back_and_waits_do_not_grow_with_the_tensors(kind, call):
    results, function = CALLS[call]
    waits = []
    for layers in (1, 6):
        model = MODELS[kind](deep(layers))
        params = model.parameters()
        function(model, params)  # with the trial passes
        counts, _ = measure(lambda: encode(function(model, params)))  # noqa: B023
        assert counts["bytes to host"] / params.nbytes == pytest.approx(results, abs=0.05)
        waits.append(counts["waits"])
    assert waits[0] == waits[1]
