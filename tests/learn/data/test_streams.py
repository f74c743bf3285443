"""Iterable data sets: read in order, shuffled in windows, the same for the same seed."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import Any

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.errors import CallerError
from rolecall.learn import ArrayDataset, TorchModel, hold_out, shard
from rolecall.learn.data import streams
from rolecall.learn.data.items import dataset_of

X = np.random.default_rng(0).normal(size=(700, 4)).astype(np.float32)
Y = X.argmax(axis=1)


class Flow(torch.utils.data.IterableDataset[Any]):
    """Gives its samples one after the other, and notes how far it was read."""

    def __init__(self, samples: int = 700) -> None:
        self.samples, self.read = samples, list[int]()

    def __iter__(self) -> Iterator[Any]:
        self.read.append(0)
        for pair in zip(X[: self.samples], Y, strict=False):
            self.read[-1] += 1
            yield pair


class Told(Flow):
    """Says how many samples it has, or will have."""

    def __len__(self) -> int:
        return 700


def linear() -> Any:
    return torch.nn.Linear(4, 4)


MODEL = TorchModel(linear, seed=1)


def test_training_reads_it_once_an_epoch_and_repeats_to_the_bit() -> None:
    flow = Told()
    data = dataset_of(flow)
    once, again = (MODEL.fit(MODEL.parameters(), data, epochs=3, batch_size=100, lr=1, seed=2) for _ in range(2))
    assert once == again
    assert flow.read.count(700) == 6  # and the first samples a few times, to try the module
    found = MODEL.evaluate(once.params, data)
    assert found == MODEL.evaluate(once.params, ArrayDataset(X, Y)) and found.accuracy > 0.8


def test_samples_are_shuffled_in_windows() -> None:
    seen: list[float] = []

    def noted(outputs: Any, targets: Any) -> Any:
        seen.extend(targets.tolist())
        return outputs.mean()

    numbers = torch.utils.data.TensorDataset(torch.from_numpy(X), torch.arange(700))
    flow = type("Numbered", (Told,), {"__iter__": lambda self: (numbers[at] for at in range(700))})()
    model = TorchModel(linear, loss=noted)
    model.fit(model.parameters(), dataset_of(flow), epochs=2, batch_size=64)
    first, second = np.reshape(seen, (2, 700))
    assert first.tolist() != second.tolist()
    for epoch in (first, second):
        assert sorted(epoch) == list(range(700)) != epoch.tolist()
        assert (epoch // streams.WINDOW == np.arange(700) // streams.WINDOW).all()


def test_it_is_split_and_held_out_of_like_other_data() -> None:
    whole = ArrayDataset(X, Y)
    for scheme in ("iid", "dirichlet(0.5)"):
        flow, arrays = (hold_out(shard(data, scheme, 1, 3, seed=4)) for data in (dataset_of(Flow()), whole))
        assert np.asarray(flow.x).tolist() == arrays.x.tolist()
        assert np.asarray(flow.held_out.y).tolist() == arrays.held_out.y.tolist()  # type: ignore[attr-defined]


def test_builders_take_one_for_all_or_one_for_each() -> None:
    for app in (fedavg.app(linear, Flow(), clients=2, rounds=1), fedavg.app(linear, [Flow(), Flow(90)], rounds=1)):
        assert rc.run_sync(app, seed=1).last("client_accuracy") > 0


def test_one_that_ends_too_early_or_never_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(CallerError, match=r"dataset 'Told': it ended before sample 91. It must yield"):
        MODEL.evaluate(MODEL.parameters(), dataset_of(Told(90)))
    monkeypatch.setattr(streams, "_MOST", 1000)
    endless = type("Endless", (torch.utils.data.IterableDataset,), {"__iter__": lambda self: count()})()
    with pytest.raises(CallerError, match=r"'Endless': it has more than 1,000 samples, or no end\. Give it `__len__`"):
        dataset_of(endless)


@pytest.mark.parametrize("samples", [48, 600])
@pytest.mark.parametrize("length", [{"epochs": 3}, {"steps": 6}])
def test_each_epoch_gets_new_augmentations(samples, length):
    seen = []

    class Noisy(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ((torch.rand(4), 0) for _ in range(samples))

    def record(module, inputs):
        if len(inputs[0]) == samples // 2:
            seen.extend(map(tuple, inputs[0].tolist()))

    net = linear()
    net.register_forward_pre_hook(record)
    model = TorchModel(net)
    model.fit(model.parameters(), dataset_of(Noisy()), batch_size=samples // 2, **length)
    assert len(set(seen)) == len(seen) == 3 * samples


def test_sampling_with_replacement_does_not_read_a_short_stream_for_each_batch():
    flow = Flow(100)
    fetch = dataset_of(flow).fetcher()
    flow.read.clear()
    for batch in np.random.default_rng(0).integers(100, size=(20, 10)):
        fetch(batch)
    assert len(flow.read) <= 6  # twice for each of two epochs, and twice at first


@pytest.mark.parametrize("samples", [100, 256, 500])
def test_rounds_that_begin_within_an_epoch_get_new_augmentations(samples):
    seen = []

    class Noisy(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ((torch.rand(4), 0) for _ in range(samples))

    def train(net, loader, context):
        seen.extend(tuple(row) for x, _ in loader for row in x.tolist())
        net.bias.data += 1

    app = fedavg.app(TorchModel(linear, train=train), [Noisy()], test=ArrayDataset(X, Y), rounds=4, local_steps=11)
    rc.run_sync(app, seed=0)
    assert len(set(seen)) == len(seen) > 1_000
