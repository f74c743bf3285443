"""Datasets that are empty or too small, and settings at the ends of their ranges."""

from __future__ import annotations

import math
import re

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import (
    cosgd,
    dpsgd,
    etree,
    fedasync,
    fedavg,
    fedbuff,
    fedsgd,
    gossip,
    gossip_pga,
    hermes,
    qfedavg,
    selsync,
)
from rolecall.learn import ArrayDataset, Objective, TorchModel
from tests.architectures.options.lightning_wrapper import as_lightning


def samples(count):
    x = np.random.default_rng(count).standard_normal((count, 3), dtype=np.float32)
    return ArrayDataset(x, x.argmax(1))


def run(app, **options):
    return rc.run_sync(app, engine="sim", seed=1, **options)


def list_tested(history, round):
    return sorted(m.role.home for m in history.metrics if "accuracy" in m.values and m.values["round"] == round)


def with_batch_norm():
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))


def with_nan(count):
    return ArrayDataset(np.full((count, 3), np.nan, np.float32), np.zeros(count, np.int64))


@pytest.mark.parametrize("unusable", [samples(0), samples(1), with_nan(40)], ids=["empty", "single", "nan"])
@pytest.mark.parametrize("length", [{"local_steps": 2}, {"epochs": 1}], ids=["steps", "epochs"])
def test_selsync_workers_skip_an_unusable_chunk_of_another(caplog, unusable, length):
    data = [samples(20), unusable, samples(21), samples(22)]
    app = selsync.app(with_batch_norm, data, test=samples(50), rounds=20, batch_size=8, **length)
    history = run(app)
    assert [failure.role for failure in history.failures] == ["node2/worker"]
    assert list_tested(history, 20) == ["node1", "node3", "node4"]
    assert history.last("accuracy", "node1/worker") > 0.8
    assert caplog.text.count("skips chunk 2 of 4") == 3


def test_selsync_still_fails_if_the_cause_is_not_a_chunk():
    class Failing(Objective):
        def penalty(self, net, inputs, outputs, context):
            if context.round > 3:
                raise ValueError("a mistake in the objective")
            return 0 * outputs.sum()

    app = selsync.app(nn.Linear(3, 3), [samples(n) for n in (8, 9, 10)], test=samples(5), objective=Failing(), rounds=4)
    with pytest.raises(rc.errors.ApplicationFailed, match="a mistake in the objective"):
        run(app)


@pytest.mark.parametrize("builder", [fedavg, dpsgd])
def test_builder_names_empty_datasets(caplog, builder):
    builder.app(nn.Linear(3, 3), [samples(n) for n in (5, 0, 6, 0)], test={"a": samples(5), "b": samples(0)})
    assert "data: 2 of 4 datasets have no samples, such as that of client 2" in caplog.text
    assert "test: b has no samples" in caplog.text


def test_adaptive_period_of_gossip_pga_fits_in_a_checkpoint(tmp_path):
    x = np.eye(3, dtype=np.float32)[np.arange(12) % 3]
    data, model = ArrayDataset(x, x * 0), TorchModel(nn.Linear(3, 3, bias=False), loss="mse")

    def build(rounds):
        return gossip_pga.app(model, [data] * 3, test=data, adaptive=True, period=16, rounds=rounds, lr=3.5)

    history = run(build(40), checkpoints=tmp_path)
    assert history.last("period", "node1/worker") > 1e9
    assert run(build(41), checkpoints=tmp_path, resume="last").resumed_round == 40


@pytest.mark.parametrize(
    ("weights", "unreached"),
    [
        ([[0.5, 0.5, 0], [0.5, 0.5, 0], [0, 0, 1]], "auxiliary1/worker"),
        ([[0.5, 0, 0.5], [0, 1, 0], [0.5, 0, 0.5]], "node2/worker"),
        ([[0.5, 0, 0.5], [0, 0.5, 0.5], [0.5, 0.5, 0]], None),
    ],
)
def test_cosgd_warns_of_weights_that_split_the_nodes(caplog, weights, unreached):
    cosgd.app(nn.Linear(3, 3), [samples(8), samples(9)], test=samples(5), weights=weights, auxiliary=1)
    assert (f"no path from node1/worker to {unreached}" in caplog.text) if unreached else not caplog.text


