"""D-PSGD, decentralised parallel SGD (Lian et al. 2017, algorithm 1).

In each round, every node averages with its neighbours in a graph, all in lockstep. It uses Metropolis-Hastings weights,
`w_ij = 1 / (1 + max(m_i, m_j))`, where m is the number of neighbours, which each node sends with its model. The weights
are symmetric, so mixing preserves the mean of all models.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Unpack, cast

import msgspec

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import PEERS, Related, TrainingSettings, assemble_peers, peers_app
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.changing_graphs import AnyTopology, ChangingGraph, GraphSettings, refer_to_graph
from rolecall.architectures.base.peers.exchange import take_now
from rolecall.architectures.base.peers.graphs import GraphPeer
from rolecall.architectures.base.peers.peer import carried
from rolecall.architectures.base.peers.replicas import PeerState
from rolecall.architectures.base.peers.sharing import (
    AnySharing,
    SharingPeer,
    SharingSettings,
    read_sharing,
    refer_to_sharing,
    sharing_elements,
)
from rolecall.architectures.base.privacy.building import AnySecure
from rolecall.architectures.base.privacy.secure_peers import NeighbourSummation, check_mixing, require_two_neighbours
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs import Encoded
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.privacy import make_secure
from rolecall.learn.privacy.names import to_text

__all__ = (
    "AdaptThenCombine",
    "DPSGDNode",
    "DPSGDState",
    "EncodedSharedModel",
    "SecureMixing",
    "SharedModel",
    "app",
    "metropolis_hastings",
    "mixed",
    "mixing_app",
    "stepped",
)


class SharedModel(msgspec.Struct, frozen=True):
    """A node's model before a round's mixing, and the number of neighbours it is sent to."""

    round: int
    params: Tensors
    degree: int


class EncodedSharedModel(SharedModel, frozen=True):
    """A `SharedModel` that carries the output of a sharing method instead of `params`."""

    encoded: Encoded


class _DecodedModel(SharedModel, frozen=True):
    decoded: Any


class DPSGDState(PeerState):
    """The completed rounds and the node's model; `owed` is unused, and kept so that older checkpoints load."""

    owed: dict[rc.RoleId, list[int]] = {}


class DPSGDNode(SharingPeer, GraphPeer):
    """Mixes its model with its neighbours' and takes its own step: `x_i <- sum_j w_ij x_j - lr * g_i(x_i)`.

    The gradient is computed before mixing, so computation and communication overlap. A round continues without a
    neighbour that is lost, or whose model is late or cannot be averaged. When a neighbour is lost, the weights still
    preserve the mean of the remaining nodes.
    """

    neighbours: rc.Group[DPSGDNode] = rc.many()  # pyright: ignore[reportIncompatibleVariableOverride]
    models = rc.Inbox(SharedModel, key=lambda shared: shared.round)
    state = rc.State(DPSGDState)

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        mine = await self.share(params, round)
        trained = await self.run_local_steps(params, round)
        received = await self.received(round, params)
        return await merging(self, params, carried, await self.combine_models(mine, received), mine.params, trained)

    async def mix_with_neighbours(self, params: Tensors, round: int) -> Tensors:
        """Send a model to the neighbours and return it mixed with theirs; all must call this in the same rounds."""
        mine = await self.share(params, round)
        return await self.combine_models(mine, await self.received(round, params))

    async def share(self, params: Tensors, round: int) -> SharedModel:
        """Send a model to the current neighbours, and return it with their number."""
        encoded = await self.encode_model(params, round)
        neighbours = await self.neighbours_in(round)
        mine = SharedModel(round, params, len(neighbours))
        sent = mine if encoded is None else EncodedSharedModel(round, NO_TENSORS, mine.degree, encoded)
        await self.send_messages(DPSGDNode.models, [(neighbours, sent)], round)
        return mine

    async def received(self, round: int, like: Tensors) -> Mapping[rc.RoleId, SharedModel]:
        """Wait for the current neighbours' models of a round, and return those that can be averaged with `like`."""
        found = await self.collected(round)
        if self.has_sharing_method:
            decoded = await self.decode_models(found, like, round)
            return {who: _DecodedModel(round, NO_TENSORS, found[who].degree, decoded[who]) for who in decoded}
        good = await self.averageable({who: shared.params for who, shared in found.items()}, like, round + 1)
        return {who: found[who] for who in good}

    async def collected(self, round: int) -> Mapping[rc.RoleId, SharedModel]:
        """Return the models of a round; at the deadline, those that have arrived."""
        sources = await self.sources_in(round)
        return await self.collect_messages(self.models, round, sources, poll=partial(self.there, round))

    async def combine_models(self, mine: SharedModel, received: Mapping[rc.RoleId, SharedModel]) -> Tensors:
        """Return the weighted mean of what `share` and `received` returned."""
        weights = self.mixing_weights(mine.degree, {who: other.degree for who, other in received.items()})
        if not self.has_sharing_method:
            return await merging(self, mine.params, _weighted_mean, mine, received, weights)
        decoded = {who: cast(_DecodedModel, other).decoded for who, other in received.items()}
        return await self.merge_decoded(mine.params, decoded, weights[1:])

    def mixing_weights(self, degree: int, degrees: Mapping[rc.RoleId, int]) -> list[float]:
        """Return the node's own weight and that of each sender, given their numbers of neighbours."""
        return metropolis_hastings(degree, list(degrees.values()))

    def check_sharing_method(self) -> None:
        is_static = not isinstance(self.changing_graph, ChangingGraph)
        self.require_sharing(static_graph=is_static, lockstep=True, reliable=self.deadline_s is None)

    async def there(self, round: int, source: rc.RoleId) -> SharedModel | None:
        """Take a neighbour's model of a round from the inbox, or return None if it has not arrived."""
        return await take_now(self.models, round, source)


