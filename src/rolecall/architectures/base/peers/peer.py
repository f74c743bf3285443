"""What the architectures without a server share: the peer, and the builder of their applications."""

from __future__ import annotations

import inspect
import logging
from abc import abstractmethod
from collections.abc import Collection, Mapping
from typing import Any, ClassVar

import rolecall as rc
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.building.workloads import (
    AnyData,
    AnyModel,
    Settings,
    check_options,
    client_data,
    count_clients,
    default_batch_size,
    may_hold_out,
    model_element,
    refer_to_partition,
    role_class,
    test_element,
    with_early_stopping,
    with_roles,
)
from rolecall.architectures.base.collectives.all_reduce import AllReduceAggregator as AllReduceAggregator
from rolecall.architectures.base.collectives.all_reduce import PartialSum as PartialSum
from rolecall.architectures.base.collectives.all_reduce import Vector as Vector
from rolecall.architectures.base.collectives.all_reduce import mean_of as mean_of
from rolecall.architectures.base.collectives.all_reduce import vector_of as vector_of
from rolecall.architectures.base.host import align_with_checkpoints
from rolecall.architectures.base.peers.catching_up import RejoiningReplica
from rolecall.architectures.base.peers.exchange import RoundExchange
from rolecall.architectures.base.peers.replicas import LocalTraining, check_local_training
from rolecall.architectures.base.peers.replicas import PeerState as PeerState
from rolecall.architectures.base.peers.replicas import Replica as Replica
from rolecall.architectures.base.peers.replicas import require_finite as require_finite
from rolecall.architectures.base.training.stoppers import PeerEarlyStopper
from rolecall.architectures.base.training.testers import HeldOutTester, Tester
from rolecall.core.annotations import signature_of
from rolecall.core.declarations import declarations
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE
from rolecall.learn.data.classes import align_data
from rolecall.learn.merging import median

logger = logging.getLogger("rolecall.architectures")


class Peer(RejoiningReplica, RoundExchange):
    """Base class of nodes without a server, which run rounds at their own pace. Subclasses implement `one_round`.

    `exchange` sends a value to other peers and waits for theirs. A peer that restarts, joins late or was cut off
    downloads the model of one of its `peer_replicas`, and continues in that peer's round.
    """

    skips_rounds: ClassVar[bool] = True
    """Delays checkpoints while a role that has returned is still behind the others."""

    async def main(self) -> None:
        while self.state.round < self.rounds:
            if self.lockstep and self.has_met_again():
                align_with_checkpoints(self, self.state.round)
            await self.safe_point()  # in skipped rounds too, because a checkpoint waits for equally many at all peers
            await self.rejoin_peers()
            if self.state.round < self.state.downloaded_round:
                await self.skip_round()
            else:
                await self.finish_round(await self.one_round(self.params, self.state.round))

    @abstractmethod
    async def one_round(self, params: Tensors, round: int) -> Tensors:
        """Return the node's next model, given its current one; rounds are counted from 0."""

    def is_out_of_step(self, who: rc.RoleId, round: int) -> bool:
        is_about_to_skip = any(finished > round + 1 for finished in self._absences.ahead.values())
        return is_about_to_skip or round < self.state.rejoined.get(who, 0)

    def has_met_again(self) -> bool:
        return bool(self.state.rejoined)

    @property
    def _next_round(self) -> int:
        return max(self.model_round, self._sent_round + 1)

    def resume_exchange(self, who: rc.RoleId, round: int) -> None:
        super().resume_exchange(who, round)
        if self._wait is not None:
            self._wait.cancel()  # it may be for a message that will not come


def carried(current: Tensors, before: Tensors, after: Tensors) -> Tensors:
    """Return a model that moved while it was trained, with what training has made of it: `current + (after - before)`.

    Running statistics stay between those of `current` and `after`: else a variance could fall below zero.
    """
    moved = current.add_difference(after, before)
    if not any(entry.part in ("statistics", "counter") for entry in current.spec):
        return moved
    return moved.replace(median([model.only("statistics", "counter") for model in (moved, current, after)]))


def neighbours(topology: str, of: str, parameters: BuilderParameters | None = None) -> rc.Topology | str:
    """Return the relationship of a role to its neighbours; everybody is a pattern, so that who joins is in it."""
    if topology == "complete":
        return of
    return rc.Topology(parameters.refer(topology=topology)["topology"] if parameters else topology, of=of)


class Common(Settings, total=False):
    """Options that all builders without a server take.

    `rounds`, `local_steps`, `batch_size`, `lr` and `test_every` are those of `Replica`. `nodes` is another name for
    `clients`.
    """

    local_steps: int
    batch_size: int
    nodes: int | None


