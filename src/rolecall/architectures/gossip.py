"""Gossip learning (Hegedus, Danner, Jelasity 2019): no server, no common rounds, and no node waits for another.

Every node has a model and its age, the number of updates it has seen. It repeatedly trains its model, pushes it to a
neighbour, and merges the models that it has received, each weighted by its age:
`w <- (t w + sum_r t_r w_r) / (t + sum_r t_r)`, `t <- max(t, t_r)`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Unpack

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.building.old_settings import Common
from rolecall.architectures.base.building.parameters import BuilderParameters, check_ranges
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import peers_app, refer_to_training
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.catching_up import CommonModel
from rolecall.architectures.base.peers.changing_graphs import AnyTopology, ChangingGraph, present_among, refer_to_graph
from rolecall.architectures.base.peers.exchange import PeerCaller
from rolecall.architectures.base.peers.replicas import PeerState
from rolecall.architectures.base.peers.sharing import AnySharing, SharingPeer, refer_to_sharing
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, LearningRate
from rolecall.learn.codecs import Encoded
from rolecall.learn.model import NO_TENSORS

__all__ = ("AgedModel", "EncodedAgedModel", "GossipNode", "GossipState", "PushAggregator", "app", "merged")


class AgedModel(msgspec.Struct, frozen=True):
    """A model, and how many updates it has seen."""

    params: Tensors
    age: int


class EncodedAgedModel(AgedModel, frozen=True):
    """An `AgedModel` that carries the output of a sharing method instead of `params`."""

    encoded: Encoded


class PushAggregator(PeerCaller):
    """Pushes a node's model to `fanout` neighbours at a time, and stores received models until they are fetched.

    Only the latest model of each neighbour is kept, which bounds the memory of a slow node. A push skips a neighbour
    that fails, or does not reply within `deadline_s` after the transfer last made progress.
    """

    on_failure = "continue"
    neighbours: rc.Group[PushAggregator] = rc.many()
    changing_graph: ChangingGraph | None = rc.element(optional=True)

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
        if self.changing_graph is not None:
            group = present_among(group, self.changing_graph.receivers_of(self, step))
        ranks = self.rng("push", step).permutation(len(group))[: self.fanout]
        some = group.only(group.ids[int(rank)] for rank in ranks)
        await self.call_peers(some, step + 1, PushAggregator.accept, model, late="ignore", wait_for_transfers=True)

    @rc.service(allow="neighbours")
    async def accept(self, model: AgedModel) -> None:
        self.kept[rc.caller()] = model

    @rc.service
    async def fetch(self) -> dict[rc.RoleId, AgedModel]:
        kept, self.kept = self.kept, {}
        return kept


class GossipState(PeerState):
    """The completed rounds, the node's model, and its age."""

    age: int = 0


class GossipNode(SharingPeer):
    """Trains, pushes and merges; `period_s` is the minimum time between two pushes."""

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
        self.state.age += self.steps_per_round
        await self.push_model(params, round)
        await anyio.sleep_until(due_s)
        return await self.merge(params, await self.aggregator.fetch())

    def describe_model(self) -> CommonModel:
        return msgspec.structs.replace(super().describe_model(), extra=self.state.age)

    async def adopt_model(self, found: CommonModel) -> None:
        await super().adopt_model(found)
        if isinstance(found.extra, int):
            self.state.age = found.extra

    async def push_model(self, params: Tensors, round: int) -> None:
        """Push a model, encoded by the sharing method if there is one, with the node's age."""
        encoded, age = await self.encode_model(params, round), self.state.age
        model = AgedModel(params, age) if encoded is None else EncodedAgedModel(NO_TENSORS, age, encoded)
        await self.aggregator.push(model, round)

    async def merge(self, params: Tensors, received: Mapping[rc.RoleId, AgedModel]) -> Tensors:
        """Return the node's model merged with those it received, and adopt the highest of their ages."""
        if self.has_sharing_method:
            aged = {who: model for who, model in received.items() if model.age > 0}
            decoded = await self.decode_models(aged, params, self.state.round)
            ages = [aged[who].age for who in decoded]
            total = self.state.age + sum(ages)
            self.state.age = max([self.state.age, *ages])
            return await self.merge_decoded(params, decoded, [age / total for age in ages])
        good = await self.averageable({who: m.params for who, m in received.items()}, params, self.state.round + 1)
        result = await merging(self, params, merged, AgedModel(params, self.state.age), [received[who] for who in good])
        self.state.age = result.age
        return result.params


def merged(mine: AgedModel, received: Sequence[AgedModel]) -> AgedModel:
    """Return the mean of models weighted by their ages, so that an untrained model has no weight."""
    models = [mine, *(other for other in received if other.age > 0)]
    params = Tensors.mean([m.params for m in models], [m.age for m in models]) if len(models) > 1 else mine.params
    return AgedModel(params, max(m.age for m in models))


def app(
    model: AnyModel,
    data: AnyData,
    *,
    topology: AnyTopology = "regular(4)",
    sharing: AnySharing = None,
    epochs: int | None = None,
    keep_optimizer: bool = True,
    fanout: int = 1,
    period_s: float = 0.0,
    deadline_s: float | None = 5.0,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model: as for `fedavg.app`; it must compute gradients (`rolecall.learn.Differentiable`).
        data: one dataset per node; or a single dataset, or its name.
        topology: the graph of the nodes; see `rolecall.app.topologies`. A `complete` graph includes late joiners.
            It may change from round to round, as in `dpsgd.app`.
        sharing: what nodes push instead of whole models, such as `"topk(0.1)"`; see `rolecall.learn.sharing`.
        epochs: train for whole epochs in each round, instead of `local_steps` batches.
        keep_optimizer: keep the optimizer's state, such as momentum, from round to round.
        fanout: the number of neighbours that each model is pushed to.
        period_s: the minimum time between two pushes of a node.
        deadline_s: how long a push waits for a neighbour, not counting the transfer of the model.
        common: see `rolecall.architectures.base.peers.peer.Common`.
    """
    parameters = BuilderParameters("gossip", rounds=150, lr=0.3)
    graph = refer_to_graph(topology, "aggregator", parameters, is_open=True, has_labels=False)
    pushing = rc.RoleSpec(PushAggregator, parameters.refer(fanout=fanout, deadline_s=deadline_s), graph.elements)
    return peers_app(
        "gossip",
        GossipNode,
        model,
        data,
        common,
        options=parameters.refer(period_s=period_s),
        elements=refer_to_sharing(sharing, parameters) | refer_to_training(epochs, keep_optimizer, common, parameters),
        beside={"aggregator": pushing},
        related={"aggregator": {"neighbours": graph.relationship}},
        parameters=parameters,
    )
