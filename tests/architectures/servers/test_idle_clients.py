"""Clients cost by their jobs, and idle ones become dormant again: shown by counting objects and calls."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from collections import Counter

import anyio
import msgspec
import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.app import expansion
from rolecall.app.resolution import deployment
from rolecall.app.spec import NodeSpec
from rolecall.architectures import fedavg, fedbuff, scaffold
from rolecall.architectures.base import RandomSelector, Trainer
from rolecall.architectures.base.server.combining import _draw_order
from rolecall.engines.conductor.checkpointer import Checkpointer
from rolecall.engines.launchers import local
from rolecall.engines.recovery.checkpoints import Checkpoints
from rolecall.learn import ArrayDataset, TorchModel
from rolecall.runtime.hosting import idle_nodes
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.relationships import _find_differences
from rolecall.sim import idle

X = np.random.default_rng(0).standard_normal((40_000, 4), dtype=np.float32)
DATA = ArrayDataset(X, (X[:, 0] > 0).astype(np.int64))
FEW, TEST = DATA.subset(range(96)), DATA.subset(range(50))


class Net(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)


@pytest.fixture
def close_early(monkeypatch):
    """Return a function after which two idle nodes stay open, and the list of the nodes that are closed."""
    closed, close = [], Node.close_idle

    def begin():
        monkeypatch.setattr(local, "LARGE", 0)
        monkeypatch.setattr(idle_nodes, "OPEN_NODES", 2)
        monkeypatch.setattr(Node, "close_idle", lambda node: (closed.append(node.name), close(node)))
        return closed

    return begin


def make_app(builder=fedavg, rounds=6, **options):
    return builder.app(Net, FEW, test=TEST, clients=12, fraction=0.34, rounds=rounds, seed=1, **options)


class Counting(Trainer):
    jobs = 0

    async def fitted(self, params, step, seed):
        self.jobs += 1
        return await super().fitted(params, step, seed + self.jobs + int(self.rng("own").integers(100)))


class Poisoning(Trainer):
    is_poisoned = False

    async def fitted(self, params, step, seed):
        if not self.is_poisoned:
            self.is_poisoned, self.data.y = True, 1 - self.data.y
        return await super().fitted(params, step, seed)


class Relabeling(Trainer):
    """Changes its data once, below their own attributes, and fails if the change is undone."""

    has_changed = False

    async def fitted(self, params, step, seed):
        if not self.has_changed:
            self.has_changed = True
            self.change()
        assert self.is_changed()
        return await super().fitted(params, step, seed)

    def change(self):
        self.data.held_out.x = np.full_like(self.data.held_out.x, 7)

    def is_changed(self):
        return self.data.held_out.x[0, 0] == 7


class Unlocking(Relabeling):
    def change(self):
        self.data.held_out.x.flags.writeable = True
        self.data.held_out.x[0, 0] = 7


@pytest.mark.parametrize("trainer", [Relabeling, Unlocking])
def test_a_closed_client_keeps_nested_changes_of_its_data(trainer, close_early, tmp_path):
    app = fedavg.app(Net, FEW, clients=6, rounds=2, seed=1, trainer=trainer)
    expected = rc.run_sync(app)
    closed = close_early()
    assert rc.run_sync(app, checkpoints=tmp_path, checkpoint_every=1).digest == expected.digest
    assert closed


class Holding(Trainer):
    async def fitted(self, params, step, seed):
        assert vars(self).setdefault("held", [self.data])[0] is self.data
        return await super().fitted(params, step, seed)


class Loading(Trainer):
    async def fitted(self, params, step, seed):
        start = self.model.parameters()
        self.model.load(params)
        return await super().fitted(start, step, seed)


class Switch(msgspec.Struct):
    is_on: bool = False


class Toggling(Trainer):
    switch = rc.State(Switch)

    async def fitted(self, params, step, seed):
        self.switch.is_on = not self.switch.is_on
        return await super().fitted(params, step, seed)


CASES = {
    "plain": (lambda: make_app(), True),
    "state": (lambda: make_app(scaffold), True),
    "codec": (lambda: make_app(upload="topk(0.5)"), True),
    "attribute and draws": (lambda: make_app(trainer=Counting), True),
    "changed data": (lambda: make_app(trainer=Poisoning), True),
    "reference to an element": (lambda: make_app(trainer=Holding), False),
    "changed model": (lambda: make_app(trainer=Loading), False),
}


@pytest.mark.sample(4)
@pytest.mark.parametrize("case", CASES)
def test_closing_idle_clients_changes_no_result(case, close_early):
    make, is_closed = CASES[case]
    expected = rc.run_sync(make())
    closed = close_early()
    history = rc.run_sync(make())
    assert history.digest == expected.digest and history.states.keys() == expected.states.keys()
    assert (max(Counter(closed).values(), default=0) > 1) == is_closed


@pytest.mark.sample(2)
@pytest.mark.parametrize("options", [{"builder": scaffold}, {"upload": "topk(0.5)"}])
def test_a_checkpoint_has_the_states_of_closed_clients(options, close_early, tmp_path):
    expected = rc.run_sync(make_app(**options))
    closed = close_early()
    rc.run_sync(make_app(rounds=4, **options), checkpoints=tmp_path, checkpoint_every=2)
    assert closed
    for rounds in (5, 6):  # the second checkpoint has clients that the first resume has never opened
        records = []
        history = rc.run_sync(
            make_app(rounds=rounds, **options), checkpoints=tmp_path, resume=tmp_path, observers=[records.append]
        )
        opened = {record.role for record in records if getattr(record, "status", None) == "ready"}
        assert sum(role.name == "trainer" for role in opened) <= 5
    assert history.digest == expected.digest


@pytest.mark.sample(3)
@pytest.mark.parametrize("options", [{"builder": scaffold}, {"upload": "topk(0.5)"}, {"trainer": Counting}])
def test_a_simulation_with_closed_clients_resumes_to_the_same_model(options, close_early, monkeypatch, tmp_path):
    expected = rc.run_sync(make_app(devices="phone", **options), engine="sim")
    closed = close_early()
    monkeypatch.setattr(idle, "FEW_NODES", 0)
    monkeypatch.setattr(idle, "SWEEP_S", 0.01)
    history = rc.run_sync(make_app(devices="phone", network="4g", **options), engine="sim")
    assert closed and (history.digest, history.sent_bytes[-1]) == (expected.digest, expected.sent_bytes[-1])
    if "trainer" not in options:  # its attribute is in no checkpoint
        app = make_app(rounds=4, network="4g", **options)
        rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=2)
        assert rc.run_sync(make_app(**options), engine="sim", resume=tmp_path).digest == expected.digest


def count_trainings(net, loader, context):
    context.state["count"] = context.state.get("count", torch.zeros(1)) + 1


def test_a_restarted_client_that_had_not_trained_has_lost_nothing(caplog):
    class Ordered(RandomSelector):
        async def select(self, round, clients):
            await anyio.sleep(10)
            return [rc.RoleId(f"client{number}/trainer") for number in ((1, 2, 3) if round > 1 else (4,))]

    async def main():
        model = TorchModel(Net(), train=count_trainings)
        app = fedavg.app(model, FEW, test=TEST, clients=40, rounds=2, seed=1, selector=Ordered)
        async with rc.simulation(rc.with_policy(app, "rerun")) as sim:
            for node in ("client1", "client2"):  # open from the start, and dormant
                sim.at(5).crash(node)
            return await sim.finished()

    history = rc.simulate(main, seed=1)
    assert {failure.role for failure in history.failures} == {"client1/trainer", "client2/trainer"}
    assert "restarted without" not in caplog.text


def test_a_checkpoint_has_a_state_that_has_returned_to_its_start(close_early, tmp_path):
    close_early()
    app = fedavg.app(Net, FEW, test=TEST, clients=3, rounds=2, trainer=Toggling)
    rc.run_sync(app, checkpoints=tmp_path, checkpoint_every=1)
    assert not rc.run_sync(app, resume=tmp_path).states["client3/trainer"].is_on


def test_the_last_checkpoint_is_right_when_the_one_before_is_written_late(close_early, monkeypatch, tmp_path):
    finishing, write, finish = threading.Event(), Checkpoints.write, Checkpointer.finish

    def write_late(*args):
        assert finishing.wait(60)
        write(*args)

    async def finish_first(self):
        asyncio.get_running_loop().call_later(0.2, finishing.set)
        await finish(self)

    monkeypatch.setattr(Checkpoints, "write", write_late)
    monkeypatch.setattr(Checkpointer, "finish", finish_first)
    close_early()
    app = fedavg.app(Net, FEW, test=TEST, clients=3, rounds=2, trainer=Toggling)
    rc.run_sync(app, checkpoints=tmp_path, checkpoint_every=1)
    assert not rc.run_sync(app, resume=tmp_path).states["client3/trainer"].is_on


def test_a_traced_run_closes_clients_that_were_inspected_but_not_one_that_was_changed(close_early, tmp_path):
    closed, handles = close_early(), []

    class Managing(RandomSelector):
        async def select(self, round, clients):
            if round == 1:
                await handles[0].node("client2").roles()
                await handles[0].node("client3").relate("friends", ["server/coordinator"])
            return await super().select(round, clients)

    rc.run_sync(make_app(rounds=3, selector=Managing), on_control=handles.append, trace=tmp_path / "trace.jsonl")
    assert "client2" in closed and "client3" not in closed


@pytest.mark.parametrize("gone", [(), (0,), (255, 256), (300, 900), (999,)])
def test_the_members_that_leave_and_join_a_large_group_are_found(gone):
    whole = tuple(range(1_000))
    rest = tuple(each for each in whole if each not in gone)
    assert _find_differences(whole, rest) == (gone, ()) and _find_differences(rest, whole) == ((), gone)


def test_only_the_clients_at_work_are_open_under_an_asynchronous_server(close_early):
    close_early()
    alive = []

    def count(record):
        if getattr(record, "values", {}).get("version") == 8 and not alive:
            kinds = Counter(map(type, gc.get_objects()))
            alive.extend((kinds[Node], kinds[ArrayDataset]))

    gc.collect()
    gc.disable()  # a closed node leaves no reference cycle
    try:
        before = Counter(map(type, gc.get_objects()))
        app = fedbuff.app(Net, FEW, test=TEST, clients=48, concurrency=2, buffer_size=5, rounds=1, seed=1)
        history = rc.run_sync(app, observers=[count])
    finally:
        gc.enable()
    assert alive[0] - before[Node] <= 7 and alive[1] - before[ArrayDataset] <= 10
    jobs = Counter(metric.values["pushed"] for metric in history.metrics if "pushed" in metric.values)
    assert jobs.total() == 48 and max(history.states[role].version for role in jobs) > 0


def count_calls(app, begin, end, **options):
    """Return the Python calls on the event loop from one job of a run to a later one."""
    calls, jobs = [0], [0]

    def profile(frame, event, arg):
        calls[0] += event == "call"

    def observe(record):
        if "trained" in getattr(record, "values", ()):
            jobs[0] += 1
            if jobs[0] in (begin, end):
                sys.setprofile(profile if jobs[0] == begin else None)

    rc.run_sync(app, observers=[observe], **options)
    assert jobs[0] >= end
    return calls[0]


@pytest.mark.sample(2)
@pytest.mark.parametrize("has_checkpoints", [True, False])
def test_a_round_costs_by_its_cohort(has_checkpoints, tmp_path):
    def count(clients):
        app = fedavg.app(Net, DATA, test=TEST, clients=clients, fraction=4 / clients, rounds=6, seed=1)
        options = {"checkpoints": tmp_path / str(clients), "checkpoint_every": 1} if has_checkpoints else {}
        return count_calls(app, 12, 24, **options)

    assert count(11_000) < 1.3 * count(1_100)


def test_an_asynchronous_job_costs_the_same_in_a_large_population():
    class Brief(fedbuff.FedBuffServer):
        def is_round_over(self):
            return self.jobs_done >= 30

    def count(clients):
        options = {"concurrency": 2, "buffer_size": 3, "distinct": True, "coordinator": Brief}
        return count_calls(fedbuff.app(Net, DATA, test=TEST, clients=clients, rounds=1, seed=1, **options), 10, 28)

    assert count(11_000) < 1.3 * count(1_100)


def test_a_lazy_order_is_a_uniform_permutation():
    assert sorted(_draw_order(np.random.default_rng(0), 3_000)) == list(range(3_000))
    assert list(_draw_order(np.random.default_rng(0), 50)) == np.random.default_rng(0).permutation(50).tolist()
    rng = np.random.default_rng(1)
    firsts = [next(_draw_order(rng, 2_000)) for _ in range(4_000)]
    assert np.histogram(firsts, bins=4, range=(0, 2_000))[0].min() > 900


def test_a_selector_may_change_the_list_of_a_large_population():
    class Popping(RandomSelector):
        async def select(self, round, clients):
            return [clients.pop()]

    history = rc.run_sync(fedavg.app(Net, DATA, test=TEST, clients=1_100, rounds=3, selector=Popping))
    assert {metric.role for metric in history.metrics if "trained" in metric.values} == {"client1100/trainer"}


class Listing(rc.Role):
    table: dict = rc.element()

    def __init__(self, **options):
        super().__init__()


def test_the_roles_of_a_population_equal_those_that_are_expanded_one_by_one(monkeypatch):
    options = {"at": "$ordinal", "names": ["$node", {"of": "$count"}], "same": [1, 2], "price": "$$1"}
    role = rc.RoleSpec(Listing, options, {"table": rc.ElementSpec(factory=dict, options=options)})
    roles = {"n*": {"a": role}, "n[3-6]": {"b": role}, "n5": {"a": msgspec.structs.replace(role, options={"at": 1})}}
    app = rc.App(name="alike", nodes={"n[1-9]": NodeSpec()}, roles=roles, seed=1)

    def describe():
        hostings = deployment(expansion.expand(app)).hostings
        return [(each.id, each.options, each.elements["table"].options) for node in hostings for each in hostings[node]]

    expected = describe()
    monkeypatch.setattr(expansion, "LARGE", 0)
    found = describe()
    assert found == expected
    assert (
        len({id(options["same"]) for _, *both in found for options in both if "same" in options}) == 2 * len(found) - 1
    )
