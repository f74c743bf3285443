"""Targets and batches other than images with labels, against a plain loop."""

from __future__ import annotations

import copy
from collections import namedtuple
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pack_sequence
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg, fedrep, fedsgd, hermes
from rolecall.core.errors import CallerError
from rolecall.core.notices import forget_warnings
from rolecall.learn import ArrayDataset, TorchModel

Survival = namedtuple("Survival", "time event")


@pytest.fixture(autouse=True)
def seeded():
    forget_warnings()
    with torch.random.fork_rng():
        torch.manual_seed(0)
        yield


def assert_trains_as_torch(net, loss, loader, plain_loss=None, **options):
    model, plain = TorchModel(net, loss=loss, **options), copy.deepcopy(net)
    optimizer, plain_loss = torch.optim.SGD(plain.parameters(), 0.1), plain_loss or loss
    for x, y in loader:
        optimizer.zero_grad()
        plain_loss(plain(x), y).backward()
        optimizer.step()
    found = model.fit(model.parameters(), loader).params
    torch.testing.assert_close(dict(found.torch()), dict(plain.state_dict()))
    expected = np.mean([plain_loss(plain(x), y).item() for x, y in loader])
    score = model.evaluate(found, loader)
    assert score.loss == pytest.approx(expected, rel=1e-5)
    return score


def masked(outputs, targets):
    values, mask = targets
    return (outputs[:, 0] - values)[mask].square().sum() + (outputs[:, 1] * ~mask).mean()


FLAGS = torch.arange(16) % 3 == 0
TARGETS = {
    "mask in a tuple": (lambda at: (at / 4, FLAGS[at]), masked),
    "named tuple": (lambda at: Survival(at / 4, FLAGS[at]), lambda outputs, y: masked(outputs, (y.time, y.event))),
    "dict": (lambda at: {"y": at / 4, "m": FLAGS[at]}, lambda outputs, y: masked(outputs, (y["y"], y["m"]))),
    "complex": (lambda at: at / 8 + 0.5j, lambda outputs, y: (torch.view_as_complex(outputs) - y).abs().mean()),
}


@pytest.mark.parametrize(("target", "loss"), TARGETS.values(), ids=TARGETS)
def test_a_users_loss_gets_masks_and_complex_targets_as_they_are(target, loss):
    rows = [(torch.randn(3), target(at)) for at in torch.arange(16)]
    assert_trains_as_torch(nn.Linear(3, 2), loss, DataLoader(rows, 8))


USERS_LOSSES = [
    lambda outputs, y: F.cross_entropy(outputs, y),
    lambda outputs, y: -(outputs * F.one_hot(y, 2)).sum(1).mean(),
    lambda outputs, y: -(outputs * torch.eye(2, device=y.device)[y]).sum(1).mean(),
    lambda outputs, y: -outputs.gather(1, y[:, None]).mean(),
    lambda outputs, y: -outputs[torch.arange(len(y)), y].mean(),
]


@pytest.mark.parametrize("loss", [None, "nll", F.cross_entropy, *USERS_LOSSES])
def test_a_single_boolean_target_is_a_label(loss, caplog):
    loader, seen = DataLoader(TensorDataset(torch.randn(16, 3), FLAGS), 2), []
    metrics = {"seen": lambda outputs, y: seen.append(y.dtype) or (outputs.argmax(1) == y).double().mean()}
    net = nn.Sequential(nn.Linear(3, 2), nn.LogSoftmax(1))
    score = assert_trains_as_torch(net, loss, loader, lambda outputs, y: F.nll_loss(outputs, y.long()), metrics=metrics)
    assert score.accuracy == score.metrics["seen"] and seen == [torch.int64]
    assert ("boolean targets as the integers" in caplog.text) == (loss in USERS_LOSSES)


def test_a_loss_that_subtracts_a_mask_gets_integers(caplog):
    rows = [(torch.randn(3), (torch.randn(2), flag)) for flag in FLAGS]

    def loss(outputs, targets):
        return ((outputs - targets[0]).square().sum(1) * (1 - targets[1])).mean()

    assert_trains_as_torch(nn.Linear(3, 2), loss, DataLoader(rows, 8), lambda o, y: loss(o, (y[0], y[1].long())))
    assert "failed with boolean targets" in caplog.text


