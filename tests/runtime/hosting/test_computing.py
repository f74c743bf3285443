"""Where work is done: in worker threads, or where the engine says."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
import time
from collections.abc import Callable
from typing import Any

import anyio
import pytest

import rolecall as rc
from rolecall.core.context import HERE, Computation, Priority, prioritized, stop_if_cancelled
from rolecall.runtime.hosting import computing, short_calls
from rolecall.runtime.hosting.computing import Threads, usable_cores
from rolecall.runtime.hosting.context import NodeOptions
from rolecall.runtime.hosting.elements import ElementSource
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import ResolvedRole


class Weights:
    def __init__(self) -> None:
        self.made_in = threading.get_ident()


class Trainer(rc.Role):
    weights: Weights = rc.element()

    @rc.service
    async def train(self, cost: float | None = None) -> int:
        return await self.compute(threading.get_ident, cost=cost)


class Inline:
    """Does everything at once, on the event loop, and remembers what it was."""

    def __init__(self) -> None:
        self.ran: list[tuple[str, float | None]] = []
        self.loaded: list[str] = []

    async def run(
        self, role: rc.RoleId, function: Callable[..., Any], args: tuple[Any, ...], cost: float | None
    ) -> Any:
        self.ran.append((role, cost))
        return function(*args)

    async def load(self, role: rc.RoleId, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        self.loaded.append(role)
        return function(*args)

    async def save(self, role: rc.RoleId, function: Callable[..., None], args: tuple[Any, ...]) -> None:
        raise AssertionError("nothing here is configured to be saved")


def hosting() -> ResolvedRole:
    source = ElementSource(make=Weights)
    return ResolvedRole(id=rc.RoleId("a/trainer"), role_class=Trainer, elements={"weights": source})


async def test_an_engine_may_say_where_work_is_done() -> None:
    inline = Inline()
    async with Node("a", computing=inline) as node:
        node.configure(NodeOptions(compute_threads=1))  # as a deployment does
        instance = node.host(hosting())
        await instance.start()
        assert instance.role.weights.made_in == threading.get_ident()
        assert await instance.role.train(3.0) == threading.get_ident()
        assert await instance.role.train() == threading.get_ident()
    assert inline.ran == [("a/trainer", 3.0), ("a/trainer", None)]
    assert inline.loaded == ["a/trainer"]


async def test_otherwise_in_worker_threads() -> None:
    async with Node("a") as node:
        instance = node.host(hosting())
        await instance.start()
        assert instance.role.weights.made_in != threading.get_ident()
        assert await instance.role.train() != threading.get_ident()


async def test_no_more_threads_than_were_given() -> None:
    threads, begun, go_on = Threads(1), threading.Event(), threading.Event()

    def first() -> None:
        begun.set()
        go_on.wait(20)

    order: list[str] = []

    async def run(name: str, function: Callable[[], Any]) -> None:
        await threads.run(rc.RoleId("a/trainer"), function, (), None)
        order.append(name)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run, "first", first)
        await anyio.to_thread.run_sync(begun.wait, 20)
        tasks.start_soon(run, "second", int)
        await anyio.wait_all_tasks_blocked()
        await threads.save(rc.RoleId("a/trainer"), order.append, ("saved",))  # does not wait for a free one
        go_on.set()
    assert order == ["saved", "first", "second"]


async def test_errors_are_those_of_the_function() -> None:
    with pytest.raises(ZeroDivisionError):
        await Threads(1).run(rc.RoleId("a/trainer"), divmod, (1, 0), None)


ROLE = rc.RoleId("a/trainer")


@pytest.fixture
def everything_is_short(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(computing, "SHORT_S", float("inf"))
    monkeypatch.setattr(computing, "LONG_S", float("inf"))


where = Computation(threading.get_ident)
elsewhere = Computation(lambda: threading.get_ident())


async def test_a_computation_known_to_be_short_needs_no_thread(everything_is_short: None) -> None:
    threads, here = Threads(1), threading.get_ident()
    assert await threads.run(ROLE, where, (), 8.0) != here
    assert await threads.run(ROLE, where, (), 8.0) == here
    assert await threads.run(ROLE, where, (), 80.0) != here, "it may take ten times as long"
    assert await threads.run(rc.RoleId("b/trainer"), where, (), 80.0) != here, "another role's data"


async def test_each_computation_of_a_role_is_measured_by_itself(everything_is_short: None) -> None:
    class Local(Trainer):
        @rc.service
        async def both(self) -> list[int]:
            return [await self.compute(function, cost=cost) for function, cost in [(where, 8.0), (elsewhere, 2.0)] * 2]

    async with Node("a") as node:
        instance = node.host(ResolvedRole(id=ROLE, role_class=Local, elements={"weights": ElementSource(make=Weights)}))
        await instance.start()
        ran_here = [ident == threading.get_ident() for ident in await instance.role.both()]
    assert ran_here == [False, False, True, True]


async def test_functions_of_users_always_get_a_thread(everything_is_short: None) -> None:
    """They may wait, or run an event loop."""
    async with Node("a") as node:
        instance = node.host(hosting())
        await instance.start()
        assert threading.get_ident() not in [await instance.role.train(3.0) for _ in range(3)]


async def test_what_became_long_is_on_probation(monkeypatch: pytest.MonkeyPatch, everything_is_short: None) -> None:
    threads, here = Threads(1), threading.get_ident()

    async def runs_here() -> bool:
        return await threads.run(ROLE, where, (), 8.0) == here

    assert [await runs_here(), await runs_here()] == [False, True]
    with monkeypatch.context() as slow:
        slow.setattr(computing, "LONG_S", -1.0)
        assert await runs_here()
    assert [await runs_here() for _ in range(computing.PROBATION + 2)] == [False] * (computing.PROBATION + 1) + [True]
    monkeypatch.setattr(computing, "SHORT_S", -1.0)  # but not long, as on a busy machine
    assert [await runs_here() for _ in range(computing.PROBATION + 2)] == [True] * computing.PROBATION + [False] * 2


async def test_messages_have_their_turn_between_short_computations(everything_is_short: None) -> None:
    threads, order = Threads(1), list[str]()
    compute = Computation(order.append)
    await threads.run(ROLE, compute, ("learned",), 1.0)

    async def message() -> None:
        for _ in range(3):
            await anyio.lowlevel.checkpoint()
            order.append("message")

    async with anyio.create_task_group() as tasks:
        for _ in range(3):
            tasks.start_soon(threads.run, ROLE, compute, ("computed",), 1.0)
        tasks.start_soon(message)
    assert sorted(order) == ["computed"] * 3 + ["learned"] + ["message"] * 3
    assert "message" in order[: order.index("computed", order.index("computed") + 1)]


async def test_errors_of_short_computations_are_those_of_the_function(everything_is_short: None) -> None:
    threads = Threads(1)
    for _ in range(3):
        with pytest.raises(ZeroDivisionError):
            await threads.run(ROLE, Computation(divmod), (1, 0), 1.0)
        with pytest.raises(RuntimeError, match="StopIteration"):
            await threads.run(ROLE, Computation(next), (iter(()),), 1.0)


async def test_threads_that_only_wait_do_not_keep_others_from_theirs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Functions that wait for each other would otherwise wait for ever."""
    monkeypatch.setattr(computing, "LOOK_S", 0.02)
    threads, parties = Threads(), 2 * usable_cores() + 1
    meeting = threading.Barrier(parties, timeout=20)
    async with anyio.create_task_group() as tasks:
        for _ in range(parties):
            tasks.start_soon(threads.run, ROLE, meeting.wait, (), None)