def test_errors_say_what_to_change():
    data = [samples(8), samples(9)]
    with pytest.raises(rc.errors.ConfigError, match="Give each layer 1 to 2 clusters"):
        etree.app(nn.Linear(3, 3), data, clusters=(3,))
    with pytest.raises(rc.errors.ConfigError, match=r"period_s is inf.*finite"):
        gossip.app(nn.Linear(3, 3), data, period_s=math.inf)
    with pytest.raises(rc.errors.ApplicationFailed, match="Raise batch_size"):
        run(fedavg.app(with_batch_norm, data, batch_size=1))


def test_hermes_warns_once_of_empty_data_and_does_not_take_validation_for_test(caplog):
    hermes.app(nn.Linear(3, 3), [samples(8), samples(0)], test=samples(5), validation=samples(0))
    assert caplog.text.count("no samples") == 1


@pytest.mark.parametrize(
    ("builder", "tiny", "options", "is_warned"),
    [
        (fedasync, 2, {}, True),
        (fedbuff, 2, {}, True),
        (fedbuff, 2, {"distinct": True}, False),
        (fedasync, 2, {"concurrency": 2}, False),
        (fedasync, 300, {"devices": [1, 1, 1, 1, 30]}, False),
    ],
)
def test_a_tiny_client_that_sends_most_updates_gets_a_warning(caplog, builder, tiny, options, is_warned):
    data = [samples(n) for n in (350, 351, 352, 353, tiny)]
    run(builder.app(nn.Linear(3, 3), data, test=samples(5), rounds=12, **{"devices": "edge", **options}))
    assert caplog.text.count("client5/trainer has 2 samples") == caplog.text.count("may dominate") == is_warned


def test_so_do_several_tiny_clients(caplog):
    data = [samples(n) for n in (350, 351, 352, 353, 2, 3, 4)]
    run(fedasync.app(nn.Linear(3, 3), data, test=samples(5), rounds=20, devices="edge"))
    assert caplog.text.count("may dominate") == 1


def train_plainly(net, loader, context):
    optimizer = torch.optim.SGD(net.parameters(), context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x), y).backward()
        optimizer.step()


@pytest.mark.parametrize(("count", "cause"), [(0, "the dataset is empty"), (1, "has only one sample.*GroupNorm")])
@pytest.mark.parametrize("loop", ["function", "lightning"])
@pytest.mark.parametrize(("builder", "options"), [(fedavg, {"local_steps": 2}), (fedsgd, {}), (qfedavg, {})])
def test_too_few_samples_are_explained_in_any_loop(builder, options, loop, count, cause):
    net = with_batch_norm()
    model = TorchModel(net, train=train_plainly) if loop == "function" else TorchModel(as_lightning(net), momentum=0)
    history = run(builder.app(model, [samples(8), samples(count), samples(9)], test=samples(5), rounds=1, **options))
    assert re.search(cause, history.last("why")) and "evaluate=" not in history.last("why")


def test_a_small_client_counts_once_where_lightning_accumulates_its_batches():
    net, data = nn.Linear(3, 3), [samples(32), samples(3)]
    model = TorchModel(as_lightning(net), optimizer="sgd", accumulate=4)
    found = run(fedsgd.app(model, data, test=data[0], batch_size=8, rounds=1, lr=1.0)).final.torch()
    x, y = (torch.tensor(np.concatenate(parts)) for parts in zip(*((each.x, each.y) for each in data), strict=True))
    nn.functional.cross_entropy(net(x), y).backward()
    torch.testing.assert_close(found["net.weight"], net.weight - net.weight.grad)
