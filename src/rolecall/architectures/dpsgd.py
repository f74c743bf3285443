"""D-PSGD, decentralised parallel SGD (Lian et al. 2017, algorithm 1).

Every node averages with its neighbours in a graph in each round, all in lock-step. The weights are those of Metropolis
and Hastings, `w_ij = 1 / (1 + max(m_i, m_j))` with m the number of neighbours, which each node finds from what its
neighbours send; they are symmetric, so that mixing keeps the mean of all models.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Unpack

import msgspec

import rolecall as rc
from rolecall.architectures.base.exchange import take_now
from rolecall.architectures.base.graphs import GraphPeer
from rolecall.architectures.base.options import BuilderParameters
from rolecall.architectures.base.peers import Common, PeerState, carried, peers_app
from rolecall.architectures.base.tolerance import merging
from rolecall.architectures.base.workloads import AnyData, AnyModel, role_class
from rolecall.core.tensors import Tensors

__all__ = (
    "AdaptThenCombine",
    "DPSGDNode",
    "DPSGDState",
    "SharedModel",
    "app",
    "metropolis_hastings",
    "mixed",
    "stepped",
)


class SharedModel(msgspec.Struct, frozen=True):
    """A node's model before the mixing of a round, and the number of neighbours it goes to."""

    round: int
    params: Tensors
    degree: int


class DPSGDState(PeerState):
    """The rounds done and the node's model; `owed` is unused, and only lets older checkpoints open."""

    owed: dict[rc.RoleId, list[int]] = {}


class DPSGDNode(GraphPeer):
    """Mixes its model with its neighbours' and makes its own step: `x_i <- sum_j w_ij x_j - lr * g_i(x_i)`.

    The gradient is that of the model before mixing, so that computing and sending overlap. A round goes on without a
    neighbour that is lost, whose model is late, or whose model cannot be averaged. When a neighbour is lost, the
    weights of those left still keep their mean.
    """

    neighbours: rc.Group[DPSGDNode] = rc.many()
    models = rc.Inbox(SharedModel, key=lambda shared: shared.round)
    state = rc.State(DPSGDState)

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        mine = await self.share(params, round)
        trained = await self.run_local_steps(params, round)
        received = await self.received(round, params)
        return await merging(self, params, stepped, mine, received, trained)

    async def mix_with_neighbours(self, params: Tensors, round: int) -> Tensors:
        """Send a model to the neighbours and return it mixed with theirs; all must call this in the same rounds."""
        mine = await self.share(params, round)
        return await merging(self, params, mixed, mine, await self.received(round, params))

    async def share(self, params: Tensors, round: int) -> SharedModel:
        """Send a model to the neighbours there are now, and return what was sent."""
        neighbours = await self.neighbours_in(round)
        mine = SharedModel(round, params, len(neighbours))
        await self.send_messages(DPSGDNode.models, [(neighbours, mine)], round)
        return mine

    async def received(self, round: int, like: Tensors) -> Mapping[rc.RoleId, SharedModel]:
        """Return the models of a round that can be averaged with `like`; wait for those of all neighbours there are."""
        found = await self.collected(round)
        good = await self.averageable({who: shared.params for who, shared in found.items()}, like, round + 1)
        return {who: found[who] for who in good}

    async def collected(self, round: int) -> Mapping[rc.RoleId, SharedModel]:
        """Return the models of a round, at the deadline those that are there."""
        sources = await self.neighbours_in(round)
        return await self.collect_messages(self.models, round, sources, poll=partial(self.there, round))

    async def there(self, round: int, source: rc.RoleId) -> SharedModel | None:
        """Take the model of a round that a neighbour has sent; return None where it has not come yet."""
        return await take_now(self.models, round, source)


class AdaptThenCombine(DPSGDNode):
    """Mixes what the steps of a round made of the models: `x_i <- sum_j w_ij (x_j - lr * g_j(x_j))`."""

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        return await self.mix_with_neighbours(await self.run_local_steps(params, round), round)


def mixed(mine: SharedModel, received: Mapping[rc.RoleId, SharedModel]) -> Tensors:
    """Return the mean of a node's model and those it received, with the weights of Metropolis and Hastings."""
    others = received.values()
    weights = metropolis_hastings(mine.degree, [other.degree for other in others])
    return Tensors.mean([mine.params, *(other.params for other in others)], weights, dtype="float32")


def stepped(mine: SharedModel, received: Mapping[rc.RoleId, SharedModel], trained: Tensors) -> Tensors:
    """Return the mixed model with what the steps of the round have changed in the node's own."""
    return carried(mixed(mine, received), mine.params, trained)


def metropolis_hastings(degree: int, degrees: Sequence[int]) -> list[float]:
    """Return a node's own weight and that of each neighbour, from the numbers of neighbours of all of them."""
    if all(other == degree for other in degrees) and len(degrees) == degree:
        return [1 / (degree + 1)] * (degree + 1)  # to the bit: a mean of equal weights takes half the time
    weights = [1 / (1 + max(degree, other)) for other in degrees]
    return [max(0.0, 1 - sum(weights)), *weights]


def app(
    model: AnyModel,
    data: AnyData,
    *,
    topology: str = "regular(4)",
    adapt_first: bool = False,
    deadline_s: float | None = None,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model: as for `fedavg.app`; it must give gradients (`rolecall.learn.Differentiable`).
        data: a data set for each node; or one, or the name of one.
        topology: the graph of the nodes; see `rolecall.app.topologies`.
        adapt_first: mix what the steps of a round made of the models, not the models before them.
        deadline_s: how long a round waits for the models of neighbours, None for as long as they take.
        common: see `rolecall.architectures.base.peers.Common`.
    """
    if adapt_first and not issubclass(role_class(common.get("trainer") or AdaptThenCombine), AdaptThenCombine):
        hint = "Derive the trainer from AdaptThenCombine, or leave adapt_first out"
        raise rc.errors.ConfigError("dpsgd", "trainer= overrides adapt_first=True", hint=hint)
    parameters = BuilderParameters("dpsgd", rounds=100, lr=0.3)
    worker = AdaptThenCombine if adapt_first else DPSGDNode
    return mixing_app(worker, model, data, common, parameters, topology=topology, deadline_s=deadline_s)


def mixing_app(
    worker: type[DPSGDNode],
    model: AnyModel,
    data: AnyData,
    common: Common,
    parameters: BuilderParameters,
    *,
    topology: Any,
    deadline_s: float | None,
    sharing: Any = None,
    options: Mapping[str, Any] | None = None,
    beside: Mapping[str, rc.RoleSpec] | None = None,
    related: Mapping[str, Mapping[str, rc.Topology | str]] | None = None,
) -> rc.App:
    """Build an application whose workers mix with their neighbours; the other arguments are those of `peers_app`."""
    related = dict(related or {})
    graph = rc.Topology(**parameters.refer(topology=topology), of="node*/worker")
    related["worker"] = {**related.get("worker", {}), "neighbours": graph}
    return peers_app(
        parameters.builder,
        worker,
        model,
        data,
        common,
        options=parameters.refer(deadline_s=deadline_s) | dict(options or {}),
        beside=beside,
        related=related,
        parameters=parameters,
    )