async def test_threads_are_limited_however_many_functions_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(computing, "LOOK_S", 0.01)
    monkeypatch.setattr(computing, "THREADS_MAX", most := usable_cores() + 1)
    threads, begun, go_on = Threads(), threading.Semaphore(0), threading.Event()

    def wait() -> None:
        begun.release()
        go_on.wait(20)

    async with anyio.create_task_group() as tasks:
        for _ in range(4 * most):
            tasks.start_soon(threads.run, ROLE, wait, (), None)
        for _ in range(most):
            assert await anyio.to_thread.run_sync(begun.acquire, True, 20)
        assert not await anyio.to_thread.run_sync(begun.acquire, True, 0.05), "several more looks add none"
        go_on.set()


# ----------------------------------------------------------------------------------------------------- short functions


@pytest.fixture
async def taught(monkeypatch: pytest.MonkeyPatch) -> Threads:
    """Threads that have learned that `call` is short, whatever the clock says."""
    for name in ("SHORT_S", "LONG_S", "SLICE_S", "STUCK_S"):
        monkeypatch.setattr(short_calls, name, 60.0)
    threads = Threads(2)
    await threads.run(ROLE, call, (int,), 1.0)
    return threads


def call(function: Callable[[], Any]) -> Any:
    return function()


async def run_all(threads: Threads, functions: list[Callable[[], Any]]) -> list[Any]:
    """Run a function for each of many roles at once; the first has a thread of its own, since it comes alone."""
    results: list[Any] = [None] * len(functions)

    async def run(at: int) -> None:
        HERE.set(f"client{at}")
        try:
            results[at] = await threads.run(rc.RoleId(f"client{at}/trainer"), call, (functions[at],), 1.0)
        except Exception as error:
            results[at] = type(error)

    async with anyio.create_task_group() as tasks:
        for at in range(len(functions)):
            tasks.start_soon(run, at)
    return results


