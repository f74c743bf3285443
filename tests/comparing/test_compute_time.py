"""Virtual compute time follows the operations of the model."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import diloco, dpsgd, fedavg, fedsgd, ps
from rolecall.learn import MLP, ArrayDataset, TorchModel

torch = pytest.importorskip("torch")
nn = torch.nn

DATA = ArrayDataset(np.ones((8, 5, 16), np.float32), np.arange(8) % 2)
SAMPLE, STEP = (6e6 - 20_224) / 2, (6e6 - 20_224) * 16  # the overheads of the manual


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
    assert seconds_of_a_sample(net, images) == pytest.approx((SAMPLE + STEP / 2 + 4 * 25 * 32 * 128**2) / 3e9, rel=1e-3)


def test_a_model_that_cannot_be_counted_costs_six_operations_a_parameter():
    model = TorchModel(Uncallable(1000, 500), train=lambda *_: None, evaluate=lambda *_: None)
    assert model.count_flops(DATA) is None
    assert seconds_of_a_sample(model) == pytest.approx((SAMPLE + STEP / 8 + 6 * 500_500) / 3e9, rel=1e-3)


@pytest.mark.parametrize("groups", [1, 2, 4])
@pytest.mark.parametrize("dimensions", [1, 2, 3])
@pytest.mark.parametrize("transposed", [False, True])
def test_each_gradient_of_a_grouped_convolution_costs_one_forward_pass(groups, dimensions, transposed):
    kind = getattr(nn, f"Conv{'Transpose' * transposed}{dimensions}d")
    net = nn.Sequential(kind(4, 8, 2, stride=2, groups=groups), kind(8, 4, 1, groups=groups))
    data = ArrayDataset(np.ones((2, 4, *[4] * dimensions), np.float32), np.arange(2))
    first = 2 * (4 if transposed else 2) ** dimensions * 2**dimensions * 4 * 8 // groups
    second = 2 * (8 if transposed else 2) ** dimensions * 8 * 4 // groups
    assert TorchModel(net).count_flops(data) == 2 * first + 3 * second  # the inputs need no gradient
    net[1].requires_grad_(False)
    assert TorchModel(net).count_flops(data) == 2 * first + 2 * second


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("module", "options"),
    [(fedavg, {}), (fedsgd, {}), (ps, {}), (dpsgd, {"local_steps": 3}), (diloco, {"local_steps": 3})],
    ids=["fedavg", "fedsgd", "ps", "dpsgd", "diloco"],
)
@pytest.mark.parametrize("batch_size", [4, 64])
def test_each_step_has_an_overhead(module, options, batch_size):
    data = ArrayDataset(np.ones((128, 64), np.float32), np.arange(128) % 10)
    hardware = {"devices": "edge", "network": "direct", "server_network": "direct"}
    app = module.app(MLP, [data] * 3, test=data, rounds=1, batch_size=batch_size, **hardware, **options)
    report = next(metric for metric in rc.run_sync(app, engine="sim", seed=0).metrics if "trained" in metric.values)
    samples = {fedavg: 128, fedsgd: batch_size, ps: batch_size}.get(module, 3 * batch_size)
    assert report.time_s == pytest.approx((samples * (SAMPLE + 20_224) + samples / batch_size * STEP) / 3e9)


def test_cost_needs_a_batch_size():
    with pytest.raises(ValueError, match="batch size of a cost is 0"):
        rc.Batches(10, 0)


def test_one_error_while_operations_are_counted_does_not_change_the_count():
    errors = [torch.OutOfMemoryError()]

    class Flaky(nn.Linear):
        def forward(self, x):
            if errors:
                raise errors.pop()
            return super().forward(x)

    assert TorchModel(Flaky(16, 2)).count_flops(DATA) == 4 * 5 * 16 * 2
