"""A script whose run accepts commands, and an application file with one slow device."""

from __future__ import annotations

import sys

import anyio
import msgspec

import rolecall as rc
from rolecall.control import accept_commands


class Count(msgspec.Struct):
    rounds: int = 0


class Counting(rc.Role):
    state = rc.State(Count)

    @rc.service(concurrent=True)
    async def count(self) -> int:
        return self.state.rounds


class Helper(Counting):
    on_failure = "continue"

    @rc.service
    async def help(self, round: int) -> None:
        await self.compute(int, cost=rc.Flops(3e8))
        self.state.rounds = round


class Leader(Counting):
    helpers: rc.Group[Helper] = rc.many()

    def __init__(self, rounds: int) -> None:
        self.rounds = rounds

    @rc.task(resumable=True)
    async def run(self) -> None:
        while self.state.rounds < self.rounds:
            await self.safe_point()
            await self.helpers.within(quorum=1).call(Helper.help, self.state.rounds + 1)
            await anyio.sleep(0.05)
            self.state.rounds += 1


app = rc.App(
    name="steered",
    parameters={"rounds": 2400},
    nodes={
        "server": rc.NodeSpec(),
        "c1": rc.NodeSpec("sensor"),
        "c2": rc.NodeSpec("edge"),
        "idle": rc.NodeSpec("edge"),
    },
    roles={"server": {"leader": rc.RoleSpec(Leader, {"rounds": "${rounds}"})}, "c*": {"helper": rc.RoleSpec(Helper)}},
    relationships={"server": {"helpers": "c*/helper"}},
    start="server/leader.run",
    seed=0,
)

if __name__ == "__main__":
    history = rc.run_sync(app, engine="processes", workers="each", on_control=accept_commands)
    sys.stdout.write(f"{history.status}\n")
    sys.stdout.flush()
    sys.stdin.read()
