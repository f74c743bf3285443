"""Idioms of research code in `train=`."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg, feddyn, fednova, fedprox, moon
from rolecall.learn import Objective, TorchModel

X = torch.randn(80, 4, generator=torch.Generator().manual_seed(0))
PARTS = [TensorDataset(x, x.argmax(1)) for x in (X[:32], X[32:])]


def run(builder, train=None, shuffle=True, **options):
    torch.manual_seed(0)
    model = TorchModel(nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 4)), train=train)
    data = [DataLoader(part, 8, shuffle=shuffle) for part in PARTS]
    return rc.run_sync(builder.app(model, data, test=PARTS[0], rounds=2, seed=1, **options), engine="sim")


def plain(net, loader, context):
    optimizer = torch.optim.SGD(net.parameters(), context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x), y).backward()
        optimizer.step()


def restarting(net, loader, context):
    plain(net, (next(iter(loader)) for _ in range(len(loader))), context)


def test_each_new_iterator_gives_the_next_batch_of_the_local_steps():
    assert run(fedavg, restarting, local_steps=3).final == run(fedavg, plain, local_steps=3).final


def test_a_loader_that_does_not_shuffle_begins_each_pass_with_its_first_batch():
    def first_only(net, loader, context):
        plain(net, [next(iter(loader))] * len(loader), context)

    assert run(fedavg, restarting, False, local_steps=3).final == run(fedavg, first_only, False, local_steps=3).final


def test_reading_past_the_end_of_the_loader_names_its_length():
    def two_batches(net, loader, context):
        batches = iter(loader)
        plain(net, [next(batches), next(batches)], context)

    with pytest.raises(rc.errors.ApplicationFailed, match=r"train= raised StopIteration.* 1 batch.*local_steps"):
        run(fedavg, two_batches, local_steps=1)


def test_fednova_counts_one_step_where_one_optimizer_only_computes_the_gradients_of_another():
    class Computing(torch.optim.Optimizer):
        def step(self):
            self.zero_grad()
            self.compute_loss().backward()

    def train(net, loader, context):
        first, second = Computing(net.parameters(), {}), torch.optim.SGD(net.parameters(), context.lr)
        for x, y in loader:
            first.compute_loss = lambda x=x, y=y: nn.functional.cross_entropy(net(x), y)
            first.step()
            second.step()

    assert run(fednova, train).final == run(fednova, plain).final


@pytest.mark.parametrize("steps_first", [False, True])
def test_a_replaced_parameter_that_misses_the_correction_is_named(steps_first, caplog):
    def train(net, loader, context):
        plain(net, loader if steps_first else (), context)
        net[2] = copy.deepcopy(net[2])
        plain(net, loader, context)

    run(fedprox, train)
    assert "replaces '2.weight'" in caplog.text and "without an optimizer" not in caplog.text


def assigning(net, loader, context):
    plain(net, loader, context)
    context.state = {"own": 1}


class Clearing(Objective):
    def on_start(self, net, context):
        context.state.clear()


class Assigning(Objective):
    def on_end(self, net, context):
        context.state = {"own": 1}


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("builder", "options", "key"),
    [
        (feddyn, {"train": assigning}, "feddyn.changes"),
        (feddyn, {"objective": Assigning()}, "feddyn.changes"),
        (moon, {"objective": Clearing()}, "moon.previous"),
        (fedavg, {"objective": [moon.Contrastive(), Assigning()]}, "moon.previous"),
        (moon, {}, None),
        (feddyn, {"train": plain}, None),
    ],
)
def test_erasing_the_state_of_a_packaged_objective_gets_a_warning(builder, options, key, caplog):
    run(builder, **options)
    assert f"removed {key!r} from context.state" in caplog.text if key else "context.state" not in caplog.text


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.integration)])
def test_new_iterators_give_the_batches_of_one_pass_also_with_workers_and_a_short_batch(workers):
    def train(net, loader, context):
        first = [next(iter(loader))[0] for _ in range(len(loader))]
        plain(net, [(first[0], first[0].argmax(1))], context)
        return {"distinct": len(torch.cat(first).unique(dim=0)), "read": len(torch.cat(first))}

    data = DataLoader(TensorDataset(X[:35], X[:35].argmax(1)), 8, shuffle=True, num_workers=workers)
    app = fedavg.app(TorchModel(nn.Linear(4, 4), train=train), [data], test=PARTS[0], rounds=1, local_steps=5)
    history = rc.run_sync(app, engine="sim")
    assert history.last("train_distinct") == history.last("train_read") == 35


class Stored(torch.utils.data.Dataset):
    def __init__(self, kind):
        self.targets = self.target = kind([1] * len(X))

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index], int(self.targets[index])


def count_ones(data, change):
    def train(net, loader, context):
        change(loader.dataset)
        plain(net, loader, context)
        return {"ones": sum(int(y.sum()) for _, y in loader), "stored": len(loader.dataset.target)}

    app = fedavg.app(TorchModel(nn.Linear(4, 4), train=train), data, clients=2, test=PARTS[0], rounds=1)
    history = rc.run_sync(app, engine="sim")
    return history.last("train_ones"), history.last("train_stored")


@pytest.mark.parametrize("kind", [list, torch.tensor, np.array])
def test_labels_that_a_loop_assigns_to_its_partition_reach_its_loader_only(kind, caplog):
    def flip(part):
        labels = part.targets
        labels[0] = 0
        part.targets = labels

    data = Stored(kind)
    assert count_ones(data, flip) == (39, 40)
    assert sum(data.targets) == len(X) and "in place" not in caplog.text


@pytest.mark.parametrize("kind", [list, torch.tensor, np.array])
@pytest.mark.parametrize("assigns_first", [False, True])
def test_a_write_to_the_labels_of_a_partition_gets_a_warning(kind, assigns_first, caplog):
    def flip(part):
        if assigns_first:
            part.targets = np.asarray(part.targets)
        part.targets[0] = 0

    assert count_ones(Stored(kind), flip) == (40, 40)
    assert "changes loader.dataset.targets in place" in caplog.text