def refer_to_training(
    epochs: int | None, keep_optimizer: bool, common: Common, parameters: BuilderParameters
) -> dict[str, rc.ElementSpec]:
    """Return the worker's element for the options `epochs` and `keep_optimizer`."""
    check_local_training(parameters.builder, LocalTraining(epochs, keep_optimizer), common.get("local_steps", 1))
    options = parameters.refer(epochs=epochs, keep_optimizer=keep_optimizer)
    return {"local_training": rc.ElementSpec(LocalTraining, options=options)}


def _find_peer_replicas(
    related: Mapping[str, Mapping[str, rc.Topology | str]], parameters: BuilderParameters
) -> rc.Topology | str:
    """Return the workers to catch up from: the neighbours if the nodes form a graph of a known kind, or else all."""
    for target in (target for targets in related.values() for target in targets.values()):
        graph = parameters.values.get("topology", target.topology) if isinstance(target, rc.Topology) else None
        if isinstance(graph, str) and graph.partition("(")[0] in _SPARSE_GRAPHS and "$" not in graph:
            return rc.Topology(graph, of="node*/worker")
    return "node*/worker"


_SPARSE_GRAPHS = ("ring", "line", "grid", "regular", "small-world", "random")
_OF_WORKERS = ("rounds", "lr", "local_steps", "batch_size", "test_every")


def peers_app(
    name: str,
    worker: type[Replica],
    model: AnyModel,
    data: AnyData,
    common: Common,
    *,
    options: Mapping[str, Any] | None = None,
    elements: Mapping[str, rc.ElementSpec] | None = None,
    beside: Mapping[str, rc.RoleSpec] | None = None,
    related: Mapping[str, Mapping[str, rc.Topology | str]],
    parameters: BuilderParameters | None = None,
    unused: Collection[str] = (),
) -> rc.App:
    """Build an application of identical nodes, `node1` and so on, each with a role `worker`; used by the builders.

    Args:
        options: additional options of the workers.
        elements: additional elements of the workers.
        beside: additional roles on every node.
        related: the relationships of each node's roles, by role.
        parameters: the parameters that the builder has collected, with its defaults.
        unused: options of `Replica` that this kind of worker does not use.
    """
    check_options(common, Common, name)
    parameters = parameters or BuilderParameters(name)
    is_personal = getattr(model, "has_personal_layers", False) is True
    data, test = align_data(data, common.get("test"), is_personal=is_personal)
    share, count = client_data(data, common.get("partition", "iid"), count_clients(common.get("nodes"), common))
    tested = test_element(data, test)
    share = refer_to_partition(share, common, parameters, tested)
    taken = signature_of(role_class(common.get("trainer") or worker)).parameters
    for key in _OF_WORKERS:
        if key in taken and taken[key].default is not inspect.Parameter.empty:
            parameters.defaults.setdefault(key, taken[key].default)
    if parameters.defaults.get("batch_size") == DEFAULT_BATCH_SIZE:
        parameters.defaults["batch_size"] = default_batch_size(share)
    names = [key for key in _OF_WORKERS if key not in unused and (key in common or key in parameters.defaults)]
    own = parameters.refer_to(common, *names)
    elements = {"model": model_element(model), "data": share, **(elements or {})}
    elements |= {"test_data": tested} if tested else {}
    extensions: list[type[rc.Role]] = [Tester] if tested else []
    if may_hold_out(share):
        extensions.append(HeldOutTester)
    if not extensions and common.get("trainer") is None:  # a user's worker may test by itself
        logger.warning("%s: no model will be tested. Give test=, or a (train, test) pair for each node", name)
    working = rc.RoleSpec(worker, {**own, **(options or {})}, elements, extensions)
    relationships = {f"node*/{role}": dict(targets) for role, targets in related.items()}
    declared = declarations(role_class(common.get("trainer") or worker)).relationships.get("peer_replicas")
    if declared is not None and declared.name == "peer_replicas":
        relationships.setdefault("node*/worker", {}).setdefault(
            "peer_replicas", _find_peer_replicas(related, parameters)
        )
    if common.get("early_stopping") is not None:
        working = with_early_stopping(working, PeerEarlyStopper, common, parameters)
        relationships.setdefault("node*/worker", {})["stopping_peers"] = "node*/worker"
    app = rc.App(
        name=name,
        parameters=parameters.values,
        nodes={f"node[1-{count}]": rc.NodeSpec()},
        roles={f"node[1-{count}]": {"worker": working, **(beside or {})}},
        relationships=relationships,
        seed=common.get("seed"),
    )
    places = {"trainer": "node*/worker", "aggregator": "node*/aggregator", "selector": "node*/selector"}
    return with_roles(app, common, defaults=parameters.defaults, **places)
