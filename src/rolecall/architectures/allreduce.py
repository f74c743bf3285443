"""Synchronous SGD without a server: all-reduce sums the gradients, so that every worker makes the same step.

`x <- x - lr * (1/n) sum_i g_i(x)`, or what the model's optimizer makes of the mean gradient. Three kinds of all-reduce
differ in the way of the parts between the members.
"""

from __future__ import annotations

from functools import partial
from typing import Literal, Unpack

import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures.base.collectives import AllReduceAggregator, Vector
from rolecall.architectures.base.options import BuilderParameters, check_ranges
from rolecall.architectures.base.peers import Common, Replica, peers_app
from rolecall.architectures.base.tolerance import merging, overrides
from rolecall.architectures.base.workloads import AnyData, AnyModel, role_class
from rolecall.learn import Gradient, apply_gradient, lr_at

__all__ = (
    "AllReduceWorker",
    "ButterflyAllReduce",
    "CoordinatorState",
    "RingAllReduce",
    "StepCoordinator",
    "StopsWithWorkers",
    "TreeAllReduce",
    "app",
)


class RingAllReduce(AllReduceAggregator):
    """Sums chunks that travel round a ring (Patarasuk and Yuan 2009; Horovod, Sergeev and Del Balso 2018).

    The vector is cut into as many chunks as there are members. In n - 1 hops every chunk travels round the ring and is
    added to, in n - 1 more its sum travels round. Each member sends `2 (n - 1) / n` times the vector.
    """

    async def total(self, vector: Vector, step: int) -> Vector:
        return await merging(self, vector, np.concatenate, await self._pass_round(vector, step))

    async def _total_in_chunks(self, vector: Vector, step: int) -> list[Vector]:
        if overrides(self, RingAllReduce, ["total"]):
            return await super()._total_in_chunks(vector, step)
        return await self._pass_round(vector, step)

    async def _pass_round(self, vector: Vector, step: int) -> list[Vector]:
        n, rank = len(self.ring), self.rank
        chunks = np.array_split(vector, n)
        for hop in range(2 * (n - 1)):
            await self.send(rank + 1, step, hop, chunks[(rank - hop) % n], vector)
            got = await self.receive(rank - 1, step, hop, vector)
            at = (rank - hop - 1) % n
            chunks[at] = await self.added(chunks[at], got) if hop < n - 1 else got
        return chunks


_FOLD, _UNFOLD = -1, -2  # hops before and after those of the butterfly


class ButterflyAllReduce(AllReduceAggregator):
    """Sums by recursive halving, then recursive doubling (Thakur, Rabenseifner and Gropp 2005).

    In log2(n) hops, pairs of members swap halves of their parts and add; in as many hops they swap back the sums. Each
    member sends `2 (n - 1) / n` times the vector. Where n is no power of two, the surplus members give their vectors to
    others before, and get the sum after.
    """

    async def total(self, vector: Vector, step: int) -> Vector:
        full, rank = 1 << (len(self.ring).bit_length() - 1), self.rank
        if rank >= full:
            await self.send(rank - full, step, _FOLD, vector, vector)
            return await self.receive(rank - full, step, _UNFOLD, vector)
        folded = rank + full < len(self.ring)
        if folded:
            vector = await self.added(vector, await self.receive(rank + full, step, _FOLD, vector))
        result = await self.butterfly(vector, step, full)
        if folded:
            await self.send(rank + full, step, _UNFOLD, result, vector)
        return result

    async def butterfly(self, vector: Vector, step: int, full: int) -> Vector:
        """Return the sum over the first `full` members, a power of two."""
        result, mine, trail = vector.copy(), slice(0, vector.size), list[tuple[int, slice, slice]]()
        for hop in range(full.bit_length() - 1):
            partner, middle = self.rank ^ (full >> (hop + 1)), (mine.start + mine.stop) // 2
            mine, other = slice(mine.start, middle), slice(middle, mine.stop)
            if partner < self.rank:
                mine, other = other, mine
            await self.send(partner, step, hop, result[other].copy(), vector)
            result[mine] = await self.added(result[mine], await self.receive(partner, step, hop, vector))
            trail.append((partner, mine, other))
        for hop, (partner, mine, other) in enumerate(reversed(trail), len(trail)):
            await self.send(partner, step, hop, result[mine].copy(), vector)
            result[other] = await self.receive(partner, step, hop, vector)
        return result


_UP, _DOWN = 0, 1


