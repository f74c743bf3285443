"""Roles that hold tensors in different ways, and log scores before or after they store them."""

from __future__ import annotations

import anyio
import msgspec

import rolecall as rc

ACCURACIES = (0.2, 0.5, 0.9, 0.4, 0.9, float("nan"), 0.6)


def weights(value):
    return rc.Tensors({"w": [float(value)]})


class Progress(msgspec.Struct):
    round: int = 0
    params: rc.Tensors | None = None


class Unsent(msgspec.Struct):
    residual: rc.Tensors | None = None


class Several(msgspec.Struct):
    momentum: rc.Tensors | None = None
    weights: rc.Tensors | None = None


class Holder(rc.Role):
    state = rc.State(Progress)

    def __init__(self, value=1.0):
        self.value = value

    async def main(self):
        await self.safe_point()
        self.state.params = weights(self.value)

    @rc.task
    async def run(self) -> None:
        pass


class Server(Holder):
    pass


class FailingServer(Holder):
    async def main(self):
        await anyio.sleep(0.01)
        raise ValueError("no first round")


class Compressor(rc.Role):
    state = rc.State(Unsent)

    async def setup(self):
        self.state.residual = weights(-1)


class WithResidual(rc.Extension):
    unsent = rc.State(Unsent)

    async def setup(self):
        self.unsent.residual = weights(-1)


class Unnamed(rc.Role):
    state = rc.State(Several)

    async def main(self):
        self.state = Several(weights(1), weights(2))


class Learner(rc.Role):
    """Its model after round r is [r], with the accuracy ACCURACIES[r - 1]."""

    state = rc.State(Progress)

    def __init__(self, rounds=7, style="log first", fails_at=0):
        self.rounds, self.style, self.fails_at = rounds, style, fails_at

    async def main(self):
        while self.state.round < self.rounds:
            if "no safe points" not in self.style:
                await self.safe_point()
            done = self.state.round
            self.log(round=done + 1, loss=-done)  # improves in every round, but an accuracy counts first
            if self.style.startswith("store first"):
                self.state = Progress(done + 1, weights(done + 1))
            self.log(round=done + 1, accuracy=ACCURACIES[done])
            if done + 1 == self.fails_at:
                raise ValueError("after the test")
            if self.style.startswith("log first"):
                self.state = Progress(done + 1, weights(done + 1))


class FromZero(Learner):
    """Round 2 could mean the model before the third round or after it."""

    async def main(self):
        for done in range(5):
            await self.safe_point()
            self.log(round=done, accuracy=ACCURACIES[done])
            self.state = Progress(done + 1, weights(done + 1))


class Judge(rc.Role):
    @rc.service
    async def test(self, round: int, params: rc.Tensors) -> None:
        self.tested_params = params
        self.log(round=round, accuracy=ACCURACIES[round - 1])


class Judged(Learner):
    judge: Judge = rc.one()

    async def main(self):
        for round in range(1, 8):
            await self.safe_point()
            self.state = Progress(round, weights(round))
            await self.judge.test(round, self.state.params)
