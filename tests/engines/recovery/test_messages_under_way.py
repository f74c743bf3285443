"""Messages, events and items that are queued or in transit at a snapshot, a rollback, a move or the end of a run."""

from __future__ import annotations

from collections.abc import AsyncIterator

import anyio
import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.app.spec import StopAfter

FAILING = set()


class Progress(msgspec.Struct):
    step: int = 0
    seen: list[int] = []


def fail_once(at):
    if at in FAILING:
        FAILING.remove(at)
        raise OSError("planned")


def make_app(first, second, network=None, **options):
    roles = {"a": {"role": first}, "b": {"role": second}}
    roles = {node: {name: as_spec(role) for name, role in own.items()} for node, own in roles.items()}
    related = {node: {"other": f"{other}/role"} for node, other in ("ab", "ba")}
    related = {node: target for node, target in related.items() if hasattr(roles[node]["role"].class_, "other")}
    nodes = {node: rc.NodeSpec(network=network) for node in "abc"}
    return rc.App(name="test", nodes=nodes, roles=roles, relationships=related, **options)


def as_spec(role):
    return role if isinstance(role, rc.RoleSpec) else rc.RoleSpec(role)


def run(app, act=None, **options):
    async def later(handle):
        await anyio.sleep(0.75)
        await act(handle)

    def control(handle):
        if act is not None:
            handle.tasks.append(lambda: later(handle))

    return rc.run_sync(app, engine="sim", on_control=control, **options)


def move_b(handle):
    return handle.node("b").move(rc.RoleId("b/role"), to="c")


async def stop(handle):
    handle.stop.set()


# ------------------------------------------------------------------------------------------------------------- inboxes


class Stage(rc.Role):
    state = rc.State(Progress)
    batches = rc.Inbox(int)

    @rc.service
    async def step(self) -> None:
        self.state.seen += [await self.batches.take() for _ in range(4)]


class Feeder(rc.Role):
    state = rc.State(Progress)
    other: Stage = rc.one()
    fails_at: int = rc.option(-1)

    @rc.task(resumable=True)
    async def run(self) -> None:
        if not self.state.step:  # here, since a worker process has its own set
            FAILING.add(self.fails_at)
        while self.state.step < 4:
            await self.safe_point()
            for batch in range(4 * self.state.step, 4 * self.state.step + 4):
                await self.other.batches.put(batch)
                fail_once(batch)
            await self.other.step()
            self.state.step += 1


@pytest.mark.parametrize("engine", ["sim", "local", pytest.param("processes", marks=pytest.mark.integration)])
def test_rollback_warns_of_the_messages_of_the_abandoned_round(engine, caplog):
    app = make_app(rc.RoleSpec(Feeder, {"fails_at": 5}), Stage, start="a/role.run")
    options = {"workers": 1} if engine == "processes" else {}
    history = rc.run_sync(rc.with_policy(app, "rerun", backoff_s=0.01), engine=engine, **options)
    assert history.states["b/role"].seen[:8] == [0, 1, 2, 3, 4, 5, 4, 5]
    assert caplog.text.count("batches still has messages that have arrived since") == 1


class Ahead(Feeder):
    @rc.task(resumable=True)
    async def run(self) -> None:
        if not self.state.step:
            await self.other.batches.put(0)
        while self.state.step < 2:
            await self.safe_point()
            fail_once(self.state.step)
            self.state.step += 1


def test_rollback_does_not_warn_of_an_inbox_that_is_as_at_the_snapshot(caplog):
    FAILING.add(1)
    assert len(run(make_app(Ahead, Stage, start="a/role.run"), on_failure="rerun").failures) == 1
    assert "batches still has" not in caplog.text and "batches lacks" not in caplog.text


class Once(Feeder):
    @rc.task(resumable=True)
    async def run(self) -> None:
        while self.state.step < 2:
            await self.safe_point()
            if not self.state.step:
                await self.other.batches.put(0)
            fail_once(self.state.step)
            self.state.step += 1


