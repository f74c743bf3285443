"""Processes that a role forks, as `multiprocessing` and a `DataLoader` can."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import time
from collections.abc import Callable

import anyio
import anyio.to_thread
import pytest

from rolecall.runtime.hosting.event_loop import handled

pytestmark = pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
forking = multiprocessing.get_context("fork")


def ended(number: int, target: Callable[[], object]) -> int | None:
    """Fork a process that runs a function, send it a signal, and return how it ended; None if it lives on."""
    told, tells = forking.Pipe(duplex=False)

    def run() -> None:
        tells.send(None)
        target()

    child = forking.Process(target=run)
    child.start()
    told.recv()
    assert child.pid is not None
    # In a process that a worker thread has forked, Python 3.14 may not run a handler until a signal interrupts a wait.
    for _ in range(5):
        if child.exitcode is None:
            os.kill(child.pid, number)
            child.join(1)
    code = child.exitcode
    child.kill()
    return code


async def sleeping() -> None:
    await asyncio.sleep(10)


@pytest.mark.integration
@pytest.mark.parametrize("uvloop", [False, True])
@pytest.mark.parametrize("in_thread", [False, True])
def test_signals_end_the_children_of_a_role_and_do_not_reach_the_run(uvloop: bool, in_thread: bool) -> None:
    received: list[int] = []

    async def main() -> list[int | None]:
        found = []
        for number, target in (
            (signal.SIGTERM, lambda: time.sleep(10)),
            (signal.SIGINT, lambda: asyncio.run(sleeping())),
        ):
            found.append(await anyio.to_thread.run_sync(ended, number, target) if in_thread else ended(number, target))
        await anyio.sleep(0.01)  # a signal that the loop has heard of is handled now
        return found

    def note(number: int, frame: object) -> None:
        received.append(number)

    with handled({signal.SIGTERM: note, signal.SIGINT: note}):
        assert anyio.run(main, backend_options={"use_uvloop": uvloop}) == [-signal.SIGTERM, 1]
        signal.raise_signal(signal.SIGTERM)
    assert received == [signal.SIGTERM]
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
