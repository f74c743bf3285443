"""What the architectures without a server share: a node that descends on its own data, and holds a model of its own."""

from __future__ import annotations

import operator
from abc import abstractmethod
from collections.abc import Mapping
from functools import partial
from typing import Any

import anyio
import msgspec
import numpy as np
import numpy.typing as npt

import rolecall as rc
from rolecall.architectures.base import RoundHooks, Tester, Worker
from rolecall.architectures.base.tolerance import merging
from rolecall.architectures.base.workloads import (
    AnyData,
    AnyModel,
    Settings,
    at_least_one,
    check_options,
    client_data,
    model_element,
    test_element,
    with_roles,
)
from rolecall.core.errors import CallerError, WrongType
from rolecall.core.tensors import Tensors
from rolecall.learn import (
    Dataset,
    Differentiable,
    Gradient,
    LearningRate,
    Update,
    gradient_at,
    lr_at,
    mean_metrics,
    personal,
)
from rolecall.learn.merging import median
from rolecall.learn.model import NO_TENSORS, computation, training


class PeerState(msgspec.Struct):
    """The rounds done, the node's own model after them, and what its training remembers."""

    round: int = 0
    params: Tensors | None = None
    memory: Tensors | None = None


class Replica(RoundHooks, Worker):
    """Holds a model, and makes steps on the local data by the optimizer of the model, whose state it keeps.

    The batches of a node are one endless sequence, decided by its seed; `local_steps` of them are a round's. All
    `test_every` rounds, and after the last, it reports, and `after_round` is called, for testers to extend.
    """

    model: Differentiable = rc.element()
    data: Dataset = rc.element()
    state = rc.State(PeerState)
    left_out: int | None = None  # the last round whose steps were

    def __init__(
        self,
        rounds: int = 100,
        local_steps: int = 1,
        batch_size: int = 32,
        lr: LearningRate = 0.1,
        test_every: int = 10,
        deadline_s: float | None = None,
    ) -> None:
        at_least_one(type(self).__name__, local_steps=local_steps, batch_size=batch_size, test_every=test_every)
        self.rounds, self.local_steps, self.test_every = rounds, local_steps, test_every
        self.batch_size, self.lr, self.deadline_s = batch_size, lr, deadline_s
        self.unreported: list[Update] = []  # what was measured since the last report, without parameters
        self.since_s: float | None = None

    async def teardown(self) -> None:
        """Leave the element `model` with the node's parameters, as which it is saved."""
        if self.state.params is not None:
            self.model.load(self.personal(self.state.params))

    def personal(self, params: Tensors) -> Tensors:
        return personal(params, self.state.memory)

    @property
    def params(self) -> Tensors:
        """The node's model as it is now; at the start, the one common to all."""
        if self.state.params is None:
            self.state.params = self.model.parameters()
        return self.state.params

    async def gradient(self, params: Tensors, step: int) -> Gradient:
        """Return the mean gradient at `params` of the node's batch number `step`, from 0."""
        lr, seed = lr_at(self.lr, step + 1), self.seed("batches")
        batch = partial(gradient_at, step=step, batch_size=self.batch_size, lr=lr, seed=seed, round=step + 1)
        with self.busy():
            cost = min(self.batch_size, len(self.data))
            compute = computation(batch, self.model, self.data)
            found = await self.compute(compute, self.model, params, self.data, cost=cost)
        self.unreported.append(Update(NO_TENSORS, found.samples, found.loss))
        await merging(self, params, require_finite, found.values, f"{self.id}: the gradient of step {step}")
        return found

    async def run_local_steps(self, params: Tensors, round: int) -> Tensors:
        """Return `params` after the steps of a round, from 0.

        Steps that end in NaN or infinite values, as after a bad batch, are left out: the node goes on from before them.
        Raises `CallerError` where those of the next round do, too.
        """
        steps = range(round * self.local_steps, (round + 1) * self.local_steps)
        train = training(
            self.model,
            params,
            self.data,
            steps=steps,
            batch_size=self.batch_size,
            lr=lr_at(self.lr, round + 1),
            seed=self.seed("batches"),
            round=round + 1,
            keep_optimizer=True,
            memory=self.state.memory,
        )
        with self.busy():
            found = await self.compute(train, cost=min(self.batch_size, len(self.data)) * len(steps))
        self.unreported.append(msgspec.structs.replace(found.update, params=NO_TENSORS))
        what = f"{self.id}: the model after the steps of round {round}"
        try:
            trained = await merging(self, params, require_finite, found.update.params, what, found.memory)
        except CallerError as error:
            if self.left_out == round - 1:
                raise
            self.left_out = round
            self.leave_out({self.id: error}, round + 1)
            return params
        self.state.memory = found.memory
        return trained

    async def finish_round(self, params: Tensors) -> None:
        """Make `params` the node's model after one more round."""
        self.state.params = params
        self.state.round += 1
        await self.report_round(self.state.round, params)

    async def report_round(self, round: int, params: Tensors) -> None:
        """Report what was done up to a round, from 1, and have the model tested, where it is time to."""
        if round % self.test_every == 0 or round == self.rounds:
            samples, means = sum(update.samples for update in self.unreported), mean_metrics(self.unreported)
            self.unreported = []
            now_s = anyio.current_time()
            began_s = now_s if self.since_s is None else self.since_s
            await self.report(round, samples, means.pop("loss", None), began_s, means)
            self.since_s = now_s
            await self.after_round(round, params)