def test_rollback_compares_an_inbox_with_the_snapshot_and_not_with_a_later_checkpoint(tmp_path, caplog):
    FAILING.add(1)
    app = rc.with_policy(make_app(Once, Stage, start="a/role.run"), "rerun", snapshot_every=3)
    run(app, checkpoints=tmp_path, checkpoint_every=1)
    assert caplog.text.count("batches still has messages that have arrived since") == 1


class KeyedStage(Stage):
    batches = rc.Inbox(int, key=lambda batch: batch)

    @rc.service
    async def step(self) -> None:
        first = len(self.state.seen)
        self.state.seen += [await self.batches.take(batch) for batch in range(first, first + 4)]


class KeyedFeeder(Feeder):
    other: KeyedStage = rc.one()


@pytest.mark.parametrize("fails_at", [1, 5])
def test_inbox_with_keys_gives_the_undisturbed_result_after_a_rollback(fails_at, caplog):
    FAILING.add(fails_at)
    app = make_app(KeyedFeeder, KeyedStage, start="a/role.run")
    history = run(app, on_failure="rerun")
    assert len(history.failures) == 1 and history.states["b/role"].seen == [*range(16)]
    assert "batches still has" not in caplog.text


class TakingStage(KeyedStage):
    step = Stage.step


class DrainingStage(KeyedStage):
    @rc.service
    async def step(self) -> None:
        self.state.seen += [batch for _, batch in self.batches.drain()]


@pytest.mark.parametrize("stage", [TakingStage, DrainingStage])
def test_rollback_warns_if_an_inbox_with_keys_is_read_without_them(stage, caplog):
    app = make_app(rc.RoleSpec(KeyedFeeder, {"fails_at": 5}), stage, start="a/role.run")
    assert run(app, on_failure="rerun").states["b/role"].seen[:8] == [0, 1, 2, 3, 4, 5, 4, 5]
    assert caplog.text.count("batches still has messages that have arrived since") == 1


class SingleStage(Stage):
    @rc.service
    async def step(self) -> None:
        self.state.seen.append(await self.batches.take())


class Prefetching(Feeder):
    @rc.task(resumable=True)
    async def run(self) -> None:
        if not self.state.step:
            await self.other.batches.put(0)
        while self.state.step < 5:
            await self.safe_point()
            await self.other.step()
            await self.other.batches.put(self.state.step + 1)
            fail_once(self.state.step)
            self.state.step += 1


def test_rollback_warns_if_a_message_of_the_snapshot_has_been_taken(caplog):
    FAILING.add(2)
    app = make_app(Prefetching, SingleStage, start="a/role.run")
    assert len(run(app, on_failure="rerun", states=["b/role"]).states["b/role"].seen) == 5
    assert caplog.text.count("batches lacks messages that were waiting at the snapshot") == 1


class Background(Feeder):
    @rc.task(resumable=True)
    async def run(self) -> None:
        async with anyio.create_task_group() as tasks:
            if not self.state.step:
                tasks.start_soon(self.upload, 0)
            while self.state.step < 4:
                await self.safe_point()
                await anyio.sleep(5)
                fail_once(self.state.step)
                await self.other.step()
                self.state.step += 1
                tasks.start_soon(self.upload, self.state.step)

    async def upload(self, batch):
        await self.other.batches.put(batch)


def test_rollback_keeps_a_message_that_was_in_transit_at_the_snapshot():
    FAILING.add(2)
    app = make_app(Background, SingleStage, "wan", start="a/role.run")
    assert run(app, on_failure="rerun", states=["b/role"]).states["b/role"].seen == [0, 1, 2, 3]


class Forwarding(rc.Role):
    other: Stage = rc.one()

    @rc.service
    async def forward(self, batch: int) -> None:
        await self.other.batches.put(batch)


