"""D-PSGD, decentralised parallel SGD (Lian et al. 2017, algorithm 1).

In each round, every node averages with its neighbours in a graph, all in lockstep. It uses Metropolis-Hastings weights,
`w_ij = 1 / (1 + max(m_i, m_j))`, where m is the number of neighbours, which each node sends with its model. The weights
are symmetric, so mixing preserves the mean of all models.

`Peer.main` calls `DPSGDNode.one_round`, whose steps follow it in order.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, Final, Unpack

import msgspec

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.copies import with_own_copies
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import PEERS, Related, TrainingSettings, assemble_peers, peers_app
from rolecall.architectures.base.host import merging, warn_once
from rolecall.architectures.base.peers.catching_up import CommonModel
from rolecall.architectures.base.peers.changing_graphs import (
    AnyTopology,
    ChangingGraph,
    GraphSettings,
    find_isolated,
    refer_to_graph,
)
from rolecall.architectures.base.peers.exchange import take_now
from rolecall.architectures.base.peers.peer import GraphPeer, carried
from rolecall.architectures.base.peers.replicas import PeerState
from rolecall.architectures.base.peers.sharing import (
    AnySharing,
    SharingPeer,
    SharingSettings,
    check_method,
    make_optional_sharing,
    read_sharing,
    sharing_elements,
)
from rolecall.architectures.base.privacy.building import AnySecure
from rolecall.architectures.base.privacy.secure_peers import MASKED_MESSAGES, NeighbourSum
from rolecall.architectures.base.tolerance import choose_rule, has_own_hook
from rolecall.architectures.base.training.releasing import holds_tensors
from rolecall.core import notices
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable
from rolecall.core.randomness import is_packaged
from rolecall.core.tensors import Tensors
from rolecall.learn import Rule, Update, WeightedMean
from rolecall.learn.codecs import Encoded
from rolecall.learn.merging import apply_rule, count_needed_updates
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.privacy import SecureSum, SecureSumFailed, make_secure
from rolecall.learn.privacy.names import to_text
from rolecall.learn.sharing import Full
from rolecall.learn.sharing.base import average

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


_REPLACED_HOOKS: Final = ("share", "received", "collected", "mixing_weights")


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
    neighbourhood_rule: Rule | None = rc.element(optional=True)
    models = rc.Inbox(SharedModel, key=lambda shared: shared.round)
    transform_stages: ClassVar[tuple[str, ...]] = ("on_client", "on_server", "on_result")
    state = rc.State(DPSGDState)
    _awaited: tuple[rc.RoleId, ...] = ()
    _heard: tuple[rc.RoleId, ...] | None = None
    _late: tuple[rc.RoleId, ...] = ()
    """Those who missed an earlier mixing of this round, whose messages must not count for a further one."""
    _arrivals: list[Callable[[], Awaitable[None]]] | None = None
    """Takes the waits of `share`, if the model is to travel while the node trains."""

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        arrivals: list[Callable[[], Awaitable[None]]] = []
        self._arrivals = None if has_own_hook(type(self), "send_messages") else arrivals
        try:
            mine = await self.share(params, round)
        finally:
            self._arrivals = None
        trained = await self.run_local_steps(params, round)
        for arrived in arrivals:
            await arrived()
        received = await self.received(round, params)
        return await merging(self, params, carried, await self.combine_models(mine, received), mine.params, trained)

    async def mix_with_neighbours(self, params: Tensors, round: int, *, name: str | None = None) -> Tensors:
        """Send a model to the neighbours and return it mixed with theirs; all must call this in the same rounds.

        Give a `name` to each further quantity that is mixed, such as a tracked gradient. A sharing method keeps a state
        for each name, which starts from zeros. The model's name is ""; give it to mix the model several times.
        """
        self._shared_name = name
        try:
            mine = await self.share(params, round)
            return await self.combine_models(mine, await self.received(round, params))
        finally:
            self._shared_name = None

    async def share(self, params: Tensors, round: int) -> SharedModel:
        """Send a model to the current neighbours, and return it with their number."""
        is_further = round == self._sent_round and self._heard is not None
        self._late = (*self._late, *{*self._awaited}.difference(self._heard or ())) if is_further else ()
        self._has_merged, self._heard = False, None
        self._note_sharing(is_first=not is_further)
        encoded = await self.encode_model(params, round)
        neighbours = await self.neighbours_in(round)
        mine = SharedModel(round, params, len(neighbours))
        sent = mine if encoded is None else EncodedSharedModel(round, NO_TENSORS, mine.degree, encoded)
        if self._arrivals is None:
            await self.send_messages(DPSGDNode.models, [(neighbours, sent)], round)
        else:
            self._arrivals.append(self._start_sending(DPSGDNode.models, [(neighbours, sent)], round))
        return mine

    async def received(self, round: int, like: Tensors) -> Mapping[rc.RoleId, SharedModel]:
        """Wait for the current neighbours' models of a round, and return those that can be averaged with `like`."""
        found = {who: model for who, model in (await self.collected(round)).items() if who not in self._late}
        valid = await self._read_models(found, like, round)
        if type(self.sharing_method) is Full:
            return {who: SharedModel(round, valid[who], found[who].degree) for who in valid}
        if self.has_sharing_method:
            return {who: _DecodedModel(round, NO_TENSORS, found[who].degree, valid[who]) for who in valid}
        return {who: found[who] for who in valid}

    async def collected(self, round: int) -> Mapping[rc.RoleId, SharedModel]:
        """Return the models of a round; at the deadline, those that have arrived."""
        sources = await self.sources_in(round)
        self._awaited = sources.ids
        found = await self.collect_messages(self.models, round, sources, poll=partial(self.there, round))
        self._heard = (*(self._heard or ()), *found)
        return found

    async def combine_models(self, mine: SharedModel, received: Mapping[rc.RoleId, SharedModel]) -> Tensors:
        """Return the weighted mean of what `share` and `received` returned, or what the rule makes of it."""
        own, rule = mine.params, self.neighbourhood_rule
        models = {who: getattr(other, "decoded", other.params) for who, other in received.items()}
        if rule is not None:
            return await self._apply_rule(rule, own, models, mine.round)
        weights = self.mixing_weights(mine.degree, {who: other.degree for who, other in received.items()})
        total = float(sum(weights))
        shares = [float(each) / (1 if round(total, 9) in (0, 1) else total) for each in weights]
        return await self._merge_read_models(own, models, shares[1:], partial(_weighted_mean, own, weights))

    def mixing_weights(self, degree: int, degrees: Mapping[rc.RoleId, int]) -> list[float]:
        """Return the node's own weight and that of each sender, given their degrees; only the ratios count."""
        return metropolis_hastings(degree, list(degrees.values()))

    async def finish_round(self, params: Tensors) -> None:
        if self._sent_round == self.state.round:
            self._require_merged(self.neighbourhood_rule)
        await super().finish_round(params)

    def check_sharing_method(self) -> None:
        _check_rule(self.neighbourhood_rule)
        if self.neighbourhood_rule is not None and has_own_hook(type(self), "mixing_weights"):
            notices.warn_once(f"{self._class_name}: `mixing_weights` has no effect on a rule. Remove one of them.")
        if type(self.sharing_method) is not Full:
            self._warn_of_empty_models("received")
        is_static = not isinstance(self.changing_graph, ChangingGraph)
        self.require_sharing(static_graph=is_static, lockstep=True, reliable=self.deadline_s is None)

    async def there(self, round: int, source: rc.RoleId) -> SharedModel | None:
        """Take a neighbour's model of a round from the inbox, or return None if it has not arrived."""
        return await take_now(self.models, round, source)

    async def _apply_rule(self, rule: Rule, own: Tensors, models: Mapping[rc.RoleId, Tensors], round: int) -> Tensors:
        if self.has_sharing_method:  # the state of a codec advances, although the rule merges
            await merging(self, own, self._merge_shared, own, (), dict[rc.RoleId, Any]())
        if (needed := count_needed_updates(rule) - 1) > len(models):
            why = f"{type(rule).__name__} needs the models of {needed} neighbours, and it has {len(models)}"
            self._report_unmixed(round, "rule", f"{why}; give it more neighbours")
            return await self._merge_received(own, {}, lambda _: own, self.state.round)
        expected = max(len(models), len(self._awaited)) + self._count_absent(round, {*self._awaited, *models})
        rule = choose_rule(self, rule, 1 + len(models), 1 + expected)

        def merge(found: Mapping[rc.RoleId, Tensors]) -> Tensors:
            updates = [Update(own.replace(model), 1, None) for model in (own, *found.values())]
            return apply_rule(rule, updates).of_spec(own.spec, f"{self.id}: the result of its rule")

        return await self._merge_received(own, models, merge, self.state.round)

    def _report_unmixed(self, round: int, kind: str, why: object) -> None:
        self.log(round=round + 1, unmixed=True)
        warn_once(self, kind, "does not mix in round %d: %s", round + 1, why)


