"""Runs within a running event loop, as in the cell of a notebook."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable
from typing import TypeVar

import anyio
import pytest

import rolecall as rc

T = TypeVar("T")


class Interrupted(rc.Role):
    """Presses Ctrl-C so many times, and goes on until the run is stopped."""

    def __init__(self, times: int) -> None:
        self.times = times

    async def main(self) -> None:
        for time in range(self.times):
            self.log(time=time)
            os.kill(os.getpid(), signal.SIGINT)
            while self.times > 1 and not NOTICES:  # noqa: ASYNC110 - equal signals that wait are one
                await anyio.sleep(0.01)
        while True:
            if self.times == 1:
                await self.safe_point()
            await anyio.sleep(0.01)

    async def teardown(self) -> None:
        TORN_DOWN.append(self.id)


TORN_DOWN: list[str] = []
NOTICES: list[str] = []


def interrupted(times: int, engine: str) -> rc.History:
    role = rc.RoleSpec(Interrupted, options={"times": times})
    return rc.run_sync(rc.App(name="endless", nodes={"a": rc.NodeSpec()}, roles={"a": {"b": role}}), engine=engine)


def in_a_notebook(function: Callable[[], T]) -> T:
    async def cell() -> T:
        return function()

    loop = asyncio.new_event_loop()  # unlike `asyncio.run`, a kernel leaves Ctrl-C as it is
    try:
        return loop.run_until_complete(cell())
    finally:
        loop.close()
        assert [thread.name for thread in threading.enumerate() if thread.name.startswith("rolecall")] == []


def in_a_script(function: Callable[[], T]) -> T:
    return function()


@pytest.mark.parametrize("where", [in_a_script, in_a_notebook])
@pytest.mark.parametrize("engine", ["local", "sim"])
def test_one_interrupt_stops_a_run_and_keeps_its_history(
    where: Callable[[Callable[[], rc.History]], rc.History], engine: str, capsys: pytest.CaptureFixture[str]
) -> None:
    TORN_DOWN.clear()
    history = where(lambda: interrupted(1, engine))
    assert (history.status, history.last("time"), TORN_DOWN) == ("stopped", 0, ["a/b"])
    assert capsys.readouterr().err == "Stopping gracefully; interrupt again to abort.\n"
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.parametrize("where", [in_a_script, in_a_notebook])
def test_a_second_interrupt_aborts_it(
    where: Callable[[Callable[[], rc.History]], rc.History], monkeypatch: pytest.MonkeyPatch
) -> None:
    NOTICES.clear()
    monkeypatch.setattr("rolecall.engines.run._notify", NOTICES.append)
    with pytest.raises(KeyboardInterrupt):
        where(lambda: interrupted(2, "local"))


async def simulated() -> None:
    os.kill(os.getpid(), signal.SIGINT)
    while True:  # noqa: ASYNC110 - Ctrl-C is no event
        await anyio.sleep(1)


def test_an_interrupt_ends_a_simulation_in_a_notebook() -> None:
    with pytest.raises(KeyboardInterrupt):
        in_a_notebook(lambda: rc.simulate(simulated))


def test_a_run_within_a_program_of_anyio_has_a_loop_of_its_own() -> None:
    async def program() -> float:
        return rc.run_sync(
            rc.App(name="brief", nodes={"a": rc.NodeSpec()}, roles={"a": {"b": rc.RoleSpec(Brief)}})
        ).last("x")

    assert anyio.run(program) == 1


class Brief(rc.Role):
    async def main(self) -> None:
        self.log(x=1)
