"""Modules of self-supervised, generative and scientific recipes train as in plain torch, or get a warning."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg, fedsgd
from rolecall.core.notices import forget_warnings
from rolecall.errors import WrongType
from rolecall.learn import TorchModel

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X.argmax(1))


@pytest.fixture(autouse=True)
def _new_run():
    forget_warnings()
    torch.manual_seed(0)


def run(model, data=DATA, module=fedavg, clients=1, **options):
    app = module.app(model, [data] * clients, test=data, **{"rounds": 2} | options)
    return rc.run_sync(app, engine="sim", seed=1).final.torch()


def train(net, loader, context=None):
    device = next(net.parameters()).device
    optimizer = torch.optim.SGD(net.parameters(), 0.5)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x.to(device)), y.to(device)).backward()
        optimizer.step()


class Annealed(nn.Linear):
    def __init__(self, first, factor, added):
        super().__init__(4, 4)
        self.value, self.factor, self.added = first, factor, added

    def forward(self, x):
        self.value = self.value * self.factor + self.added
        return super().forward(x)


@pytest.mark.parametrize(("module", "own"), [(fedavg, None), (fedavg, train), (fedsgd, None)])
@pytest.mark.parametrize("numbers", [(0, 1, 1), (1.0, 0.9, 0), (0.0, 1, 0.3)])
def test_a_counter_in_an_attribute_gets_a_warning(module, own, numbers, caplog):
    run(TorchModel(nn.Sequential(Annealed(*numbers)), train=own), module=module)
    assert "training changes the attribute '0.value'" in caplog.text


class Caching(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.longest, self.temperature = 0, 1.0

    def forward(self, x):
        if len(x) > self.longest:
            self.longest = len(x)
        return super().forward(x) / self.temperature


def test_an_attribute_that_is_computed_again_gets_no_warning(caplog):
    def anneal_and_train(net, loader, context):
        net.temperature = 0.9**context.round
        net.temperature += 0.5
        train(net, loader)

    run(TorchModel(Caching(), train=anneal_and_train))
    assert "attribute" not in caplog.text


def test_pruning_ranks_the_weights_of_its_round():
    def prune_and_train(net, loader, context=None):
        prune.l1_unstructured(net, "weight", 0.2)
        train(net, loader)

    net, loader = prune.identity(nn.Linear(4, 4), "weight"), DataLoader(DATA, 8)
    found = run(TorchModel(net, train=prune_and_train), loader, rounds=4)
    for _ in range(4):
        net(X)  # which updates `weight`
        prune_and_train(net, loader)
    torch.testing.assert_close(found["weight_mask"], net.weight_mask)


def test_an_own_test_sees_the_pruned_weights_of_its_round():
    def prune_and_train(net, loader, context):
        prune.l1_unstructured(net, "weight", 4)
        train(net, loader)

    model = TorchModel(
        prune.identity(nn.Linear(4, 4), "weight"),
        train=prune_and_train,
        evaluate=lambda net, *_: {"zeros": int((net.weight == 0).sum())},
    )
    assert rc.run_sync(fedavg.app(model, [DATA], test=DATA, rounds=2), engine="sim").last("zeros") == 8


class Distilling(nn.Module):
    def __init__(self, keeps_mode):
        super().__init__()
        self.keeps_mode, self.student = keeps_mode, nn.Linear(4, 4)
        self.teacher = nn.Sequential(nn.Dropout(), nn.Linear(4, 4)).requires_grad_(False).eval()

    def forward(self, x):
        return self.student(x) + (self.teacher.eval() if self.keeps_mode else self.teacher)(x)


@pytest.mark.parametrize("keeps_mode", [False, True])
def test_dropout_in_a_frozen_teacher_gets_a_warning(keeps_mode, caplog):
    run(TorchModel(Distilling(keeps_mode), exchange="student.*"))
    assert ("switches its dropout on" in caplog.text) != keeps_mode


class Force(nn.Linear):
    def forward(self, x):
        x = x.clone().requires_grad_()
        return torch.autograd.grad(super().forward(x).tanh().sum(), x, create_graph=True)[0]


class FixedBatch(nn.Linear):
    def forward(self, x):
        return super().forward(x).view(12, 4)


@pytest.mark.parametrize(
    ("kind", "options"), [(Force, {"batch_size": 12}), (FixedBatch, {"batch_size": 12, "drop_last": True})]
)
def test_modules_that_need_gradients_or_their_batch_size_train(kind, options):
    net, loader = kind(4, 4), DataLoader(DATA, **options)
    found = run(TorchModel(copy.deepcopy(net), evaluate=lambda *_: 0.0), loader, rounds=1, lr=0.5)
    train(net, loader)
    torch.testing.assert_close(found["weight"], net.weight.detach())


def test_a_module_that_needs_gradients_takes_a_last_batch_of_one_sample():
    assert run(TorchModel(Force(4, 4), evaluate=lambda *_: 0.0), batch_size=23)["weight"].isfinite().all()


def test_a_secure_sum_between_peers_keeps_small_constants():
    net = nn.Linear(4, 4)
    net.register_buffer("schedule", torch.logspace(0, -12, 13))
    found = run(net, module=dpsgd, clients=4, topology="ring", secure="secagg(bits=32)")
    torch.testing.assert_close(found["schedule"], net.schedule, rtol=1e-6, atol=0)


class Replay(torch.utils.data.Dataset):
    def __init__(self):
        self.rows = [DATA[at] for at in range(4)]

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, at):
        return self.rows[at]


@pytest.mark.parametrize("in_place", [True, False])
def test_a_dataset_that_grows_in_training_can_be_read_whole_as_its_warning_advises(in_place, caplog):
    lengths = []

    def collect(net, loader, context):
        if in_place:
            loader.dataset.rows.append(DATA[0])
        else:
            loader.dataset.rows = [*loader.dataset.rows, DATA[0]]
        lengths.append(len(loader.dataset))
        train(net, DataLoader(loader.dataset, 8))

    run(TorchModel(nn.Linear(4, 4), train=collect), Replay(), rounds=3)
    assert lengths == [5, 6, 7]
    assert "its length has changed from 4 to 5" in caplog.text


@pytest.mark.parametrize("name", ["samples", "num_examples"])
@pytest.mark.parametrize("count", [24, 48, 500])
def test_a_returned_count_that_is_not_the_weight_gets_a_warning(name, count, caplog):
    model = TorchModel(nn.Linear(4, 4), train=lambda *given: train(*given) or {name: count})
    run(model, epochs=2)
    assert (f"train= returns {name!r}" in caplog.text) == (count == 500)


@pytest.mark.parametrize("name", ["round", "epsilon", "clients"])
def test_a_score_does_not_replace_a_metric_of_the_run(name):
    model = TorchModel(nn.Linear(4, 4), evaluate=lambda *_: {"loss": 1.0, name: 0.25})
    history = rc.run_sync(fedavg.app(model, [DATA] * 3, test=DATA, rounds=2), engine="sim", seed=1)
    assert history.last(f"{name}_") == 0.25
    assert all(record.get(name) != 0.25 for record in history.records())


@pytest.mark.parametrize(
    ("value", "cure"),
    [(torch.eye(2).to_sparse(), "persistent=False"), (torch.ones(2) * 1j, "view_as_real")],
    ids=range(2),
)
def test_a_buffer_that_cannot_be_sent_is_refused_with_a_cure(value, cure):
    net = nn.Linear(4, 4)
    net.register_buffer("table", value)
    with pytest.raises(WrongType, match=f"'table'.*{cure}"):
        TorchModel(net)
