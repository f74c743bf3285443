"""Iterable data sets: read in order, shuffled in windows, the same for the same seed."""

from __future__ import annotations

import io
from collections.abc import Iterator
from itertools import count
from typing import Any

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import allreduce, fedavg
from rolecall.core.errors import CallerError
from rolecall.core.notices import forget_warnings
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


class Cursor(torch.utils.data.IterableDataset):
    """Is its own iterator, so all passes share one position."""

    def __iter__(self):
        self.at = 0
        return self

    def __next__(self):
        if self.at == len(X):
            raise StopIteration
        self.at += 1
        return X[self.at - 1], Y[self.at - 1]


class OpenFile(torch.utils.data.IterableDataset):
    def __init__(self):
        self.file = io.StringIO("\n".join(map(str, range(len(X)))))

    def __iter__(self):
        self.file.seek(0)
        for line in self.file:
            yield X[int(line)], Y[int(line)]


@pytest.mark.parametrize("kind", [Cursor, OpenFile])
def test_passes_that_share_a_position_may_overlap(kind):
    whole = dataset_of(kind())
    readers = [whole.subset(np.arange(at, 700, 2)).reader() for at in (0, 1)]
    for batch in np.split(np.arange(350), 7):
        for at, read in enumerate(readers):
            assert read(batch)[0].tolist() == X[at::2][batch].tolist()


@pytest.mark.parametrize("kind", [Cursor, OpenFile])
def test_a_stream_with_one_position_trains_and_tests_like_a_generator(kind):
    found, expected = (
        rc.run_sync(fedavg.app(linear, each(), test=each(), clients=2, rounds=2), seed=1) for each in (kind, Flow)
    )
    assert found.final == expected.final
    assert found.last("accuracy") == expected.last("accuracy")


class Long(torch.utils.data.IterableDataset):
    """Divides its samples among the workers of a loader."""

    keep_open = True

    def __init__(self, noise=0):
        self.noise, self.reads = noise, [0]

    def __len__(self):
        return 4_000

    def __iter__(self):
        worker = torch.utils.data.get_worker_info()
        for at in range(worker.id, 4_000, worker.num_workers) if worker else range(4_000):
            self.reads[0] += 1
            yield torch.from_numpy(X[at % 700]) + (torch.rand(4) if self.noise else at / 4_000), Y[at % 700]


class Counting(Long):
    """A generator whose position is an attribute."""

    keep_open = False

    def __iter__(self):
        self.at = 0
        while self.at < 4_000:
            self.at += 1
            yield torch.from_numpy(X[(self.at - 1) % 700]) + (self.at - 1) / 4_000, Y[(self.at - 1) % 700]