class AdaptThenCombine(DPSGDNode):
    """Mixes the models after the local steps of a round: `x_i <- sum_j w_ij (x_j - lr * g_j(x_j))`."""

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        return await self.mix_with_neighbours(await self.run_local_steps(params, round), round)


class _PlainInbox(rc.Inbox[SharedModel]):
    """The inbox of models that are not masked, which a node must not read under secure aggregation."""

    def __get__(self, obj: Any, owner: type[Any]) -> Any:
        if obj is not None and obj.secure is not None:
            raise _make_leak_error(obj.id, "reads the inbox `models`")
        return super().__get__(obj, owner)


class SecureMixing(rc.Extension, DPSGDNode):
    """Extends a node: it learns only the weighted mean of its neighbours' models, which stands in for each of them.

    A message of the exchange, or a reply to a peer that catches up, raises `ConfigError` if it holds a plain model.
    """

    secure: SecureSum | None = rc.element(optional=True)
    models = _PlainInbox(SharedModel, key=lambda shared: shared.round)
    _sum: NeighbourSum

    async def setup(self) -> None:
        if self.secure is not None:
            self._check_parts(secure=self.secure)
            _check_secure(self.secure)
            classes = type(self).__mro__
            _require_kept(classes[: classes.index(SecureMixing)], "provide_model")
            _require_kept(classes[classes.index(SecureMixing) :], *_REPLACED_HOOKS)

    async def share(self, params: Tensors, round: int) -> SharedModel:
        if self.secure is None:
            return await super().share(params, round)
        self._has_merged = False
        return SharedModel(round, params, await self.send_masked(self.secure, params, round))

    async def received(self, round: int, like: Tensors) -> Mapping[rc.RoleId, SharedModel]:
        if self.secure is None:
            return await super().received(round, like)
        mean, degrees = await self.receive_mean(self.secure, like, round)
        return {who: SharedModel(round, mean, degree) for who, degree in degrees.items()}

    async def send_masked(self, secure: SecureSum, params: Tensors, round: int) -> int:
        """Agree on masks and send the masked model to each neighbour; return the number of neighbours."""
        self._sum = NeighbourSum(self, secure, round)
        return await self._sum.send_masked(params)

    async def receive_mean(
        self, secure: SecureSum, like: Tensors, round: int
    ) -> tuple[Tensors, Mapping[rc.RoleId, int]]:
        """Return the neighbours' weighted mean and their degrees; no degrees if the secure sum has failed."""
        try:
            return await self._sum.receive_mean(like), self._sum.degrees
        except SecureSumFailed as error:
            self._report_unmixed(round, "isolated" if len(self._sum.degrees) < 2 else "unmixed", error)
            return like, {}

    async def combine_models(self, mine: SharedModel, received: Mapping[rc.RoleId, SharedModel]) -> Tensors:
        if self.secure is not None:
            degrees = {who: other.degree for who, other in received.items()}
            if self.mixing_weights(mine.degree, degrees) != metropolis_hastings(mine.degree, list(degrees.values())):
                problem = f"{self.id} has weights of its own, but its neighbours mask with Metropolis-Hastings weights"
                raise ConfigError("secure", problem, hint="Keep `mixing_weights`, or remove secure=")
        return await super().combine_models(mine, received)

    async def finish_round(self, params: Tensors) -> None:
        if self.secure is not None and len(super().models):
            raise _make_leak_error(self.id, "has received a plain model")
        await super().finish_round(params)

    def describe_model(self) -> CommonModel:
        # A neighbour that returns must not see this model either. It continues from its own.
        described = super().describe_model()
        return described if self.secure is None else msgspec.structs.replace(described, params=None)

    @rc.service(concurrent=True, allow="peer_replicas")
    async def provide_model(self) -> CommonModel:
        """Return the round and the shared state; under secure aggregation, without the model."""
        described = await super().provide_model()
        self._check_sent(described)
        return described

    def _check_sent(self, message: object) -> None:
        if self.secure is not None and holds_tensors(message, self.params.size, MASKED_MESSAGES):
            raise _make_leak_error(self.id, "would send tensors that are not masked")