class Pipelining(rc.Role):
    state = rc.State(Progress)
    other: Forwarding = rc.one()

    @rc.task(resumable=True)
    async def run(self) -> None:
        while self.state.step < 2:
            await self.safe_point()
            await self.other.forward(self.state.step)
            fail_once(self.state.step)
            self.state.step += 1


def test_rollback_keeps_and_reports_the_messages_of_other_roles_which_may_not_send_them_again(caplog):
    FAILING.add(0)
    app = make_app(Pipelining, Forwarding, start="a/role.run")
    app.roles["c"], app.relationships["b"] = {"role": rc.RoleSpec(Stage)}, {"other": "c/role"}
    run(app, on_failure="rerun")
    assert caplog.text.count("batches still has messages that have arrived since") == 1


class Taking(Stage):
    async def main(self):
        while len(self.state.seen) < 8:
            await self.safe_point()
            self.state.seen.append(await self.batches.take())


class Putting(rc.Role):
    state = rc.State(Progress)
    other: Taking = rc.one()

    async def main(self):
        while self.state.step < 6:
            await self.safe_point()
            for batch in range(self.state.step, self.state.step + 3):
                await self.other.batches.put(batch)
                fail_once(batch)
            self.state.step += 3


def test_restart_of_a_main_routine_warns_that_its_messages_are_sent_again(caplog):
    FAILING.add(4)
    assert run(make_app(Putting, Taking), on_failure="rerun").states["b/role"].seen == [0, 1, 2, 3, 4, 3, 4, 5]
    assert "b/role may differ from an undisturbed run" in caplog.text


class StartedPutting(Putting):
    main = rc.Role.main

    @rc.task(resumable=True)
    async def run(self) -> None:
        await Putting.main(self)


def test_rollback_warns_that_a_role_with_a_main_routine_gets_messages_again(caplog):
    FAILING.add(4)
    history = run(make_app(StartedPutting, Taking, start="a/role.run"), on_failure="rerun")
    assert history.states["b/role"].seen == [0, 1, 2, 3, 4, 3, 4, 5]
    assert caplog.text.count("it repeats any messages to their inboxes") == 1


def test_deadlock_is_reported_although_snapshots_are_taken_regularly():
    async def main():
        async with rc.simulation(make_app(Taking, Taking), on_failure="rerun") as sim:
            await sim.finished()

    with pytest.raises(rc.errors.RolecallError, match="a/role"):
        rc.simulate(main, seed=0)


# -------------------------------------------------------------------------------------------------------------- events


class Emitter(rc.Role):
    state = rc.State(Progress)
    models = rc.Topic(rc.Tensors)
    steps: int = rc.option(12)
    size: int = rc.option(1)

    async def emit_all(self):
        while self.state.step < self.steps:
            await self.safe_point()
            await anyio.sleep(0.1)
            fail_once(self.state.step)
            self.state.step += 1
            await self.models.emit(rc.Tensors({"w": np.full(self.size, self.state.step, np.float32)}))
            self.log(step=self.state.step)

    @rc.task(resumable=True)
    async def run(self) -> None:
        await self.emit_all()


class MainEmitter(Emitter):
    async def main(self):
        await self.emit_all()


class Handler(rc.Role):
    state = rc.State(Progress)
    other: Emitter = rc.one()

    @rc.on("other", Emitter.models)
    async def test(self, source: rc.RoleId, model: rc.Tensors) -> None:
        self.state.seen.append(int(model["w"][0]))


@pytest.mark.parametrize("network", ["lan", "wan"])
def test_events_in_transit_arrive_before_a_checkpoint_and_before_the_end(network, tmp_path):
    def app(steps):
        return make_app(rc.RoleSpec(MainEmitter, {"steps": steps, "size": 500_000}), Handler, network)

    assert run(app(3)).states["b/role"].seen == [1, 2, 3]
    run(app(3), checkpoints=tmp_path)
    assert run(app(6), checkpoints=tmp_path, resume="last").states["b/role"].seen == [*range(1, 7)]