@pytest.mark.parametrize("masking", [lambda o, y: (o[:, 0] * ~y[0]).sum() / 8, lambda o, y: o[~y[0], 0].sum() / 8])
def test_clients_that_train_together_get_masks(masking):
    data = [DataLoader([(torch.randn(3), (flag, 0)) for flag in FLAGS], 8) for _ in range(3)]
    net, found = nn.Linear(3, 2), []
    for batched, loss in (True, masking), (False, lambda o, y: (o[:, 0] * (y[0] == 0)).mean()):
        app = fedavg.app(TorchModel(net, loss=loss, batched=batched), data, test=data[0], rounds=2, batch_size=8)
        found.append(rc.run_sync(app, engine="sim", seed=1).final)
    assert found[0].allclose(found[1], atol=1e-6)


@pytest.mark.parametrize("classes_last", [False, True])
def test_soft_labels_show_which_dimension_has_the_classes(classes_last):
    net, labels = nn.Conv1d(2, 4, 1), torch.randn(16, 4, 6).softmax(2 if classes_last else 1)
    loader = DataLoader(TensorDataset(torch.randn(16, 2, 6), labels), 8)
    plain = (lambda outputs, y: F.cross_entropy(outputs.mT, y.mT)) if classes_last else None
    assert_trains_as_torch(net, nn.CrossEntropyLoss(), loader, plain)


@pytest.mark.parametrize(("lengths", "warns"), [((4, 5), True), ((5, 4), True), ((4, 6), False), ((5, 5), False)])
def test_a_length_that_equals_the_number_of_classes_is_reported(lengths, warns, caplog):
    rows = [(torch.randn(2, length), torch.randint(5, (length,))) for length in lengths]
    model = TorchModel(nn.Conv1d(2, 5, 1), loss=nn.CrossEntropyLoss())
    model.fit(model.parameters(), DataLoader(rows, 1))
    assert ("as many positions as classes" in caplog.text) == warns


def test_parameters_of_a_loss_are_reported_as_untrained(caplog):
    class Proxies(nn.Linear):
        def forward(self, outputs, targets):
            return F.cross_entropy(super().forward(outputs), targets)

    TorchModel(nn.Linear(3, 2), loss=Proxies(2, 2).requires_grad_(False))
    assert not caplog.text
    TorchModel(nn.Linear(3, 2), loss=Proxies(2, 2))
    assert "'weight' is neither trained nor sent" in caplog.text


def test_labels_that_are_no_class_do_not_count_in_the_accuracy_of_a_users_loss():
    net, x, y = nn.Conv2d(1, 3, 1), torch.randn(4, 1, 5, 5), torch.randint(3, (4, 5, 5))
    y[:, 0] = 255
    model = TorchModel(net, loss=lambda outputs, y: F.cross_entropy(outputs, y, ignore_index=255))
    expected = (net(x).argmax(1) == y)[:, 1:].double().mean().item()
    assert model.evaluate(model.parameters(), TensorDataset(x, y)).accuracy == pytest.approx(expected)


def test_the_ignore_index_of_a_users_loss_does_not_count_in_the_accuracy():
    net, x, y = nn.Linear(2, 3), torch.randn(30, 2), torch.arange(30) % 3
    model = TorchModel(net, loss=partial(lambda *given, **options: F.cross_entropy(*given, **options), ignore_index=0))
    expected = (net(x).argmax(1) == y)[y != 0].double().mean().item()
    assert model.evaluate(model.parameters(), TensorDataset(x, y)).accuracy == pytest.approx(expected)


@pytest.mark.parametrize(("offset", "warns"), [(1.7e9, True), (1e6, False)])
def test_large_float64_samples_are_reported_as_rounded(offset, warns, caplog):
    model, steps = TorchModel(nn.Linear(1, 1), loss="l1"), np.arange(4.0)[:, None]
    model.evaluate(model.parameters(), ArrayDataset(offset + steps, 2e7 + steps))
    assert "float64 samples above" in caplog.text if warns else not caplog.text


