"""Gossip learning (Hegedus, Danner, Jelasity 2019): no server, no rounds in common, and nobody waits for anybody.

Every node has a model and its age, the number of updates it has seen. Again and again it trains its model, pushes it to
a neighbour, and merges what neighbours have pushed to it, each weighted by its age:
`w <- (t w + sum_r t_r w_r) / (t + sum_r t_r)`, `t <- max(t, t_r)`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Unpack

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.options import BuilderParameters, check_ranges
from rolecall.architectures.base.peers import Common, Peer, PeerState, neighbours, peers_app
from rolecall.architectures.base.tolerance import Tolerant, merging
from rolecall.architectures.base.workloads import AnyData, AnyModel
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, LearningRate

__all__ = ("AgedModel", "GossipNode", "GossipState", "PushAggregator", "app", "merged")


class AgedModel(msgspec.Struct, frozen=True):
    """A model, and how many updates it has seen."""

    params: Tensors
    age: int


class PushAggregator(Tolerant):
    """Pushes a node's models to `fanout` neighbours at a time, and keeps what they push until it is fetched.

    Kept is the newest model of each, so that a slow node holds at most one for every neighbour.

    A push goes on without a neighbour that fails, or does not answer within `deadline_s`.
    """

    on_failure = "continue"
    neighbours: rc.Group[PushAggregator] = rc.many()

    def __init__(self, fanout: int = 1, deadline_s: float | None = 5.0) -> None:
        check_ranges(self, fanout=fanout, deadline_s=deadline_s)
        self.fanout, self.deadline_s = fanout, deadline_s
        self.kept = dict[rc.RoleId, AgedModel]()

    def snapshot(self) -> dict[rc.RoleId, AgedModel]:
        return dict(self.kept)

    def restore(self, snapshot: dict[rc.RoleId, AgedModel]) -> None:
        self.kept = snapshot

    @rc.service
    async def push(self, model: AgedModel, step: int) -> None:
        group = self.neighbours.others
        ranks = self.rng("push", step).permutation(len(group))[: self.fanout]
        some = group.only(group.ids[int(r)] for r in ranks).within(quorum=0, deadline_s=self.deadline_s, late="ignore")
        self.leave_out((await some.call(PushAggregator.accept, model)).failures, step + 1)

    @rc.service(allow="neighbours")
    async def accept(self, model: AgedModel) -> None:
        self.kept[rc.caller()] = model

    @rc.service
    async def fetch(self) -> dict[rc.RoleId, AgedModel]:
        kept, self.kept = self.kept, {}
        return kept


class GossipState(PeerState):
    """The rounds done, the node's model, and its age."""

    age: int = 0


class GossipNode(Peer):
    """Trains, pushes, merges; `period_s` is the least time between two of its pushes."""

    lockstep = False
    aggregator: PushAggregator = rc.one()
    state = rc.State(GossipState)

    def __init__(
        self,
        rounds: int = 100,
        local_steps: int = 1,
        batch_size: int = DEFAULT_BATCH_SIZE,
        lr: LearningRate = 0.1,
        test_every: int = 10,
        period_s: float = 0.0,
    ) -> None:
        super().__init__(rounds, local_steps, batch_size, lr, test_every)
        check_ranges(self, period_s=period_s)
        self.period_s = period_s

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        due_s = anyio.current_time() + self.period_s
        params = await self.run_local_steps(params, round)
        self.state.age += self.local_steps
        await self.aggregator.push(AgedModel(params, self.state.age), round)
        await anyio.sleep_until(due_s)
        return await self.merge(params, await self.aggregator.fetch())

    async def merge(self, params: Tensors, received: Mapping[rc.RoleId, AgedModel]) -> Tensors:
        """Return the node's model merged with those it received, and take over the greatest of their ages."""
        good = await self.averageable({who: m.params for who, m in received.items()}, params, self.state.round + 1)
        result = await merging(self, params, merged, AgedModel(params, self.state.age), [received[who] for who in good])
        self.state.age = result.age
        return result.params


def merged(mine: AgedModel, received: Sequence[AgedModel]) -> AgedModel:
    """Return the mean of models, each weighted by its age, so that one that has seen nothing counts for nothing."""
    models = [mine, *(other for other in received if other.age > 0)]
    params = Tensors.mean([m.params for m in models], [m.age for m in models]) if len(models) > 1 else mine.params
    return AgedModel(params, max(m.age for m in models))


def app(
    model: AnyModel,
    data: AnyData,
    *,
    topology: str = "regular(4)",
    fanout: int = 1,
    period_s: float = 0.0,
    deadline_s: float | None = 5.0,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model: as for `fedavg.app`; it must give gradients (`rolecall.learn.Differentiable`).
        data: a data set for each node; or one, or the name of one.
        topology: the graph of the nodes; see `rolecall.app.topologies`. In a `complete` one, who joins later is in.
        fanout: to how many neighbours a model is pushed.
        period_s: the least time between two pushes of a node.
        deadline_s: how long a push waits for a neighbour, which takes a model at once unless it is overloaded or lost.
        common: see `rolecall.architectures.base.peers.Common`.
    """
    parameters = BuilderParameters("gossip", rounds=150, lr=0.3)
    return peers_app(
        "gossip",
        GossipNode,
        model,
        data,
        common,
        options=parameters.refer(period_s=period_s),
        beside={"aggregator": rc.RoleSpec(PushAggregator, parameters.refer(fanout=fanout, deadline_s=deadline_s))},
        related={"aggregator": {"neighbours": neighbours(topology, "node*/aggregator", parameters)}},
        parameters=parameters,
    )