@pytest.mark.parametrize("fails", [False, True])
def test_rollback_warns_that_a_handler_with_state_may_miss_or_repeat_events(fails, caplog):
    FAILING.update([4] if fails else [])
    history = run(make_app(Emitter, Handler, "wan", start="a/role.run"), on_failure="rerun")
    assert len(history.failures) == caplog.text.count("b/role may differ from an undisturbed run") == fails
    assert fails or history.states["b/role"].seen == [*range(1, 13)]


class BusyHandler(Handler):
    async def main(self):
        await anyio.sleep(5)


@pytest.mark.parametrize("handler", [Handler, BusyHandler])
@pytest.mark.parametrize(("emitter", "start"), [(MainEmitter, {}), (Emitter, {"start": "a/role.run"})])
def test_restart_of_any_routine_warns_once_of_a_handler_with_state(emitter, start, handler, caplog):
    FAILING.add(4)
    run(make_app(emitter, handler, **start), on_failure="rerun")
    assert caplog.text.count("events in transit are lost or repeated") == 1


class Failing(rc.Role):
    async def main(self):
        fail_once(4)


class HelpedHandler(BusyHandler):
    helper: Failing = rc.one()


@pytest.mark.parametrize(
    ("failing", "handler", "related"), [(MainEmitter, BusyHandler, {}), (Failing, HelpedHandler, {"helper": "c/role"})]
)
def test_restart_does_not_warn_of_a_handler_that_gets_no_events_from_the_role(failing, handler, related, caplog):
    FAILING.add(4)
    app = make_app(Emitter, handler)
    app.roles["c"] = {"role": rc.RoleSpec(failing)}
    app.relationships["b"] |= related
    assert len(run(app, on_failure="rerun").failures) == 1
    assert "events in transit" not in caplog.text


class Passing(rc.Role):
    other: Emitter = rc.one()
    models = rc.Topic(rc.Tensors)

    @rc.on("other", Emitter.models)
    async def pass_on(self, source: rc.RoleId, model: rc.Tensors) -> None:
        await self.models.emit(model)


class LastHandler(Handler):
    other: Passing = rc.one()


@pytest.mark.parametrize("network", ["lan", "wan"])
def test_events_that_a_handler_passes_on_arrive_before_a_checkpoint_and_before_the_end(network, tmp_path):
    def seen(steps, **options):
        app = make_app(rc.RoleSpec(MainEmitter, {"steps": steps, "size": 500_000}), Passing, network)
        app.roles["c"], app.relationships["c"] = {"role": rc.RoleSpec(LastHandler)}, {"other": "b/role"}
        return run(app, states=["c/role"], **options).states["c/role"].seen

    assert seen(3) == seen(3, checkpoints=tmp_path) == [1, 2, 3]
    assert seen(6, checkpoints=tmp_path, resume="last") == [*range(1, 7)]


@pytest.mark.parametrize(("steps", "every"), [(4, None), (1_000, 1), (1_000, 4)])
def test_time_limit_shortens_all_waits_for_events_to_five_seconds(steps, every, tmp_path):
    times_s = []

    class Timed(Handler):
        async def setup(self):
            times_s.append(anyio.current_time())

        teardown = setup

    emitter = rc.RoleSpec(MainEmitter, {"steps": steps, "size": 3_000_000})
    options = {"checkpoints": tmp_path, "checkpoint_every": every} if every else {}
    run(make_app(emitter, Timed, "3g", until=StopAfter(5)), **options)
    assert times_s[1] - times_s[0] < 5 + 5 + 3


