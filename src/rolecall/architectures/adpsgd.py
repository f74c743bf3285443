"""AD-PSGD, asynchronous decentralised parallel SGD (Lian et al. 2018, algorithm 1).

Every worker computes a step from its model while it averages that model with one neighbour's; the step is then applied
to the averaged model. A worker that is averaging refuses other requests, which prevents deadlocks on any graph.
"""

from __future__ import annotations

from typing import Literal, Unpack

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.building.old_settings import Common
from rolecall.architectures.base.building.parameters import BuilderParameters, check_ranges
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import neighbours, peers_app
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.catching_up import CommonModel, RejoiningReplica
from rolecall.architectures.base.peers.changing_graphs import present_among
from rolecall.architectures.base.peers.exchange import PeerCaller
from rolecall.architectures.base.peers.peer import carried
from rolecall.core.tensors import Tensors

__all__ = ("ADPSGDWorker", "ExchangeAggregator", "ExchangeState", "app")

Mode = Literal["both", "active", "passive"]


class ExchangeState(msgspec.Struct):
    """A node's model, and how many exchanges with neighbours it has started and completed."""

    params: Tensors | None = None
    asked: int = 0
    averaged: int = 0


class ExchangeAggregator(PeerCaller):
    """Holds a node's model, and averages it with that of one neighbour at a time.

    The active side sends requests and the passive side answers them; `mode` selects one side, or `both`. A node refuses
    requests while it is averaging. When refused, it tries another neighbour, up to `tries` times in total, after a
    random back-off that avoids repeated collisions. It skips a neighbour that fails or does not reply within
    `deadline_s` after the transfer last made progress.
    """

    on_failure = "continue"
    neighbours: rc.Group[ExchangeAggregator] = rc.many()
    state = rc.State(ExchangeState)

    def __init__(self, mode: Mode = "both", tries: int = 4, deadline_s: float | None = 5.0) -> None:
        check_ranges(self, tries=tries, deadline_s=deadline_s)
        self.mode, self.tries, self.deadline_s, self.averaging = mode, tries, deadline_s, False

    async def setup(self) -> None:
        self.changing = anyio.Lock(fast_acquire=True)  # held while a new model is made of the present one

    @rc.service
    async def start(self, params: Tensors) -> None:
        if self.state.params is None:
            self.state.params = params

    @rc.service
    async def overwrite(self, params: Tensors) -> None:
        """Replace the node's model with the one that its worker has downloaded."""
        async with self.changing:
            self.state.params = params

    @rc.service
    async def value(self) -> Tensors:
        return self.params

    @rc.service
    async def add(self, before: Tensors, after: Tensors) -> Tensors:
        """Add the change from training, which started from the node's model `before`."""
        async with self.changing:
            self.state.params = await merging(self, before, carried, self.params, before, after)
            return self.state.params

    @rc.service(concurrent=True, allow="neighbours")
    async def exchange(self, theirs: Tensors) -> Tensors:
        async with self.changing:
            if self.averaging or self.mode == "active" or self.state.params is None:
                raise rc.Refused("averaging with another" if self.averaging else f"not answering: {self.mode}")
            if not await self.averageable({rc.caller(): theirs}, self.params, self.state.asked):
                raise rc.Refused("the model cannot be averaged")
            mine = self.params
            await self.merge(rc.caller(), theirs)
            return mine

    @rc.task
    async def average(self) -> bool:
        """Average with a neighbour that is free; return whether there was one."""
        for attempt in range(self.tries if self.mode != "passive" else 0):
            if not self.neighbours.others:
                break
            self.state.asked += 1
            began_s = anyio.current_time()
            if await self.averaged_with(self.neighbours.choice(self.state.asked)):
                self.state.averaged += 1
                return True
            longest_s = (attempt + 1) * (anyio.current_time() - began_s)
            await anyio.sleep(longest_s * self.rng("pause", self.state.asked).uniform(0, 2))
        return False

    async def averaged_with(self, neighbour: ExchangeAggregator) -> bool:
        self.averaging = True
        try:
            asked = present_among(self.neighbours, [neighbour.id])
            theirs = await self.call_peers(
                asked, self.state.asked, ExchangeAggregator.exchange, self.params, wait_for_transfers=True
            )
            if not theirs:
                return False
            async with self.changing:
                if not await self.averageable(theirs, self.params, self.state.asked):
                    return False
                await self.merge(neighbour.id, theirs[neighbour.id])
                return True
        finally:
            self.averaging = False

    async def merge(self, other: rc.RoleId, theirs: Tensors) -> None:
        """Average the node's model with another node's, which does the same; both results are bitwise identical."""
        self.state.params = await merging(self, theirs, Tensors.mean, [self.params, theirs])

    @property
    def params(self) -> Tensors:
        """The node's model, available once its worker has started."""
        if self.state.params is None:
            raise rc.errors.LifecycleError(f"{self.id} has no model yet. Call `start` with one first.")
        return self.state.params