class Peer(Replica):
    """Makes round after round at its own pace: derive, and say what a round is."""

    async def main(self) -> None:
        while self.state.round < self.rounds:
            await self.safe_point()
            await self.finish_round(await self.one_round(self.params, self.state.round))

    @abstractmethod
    async def one_round(self, params: Tensors, round: int) -> Tensors:
        """Return the node's next model, given the one it holds; rounds count from 0."""


# ---------------------------------------------------------------------------------------------------------- all-reduce

Vector = npt.NDArray[Any]


class PartialSum(msgspec.Struct, frozen=True):
    """A part of a sum on its way: of which step, after how many hops, and how long the whole vector is."""

    step: int
    hop: int
    of: int
    data: Vector


class AllReduceAggregator(rc.Role):
    """Sums vectors with the other members, so that all end with the same bits; subclasses say by which way.

    The members are those there are at the first sum; who joins later has no part in it. When one of them is lost,
    `reduce` fails at every other with `RoleLost`, which names it.
    """

    members: rc.Group[AllReduceAggregator] = rc.many()
    parts = rc.Inbox(PartialSum, key=lambda part: (part.step, part.hop))

    async def setup(self) -> None:
        self.all: rc.Group[AllReduceAggregator] | None = None
        self.lost: rc.RoleId | None = None
        self.reducing = anyio.CancelScope()

    @rc.service
    async def reduce(self, mine: Tensors, step: int) -> Tensors:
        """Return the mean of what all members give for a step, summed as float32 or a dtype that holds more.

        Counters and frozen tensors stay as they are here.
        """
        self.all = self.all or self.members
        with anyio.CancelScope() as self.reducing:
            if self.lost is None:
                total = await self.total(await merging(self, mine, vector_of, mine), step)
                return await merging(self, mine, mean_of, mine, total, len(self.all))
        raise rc.errors.RoleLost(str(self.lost), f"{self.id} cannot go on with step {step} without it", "unknown")

    @abstractmethod
    async def total(self, vector: Vector, step: int) -> Vector:
        """Return the sum of the vectors of all members."""

    @members.on_leave
    async def gone(self, who: rc.RoleId) -> None:
        if self.all and who in self.all:
            self.lost = self.lost or who
            self.reducing.cancel()

    @property
    def ring(self) -> rc.Group[AllReduceAggregator]:
        """The members whose vectors are summed, in the order that all of them see."""
        return self.all or self.members

    @property
    def rank(self) -> int:
        """This member's place in that order."""
        return self.ring.rank(self.id)

    async def send(self, rank: int, step: int, hop: int, data: Vector, of: Vector) -> None:
        """Send a part of a sum to the member of this rank; `of` is the whole vector."""
        await self.ring.at(rank).parts.put(PartialSum(step, hop, of.size, data))

    async def receive(self, rank: int, step: int, hop: int, of: Vector) -> Vector:
        """Wait for the part that the member of this rank sends; raise `WrongType` when its vector differs in length."""
        source = self.ring.ids[rank % len(self.ring)]
        part = await self.parts.take((step, hop), source=source)
        if part.of != of.size:
            raise WrongType(f"all-reduce of step {step}: what {source} gives", f"{of.size:,} values", f"{part.of:,}")
        return part.data

    async def added(self, mine: Vector, theirs: Vector) -> Vector:
        """Return the sum of two parts."""
        return await merging(self, mine, operator.add, mine, theirs)