def test_stop_shortens_all_waits_for_events_to_five_seconds(tmp_path):
    ended_s = []

    class Ending(Handler):
        async def teardown(self):
            ended_s.append(anyio.current_time())

    async def note_and_stop(handle):
        ended_s.append(anyio.current_time())
        handle.stop.set()

    app = make_app(rc.RoleSpec(MainEmitter, {"size": 3_000_000}), Ending, "3g")
    run(app, note_and_stop, checkpoints=tmp_path, checkpoint_every=1)
    assert 5 <= round(ended_s[1] - ended_s[0], 6) < 7


def test_routine_does_not_go_on_after_a_time_limit_while_events_are_in_transit():
    app = make_app(rc.RoleSpec(MainEmitter, {"steps": 1_000, "size": 500_000}), Handler, "wan", until=StopAfter(5))
    assert run(app).metrics[-1].time_s < 7


class Reporting(Emitter):
    async def main(self):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.report)
            for step in range(2):
                await self.safe_point()
                await anyio.sleep(1)
                self.log(step=step)
            tasks.cancel_scope.cancel()

    async def report(self):
        while True:
            await self.models.emit(rc.Tensors({"w": np.ones(500_000, np.float32)}))
            await anyio.sleep(0.1)


def test_checkpoint_does_not_wait_for_events_that_are_emitted_later(tmp_path, caplog):
    history = run(make_app(Reporting, Handler, "wan"), checkpoints=tmp_path, checkpoint_every=1)
    assert history.metrics[-1].time_s < 20 and "have not reached" not in caplog.text


def test_events_that_take_too_long_are_reported(caplog):
    history = run(make_app(rc.RoleSpec(MainEmitter, {"steps": 8, "size": 1_000_000}), Handler, "3g"))
    assert len(history.states["b/role"].seen) < 8
    assert caplog.text.count("have not reached their subscribers") == 1


class Latest(rc.Role):
    other: Emitter = rc.one()

    @rc.on("other", Emitter.models, overflow="latest")
    async def show(self, source: rc.RoleId, model: rc.Tensors) -> None: ...


def test_subscriber_that_drops_events_anyway_delays_no_round(caplog):
    emitter = rc.RoleSpec(Emitter, {"steps": 8, "size": 1_000_000})
    history = run(make_app(emitter, Latest, "3g", start="a/role.run"), on_failure="rerun")
    assert history.last("step") == 8 and history.metrics[-1].time_s < 5
    assert "have not reached" not in caplog.text


class Viewer(rc.Role):
    other: Emitter = rc.one()

    @rc.on("other", Emitter.models)
    async def show(self, source: rc.RoleId, model: rc.Tensors) -> None:
        self.log(shown=int(model["w"][0]))


class ViewerWithState(Viewer):
    state = rc.State(Progress)


@pytest.mark.parametrize("viewer", [Viewer, ViewerWithState])
def test_subscriber_delays_no_round_and_still_gets_the_last_event(viewer):
    emitter = rc.RoleSpec(Emitter, {"steps": 3, "size": 50_000})
    history = run(make_app(emitter, viewer, "3g", start="a/role.run"), on_failure="rerun")
    stepped_s, shown_s = (
        [each.time_s for each in history.metrics if name in each.values] for name in ("step", "shown")
    )
    assert len(shown_s) == 3 and stepped_s[-1] < shown_s[0]


def test_subscriber_without_state_delays_no_checkpoint(tmp_path):
    app = make_app(rc.RoleSpec(MainEmitter, {"steps": 3, "size": 50_000}), Viewer, "3g")
    history = run(app, checkpoints=tmp_path, checkpoint_every=1)
    stepped_s, shown_s = (
        [each.time_s for each in history.metrics if name in each.values] for name in ("step", "shown")
    )
    assert len(shown_s) == 3 and stepped_s[-1] < shown_s[0]


def test_last_checkpoint_has_the_metrics_of_a_subscriber_without_state(tmp_path):
    def app(steps):
        return make_app(rc.RoleSpec(MainEmitter, {"steps": steps, "size": 500_000}), Viewer, "wan")

    run(app(3), checkpoints=tmp_path)
    history = run(app(6), checkpoints=tmp_path, resume="last")
    assert [each.values["shown"] for each in history.metrics if "shown" in each.values] == [*range(1, 7)]


