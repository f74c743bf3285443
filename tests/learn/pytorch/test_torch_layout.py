"""`channels_last` makes convolutional modules faster, and neither they nor their results can tell."""

from __future__ import annotations

import numpy as np
import pytest

from rolecall.learn import ArrayDataset, TorchModel
from rolecall.learn.pytorch.layout import pool_channels_last

torch = pytest.importorskip("torch")
nn, functional = torch.nn, torch.nn.functional

pytestmark = pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="the layout needs oneDNN")


def images(count=40, channels=3):
    rng = np.random.default_rng(0)
    x = rng.standard_normal((count, channels, 8, 8), dtype=np.float32)
    x[:, :, :5] = 0  # a plain background gives ties in pooling
    return ArrayDataset(x, rng.integers(0, 4, count))


class Net(nn.Module):
    """A convolution, a function of the test's, and a dense layer after `view`."""

    def __init__(self, between, channels=3):
        super().__init__()
        torch.manual_seed(0)
        self.conv = nn.Conv2d(channels, 16, 3, padding=1)
        self.norm = nn.BatchNorm2d(16)
        self.second = nn.Conv2d(16, 16, 1)
        self.head = nn.Linear(16 * 8 * 8, 4)
        self.between = between

    def forward(self, x):
        x = self.between(self, self.conv(x))
        return self.head(x.view(len(x), -1))


def residual(net, x):
    out = net.second(functional.relu(net.norm(x), inplace=True))
    out += x
    return out.relu()


def write_through_view(net, x):
    x.view(-1)[::3] = 0
    return net.second(x)


def read_memory(net, x):
    assert x.stride() == (1024, 64, 8, 1)
    return torch.from_numpy(x.detach().numpy().ravel("K").copy()).view(x.shape)


def own_layout(net, x):
    x = net.second(x.contiguous(memory_format=torch.channels_last))
    return x.relu().permute(0, 2, 3, 1)


def unseen(function):
    """Return a function that torch cannot intercept, like one of a C++ extension."""

    def between(net, x):
        with torch._C.DisableTorchFunction():
            return function(x)

    return between


def assert_scores_as_plain_torch(net, data):
    model = TorchModel(net)
    score = model.evaluate(model.parameters(), data)
    with torch.no_grad():
        outputs, labels = net.eval()(torch.tensor(data.x)), torch.tensor(data.y)
    assert score.loss == pytest.approx(functional.cross_entropy(outputs, labels).item(), abs=1e-6)
    assert score.accuracy == pytest.approx((outputs.argmax(1) == labels).double().mean().item())


@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("between", [residual, write_through_view, read_memory, own_layout])
def test_forward_sees_the_layout_of_plain_torch(between, channels):
    layouts = []

    def spy(net, x):
        layouts.append(unseen(torch.Tensor.is_contiguous)(net, x))
        return between(net, x)

    assert_scores_as_plain_torch(Net(spy, channels), images(channels=channels))
    assert layouts[-2:] == [False, True]  # the test, and plain torch


@pytest.mark.parametrize(
    "function",
    [
        lambda x: x.view(len(x), -1),
        lambda x: x.as_strided((len(x), 1024), (1024, 1)),
        lambda x: x.view(len(x), -1) if len(x) > 8 else x,
    ],
    ids=["fails", "gives other values", "fails after the trial pass"],
)
def test_code_that_cannot_be_intercepted_gets_the_default_layout(function):
    assert_scores_as_plain_torch(Net(unseen(function)), images())


def test_weights_that_are_larger_than_the_batch_are_not_converted():
    layouts = []

    def between(net, x):
        pooled = functional.avg_pool2d(x, 4)
        outputs = [x, functional.conv2d(pooled, torch.ones(64, 16, 3, 3), padding=1)]
        layouts.append([unseen(torch.Tensor.is_contiguous)(net, value) for value in outputs])
        return x + outputs[1].mean() / 100

    assert_scores_as_plain_torch(Net(between), images())
    assert layouts[-2] == [False, True]


def test_a_batch_that_is_repeated_has_its_original_values():
    class Scaling(Net):
        def forward(self, x):
            return super().forward(x.mul_(3))

    assert_scores_as_plain_torch(Scaling(unseen(lambda x: x.view(len(x), -1) if len(x) > 8 else x)), images())


@pytest.mark.parametrize("reason", ["option", "hook", "dropout", "state", "function"])
def test_the_default_layout_is_kept(reason):
    layouts = []

    def between(net, x):
        if len(x) == 40:
            layouts.append(unseen(torch.Tensor.is_contiguous)(net, x))
        net.calls += reason == "state"
        return functional.dropout(x, training=reason == "dropout")

    def evaluate(module, loader, context):
        for x, _ in loader:
            module(x)

    net = Net(between)
    net.calls = 0
    if reason == "hook":
        net.conv.register_forward_hook(lambda *_: None)
    model = TorchModel(net, channels_last=reason != "option", evaluate=evaluate if reason == "function" else None)
    model.evaluate(model.parameters(), images())
    assert layouts == [True]


def train_with_sgd(module, loader, context):
    optimizer = torch.optim.SGD(module.parameters(), context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(x), y).backward()
        optimizer.step()


def test_pooling_chooses_the_same_of_equal_and_non_finite_values():
    values = torch.tensor([0.0, -0.0, 1.0, -torch.inf, torch.nan])
    x = values[torch.randint(5, (4, 19, 9, 9), generator=torch.Generator().manual_seed(0))]
    x[0] = -torch.inf
    expected = nn.functional.max_pool2d(x, 3, 2, 1, return_indices=True)
    with pool_channels_last(True):
        found = nn.functional.max_pool2d(x, 3, 2, 1, return_indices=True)
    assert torch.equal(found[0].view(torch.int32), expected[0].view(torch.int32))
    assert torch.equal(found[1], expected[1])


@pytest.mark.sample(7)
@pytest.mark.parametrize(
    "pooling",
    [
        {"kernel_size": 2},
        {"kernel_size": 3, "stride": 1, "padding": 1},
        {"kernel_size": (3, 2), "stride": 2, "dilation": 2, "ceil_mode": True},
        {"kernel_size": 8},
    ],
)
@pytest.mark.parametrize("options", [{"momentum": 0.9}, {"train": train_with_sgd}], ids=["built-in", "function"])
def test_training_gives_the_same_bits(pooling, options):
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Conv2d(3, 20, 3, padding=1), nn.MaxPool2d(**pooling), nn.ReLU(inplace=True))
    layers.extend([nn.BatchNorm2d(20), nn.Dropout(0.2), nn.Flatten()])
    layers.append(nn.Linear(layers(torch.zeros(2, 3, 8, 8)).shape[1], 4))
    digests, converted = [], []
    for channels_last in (True, False):
        model = TorchModel(layers, channels_last=channels_last, **options)
        with torch.autograd.profiler.profile() as profile:
            digests.append(model.fit(model.parameters(), images(), batch_size=8, lr=0.01).params.digest())
        pools = [event for event in profile.function_events if event.name == "aten::max_pool2d_with_indices"]
        converted.append(any(child.name == "aten::clone" for event in pools for child in event.cpu_children))
    assert digests[0] == digests[1]
    assert converted == [True, False]
