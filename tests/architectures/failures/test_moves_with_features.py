"""A move keeps the best model, the round of a transform, a checkpoint's states, and the publishers running."""

from __future__ import annotations

from contextlib import AsyncExitStack

import anyio
import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg, gossip, hfl
from rolecall.architectures.base import LossSelector, RandomSelector, Worker
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.recovery.checkpoints import checkpoints_for
from rolecall.learn import FedAdam, LogisticRegression, Transform, Update


def build(builder=fedavg, **options):
    app = builder.app(LogisticRegression, "digits", **{"clients": 3, "seed": 1, "devices": "edge"} | options)
    return structs.replace(app, nodes={**app.nodes, "spare[1-2]": rc.NodeSpec()})


def simulate(app, disturb):
    async def main():
        async with rc.simulation(app) as sim:
            await disturb(sim)
            return await sim.finished()

    return rc.simulate(main, seed=1)


async def move(sim, role, to):
    await sim.proxy(f"{rc.RoleId(role).home}/node").move(rc.RoleId(role), to)


async def await_test(sim, round, node=""):
    await sim.until(
        lambda: any(
            m.role.startswith(node) and "accuracy" in m.values and m.values["round"] == round for m in sim.metrics
        )
    )


def test_best_model_survives_when_a_drained_node_is_switched_off():
    async def drain(sim):
        await await_test(sim, 5)
        for name in "coordinator", "aggregator", "selector":
            await move(sim, f"server/{name}", "spare1")
        sim.at(sim.time_s).crash("server", how="reset")

    app = build(rounds=10, lr=lambda round: 0.3 if round <= 3 else 300.0, main_metric="loss")
    expected, drained = rc.run_sync(app, engine="sim"), simulate(app, drain)
    assert drained.lost_nodes and (drained.best_round, drained.best) == (3, expected.best)


def test_last_test_of_a_peer_that_moves_afterwards_can_be_the_best():
    async def disturb(sim):
        await await_test(sim, 20, "node1")
        await move(sim, "node1/worker", "spare1")

    assert simulate(build(gossip, clients=4, rounds=20, devices=[1, 0.5, 0.5, 0.01]), disturb).best_round == 20


class WarmUp(Transform):
    def on_result(self, change, context):
        return change * (context.round / 4)


class SlowAggregator(fedavg.Aggregator):
    async def aggregate(self, updates: dict[rc.RoleId, Update], params: rc.Tensors) -> rc.Tensors:
        merged = await super().aggregate(updates, params)
        await anyio.sleep(1)
        return merged


@pytest.mark.parametrize("wait_s", [0.01, 0.5], ids=["before it merges", "after it has merged"])
def test_aggregator_that_moves_within_a_round_transforms_and_reports_as_before(wait_s, caplog):
    async def disturb(sim):
        await await_test(sim, 2)
        await anyio.sleep(wait_s)
        await move(sim, "server/aggregator", "spare1")

    app = build(rounds=4, local_steps=2, transforms=[WarmUp()], optimizer=FedAdam(), aggregator=SlowAggregator)
    assert simulate(app, disturb).final == rc.run_sync(app, engine="sim").final
    assert "no effect" not in caplog.text


class SlowToStart(fedavg.Aggregator):
    seen: list[int] = rc.element(default=list)

    async def setup(self):
        await anyio.sleep(2)

    async def merged(self, updates, params):
        self.seen.append(1)
        return await super().merged(updates, params) / len(self.seen)


class Lingering(fedavg.Coordinator):
    async def after_round(self, round, params):
        await super().after_round(round, params)
        self.log(round=round, accuracy=0.0)
        await anyio.sleep(1)


def test_checkpoint_waits_for_a_role_that_is_starting_on_another_node(tmp_path, monkeypatch):
    def make_state(deployed, *args, **options):
        return RunState(deployed, *args, **options, checkpoints=checkpoints_for(deployed, tmp_path, 1, None))

    async def disturb(sim):
        await await_test(sim, 3)
        await move(sim, "server/aggregator", "spare1")

    options = {"optimizer": FedAdam(), "aggregator": SlowToStart, "coordinator": Lingering}
    with monkeypatch.context() as patched:
        patched.setattr("rolecall.testing.harness.RunState", make_state)
        simulate(build(rounds=3, **options), disturb)
    resumed = rc.run_sync(build(rounds=5, **options), engine="sim", resume=tmp_path)
    assert resumed.resumed_round == 3 and resumed.final == rc.run_sync(build(rounds=5, **options), engine="sim").final


class Monitor(rc.Role):
    trainers: rc.Group[Worker] = rc.many()
    starts: list[int] = rc.element(default=list)

    async def setup(self):
        self.starts.append(1)
        if len(self.starts) > 1:
            await anyio.sleep(1)
            async with self.trainers.subscribe(Worker.trained) as reports:
                await reports.take()