def _check_rule(rule: Rule | None) -> None:
    if isinstance(rule, WeightedMean) and rule.weighting != "equal":
        problem = f"peers send only their models, so a mean cannot have weights by {rule.weighting}"
        raise ConfigError("rule", problem, hint='Give WeightedMean("equal"), or remove rule=')


def _check_secure(secure: SecureSum) -> None:
    if secure != type(secure)(bits=secure.bits, step=secure.step):
        problem = "corrupt, dropouts, neighbours and threshold have no effect between neighbours"
        raise ConfigError("secure", problem, hint="Give only `bits` and `step`")


def _make_leak_error(who: rc.RoleId, problem: str) -> ConfigError:
    return ConfigError("secure", f"{who} {problem}", hint="Send models only with `share`, or remove secure=")


def _require_kept(classes: Sequence[type], *hooks: str) -> None:
    for class_, name in ((each, name) for each in classes for name in hooks if name in vars(each)):
        if not is_packaged(class_):
            problem = f"{class_.__name__} overrides `{name}`, which secure aggregation replaces"
            raise ConfigError("secure", problem, hint=f"Keep `{name}`, or remove secure=")


def mixed(mine: SharedModel, received: Mapping[rc.RoleId, SharedModel]) -> Tensors:
    """Return the mean of a node's model and those it received, with Metropolis-Hastings weights."""
    weights = metropolis_hastings(mine.degree, [other.degree for other in received.values()])
    return _weighted_mean(mine.params, weights, {who: other.params for who, other in received.items()})