class Storing(Handler):
    @rc.service(concurrent=True)
    async def store(self, model: rc.Tensors) -> None: ...


class Uploading(Emitter):
    other: Storing = rc.one()

    async def upload(self):
        while True:
            await self.other.store(rc.Tensors({"w": np.ones(500_000, np.float32)}))

    async def main(self):
        async with anyio.create_task_group() as tasks:
            for _ in range(3):
                tasks.start_soon(self.upload)
            await self.emit_all()
            tasks.cancel_scope.cancel()


def test_checkpoint_does_not_wait_for_other_traffic_on_the_link_of_events(tmp_path, caplog):
    app = make_app(rc.RoleSpec(Uploading, {"steps": 3}), Storing, "wan")
    history = run(app, checkpoints=tmp_path, checkpoint_every=1)
    assert history.states["b/role"].seen == [1, 2, 3] and history.metrics[-1].time_s < 5
    assert "have not reached" not in caplog.text


class Subscriber(rc.Role):
    lockstep = False
    state = rc.State(Progress)
    other: rc.Group[Emitter] = rc.many()
    pause_s: float = rc.option(0.25)

    async def main(self):
        async with self.other.subscribe(Emitter.models) as events:
            async for _, model in events:
                self.state.seen.append(int(model["w"][0]))
                await anyio.sleep(self.pause_s)
                if self.state.seen[-1] == 12:
                    return
                await self.safe_point()


@pytest.mark.parametrize("act", [None, move_b, stop])
def test_subscription_that_is_left_with_events_is_reported(act, caplog):
    history = run(make_app(MainEmitter, Subscriber), act)
    assert (history.states["b/role"].seen == [*range(1, 13)]) == (act is None)
    assert caplog.text.count("Subscriber has events of models waiting") == (act is not None)


def test_subscription_with_events_is_reported_at_a_checkpoint(tmp_path, caplog):
    run(make_app(MainEmitter, Subscriber), checkpoints=tmp_path, checkpoint_every=4)
    assert "Subscriber has events of models waiting" in caplog.text


def test_iteration_that_ends_because_its_source_has_failed_is_reported(caplog):
    FAILING.add(4)
    history = run(make_app(MainEmitter, Subscriber), on_failure="rerun")
    assert history.states["b/role"].seen == [1, 2, 3, 4]
    assert "ends because a/role was lost" in caplog.text


# ------------------------------------------------------------------------------------------------------------- streams


class Rows(rc.Role):
    @rc.stream
    async def rows(self, after: int) -> AsyncIterator[int]:
        for row in range(after + 1, 100):
            yield row


class CountedRows(rc.Role):
    state = rc.State(Progress)

    @rc.stream
    async def rows(self, after: int) -> AsyncIterator[int]:
        while True:
            self.state.step += 1
            yield self.state.step


class Reader(rc.Role):
    state = rc.State(Progress)
    other: Rows = rc.one()

    async def main(self):
        async with self.other.rows(len(self.state.seen)) as rows:
            while len(self.state.seen) < 12:
                await self.safe_point()
                self.state.seen.append(await anext(rows))
                await anyio.sleep(0.1)


class CountedReader(Reader):
    other: CountedRows = rc.one()


@pytest.mark.parametrize(("writer", "reader"), [(Rows, Reader), (CountedRows, CountedReader)])
def test_reader_that_moves_is_warned_if_the_writer_may_keep_the_position(writer, reader, caplog):
    history = run(make_app(writer, reader), move_b)
    assert (history.states["b/role"].seen == [*range(1, 13)]) == (writer is Rows)
    assert ("ahead of its reader" in caplog.text) == (writer is CountedRows)