class TreeAllReduce(AllReduceAggregator):
    """Sums up a binary tree, and passes the sum of all down.

    It takes 2 log2(n) hops of the whole vector: good for few values, where latency counts more than bandwidth.
    """

    async def total(self, vector: Vector, step: int) -> Vector:
        rank, result = self.rank, vector
        below = [child for child in (2 * rank + 1, 2 * rank + 2) if child < len(self.ring)]
        for child in below:
            result = await self.added(result, await self.receive(child, step, _UP, vector))
        if rank > 0:
            await self.send((rank - 1) // 2, step, _UP, result, vector)
            result = await self.receive((rank - 1) // 2, step, _DOWN, vector)
        for child in below:
            await self.send(child, step, _DOWN, result, vector)
        return result


class AllReduceWorker(Replica):
    """Holds a replica of the model, bit for bit that of all others, and makes one step with them at each call."""

    on_failure = "fail"
    aggregator: AllReduceAggregator = rc.one()

    @rc.task
    async def step(self, round: int) -> None:
        mine = await self.gradient(self.params, round)
        values = await merging(self, mine.values, mine.values.replace, mine.buffers) if mine.buffers else mine.values
        mean = await self.aggregator.reduce(values, round)
        buffers = mean.only("statistics", "counter") if mine.buffers else mine.buffers
        gradient = Gradient(mean, mine.samples, mine.loss, buffers)
        step = partial(apply_gradient, lr=lr_at(self.lr, round + 1), memory=self.state.memory)
        found = await self.compute(step, self.model, self.params, gradient, cost=0)
        self.state.memory = found.memory
        await self.finish_round(found.update.params)

    @rc.service
    async def last_round(self) -> int:
        """Return the round after which the worker ends; early stopping lowers it."""
        return self.rounds


class CoordinatorState(msgspec.Struct):
    """The steps done."""

    round: int = 0


class StepCoordinator(rc.Role):
    """Calls all workers for step after step; their gradients do not pass through it."""

    workers: rc.Group[AllReduceWorker] = rc.many()
    state = rc.State(CoordinatorState)

    def __init__(self, rounds: int = 100) -> None:
        check_ranges(self, rounds=rounds)
        self.rounds = rounds

    @rc.task(resumable=True)
    async def run(self) -> None:
        workers = self.workers
        while self.state.round < await self.count_rounds():
            await self.safe_point()
            await workers.call(AllReduceWorker.step, self.state.round)
            self.state.round += 1

    async def count_rounds(self) -> int:
        """Return how many rounds the run has; asked before each."""
        return self.rounds


class StopsWithWorkers(StepCoordinator):
    """Extends the coordinator: ends when the workers stop early, which they all do after the same step."""

    async def count_rounds(self) -> int:
        return min(self.rounds, await self.workers.at(0).last_round())


def app(
    model: AnyModel, data: AnyData, *, kind: Literal["ring", "butterfly", "tree"] = "ring", **common: Unpack[Common]
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model: as for `fedavg.app`; it must give gradients (`rolecall.learn.Differentiable`).
        data: a data set for each node; or one, or the name of one.
        kind: the way in which the members sum.
        common: see `base.peers.Common`. A round is one step; `local_steps` other than 1 is refused.
    """
    kinds = {"ring": RingAllReduce, "butterfly": ButterflyAllReduce, "tree": TreeAllReduce}
    if kind not in kinds:
        raise rc.errors.ConfigError("allreduce", f"there is no kind {kind!r}", hint=f"Give one of {', '.join(kinds)}")
    if (
        kind != "ring"
        and (given := common.get("aggregator")) is not None
        and not issubclass(role_class(given), kinds[kind])
    ):
        raise rc.errors.ConfigError("allreduce", f"aggregator= overrides kind={kind!r}", hint="Leave one of them out")
    if (local_steps := common.get("local_steps", 1)) != 1:
        problem = f"local_steps is {local_steps}, but the gradients are summed after every step"
        raise rc.errors.ConfigError("allreduce", problem, hint="Leave it out, or use wagma or dpsgd for local steps")
    parameters = BuilderParameters("allreduce", rounds=60, lr=0.5)
    app = peers_app(
        f"{kind}-allreduce",
        AllReduceWorker,
        model,
        data,
        common,
        beside={"aggregator": rc.RoleSpec(kinds[kind])},
        related={"aggregator": {"members": "node*/aggregator"}},
        parameters=parameters,
        unused=["local_steps"],
    )
    extensions = [] if common.get("early_stopping") is None else [StopsWithWorkers]
    coordinator = rc.RoleSpec(StepCoordinator, parameters.refer_to(common, "rounds"), extensions=extensions)
    rounds = common.get("rounds", 60)  # a worker of the user's may not refer to it
    return msgspec.structs.replace(
        app,
        parameters={**app.parameters, "rounds": rounds},
        roles={**app.roles, "node1": {"coordinator": coordinator}},
        relationships={**app.relationships, "node1/coordinator": {"workers": "node*/worker"}},
        start="node1/coordinator.run",
    )