class AdaptThenCombine(DPSGDNode):
    """Mixes the models after the local steps of a round: `x_i <- sum_j w_ij (x_j - lr * g_j(x_j))`."""

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        return await self.mix_with_neighbours(await self.run_local_steps(params, round), round)


class SecureMixing(rc.Extension, NeighbourSummation, DPSGDNode):  # pyright: ignore[reportIncompatibleVariableOverride]
    """Extends a node: it learns only the weighted mean of its neighbours' models, which stands in for each of them."""

    async def share(self, params: Tensors, round: int) -> SharedModel:
        if self.secure is None:
            return await super().share(params, round)
        return SharedModel(round, params, await self.send_masked(self.secure, params, round))

    async def received(self, round: int, like: Tensors) -> Mapping[rc.RoleId, SharedModel]:
        if self.secure is None:
            return await super().received(round, like)
        mean, degrees = await self.receive_mean(self.secure, like, round)
        return {who: SharedModel(round, mean, degree) for who, degree in degrees.items()}


def mixed(mine: SharedModel, received: Mapping[rc.RoleId, SharedModel]) -> Tensors:
    """Return the mean of a node's model and those it received, with Metropolis-Hastings weights."""
    weights = metropolis_hastings(mine.degree, [other.degree for other in received.values()])
    return _weighted_mean(mine, received, weights)


def _weighted_mean(mine: SharedModel, received: Mapping[rc.RoleId, SharedModel], weights: list[float]) -> Tensors:
    return Tensors.mean([mine.params, *(other.params for other in received.values())], weights, dtype="float32")


def stepped(mine: SharedModel, received: Mapping[rc.RoleId, SharedModel], trained: Tensors) -> Tensors:
    """Return the mixed model plus the change from the node's local steps in this round."""
    return carried(mixed(mine, received), mine.params, trained)


def metropolis_hastings(degree: int, degrees: Sequence[int]) -> list[float]:
    """Return a node's own weight and that of each neighbour, given their degrees."""
    if all(other == degree for other in degrees) and len(degrees) == degree:
        return [1 / (degree + 1)] * (degree + 1)  # to the bit: a mean of equal weights takes half the time
    weights = [1 / (1 + max(degree, other)) for other in degrees]
    return [max(0.0, 1 - sum(weights)), *weights]


class DPSGDSettings(Configurable):
    """The keywords of D-PSGD that choose its worker and its extension."""

    adapt_first: bool = rc.option(False, "mix the models after the local steps of a round instead of before them")
    secure: AnySecure = rc.option(
        None, '`SecureSum()` or `"secagg"`: a node learns only the weighted sum of its neighbours\' models'
    )