class ADPSGDWorker(RejoiningReplica):
    """Computes steps while its aggregator, which holds the model, averages; the steps apply when both have finished.

    It averages once more after the last step, so that its final model reflects more than its own last step.
    """

    lockstep = False
    aggregator: ExchangeAggregator = rc.one()
    latest: Tensors | None = None  # as the aggregator held it last

    @property
    def tested_params(self) -> Tensors | None:
        """The model that the logged scores refer to; the aggregator's may have been averaged again since."""
        return self.latest

    @property
    def current_params(self) -> Tensors:
        return self.model.parameters() if self.latest is None else self.latest

    def describe_model(self) -> CommonModel:
        return msgspec.structs.replace(super().describe_model(), params=self.latest)  # None just after a restart

    async def adopt_model(self, found: CommonModel) -> None:
        await super().adopt_model(msgspec.structs.replace(found, params=None))  # the aggregator holds the model
        self.latest = found.params
        await self.aggregator.overwrite(self.current_params)

    async def main(self) -> None:
        await self.aggregator.start(self.model.parameters())
        while self.state.round < self.rounds:
            await self.safe_point()
            await self.rejoin_peers()
            if self.state.round < self.state.downloaded_round:
                await self.skip_round()
                continue
            params = await self.aggregator.value()
            averaging = await self.aggregator.average.start()
            trained = await self.run_local_steps(params, self.state.round)
            await averaging
            self.state.round += 1
            self.latest = await self.aggregator.add(params, trained)
            await self.report_round(self.state.round, self.latest)
        await self.aggregator.average()
        self.latest = await self.aggregator.value()

    async def teardown(self) -> None:
        if self.latest is not None:
            self.model.load(self.personal(self.latest))


def app(
    model: AnyModel,
    data: AnyData,
    *,
    topology: str = "regular(4)",
    bipartite: bool = False,
    tries: int = 4,
    deadline_s: float | None = 5.0,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model: as for `fedavg.app`; it must compute gradients (`rolecall.learn.Differentiable`).
        data: one dataset per node; or a single dataset, or its name.
        topology: the graph of the nodes; see `rolecall.app.topologies`. A `complete` graph includes late joiners.
        bipartite: nodes are alternately active and passive, as in the paper; edges should connect the two kinds.
        tries: how many neighbours are tried in turn when some refuse.
        deadline_s: how long an exchange waits for a neighbour, which replies immediately unless overloaded or lost.
        common: see `base.peers.peer.Common`. A round is `local_steps` steps on each node.
    """
    mode = {"mode": {"$cycle": ["active", "passive"]}} if bipartite else {}
    parameters = BuilderParameters("adpsgd", rounds=200, lr=0.3)
    exchanging = parameters.refer(tries=tries, deadline_s=deadline_s) | mode
    return peers_app(
        "adpsgd",
        ADPSGDWorker,
        model,
        data,
        common,
        beside={"aggregator": rc.RoleSpec(ExchangeAggregator, exchanging)},
        related={"aggregator": {"neighbours": neighbours(topology, "node*/aggregator", parameters)}},
        parameters=parameters,
    )