def _weighted_mean(own: Tensors, weights: list[float], others: Mapping[rc.RoleId, Tensors]) -> Tensors:
    if weights[0] < 0 < (total := sum(weights)):
        shares = {str(who): weight / total for who, weight in zip(others, weights[1:], strict=True)}
        return average(own, {str(who): model for who, model in others.items()}, shares)
    return Tensors.mean([own, *others.values()], weights, dtype="float32")


def stepped(mine: SharedModel, received: Mapping[rc.RoleId, SharedModel], trained: Tensors) -> Tensors:
    """Return the mixed model plus the change from the node's local steps in this round."""
    return carried(mixed(mine, received), mine.params, trained)


def metropolis_hastings(degree: int, degrees: Sequence[int]) -> list[float]:
    """Return a node's own weight and that of each neighbour, given their degrees."""
    if all(other == degree for other in degrees) and len(degrees) == degree:
        return [1 / (degree + 1)] * (degree + 1)  # to the bit: a mean of equal weights takes half the time
    weights = [1 / (1 + max(degree, other)) for other in degrees]
    return [max(0.0, 1 - sum(weights)), *weights]


class MixingSettings(Configurable):
    """The keywords that change how a worker combines its model with its neighbours'."""

    rule: Rule | str | None = rc.option(
        None, "replaces the weighted mean of a node's and its neighbours' models: `Median()`"
    )
    secure: AnySecure = rc.option(
        None, '`SecureSum()` or `"secagg"`: a node learns only the weighted sum of its neighbours\' models'
    )