def vector_of(model: Tensors) -> Vector:
    """Return what is averaged of a model."""
    vector = model.only("trained", "statistics").flat
    return vector.astype(np.result_type(vector, np.float32), copy=False)


def mean_of(model: Tensors, total: Vector, count: int) -> Tensors:
    """Return a model with the mean in it, given the sum of the vectors of so many."""
    return model.replace(model.only("trained", "statistics").like(total / count))


# ------------------------------------------------------------------------------------------------------------ building


def carried(current: Tensors, before: Tensors, after: Tensors) -> Tensors:
    """Return a model that moved while it was trained, with what training has made of it: `current + (after - before)`.

    Running statistics stay between those of `current` and `after`: else a variance could fall below zero.
    """
    moved = current + (after - before)
    if not current.only("statistics", "counter"):
        return moved
    return moved.replace(median([model.only("statistics", "counter") for model in (moved, current, after)]))


def require_finite(params: Tensors, what: str, memory: Tensors | None = None) -> Tensors:
    """Return `params`; raise `CallerError`, which names `what`, where they or `memory` hold NaN or infinite values."""
    if params.isfinite() and (memory is None or memory.isfinite()):
        return params
    raise CallerError(f"{what} is not finite. The step size may be too large, or the data hold NaN.")


def neighbours(topology: str, of: str) -> rc.Topology | str:
    """Return the relationship of a role to its neighbours; everybody is a pattern, so that who joins is in it."""
    return of if topology == "complete" else rc.Topology(topology, of=of)


class Common(Settings, total=False):
    """Options of the builders of these architectures, beside their own.

    `rounds`, `local_steps`, `batch_size`, `lr` and `test_every` are those of `Replica`. `nodes` (10) share the data,
    unless there is a data set for each.
    """

    local_steps: int
    batch_size: int
    test_every: int
    nodes: int | None


_OF_WORKERS = ("rounds", "lr", "local_steps", "batch_size", "test_every")


def peers_app(
    name: str,
    worker: type[Replica],
    model: AnyModel,
    data: AnyData,
    common: Common,
    *,
    options: Mapping[str, Any] | None = None,
    beside: Mapping[str, rc.RoleSpec] | None = None,
    related: Mapping[str, Mapping[str, rc.Topology | str]],
) -> rc.App:
    """Build an application of equal nodes, `node1` and so on, each with a role `worker`; for the builders.

    Args:
        options: further options of the workers.
        beside: further roles that every node has.
        related: the relationships of these roles of every node, by role.
    """
    check_options(common, Common)
    share, count = client_data(data, common.get("partition", "iid"), common.get("nodes"))
    tested = test_element(data, common.get("test"))
    own = {key: value for key, value in common.items() if key in _OF_WORKERS}
    elements = {"model": model_element(model), "data": share} | ({"test_data": tested} if tested else {})
    working = rc.RoleSpec(
        worker, {**own, "rounds": "${rounds}", **(options or {})}, elements, [Tester] if tested else []
    )
    app = rc.App(
        name=name,
        parameters={"rounds": own["rounds"]},
        nodes={f"node[1-{count}]": rc.NodeSpec()},
        roles={f"node[1-{count}]": {"worker": working, **(beside or {})}},
        relationships={f"node*/{role}": dict(targets) for role, targets in related.items()},
        seed=common.get("seed"),
    )
    return with_roles(app, common, trainer="node*/worker", aggregator="node*/aggregator", selector="node*/selector")
