"""A checkpoint carries over the earlier states of lost roles, but never that of a role which has none any more."""

from __future__ import annotations

import msgspec
import pytest

import rolecall as rc
from rolecall.engines.launchers import local


class Buffer(rc.Role):
    @rc.service
    async def push(self, item: int) -> int:
        """Add an item and return the sum; the second item empties the buffer."""
        raise NotImplementedError


class Pending(Buffer):
    items = ()

    def snapshot(self) -> tuple[int, ...] | None:
        return self.items or None

    def restore(self, snapshot):
        self.items = snapshot

    @rc.service
    async def push(self, item: int) -> int:
        items = (*self.items, item)
        self.items = items if len(items) < 2 else ()
        return sum(items)


class Buffering(Buffer):
    items: list = rc.element()

    @rc.service
    async def push(self, item: int) -> int:
        self.items.append(item)
        total = sum(self.items)
        if len(self.items) == 2:
            self.items.clear()
        return total


def make_buffer():
    return []


class Progress(msgspec.Struct):
    round: int = 0
    sums: list[int] = []


class Driver(rc.Role):
    state = rc.State(Progress)
    buffers: rc.Group[Buffer] = rc.many()

    def __init__(self, rounds: int):
        super().__init__()
        self.rounds = rounds

    async def main(self):
        while self.state.round < self.rounds:
            await self.safe_point()
            self.state.round += 1
            self.state.sums.append([await self.buffers[each].push(self.state.round) for each in self.buffers.ids][-1])


BUFFERS = {
    "snapshot": rc.RoleSpec(Pending),
    "element": rc.RoleSpec(Buffering, {}, {"items": rc.ElementSpec(factory=make_buffer)}),
}


def make_app(buffer, rounds, driver=Driver):
    roles = {"a": {"driver": rc.RoleSpec(driver, {"rounds": rounds})}, "b*": {"buffer": BUFFERS[buffer]}}
    nodes = {"a": rc.NodeSpec(), "b[1-3]": rc.NodeSpec()}
    return rc.App(name="pairs", nodes=nodes, roles=roles, relationships={"a": {"buffers": "*/buffer"}}, seed=1)


@pytest.mark.parametrize("engine", ["local", "sim", pytest.param("processes", marks=pytest.mark.integration)])
@pytest.mark.parametrize("ends", [(2, 3), (1, 2, 3)])
@pytest.mark.parametrize("buffer", BUFFERS)
def test_a_buffer_that_was_emptied_is_empty_after_a_resume(buffer, ends, engine, tmp_path):
    for rounds in ends:
        options = {"checkpoints": tmp_path, "checkpoint_every": 1, "resume": None if rounds == ends[0] else "last"}
        history = rc.run_sync(make_app(buffer, rounds), engine=engine, **options)
    assert history.states["a/driver"].sums == [1, 3, 3]


def test_that_of_an_idle_node_in_a_large_population_too(monkeypatch, tmp_path):
    monkeypatch.setattr(local, "LARGE", 0)
    rc.run_sync(make_app("element", 2), checkpoints=tmp_path, checkpoint_every=1)
    assert rc.run_sync(make_app("element", 3), resume=tmp_path).states["a/driver"].sums == [1, 3, 3]


@pytest.mark.sample(2)
@pytest.mark.parametrize("buffer", BUFFERS)
def test_that_of_a_role_which_has_moved_too(buffer, tmp_path):
    handles = []

    class Moving(Driver):
        async def main(self):
            await super().main()
            await handles[0].node("b3").move(rc.RoleId("b3/buffer"), "a")

    rc.run_sync(make_app(buffer, 2, Moving), checkpoints=tmp_path, checkpoint_every=1, on_control=handles.append)
    assert rc.run_sync(make_app(buffer, 3), resume=tmp_path).states["a/driver"].sums == [1, 3, 3]