class _Order(Configurable):
    adapt_first: bool = rc.option(False, "mix the models after the local steps of a round instead of before them")


def assemble_mixing(build: Build, related: Related | None = None, **worker_options: Any) -> rc.App:
    """Return an application whose workers mix with their neighbours in `topology`; `related` has more relationships."""
    related, elements, is_static = _add_neighbours(build["topology"], build.parameters, related or {})
    elements |= mixing_elements(build, is_static=is_static)
    extensions = [SecureMixing] if "secure" in elements else []
    app = assemble_peers(build, related, elements, extensions=extensions, **worker_options)
    hint = "Choose a denser topology, such as regular(4)"
    if make_secure(build.get("secure")) and (who := find_isolated(app, 2)):
        raise ConfigError("secure", f"{who} has fewer than two neighbours, so their sum would hide nothing", hint=hint)
    if (rule := build.get("rule")) and (who := find_isolated(app, needed := count_needed_updates(rule) - 1)):
        raise ConfigError("rule", f"{type(rule).__name__} needs {needed} neighbours, and {who} has fewer", hint=hint)
    return app


def _add_neighbours(
    topology: AnyTopology, parameters: BuilderParameters, related: Related
) -> tuple[Related, dict[str, rc.ElementSpec], bool]:
    """Return `related` with the workers' neighbours, the elements of the graph, and whether that is static."""
    graph = refer_to_graph(topology, "worker", parameters)
    worker = {**related.get("worker", {}), "neighbours": graph.relationship}
    return {**related, "worker": worker}, graph.elements, not graph.changes


def mixing_elements(build: Build, *, is_static: bool) -> dict[str, rc.ElementSpec]:
    """Return the elements for `sharing`, `rule` and `secure` of a worker that mixes in lockstep."""
    elements = sharing_elements(build, static_graph=is_static, lockstep=True, reliable=build["deadline_s"] is None)
    if (rule := build.get("rule")) is not None:
        _check_rule(rule)
        elements["neighbourhood_rule"] = with_own_copies(rc.ElementSpec(value=rule))
    if build.get("secure") is not None:
        if (secure := make_secure(build["secure"])) is not None:
            _check_secure(secure)
            if not issubclass(worker := build.role_class("trainer"), DPSGDNode):
                problem = f"{worker.__name__} lacks `share`, which secure aggregation replaces"
                raise ConfigError("secure", problem, hint="Derive the trainer from DPSGDNode")
            _require_kept(worker.__mro__, *_REPLACED_HOOKS)
        given = build.parameters.refer(secure=to_text(secure))["secure"]
        elements["secure"] = rc.ElementSpec(factory=make_secure, options={"given": given})
    return elements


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
    settings=[TrainingSettings, GraphSettings, SharingSettings, MixingSettings],
    defaults={"rounds": 100, "lr": 0.3},
)
"""What the architectures that mix with their neighbours in lockstep have in common."""
DPSGD = MIXING.variant("dpsgd", _assemble, settings=[_Order], refuses={"secure": None})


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
    related: Related | None = None,
) -> rc.App:
    """Build an application whose workers mix with their neighbours; the other arguments are those of `peers_app`.

    With `topology=None`, the caller configures the workers' relationship `neighbours`, which must be a fixed graph.
    """
    related, graph, is_static = related or {}, dict[str, rc.ElementSpec](), True
    if topology is not None:
        related, graph, is_static = _add_neighbours(topology, parameters, related)
    guarantees = {"static_graph": is_static, "lockstep": True, "reliable": deadline_s is None}
    check_method(read_sharing(sharing), parameters.builder, **guarantees)
    given = parameters.refer(sharing=sharing)["sharing"]
    method = rc.ElementSpec(factory=make_optional_sharing, options={"given": given})
    elements = {**(elements or {}), **graph, "sharing_method": method}
    options = parameters.refer(deadline_s=deadline_s) | dict(options or {})
    more: dict[str, Any] = {"options": options, "elements": elements, "beside": beside, "parameters": parameters}
    return peers_app(parameters.builder, worker, model, data, common, related=related, **more)