@pytest.fixture
def handovers(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    found, run_sync = list[object](), anyio.to_thread.run_sync
    monkeypatch.setattr(anyio.to_thread, "run_sync", lambda *args, **named: found.append(0) or run_sync(*args, **named))
    return found


async def test_short_functions_of_many_roles_share_one_handover(taught: Threads, handovers: list[object]) -> None:
    results = await run_all(taught, [lambda: (HERE.get(), threading.get_ident())] * 50)
    assert [node for node, _ in results] == [f"client{at}" for at in range(50)]
    assert threading.get_ident() not in {thread for _, thread in results}
    assert len(handovers) == 2


async def test_error_of_a_short_function_reaches_only_its_caller(taught: Threads) -> None:
    assert await run_all(taught, [int, int, lambda: 1 // 0, int]) == [0, 0, ZeroDivisionError, 0]


async def test_short_functions_that_begin_to_wait_for_each_other_get_threads(
    taught: Threads, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(short_calls, "STUCK_S", 0.01)
    meeting = threading.Barrier(2, timeout=20)
    assert sorted(await run_all(taught, [int, meeting.wait, meeting.wait])) == [0, 0, 1]


async def test_functions_that_are_no_longer_short_get_threads(
    taught: Threads, handovers: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(short_calls, "SHORT_S", -1.0)
    monkeypatch.setattr(short_calls, "monotonic", lambda: 0.0)  # threads of their own are no slower
    assert await run_all(taught, [int] * 20) == [0] * 20
    handovers.clear()
    assert await run_all(taught, [int] * 20) == [0] * 20
    assert len(handovers) == 20


async def test_cancelled_short_function_stops_or_never_begins_and_others_run(taught: Threads) -> None:
    events, begun, cancelled, scope = list[str](), anyio.Event(), threading.Event(), anyio.CancelScope()

    def running() -> None:
        anyio.from_thread.run_sync(begun.set)
        cancelled.wait(20)
        try:
            stop_if_cancelled()
        except BaseException:
            events.append("stopped")
            raise

    async def run_and_be_cancelled() -> None:
        with scope:
            await run_all(taught, [running, lambda: events.append("begun after its cancellation")])
        events.append("returned")

    async def run_behind_them() -> None:
        await begun.wait()
        await taught.run(ROLE, call, (lambda: stop_if_cancelled() or events.append("other"),), 1.0)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(taught.run, ROLE, cancelled.wait, (20,), None)  # so that no call comes alone
        tasks.start_soon(run_and_be_cancelled)
        tasks.start_soon(run_behind_them)
        await begun.wait()
        scope.cancel()
        await anyio.wait_all_tasks_blocked()
        assert not events
        cancelled.set()
    assert events == ["stopped", "other", "returned"]


@pytest.mark.parametrize("is_long", [lambda n: n % 4 == 0, lambda n: n % 4 > 0], ids=["few long", "few short"])
async def test_short_and_long_functions_run_in_the_order_of_their_calls(is_long, monkeypatch):
    monkeypatch.setattr("rolecall.runtime.hosting.short_calls.SLICE_S", -1.0)
    monkeypatch.setattr("rolecall.runtime.hosting.short_calls.STUCK_S", 60.0)
    threads, role, order = Threads(1), rc.RoleId("node/role"), []

    def short(number):
        order.append(number)

    def long(number):
        order.append(number)
        end = time.thread_time() + 0.015
        while time.thread_time() < end:
            pass

    await threads.run(role, short, (0,), None)
    await asyncio.gather(*(threads.run(role, long if is_long(n) else short, (n,), None) for n in range(1, 24)))
    assert max(abs(number - place) for place, number in enumerate(order)) <= 3


async def test_a_function_that_is_next_waits_for_a_thread_before_all_others():
    threads, begun, go_on, order = Threads(1), threading.Event(), threading.Event(), []

    async def run(priority, function):
        with prioritized(priority):
            await threads.run(rc.RoleId("a/trainer"), function, (), None)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run, Priority.NORMAL, lambda: (begun.set(), go_on.wait(20), order.append("running")))
        await anyio.to_thread.run_sync(begun.wait, 20)
        tasks.start_soon(run, Priority.NORMAL, lambda: order.append("normal"))
        tasks.start_soon(run, Priority.NEXT, lambda: order.append("next"))
        await anyio.wait_all_tasks_blocked()
        go_on.set()
    assert order == ["running", "next", "normal"]


async def test_callers_whose_threads_raise_the_same_error_object_all_continue():
    threads = Threads(4)

    async def recover(download, arrival, cost):
        def wait():
            arrival.wait()
            download.result()

        with pytest.raises(OSError, match="no data"):
            await threads.run("n/r", wait, (), cost)
        await asyncio.sleep(0.002)

    for attempt in range(100):  # the threads have to race; a new cost each time keeps the calls from counting as short
        download, arrival = concurrent.futures.Future(), threading.Barrier(4)
        download.set_exception(OSError("no data"))
        tasks = [asyncio.create_task(recover(download, arrival, 2.0**attempt)) for _ in range(4)]
        done, _ = await asyncio.wait(tasks, timeout=60)
        assert [task.result() for task in done] == [None] * 4
