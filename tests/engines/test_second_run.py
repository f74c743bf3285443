"""A second run in one process is not affected by the first."""

from __future__ import annotations

import threading

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.caching import clear_run_caches
from rolecall.core.notices import warn_once
from rolecall.learn import ArrayDataset, LogisticRegression, load, shard


def count_samples(data, engine, **options):
    app = fedavg.app(LogisticRegression, data, clients=2, rounds=1, test="digits", **options)
    history = rc.run_sync(app, engine=engine, seed=0)
    return [history.last("trained", f"client{number}/trainer") for number in (1, 2)]


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_a_partition_is_computed_again_after_labels_have_changed(engine):
    x, y = np.array(load("digits").x), np.array(load("digits").y)
    data, options = ArrayDataset(x, y), {"partition": "dirichlet(0.1)"}
    shard(data, "dirichlet(0.1)", 0, 2)
    before = count_samples(data, engine, **options)
    y[::2] = 0
    assert before != count_samples(data, engine, **options) == count_samples(ArrayDataset(x, y), engine, **options)


def test_a_partition_function_is_called_again_in_each_run():
    def split(data, clients, rng):
        return np.split(np.arange(len(data)), [first])

    for first in (100, 400):
        assert len(shard("digits", split, 0, 2)) == first
        assert count_samples("digits", "local", partition=split) == [first, 1442 - first]


class Grumbler(rc.Role):
    async def main(self):
        for _ in range(2):
            warn_once("something is odd")


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_each_run_repeats_a_warning_once(engine, caplog):
    app = rc.App(name="odd", nodes={"a": rc.NodeSpec()}, roles={"a": {"grumbler": rc.RoleSpec(Grumbler)}})
    for _ in range(2):
        rc.run_sync(app, engine=engine)
    assert caplog.messages.count("something is odd") == 2


def test_a_stop_event_that_is_still_set_gets_a_warning(caplog):
    stop = threading.Event()
    stop.set()
    assert rc.run_sync(fedavg.app(LogisticRegression, "digits", clients=2), stop=stop).status == "stopped"
    assert "stop: the event is already set" in caplog.text


def test_another_run_in_the_directory_of_the_checkpoints_gets_a_warning(tmp_path, caplog):
    def run(seed, **options):
        app = fedavg.app(LogisticRegression, "digits", clients=2, rounds=3, seed=seed)
        rc.run_sync(app, checkpoints=tmp_path, checkpoint_every=1, **options)

    def intrude(record):
        if getattr(record, "values", {}).get("round") == 3 and "accuracy" in record.values:
            run(2)

    run(1)
    run(2, resume="last")
    assert "at the same time" not in caplog.text
    run(1, observers=[intrude])
    assert "at the same time" in caplog.text


def test_a_run_keeps_its_partition_while_another_begins_and_ends():
    calls = []

    def split(data, clients, rng):
        calls.append(clients)
        return np.array_split(np.arange(len(data)), clients)

    class Nesting(rc.Role):
        async def main(self):
            shard("digits", split, 0, 2)
            await rc.run(fedavg.app(LogisticRegression, "digits", clients=2, rounds=1))
            shard("digits", split, 1, 2)

    rc.run_sync(rc.App(name="outer", nodes={"a": rc.NodeSpec()}, roles={"a": {"nesting": rc.RoleSpec(Nesting)}}))
    assert calls == [2]


def test_a_transform_that_is_set_after_a_run_is_applied():
    class Samples:
        x, y, factor = load("digits").x, load("digits").y, 1

        def __len__(self):
            return len(self.y)

        def __getitem__(self, at):
            return self.x[at] * self.factor, self.y[at]

    def train(data):
        return rc.run_sync(fedavg.app(LogisticRegression, data, clients=2, rounds=1, test="digits"), seed=0).digest

    used, fresh = Samples(), Samples()
    before = train(used)
    used.factor = fresh.factor = -1
    assert before != train(used) == train(fresh)


def make_items():
    """Return a dataset whose labels are known only from its items."""

    class Items(pytest.importorskip("torch").utils.data.Dataset):
        rows, kinds = np.array(load("digits").x[:200]), np.array(load("digits").y[:200])

        def __len__(self):
            return len(self.kinds)

        def __getitem__(self, at):
            return self.rows[at], self.kinds[at]

    return Items()


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_the_same_application_reads_labels_again_in_each_run(engine):
    def build():
        return fedavg.app(LogisticRegression, data, clients=2, rounds=1, test="digits", partition="shards(1)")

    def train(app):
        return rc.run_sync(app, engine=engine, seed=0).digest

    data = make_items()
    before = train(app := build())
    data.kinds[:] = data.kinds[::-1].copy()
    assert before != train(app) == train(build())


def test_the_targets_of_a_loader_are_those_of_the_current_run():
    torch = pytest.importorskip("torch")
    seen = []

    def train(net, loader, context):
        seen.append(set(np.asarray(loader.dataset.targets)))
        net[1].bias.data += 1

    data, net = make_items(), torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    app = fedavg.app(rc.learn.TorchModel(net, train=train), [data], test="digits", rounds=1)
    for label in (0, 1):
        data.kinds[:] = label
        rc.run_sync(app)
    assert seen == [{0}, {1}]


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_a_run_gets_its_own_partition_while_another_is_active(engine):
    found = []

    def split(data, clients, rng):
        return np.split(np.arange(len(data)), [len(found) * 300 + 100])

    class Background(rc.Role):
        async def main(self):
            for _ in range(2):
                counts = await self.compute(lambda: count_samples("digits", engine, partition=split))
                found.append(counts[0])

    rc.run_sync(rc.App(name="outer", nodes={"a": rc.NodeSpec()}, roles={"a": {"other": rc.RoleSpec(Background)}}))
    assert found == [100, 400]


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_the_clients_of_a_run_share_one_partition_while_caches_are_cleared(engine):
    calls = []

    def split(data, clients, rng):
        calls.append(clients)
        return np.array_split(np.arange(len(data)), clients)

    def make(index):
        with calling:
            clear_run_caches()  # as another run does that begins or ends
            return shard("digits", split, index, 3)

    calling = threading.Lock()
    app = fedavg.app(LogisticRegression, make, clients=3, rounds=1, test="digits")
    rc.run_sync(app, engine=engine)
    assert calls == [3]
