"""Draws from process-wide generators that disturb nobody else's, whoever draws at the same time."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import anyio
import anyio.lowlevel
import numpy as np
import pytest
import torch

from rolecall.core.randomness import PrivateRandom, lend, lent, states


def drawn() -> list[float]:
    """Draw from each generator."""
    return [
        random.random(),
        random.gauss(0, 1),
        float(np.random.rand()),
        float(np.random.randn()),
        float(torch.rand(())),
    ]


@pytest.fixture(autouse=True)
def _untouched() -> Iterator[None]:
    """Show that a test leaves the generators of the process alone."""
    random.seed(1)
    np.random.seed(1)
    torch.manual_seed(1)
    np.random.randn()  # of which numpy keeps a second one
    expected = states()
    yield
    assert states() == expected


def test_a_seed_decides_and_draws_go_on() -> None:
    one, same, other = PrivateRandom(7), PrivateRandom(7), PrivateRandom.of_purpose(7, 1)
    with one.drawing():
        first = drawn()
        with other.drawing():
            assert drawn() != first
        second = drawn()
    with same.drawing():
        assert drawn() == first
    with same.drawing():
        assert drawn() == second != first


def test_threads_do_not_disturb_each_other() -> None:
    begin = threading.Barrier(4)

    def draw(seed: int) -> list[list[float]]:
        own, found = PrivateRandom(seed), []
        begin.wait()
        for _ in range(20):
            with own.drawing():
                found.append(drawn() + drawn())
        return found

    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(draw, (1, 2, 1, 2)))
    assert found[0] == found[2] != found[1] == found[3]


def test_who_draws_for_long_lets_others_in(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rolecall.core.randomness._SLICE_S", 0)
    inside, found = threading.Event(), []

    def other() -> None:
        inside.wait()
        with PrivateRandom(2).drawing():
            found.append(drawn())

    thread = threading.Thread(target=other)
    thread.start()
    with PrivateRandom(1).drawing():
        expected = [drawn() for _ in range(3)]
    with PrivateRandom(1).drawing():
        again = [drawn()]
        inside.set()
        while not found:
            lend()
        again.append(drawn())
        with lent():
            thread.join()
        again.append(drawn())
    assert again == expected


async def test_a_coroutine_draws_from_its_own_between_the_steps_of_others() -> None:
    async def draw() -> list[list[float]]:
        found = [drawn()]
        with anyio.move_on_after(0):
            await anyio.sleep(1)
        async with anyio.create_task_group():
            await anyio.lowlevel.checkpoint()
        return [*found, drawn()]

    async def fail() -> None:
        await anyio.lowlevel.checkpoint()
        raise ValueError("late")

    alone = await PrivateRandom(1).running(draw)
    assert await PrivateRandom(1).running(draw) == alone
    with pytest.raises(ValueError, match="late"):
        await PrivateRandom(1).running(fail)
    both: list[list[list[float]]] = []

    async def keep(seed: int) -> None:
        both.append(await PrivateRandom(seed).running(draw))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(keep, 1)
        tasks.start_soon(keep, 2)
    assert alone in both


async def test_thread_that_is_cancelled_while_it_lends_its_turn_leaves_the_turns_intact() -> None:
    has_lent, is_taken, is_back = threading.Event(), threading.Event(), threading.Event()
    seen: list[float] = []

    def lend_turn() -> None:
        try:
            with PrivateRandom(1).drawing():
                with lent():
                    has_lent.set()
                    is_taken.wait()
                seen.append(random.random())
        finally:
            is_back.set()

    def hold_turn() -> None:
        has_lent.wait()
        with PrivateRandom(2).drawing():
            anyio.from_thread.run_sync(lending.cancel)
            is_taken.set()
            is_back.wait(0.3)  # the other thread may not return before it has the turn again
            seen.append(random.random())

    async with anyio.create_task_group() as tasks:
        with anyio.CancelScope() as lending:
            tasks.start_soon(anyio.to_thread.run_sync, hold_turn)
            await anyio.to_thread.run_sync(lend_turn)
    assert seen == [random.Random(2).random(), random.Random(1).random()]