def own_loop(net, loader, context):
    optimizer = torch.optim.SGD(net.parameters(), context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(net(x), y).backward()
        optimizer.step()


STEPWISE = {
    "allreduce": lambda data, **given: allreduce.app(linear, data, **given),
    "local_steps": lambda data, **given: fedavg.app(linear, data, local_steps=1, **given),
    "train": lambda data, **given: fedavg.app(TorchModel(linear, train=own_loop), data, local_steps=1, **given),
}


@pytest.mark.sample(4)
@pytest.mark.parametrize("engine", ["local", "sim"])
@pytest.mark.parametrize("build", STEPWISE.values(), ids=STEPWISE)
def test_a_round_continues_where_the_last_has_stopped_reading(build, engine):
    data = [Long(), Long()]
    rc.run_sync(build(data, test=ArrayDataset(X, Y), rounds=40, batch_size=100), engine=engine)
    assert max(each.reads[0] for each in data) < 2 * 4_000  # from the start in each round, it would be 20 times


@pytest.mark.sample(5)
@pytest.mark.parametrize("noise", [0, 1])
@pytest.mark.parametrize("build", STEPWISE.values(), ids=STEPWISE)
def test_a_resume_within_an_epoch_gives_the_same_model(build, noise, tmp_path):
    def run(rounds, **given):
        app = build([Long(noise), Long(noise)], test=ArrayDataset(X, Y), rounds=rounds, batch_size=200)
        return rc.run_sync(app, seed=1, **given).final

    run(9, checkpoints=tmp_path)
    assert run(23, checkpoints=tmp_path, resume="last") == run(23)


def test_a_test_between_two_rounds_does_not_move_the_position_of_training():
    found, expected = (
        rc.run_sync(STEPWISE["local_steps"]([kind(), kind()], rounds=12, test_every=4, batch_size=200), seed=1).final
        for kind in (Counting, Long)
    )
    assert found == expected


@pytest.mark.integration
def test_the_workers_of_a_loader_read_the_same_samples():
    def run(workers):
        loader = torch.utils.data.DataLoader(Long(), 200, num_workers=workers)
        return rc.run_sync(fedavg.app(TorchModel(linear, train=own_loop), [loader], rounds=1), seed=1).final

    assert run(2) == run(0)


def test_a_stream_is_not_read_beyond_its_length():
    class Unfinished(Told):
        def __iter__(self):
            yield from super().__iter__()
            raise ValueError("a blank last line")

    found, expected = (MODEL.evaluate(MODEL.parameters(), dataset_of(kind())) for kind in (Unfinished, Told))
    assert found == expected


@pytest.mark.parametrize("is_whole", [True, False])
def test_set_epoch_reaches_a_whole_stream(is_whole, caplog):
    seen = []

    class Epochs(torch.utils.data.IterableDataset):
        epoch, keep_open = 0, True

        def set_epoch(self, epoch):
            self.epoch = epoch

        def __iter__(self):
            return ((torch.full((4,), float(self.epoch)), 0) for _ in range(2_000))

    def train(net, loader, context):
        if hasattr(loader.dataset, "set_epoch"):
            loader.dataset.set_epoch(context.round)
        seen.extend({value for x, _ in loader for value in x.flatten().tolist()})
        net.bias.data += 1

    test = {"test": ArrayDataset(X, Y)} if is_whole else {}
    rc.run_sync(fedavg.app(TorchModel(linear, train=train), [Epochs()], rounds=3, local_steps=20, **test))
    assert seen == ([1, 2, 3] if is_whole else [0, 0, 0])
    assert ("set_epoch is hidden" in caplog.text) != is_whole


def test_an_empty_batch_is_read_as_no_samples():
    assert dataset_of(Flow()).fetcher()(np.array([], np.int64)) == []  # Poisson sampling makes such batches


@pytest.mark.parametrize("item", [lambda at: (X[at], X[at, 0]), lambda at: {"x": X[at], "label_ids": Y[at]}])
def test_a_shuffled_stream_is_noticed_by_any_single_label(item, caplog):
    forget_warnings()
    random = np.random.default_rng(0)
    shuffled = type("Shuffled", (Told,), {"__iter__": lambda self: map(item, random.permutation(700))})()
    part = dataset_of(shuffled).subset(np.arange(100))
    for _ in range(2):
        part.fetcher()(np.arange(32))
    assert "its labels differ between passes" in caplog.text


def test_a_stream_that_is_reread_from_far_gets_a_warning(caplog):
    forget_warnings()
    far = type("Far", (Flow,), {"__iter__": lambda self: iter(range(6_000))})()
    assert dataset_of(far).fetcher()(np.array([100])) == [100] and not caplog.messages
    assert dataset_of(far).fetcher()(np.array([5_900])) == [5_900]
    assert "keep_open = True" in caplog.text


def test_a_part_does_not_read_past_the_end_where_a_stream_may_shuffle_itself():
    class Reversing(Told):
        order = range(700)

        def __iter__(self):
            yield from self.order
            self.order = self.order[::-1]

    part = dataset_of(Reversing()).subset(np.array([0, 699]))
    assert [part.fetcher()(np.arange(2)) for _ in range(2)] == [[0, 699]] * 2


def test_a_log_file_does_not_make_overlapping_passes_restart(tmp_path):
    flow = Told()
    with (tmp_path / "log").open("w") as flow.log:
        readers = [dataset_of(flow).fetcher() for _ in range(2)]
        for batch in np.split(np.arange(700), 7):
            for fetch in readers:
                fetch(batch)
    assert len(flow.read) == 2
