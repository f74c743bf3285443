"""The samples and the virtual time that a run reports, against the samples that it really backpropagates."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.architectures import (
    allreduce,
    ditto,
    dpsgd,
    easgd,
    edgegossip,
    fedavg,
    fedbuff,
    fedrep,
    gossip,
    ps,
    selsync,
)
from rolecall.learn import TorchModel

SEEN = []


class Counting(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(8, 8), nn.Linear(8, 3)

    def forward(self, x):
        y = self.head(self.body(x))
        if y.requires_grad and len(x) > 8:  # the model is also tried on a few samples
            y.register_hook(lambda gradient: SEEN.append(len(gradient)))
        return y


def make_data(samples, seed=0):
    x = torch.randn(samples, 8, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, x[:, :3].argmax(1))


def run(builder, data, model=None, **options):
    SEEN.clear()
    options = {"test": make_data(20), "rounds": 2, "test_every": 1, "devices": "edge", "seed": 1} | options
    return rc.run_sync(builder.app(model or TorchModel(Counting), data, **options), engine="sim")


def count_samples(history):
    return sum(metric.values.get("trained", 0) for metric in history.metrics)


@pytest.mark.sample(6)
@pytest.mark.parametrize("builder", [fedavg, fedbuff, ditto, fedrep, dpsgd, gossip])
@pytest.mark.parametrize(("drop_last", "accumulate"), [(False, 1), (True, 1), (True, 2)])
def test_epochs_count_the_samples_that_are_read(builder, drop_last, accumulate):
    data = [DataLoader(make_data(60, seed), batch_size=16, drop_last=drop_last) for seed in range(3)]
    history = run(builder, data, TorchModel(Counting, accumulate=accumulate), epochs=3)
    assert count_samples(history) == sum(SEEN) > 0


@pytest.mark.parametrize("builder", [ditto, fedrep])
def test_personal_epochs_count_under_a_secure_sum(builder):
    history = run(builder, [make_data(60, seed) for seed in range(3)], secure="secagg")
    assert count_samples(history) == sum(SEEN) > 2 * 180


@pytest.mark.sample(4)
@pytest.mark.parametrize("builder", [fedavg, dpsgd, ps, allreduce])
def test_accumulated_batches_take_virtual_time(builder):
    def measure(accumulate):
        data, steps = (
            [make_data(640, seed) for seed in range(2)],
            {} if builder in (ps, allreduce) else {"local_steps": 1},
        )
        history = run(builder, data, TorchModel(Counting, accumulate=accumulate), batch_size=64, **steps)
        return history.metrics[-1].time_s

    one, two, five = map(measure, (1, 2, 5))
    assert two > 1.2 * one and five - one == pytest.approx(4 * (two - one), rel=0.05)


def test_dropped_samples_take_no_virtual_time():
    def measure(samples):
        return run(fedavg, [DataLoader(make_data(samples), batch_size=32, drop_last=True)] * 2).metrics[-1].time_s

    assert measure(63) == pytest.approx(measure(32), rel=0.01)


def test_edgegossip_trains_for_one_epoch_with_accumulated_batches():
    data = [make_data(64, seed) for seed in range(3)]
    history = run(edgegossip, data, TorchModel(Counting, accumulate=2), batch_size=16)
    assert {metric.values["trained"] for metric in history.metrics if "trained" in metric.values} == {32, 64}


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [ditto, fedrep])
def test_comparison_tests_the_finished_round_of_a_secure_sum(builder):
    def compare(**budget):
        data = [make_data(60, seed) for seed in range(3)]
        found = rc.compare({"one": builder.app}, Counting, data, secure="secagg", seeds=1, points=3, lr=0.3, **budget)
        return [(point.round, point.samples, point.loss) for point in found.runs[0].points]

    by_rounds = compare(rounds=3)
    assert compare(samples=by_rounds[-1][1]) == by_rounds


def test_comparison_counts_the_samples_that_the_center_has_mixed():
    data = [make_data(64, seed) for seed in range(3)]
    found = rc.compare({"easgd": easgd.app}, Counting, data, test=data[0], tau=1, epochs=1, rounds=3, seeds=1, points=3)
    assert [point.samples for point in found.runs[0].points][-3:] == [192, 384, 576]


def test_simulation_counts_bytes_as_the_engine_does():
    app = fedavg.app(Counting, [make_data(20)] * 2, test=make_data(20), rounds=2, seed=1)

    async def main():
        async with rc.simulation(app) as sim:
            return await sim.finished()

    assert rc.simulate(main, seed=1).curve("loss", over="bytes") == rc.run_sync(app, engine="sim").curve(
        "loss", over="bytes"
    )


@pytest.mark.parametrize("length", [{"epochs": 1}, {"local_steps": 2}])
def test_accumulating_drops_only_the_last_short_batch(length):
    data = [DataLoader(make_data(125), batch_size=10, drop_last=True)]
    history = run(fedavg, data, TorchModel(Counting, accumulate=8), **length)
    assert SEEN == [10] * 24 and count_samples(history) == 240


@pytest.mark.parametrize(("accumulate", "samples"), [(4, 128), (1, 140)])
def test_selsync_reads_a_chunk_once_in_an_epoch(accumulate, samples):
    data = [DataLoader(make_data(samples, seed), batch_size=16, drop_last=True) for seed in range(2)]
    run(selsync, data, TorchModel(Counting, accumulate=accumulate), epochs=1, rounds=1)
    assert sum(SEEN) == 2 * 128


@pytest.mark.parametrize(
    ("epochs", "passes", "reads_again", "warns"),
    [(1, 3, False, True), (3, 1, False, True), (2, 2, False, False), (2, 2, True, False)],
)
def test_own_loop_that_ignores_the_epochs_warns(epochs, passes, reads_again, warns, caplog):
    def train(net, loader, context):
        optimizer = torch.optim.SGD(net.parameters(), lr=context.lr)
        for x, y in (batch for _ in range(passes) for batch in loader):
            nn.functional.cross_entropy(net(x), y).backward()
            optimizer.step()
        return {"batches": len(list(loader))} if reads_again else None

    run(fedavg, [make_data(64)], TorchModel(Counting, train=train), epochs=epochs)
    assert (f"over its loader is {passes}, and context.epochs is {epochs}" in caplog.text) == warns


def test_own_loop_may_keep_the_batches_for_all_epochs(caplog):
    def train(net, loader, context):
        optimizer = torch.optim.SGD(net.parameters(), lr=context.lr)
        for x, y in list(loader) * context.epochs:
            nn.functional.cross_entropy(net(x), y).backward()
            optimizer.step()

    history = run(fedavg, [make_data(64)], TorchModel(Counting, train=train), epochs=2)
    assert count_samples(history) == sum(SEEN) and "context.epochs" not in caplog.text