@pytest.mark.parametrize("shape", [(1, 4, 16), (4, 16), (16,)], ids=str)
@pytest.mark.parametrize(("levels", "warns"), [(256, True), (2, False)])
def test_images_as_targets_are_reported_as_unscaled(shape, levels, warns, caplog):
    x, model = torch.randint(256, (8, *shape), dtype=torch.uint8).numpy(), TorchModel(nn.Linear(16, 16), loss="mse")
    model.evaluate(model.parameters(), ArrayDataset(x, (x.astype(int) % levels).astype(np.uint8)))
    assert ("uint8 targets" in caplog.text) == warns


class Sequences(torch.utils.data.Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, at):
        return torch.full((6 - at % 8 // 2, 3), at % 2 - 0.5), at % 2


class Pooled(nn.Linear):
    def forward(self, x):
        return super().forward(x.mean(1))


def test_samples_of_different_sizes_are_partitioned_by_label():
    loader = DataLoader(Sequences(), 1)
    app = fedavg.app(Pooled(3, 2), loader, test=loader, clients=2, partition="dirichlet(5)", rounds=2)
    assert rc.run_sync(app, seed=1).last("accuracy") == 1


@pytest.mark.parametrize("builder", [dpsgd, fedsgd, fedrep, hermes], ids=lambda builder: builder.__name__)
def test_samples_of_different_sizes_train_in_other_families(builder):
    loader, net = DataLoader(Sequences(), 1), nn.Sequential(Pooled(3, 4), nn.Linear(4, 2))
    given = {fedrep: {}, hermes: {"test": loader, "gate": False, "shard_memory": 0.5}}.get(builder, {"test": loader})
    history = rc.run_sync(builder.app(net, loader, clients=2, rounds=8, **given), engine="sim", seed=1)
    assert history.last("accuracy" if given else "client_accuracy") == 1


@pytest.mark.sample(4)
@pytest.mark.parametrize("data_server", [True, False])
@pytest.mark.parametrize("collate_fn", [None, lambda rows: (rows[0][0][None], torch.tensor([rows[0][1]]))])
def test_hermes_keeps_a_stragglers_batches_of_one_sample(data_server, collate_fn):
    loader = DataLoader(Sequences(), 1, collate_fn=collate_fn)
    given = {"clients": 3, "devices": [1, 1, 0.1], "rounds": 40, "gate": False, "data_server": data_server}
    history = rc.run_sync(hermes.app(Pooled(3, 2), loader, test=loader, **given), engine="sim", seed=1)
    assert history.last("shard_size", "client3/trainer") == 2
    assert {each.values["batch_size"] for each in history.metrics if "batch_size" in each.values} == {1}


def test_samples_of_different_sizes_in_one_batch_are_told_of_the_loader():
    model = TorchModel(Pooled(3, 2))
    with pytest.raises(CallerError, match=r"'Sequences'.*different sizes.*DataLoader.*test="):
        model.evaluate(model.parameters(), Sequences())


class Recurrent(nn.GRU):
    def forward(self, x):
        return super().forward(x)[1][0]


@pytest.mark.parametrize("is_sorted", [False, True])
def test_a_batch_of_other_objects_is_told_of_a_training_function_which_takes_it(is_sorted):
    def collate(rows):
        rows = sorted(rows, key=lambda row: -len(row[0]))
        return pack_sequence([x for x, _ in rows], enforce_sorted=is_sorted), torch.tensor([y for _, y in rows])

    def evaluate(net, loader, context):
        return np.mean([F.cross_entropy(net(x), y).item() for x, y in loader])

    net, loader = Recurrent(3, 2), DataLoader(Sequences(), 8, collate_fn=collate)
    with pytest.raises(CallerError, match="train= and evaluate="):
        TorchModel(net).fit(TorchModel(net).parameters(), loader)
    app = fedavg.app(TorchModel(net, train=evaluate, evaluate=evaluate), [loader], test=loader, rounds=1)
    assert rc.run_sync(app, engine="sim").last("loss") == pytest.approx(evaluate(net, loader, None))
