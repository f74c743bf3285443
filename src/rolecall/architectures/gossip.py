"""Gossip learning (Hegedus, Danner, Jelasity 2019): no server and no common rounds; a node waits only for its push.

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
from rolecall.architectures import keywords
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import PEERS, TrainingSettings, assemble_peers
from rolecall.architectures.base.peers.catching_up import CommonModel
from rolecall.architectures.base.peers.changing_graphs import (
    ChangingGraph,
    GraphSettings,
    present_among,
    refer_to_graph,
)
from rolecall.architectures.base.peers.exchange import PeerCaller
from rolecall.architectures.base.peers.replicas import PeerState
from rolecall.architectures.base.peers.sharing import SharingPeer, SharingSettings, sharing_elements
from rolecall.core.options import with_default
from rolecall.core.tensors import Tensors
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
    fanout: int = rc.option(1, "the number of neighbours that each model is pushed to", minimum=1)
    deadline_s: float | None = with_default(
        options.DEADLINE_S, 5.0, "how long a push waits for a neighbour, not counting the transfer of the model"
    )

    def __post_init__(self) -> None:
        super().__post_init__()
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
        some = group.only(group.ids[int(rank)] for rank in ranks).within(wait_for_transfers=True)
        await self.call_peers(some, step + 1, PushAggregator.accept, model, late="ignore")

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


class GossipNode(SharingPeer, takes="rounds local_steps batch_size lr test_every period_s"):
    """Trains, pushes and merges."""

    lockstep = False
    aggregator: PushAggregator = rc.one()
    state = rc.State(GossipState)
    transform_stages = ("on_client", "on_server", "on_result")
    period_s: float = rc.option(0.0, "the minimum time between two pushes of a node", minimum=0)

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        began_s = anyio.current_time()
        params = await self.run_local_steps(params, round)
        self.state.age += self.steps_per_round
        await self.push_model(params, round)
        await self._wait_for_pushes(began_s)
        return await self.merge(params, await self.aggregator.fetch())

    def check_sharing_method(self) -> None:
        super().check_sharing_method()
        self._warn_of_empty_models("merge")

    async def _drop_saved_messages(self) -> None:
        await self.aggregator.fetch()

    async def _wait_for_pushes(self, began_s: float) -> None:
        await anyio.sleep_until(began_s + self.period_s)

    async def finish_round(self, params: Tensors) -> None:
        if self.is_test_round(self.state.round + 1):  # a subclass may merge only in some rounds
            self._require_merged()
        await super().finish_round(params)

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
        valid = await self._read_models(received, params, self.state.round)
        models = {who: model for who, model in valid.items() if received[who].age > 0}
        mine, ages = AgedModel(params, self.state.age), [received[who].age for who in models]
        self.state.age = max([mine.age, *ages])
        total = mine.age + sum(ages)
        weights = [age / total for age in ages]
        return await self._merge_read_models(
            params, models, weights, lambda found: merged(mine, [*map(AgedModel, found.values(), ages)]).params
        )


def merged(mine: AgedModel, received: Sequence[AgedModel]) -> AgedModel:
    """Return the mean of models weighted by their ages, so that an untrained model has no weight."""
    models = [mine, *(other for other in received if other.age > 0)]
    params = Tensors.mean([m.params for m in models], [m.age for m in models]) if len(models) > 1 else mine.params
    return AgedModel(params, max(m.age for m in models))


def _assemble(build: Build) -> rc.App:
    graph = refer_to_graph(build["topology"], "aggregator", build.parameters, is_open=True, has_labels=False)
    related = {"aggregator": {"neighbours": graph.relationship}}
    return assemble_peers(
        build, related, sharing_elements(build), {"aggregator": build.role("aggregator", graph.elements)}
    )


GOSSIP = PEERS.variant(
    "gossip",
    _assemble,
    trainer=GossipNode,
    aggregator=PushAggregator,
    settings=[TrainingSettings, GraphSettings, SharingSettings],
    defaults={"rounds": 150, "lr": 0.3},
    refuses={"rule": "a node merges whichever models have arrived, often one or none, by their ages. Use dpsgd"},
)


@GOSSIP.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.Gossip]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does. A `complete` graph includes late joiners."""
    return GOSSIP.build(model, data, given)
