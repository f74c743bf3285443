"""Virtual compute time follows the operations of the model."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import MLP, ArrayDataset, TorchModel

torch = pytest.importorskip("torch")
nn = torch.nn

DATA = ArrayDataset(np.ones((8, 5, 16), np.float32), np.arange(8) % 2)
OVERHEAD = 6e6 - 20_224


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(16, 32, batch_first=True)

    def forward(self, x):
        return self.lstm(x)[0][:, -1]


class Uncallable(nn.Linear):
    def forward(self, x, other):
        return super().forward(x + other)


def seconds_of_a_sample(model, data=DATA):
    app = fedavg.app(model, [data], test=data, rounds=1, devices="edge", network="direct", server_network="direct")
    history = rc.run_sync(app, engine="sim", seed=0)
    return next(metric.time_s for metric in history.metrics if "trained" in metric.values) / len(data)


def test_operations_are_those_of_the_matrix_products():
    digits = ArrayDataset(np.ones((4, 64), np.float32), np.arange(4))
    assert MLP().count_flops(digits) == 4 * 64 * 64 + 6 * 64 * 10 == 20_224  # the inputs need no gradient
    frozen = nn.Sequential(nn.Flatten(), nn.Linear(80, 30).requires_grad_(False), nn.Linear(30, 2))
    assert TorchModel(frozen).count_flops(DATA) == 2 * 80 * 30 + 4 * 30 * 2


def test_fused_recurrent_and_attention_layers_are_counted():
    assert TorchModel(Recurrent).count_flops(DATA) == 4 * 32 * (5 * 4 * 16 + (5 * 6 - 2) * 32)
    block = nn.TransformerEncoderLayer(16, 2, 8, dropout=0.0, batch_first=True)
    weights, attention = 5 * (4 * 3 * 16 * 16 + 6 * (16 * 16 + 2 * 16 * 8)), 6 * 2 * 5 * 5 * 16
    assert TorchModel(block).count_flops(DATA) == weights + attention
    assert torch.backends.mkldnn.enabled


def test_a_convolution_takes_longer_than_its_few_parameters_suggest():
    images = ArrayDataset(np.ones((2, 1, 128, 128), np.float32), np.arange(2))
    net = nn.Sequential(nn.Conv2d(1, 32, 5, padding=2), nn.AdaptiveAvgPool2d(1), nn.Flatten())
    assert seconds_of_a_sample(net, images) == pytest.approx((OVERHEAD + 4 * 25 * 32 * 128**2) / 3e9, rel=1e-3)


def test_a_model_that_cannot_be_counted_costs_six_operations_a_parameter():
    model = TorchModel(Uncallable(1000, 500), train=lambda *_: None, evaluate=lambda *_: None)
    assert model.count_flops(DATA) is None
    assert seconds_of_a_sample(model) == pytest.approx((OVERHEAD + 6 * 500_500) / 3e9, rel=1e-3)