def assemble_mixing(build: Build, related: Related | None = None, **worker_options: Any) -> rc.App:
    """Return an application whose workers mix with their neighbours in `topology`; `related` has more relationships."""
    graph = refer_to_graph(build["topology"], "worker", build.parameters)
    related = dict(related or {})
    related["worker"] = {**related.get("worker", {}), "neighbours": graph.relationship}
    elements = {**graph.elements, **mixing_elements(build, is_static=not graph.changes)}
    if build.get("secure") is None:
        return assemble_peers(build, related, elements, **worker_options)
    secure, worker = make_secure(build["secure"]), build.role_class("trainer")
    for name in ("share", "received", "collected", "mixing_weights"):
        if getattr(worker, name, None) is not getattr(DPSGDNode, name):
            problem = f"{worker.__name__} lacks or overrides `{name}`, which secure aggregation replaces"
            raise ConfigError("secure", problem, hint=f"Derive the trainer from DPSGDNode, and keep `{name}`")
    check_mixing(secure, read_sharing(build))
    given = build.parameters.refer(secure=to_text(secure))["secure"]
    elements["secure"] = rc.ElementSpec(factory=make_secure, options={"given": given})
    app = assemble_peers(build, related, elements, extensions=[SecureMixing], **worker_options)
    if secure is not None:
        require_two_neighbours(app)
    return app


def mixing_elements(build: Build, *, is_static: bool) -> dict[str, rc.ElementSpec]:
    """Return the elements of a worker that mixes in lockstep, on a fixed graph or a changing one."""
    return sharing_elements(build, static_graph=is_static, lockstep=True, reliable=build["deadline_s"] is None)


def _assemble(build: Build) -> rc.App:
    if build["adapt_first"]:
        build.architecture = DPSGD.variant(build.name, trainer=AdaptThenCombine)
        if not issubclass(build.role_class("trainer"), AdaptThenCombine):
            hint = "Derive the trainer from AdaptThenCombine, or remove adapt_first"
            raise ConfigError("dpsgd", "trainer= overrides adapt_first=True", hint=hint)
    return assemble_mixing(build)


MIXING = PEERS.variant(
    "mixing",
    assemble_mixing,
    trainer=DPSGDNode,
    settings=[TrainingSettings, GraphSettings, SharingSettings],
    defaults={"rounds": 100, "lr": 0.3},
)
"""What the architectures that mix with their neighbours in lockstep have in common."""
DPSGD = MIXING.variant("dpsgd", _assemble, settings=[DPSGDSettings], refuses={"secure": None})


@DPSGD.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.DPSGD]) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model: as for `fedavg.app`; it must compute gradients (`rolecall.learn.Differentiable`).
        data: one dataset per node; or a single dataset, or its name.
    """
    return DPSGD.build(model, data, given)


def mixing_app(
    worker: type[DPSGDNode],
    model: AnyModel,
    data: AnyData,
    common: Mapping[str, Any],
    parameters: BuilderParameters,
    *,
    topology: AnyTopology | None,
    deadline_s: float | None,
    sharing: AnySharing = None,
    options: Mapping[str, Any] | None = None,
    elements: Mapping[str, rc.ElementSpec] | None = None,
    beside: Mapping[str, rc.RoleSpec] | None = None,
    related: Mapping[str, Mapping[str, rc.Topology | str]] | None = None,
) -> rc.App:
    """Build an application whose workers mix with their neighbours; the other arguments are those of `peers_app`.

    With `topology=None`, the caller configures the workers' relationship `neighbours`, which must be a fixed graph.
    """
    related = dict(related or {})
    elements = dict(elements or {})
    is_static = True
    if topology is not None:
        graph = refer_to_graph(topology, "worker", parameters)
        related["worker"] = {**related.get("worker", {}), "neighbours": graph.relationship}
        elements |= graph.elements
        is_static = not graph.changes
    is_reliable = deadline_s is None
    elements |= refer_to_sharing(sharing, parameters, static_graph=is_static, lockstep=True, reliable=is_reliable)
    return peers_app(
        parameters.builder,
        worker,
        model,
        data,
        common,
        options=parameters.refer(deadline_s=deadline_s) | dict(options or {}),
        elements=elements,
        beside=beside,
        related=related,
        parameters=parameters,
    )
