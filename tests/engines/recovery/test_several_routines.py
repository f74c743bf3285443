"""Checkpoints and restarts of applications with time limits, several routines, or rounds of changing length."""

from __future__ import annotations

from typing import ClassVar

import anyio
import msgspec
import pytest

import rolecall as rc


class Progress(msgspec.Struct):
    n: int = 0
    other: int = 0
    params: rc.Tensors | None = None


def make_app(related=None, start=None, until="all-returned", **roles):
    specs = {node: {"r": each if isinstance(each, rc.RoleSpec) else rc.RoleSpec(each)} for node, each in roles.items()}
    nodes = {node: rc.NodeSpec() for node in roles}
    return rc.App(name="test", nodes=nodes, roles=specs, relationships=related or {}, start=start, until=until, seed=1)


class Endless(rc.Role):
    state = rc.State(Progress)
    first_s: float = rc.option(0.3, "the time of the first round")
    later_s: float = rc.option(0.3, "the time of the others")
    fails_at: int = rc.option(-1, "the round that raises")

    async def main(self) -> None:
        while True:
            await self.safe_point()
            await anyio.sleep(self.later_s if self.state.n else self.first_s)
            if self.state.n == self.fails_at:
                raise RuntimeError("crashed")
            self.state = Progress(self.state.n + 1, params=rc.Tensors({"w": [self.state.n + 1.0]}))


def test_a_run_with_a_time_limit_saves_its_last_round(tmp_path):
    app = make_app(a=Endless, until=rc.config.StopAfter(2))
    for rounds in (7, 14):
        history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last")
        assert history.final["w"] == rc.Tensors.load(tmp_path / "model.safetensors")["w"] == [rounds]


def test_a_time_limit_waits_for_a_long_round(tmp_path):
    app = make_app(a=rc.RoleSpec(Endless, {"first_s": 25.0, "later_s": 25.0}), until=rc.config.StopAfter(110))
    for rounds in (5, 10):
        history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=10, resume="last")
        assert history.final["w"] == rc.Tensors.load(tmp_path / "model.safetensors")["w"] == [rounds]


def test_checkpoints_continue_when_rounds_become_slower(tmp_path):
    app = make_app(a=rc.RoleSpec(Endless, {"first_s": 0.001, "later_s": 10.0, "fails_at": 100}))
    with pytest.raises(rc.errors.ApplicationFailed):
        rc.run_sync(app, engine="sim", checkpoints=tmp_path)
    assert rc.Tensors.load(tmp_path / "model.safetensors")["w"][0] >= 88  # two minutes before the crash


class Sink(rc.Role):
    state = rc.State(Progress)

    @rc.service
    async def add(self) -> None:
        self.state.n += 1


class Driver(rc.Role):
    state = rc.State(Progress)
    failures: ClassVar[list[int]] = []

    @rc.task(resumable=True)
    async def run(self) -> None:
        while self.state.n < 6:
            await self.safe_point()
            await anyio.sleep(0.3)
            if self.state.n in self.failures:
                raise RuntimeError(f"round {self.failures.pop()}")
            self.state.n += 1
            self.log(n=self.state.n)


class Short(rc.Role):
    state = rc.State(Progress)
    sink: Sink = rc.one()
    leaves: bool = rc.option(False, "whether it leaves at its end")
    lockstep = False

    async def main(self) -> None:
        while self.state.n < 2:
            await self.safe_point()
            await anyio.sleep(0.69)
            await self.sink.add()
            self.state.n += 1
        if self.leaves:
            self.leave()


def test_a_rollback_keeps_the_work_of_a_routine_that_has_ended_in_that_round(monkeypatch):
    monkeypatch.setattr(Driver, "failures", [4])
    app = make_app({"b": {"sink": "s/r"}}, "a/r.run", a=Driver, b=Short, s=Sink)
    history = rc.run_sync(app, engine="sim", on_failure="rerun")
    assert (len(history.failures), history.states["s/r"].n) == (1, 2)


def test_a_role_that_leaves_a_run_with_checkpoints_gets_a_warning(tmp_path, caplog):
    app = make_app({"b": {"sink": "s/r"}}, "a/r.run", a=Driver, b=rc.RoleSpec(Short, {"leaves": True}), s=Sink)
    rc.run_sync(app, engine="sim", checkpoints=tmp_path)
    assert "a resume undoes the departure of b/r" in caplog.text


class Both(Driver):
    async def main(self) -> None:
        while self.state.other < 40:
            await self.safe_point()
            await anyio.sleep(0.03)
            self.state.other += 1


class BothAtTheirOwnPace(Both):
    lockstep = False


@pytest.mark.parametrize(("role", "failures"), [(Both, [2]), (Both, [1]), (BothAtTheirOwnPace, [])])
def test_a_checkpoint_does_not_stall_at_a_role_with_two_routines(role, failures, monkeypatch, tmp_path, caplog):
    monkeypatch.setattr(Driver, "failures", list(failures))
    app = make_app(start="a/r.run", a=role)
    history = rc.run_sync(app, engine="sim", on_failure="rerun", checkpoints=tmp_path, checkpoint_every=2)
    assert history.metrics[-1].time_s < 10 and "for others to end round" not in caplog.text
