"""A routine that advances a restored element a second time is reported."""

from __future__ import annotations

import random

import anyio
import msgspec
import pytest

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.core.records import LogLine
from rolecall.learn.models import LogisticRegression


class Progress(msgspec.Struct):
    round: int = 0
    seen: list[float] = []


class Drawing(rc.Role):
    state = rc.State(Progress)
    source: random.Random = rc.element(default=lambda: random.Random(0))
    draws: list = rc.element(default=list)

    def __init__(self, rounds: int, crash_at: int = -1):
        self.rounds, self.crash_at = rounds, crash_at

    def draw(self):
        self.draws.append(self.source.random())
        self.state = Progress(self.state.round + 1, [*self.state.seen, self.draws[-1]])

    def fast_forward(self):
        for _ in range(self.state.round):
            self.source.random()

    async def loop(self):
        first = self.state.round
        while self.state.round < self.rounds:
            await self.safe_point()
            await anyio.sleep(1)
            if self.state.round == self.crash_at != first:
                raise RuntimeError("crash")
            self.draw()


class InMain(Drawing):
    async def main(self):
        self.fast_forward()
        await self.loop()


class InTask(Drawing):
    @rc.task(resumable=True)
    async def run(self) -> None:
        await self.compute(self.fast_forward)
        await self.loop()


class Ordinary(Drawing):
    async def main(self):
        await self.loop()


class InSetup(Ordinary):
    async def setup(self):
        self.fast_forward()


class SafePointLast(Drawing):
    async def main(self):
        while self.state.round < self.rounds:
            self.draw()
            await self.safe_point()


class CalledFirst(Drawing):
    me: CalledFirst = rc.one()

    @rc.service
    async def greet(self) -> None:
        self.draws.append(0.0)

    async def main(self):
        await self.me.greet()
        await self.loop()


class LoadingItsModel(Drawing):
    model: LogisticRegression = rc.element(default=LogisticRegression)

    def draw(self):
        super().draw()
        self.model.load(self.model.parameters() * 2)

    async def main(self):
        self.model.load(self.model.parameters() * 0.5)
        await self.loop()


def application(role, rounds, **options):
    return rc.App(
        name="drawing",
        nodes={"a": rc.NodeSpec()},
        roles={"a": {"role": rc.RoleSpec(role, options={"rounds": rounds, **options})}},
        relationships={"a": {"me": "a/role"}} if role is CalledFirst else {},
        **({"start": "a/role.run"} if role is InTask else {}),
    )


def run(app, **options):
    records = []
    history = rc.run_sync(app, engine="sim", observers=[records.append], **options)
    return history, [line for line in records if isinstance(line, LogLine) and line.level == "warning"]


@pytest.mark.parametrize(("role", "routine"), [(InMain, "main"), (InTask, "run")])
def test_a_fast_forward_after_a_resume_or_a_restart_is_named(role, routine, tmp_path):
    assert run(application(role, 2), checkpoints=tmp_path)[1] == []
    resumed = run(application(role, 4), resume=tmp_path)[1]
    restarted = run(application(role, 4, crash_at=2), on_failure="rerun")[1]
    for lines in (resumed, restarted):
        [line] = [line for line in lines if "fast-forward" in line.text]
        assert line.source == "a/role" and f"`{routine}()`" in line.text and "`setup()`" in line.text
        assert "'source'" in line.text and "'draws'" not in line.text


@pytest.mark.parametrize("role", [Ordinary, InSetup, SafePointLast, CalledFirst, LoadingItsModel])
def test_other_programs_resume_exactly_and_without_a_warning(role, tmp_path):
    run(application(role, 2), checkpoints=tmp_path)
    history, warnings = run(application(role, 4), resume=tmp_path)
    source = random.Random(0)
    assert history.states["a/role"].seen == [source.random() for _ in range(4)]
    assert warnings == []


@pytest.mark.parametrize("builder", [fedavg.app, dpsgd.app])
def test_built_in_architectures_resume_without_a_warning(builder, tmp_path):
    model = rc.ElementSpec(LogisticRegression)
    run(builder(model, "digits", rounds=1), checkpoints=tmp_path)
    assert run(builder(model, "digits", rounds=2), resume=tmp_path)[1] == []