def test_rounds_continue_while_a_moved_role_waits_for_them_in_its_setup(tmp_path, monkeypatch, caplog):
    async def disturb(sim):
        await move(sim, "spare1/monitor", "spare2")

    def make_state(deployed, *args, **options):
        return RunState(deployed, *args, **options, checkpoints=checkpoints_for(deployed, tmp_path, 1, None))

    app = build(rounds=6)
    roles = {**app.roles, "spare1": {"monitor": rc.RoleSpec(Monitor)}}
    relationships = {**app.relationships, "spare1/monitor": {"trainers": "client*/trainer"}}
    monkeypatch.setattr("rolecall.testing.harness.RunState", make_state)
    history = simulate(structs.replace(app, roles=roles, relationships=relationships), disturb)
    assert history.metrics[-1].time_s < 30 and "spare1/monitor is starting on its new node" in caplog.text


SEEN = []


class Source(rc.Role):
    ticks = rc.Topic(int)

    async def main(self):
        await anyio.sleep(1)
        for number in range(40):
            await self.ticks.emit(number)
            await anyio.sleep(0.1)


class Listener(rc.Role):
    sources: rc.Group[Source] = rc.many()

    async def setup(self):
        await anyio.sleep(0.5)
        self.stack = AsyncExitStack()
        self.events = await self.stack.enter_async_context(self.sources.subscribe(Source.ticks))

    async def teardown(self):
        await self.stack.aclose()

    async def main(self):
        while 39 not in SEEN:
            SEEN.append((await self.events.take())[1])
            await self.safe_point()


def test_subscription_that_setup_enters_again_gets_the_events_of_the_move():
    async def disturb(sim):
        await sim.until(lambda: 10 in SEEN)
        await move(sim, "b/listener", "c")

    SEEN.clear()
    roles = {"a": {"source": rc.RoleSpec(Source)}, "b": {"listener": rc.RoleSpec(Listener)}}
    nodes, relationships = dict.fromkeys("abc", rc.NodeSpec()), {"b/listener": {"sources": "a/source"}}
    simulate(rc.App(name="ticks", nodes=nodes, roles=roles, relationships=relationships), disturb)
    assert list(range(40)) == SEEN


def test_publisher_moves_at_once_after_a_role_with_its_own_subscription():
    async def disturb(sim):
        await await_test(sim, 2)
        await anyio.sleep(0.03)
        await move(sim, "server/selector", "spare1")
        await move(sim, "client1/trainer", "spare2")

    history = simulate(build(clients=4, rounds=6, selector=LossSelector, fraction=0.5), disturb)
    assert history.metrics[-1].time_s < 30


class ListensOnce(RandomSelector):
    trainers: rc.Group[Worker] = rc.many()

    async def setup(self):
        self.stack = AsyncExitStack()

    async def teardown(self):
        await anyio.sleep(0.1)
        await self.stack.aclose()

    async def select(self, round, clients):
        if round == 2:
            await self.stack.enter_async_context(self.trainers.subscribe(Worker.trained, capacity=1))
        return await super().select(round, clients)


def test_publishers_do_not_wait_for_a_subscription_that_a_moved_role_has_left():
    async def disturb(sim):
        await await_test(sim, 2)
        await move(sim, "server/selector", "spare1")

    history = simulate(build(rounds=8, selector=ListensOnce, deadline_s=20), disturb)
    assert history.last("clients") == 3


@pytest.mark.sample(2)
@pytest.mark.parametrize("number", [np.float64, np.float32])
def test_role_moves_after_a_sleep_of_a_numpy_number(number):
    async def disturb(sim):
        await anyio.sleep(number(0.25))
        await move(sim, "client1/trainer", "spare1")

    app = build(rounds=6, network="lte")
    history = simulate(app, disturb)
    assert history.final == rc.run_sync(app, engine="sim").final and type(history.metrics[-1].time_s) is float


def test_cell_that_moves_within_a_round_keeps_its_adopted_devices():
    def run(move_s=None):
        async def disturb(sim):
            sim.at(0.3).crash("cell2", how="reset")
            if move_s:
                await anyio.sleep(move_s - sim.time_s)
                await move(sim, "cell1/cell", "spare1")

        return simulate(app, disturb)

    app = rc.expand(build(hfl, clients=4, cells=2, steps=2, rounds=4))
    app = structs.replace(app, nodes={name: structs.replace(node, network="lte") for name, node in app.nodes.items()})
    app = rc.with_policy(app, "continue", "cell*/*")
    expected = run()
    ends = [metric.time_s for metric in expected.metrics if "accuracy" in metric.values]
    for move_s in np.linspace(ends[1], ends[2], 10).tolist():
        assert run(move_s).final == expected.final, move_s
