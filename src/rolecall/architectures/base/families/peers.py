"""The family of architectures without a server."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

from msgspec import UNSET

import rolecall as rc
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.architecture import ROLE_KINDS, Architecture, Build, role_class
from rolecall.architectures.base.building.parameters import BuilderParameters, explain_lost_optimizer
from rolecall.architectures.base.building.useless_options import warn_of_no_effect
from rolecall.architectures.base.families.common import CommonSettings, finish, with_early_stopping
from rolecall.architectures.base.families.elements import (
    AnyData,
    AnyModel,
    WorkloadElements,
    may_hold_out,
    prepare_workload,
)
from rolecall.architectures.base.peers.peer import Peer
from rolecall.architectures.base.peers.replicas import LocalTraining, Replica, check_local_training
from rolecall.architectures.base.stoppers import PeerEarlyStopper
from rolecall.architectures.base.training.testers import HeldOutTester, Tester
from rolecall.core.declarations import declarations
from rolecall.core.notices import warn_unless_compared
from rolecall.core.options import REQUIRED, Configurable, constructor_options, with_default

logger = logging.getLogger("rolecall.architectures")

Related: TypeAlias = Mapping[str, Mapping[str, rc.Topology | str]]
_SPARSE_GRAPHS = ("ring", "line", "grid", "regular", "small-world", "random")
_OF_WORKERS = ("rounds", "lr", "local_steps", "batch_size", "test_every")


def neighbours(topology: str, of: str, parameters: BuilderParameters | None = None) -> rc.Topology | str:
    """Return the relationship of a role to its neighbours; everybody is a pattern, so that who joins is in it."""
    if topology == "complete":
        return of
    return rc.Topology(parameters.refer(topology=topology)["topology"] if parameters else topology, of=of)


class PeerSettings(Configurable):
    """The keywords of every builder without a server that are not options of a role."""

    nodes: int | Sequence[str] | None = options.NODES
    test_every: int = with_default(options.TEST_EVERY, 10)


class TrainingSettings(Configurable):
    """The keywords that become a worker's element `local_training`."""

    epochs: int | None = with_default(options.EPOCHS, None, "passes over the data in a round, instead of `local_steps`")
    keep_optimizer: bool = with_default(options.KEEP_OPTIMIZER, True)


def _find_peer_replicas(related: Related, parameters: BuilderParameters) -> rc.Topology | str:
    """Return the workers to catch up from: the neighbours if the nodes form a graph of a known kind, or else all."""
    for target in (target for targets in related.values() for target in targets.values()):
        if not isinstance(target, rc.Topology):
            continue
        graph = parameters.values.get("topology", target.topology)
        if isinstance(graph, str) and graph.partition("(")[0] in _SPARSE_GRAPHS and "$" not in graph:
            return rc.Topology(target.topology, of="node*/worker")  # a reference, which `--set` changes
    return "node*/worker"


def fill_defaults(build: Build, **defaults: Any) -> None:
    """Give keywords that are None the defaults that they have with the other options of the call."""
    for name, default in defaults.items():
        if build[name] is None:
            build.given.pop(name, None)
            build.defaults[name] = default


def prepare_peers(build: Build) -> WorkloadElements:
    """Return the workload of a call. The defaults of a user's worker count, unless the architecture has its own."""
    for name, own in constructor_options(build.role_class("trainer")).items():
        if name in _OF_WORKERS and name in build.defaults.keys() - build.architecture.defaults.keys():
            build.defaults[name] = build.defaults[name] if own.default is REQUIRED else own.default
    return prepare_workload(build, has_server=False)


def connect_peers(
    build: Build,
    related: Related,
    elements: Mapping[str, rc.ElementSpec] | None = None,
    beside: Mapping[str, rc.RoleSpec] | None = None,
    *,
    extensions: Sequence[type[rc.Role]] = (),
    workload: WorkloadElements | None = None,
    without: Collection[str] = (),
    **worker_options: Any,
) -> rc.App:
    """Return an application of identical nodes, `node1` and so on, each with a role `worker`, for `finish_peers`.

    Args:
        related: the relationships of each node's roles, by role.
        elements: additional elements of the workers.
        beside: additional roles on every node.
        extensions: additional extensions of the workers.
        workload: the result of `prepare_peers`, if the caller has needed it already.
        without: keywords that are not routed to the workers.
    """
    workload = workload or prepare_peers(build)
    elements = {**workload.of_trainer, **workload.of_tester, **(elements or {})}
    if TrainingSettings in build.architecture.settings:
        check_local_training(build.name, LocalTraining(build.get("epochs")), build.get("local_steps") or 1)
        if build.given.get("keep_optimizer") and (why := explain_lost_optimizer(build.model)):
            warn_of_no_effect(build.name, "keep_optimizer=True", why, "Remove it")  # released programs may give it
        taken = (name for name in ("epochs", "keep_optimizer") if name in build.defaults)
        elements["local_training"] = rc.ElementSpec(LocalTraining, options=build.refer(*taken))
    testers: list[type[rc.Role]] = [Tester] if workload.test else []
    if may_hold_out(workload.data):
        testers.append(HeldOutTester)
    if not testers and build["trainer"] is None:  # a user's worker may test by itself
        text = "%s: no model will be tested. Give test=, or a (train, test) pair for each node"
        warn_unless_compared(logger, text, build.name)
    working = build.role("trainer", elements, [*testers, *extensions], without=without, **worker_options)
    relationships = {f"node*/{role}": dict(targets) for role, targets in related.items()}
    declared = declarations(build.role_class("trainer")).relationships.get("peer_replicas")
    if declared is not None and declared.name == "peer_replicas":
        replicas = _find_peer_replicas(related, build.parameters)
        relationships.setdefault("node*/worker", {}).setdefault("peer_replicas", replicas)
    if build["early_stopping"] is not None:
        working = with_early_stopping(build, working, PeerEarlyStopper)
        relationships.setdefault("node*/worker", {})["stopping_peers"] = "node*/worker"
    nodes = f"node[1-{workload.clients}]"
    roles = {nodes: {"worker": working, **(beside or {})}}
    return rc.App(name=build.name, nodes={nodes: rc.NodeSpec()}, roles=roles, relationships=relationships)


def finish_peers(build: Build, app: rc.App) -> rc.App:
    """Return the result of `connect_peers`, to which other nodes may have been added, with the common keywords."""
    return finish(build, app, **{kind: f"node*/{kind}" for kind in ROLE_KINDS} | {"trainer": "node*/worker"})


def assemble_peers(build: Build, *args: Any, **kwargs: Any) -> rc.App:
    """Return the finished application of identical nodes; the arguments are those of `connect_peers`."""
    return finish_peers(build, connect_peers(build, *args, **kwargs))


PEERS = Architecture(
    "peers",
    partial(assemble_peers, related={}),
    {"trainer": Peer},
    settings=(CommonSettings, PeerSettings),
    refuses={
        **dict.fromkeys(("secure", "privacy"), "its exchange has no privacy analysis. Use fedavg"),
        "fraction": "it has no server that selects nodes, so all of them train. Use fedavg",
        "download": "it has no server to download from. Compress what the nodes send with upload=",
        "optimizer": "it has no server that takes steps. Set the nodes' own: TorchModel(Net, optimizer='adamw')",
    },
)


def peers_app(
    name: str,
    worker: type[Replica],
    model: AnyModel,
    data: AnyData,
    common: Mapping[str, Any],
    *,
    options: Mapping[str, Any] | None = None,
    elements: Mapping[str, rc.ElementSpec] | None = None,
    beside: Mapping[str, rc.RoleSpec] | None = None,
    related: Related,
    parameters: BuilderParameters | None = None,
    unused: Collection[str] = (),
) -> rc.App:
    """Build an application of identical nodes, `node1` and so on, each with a role `worker`.

    Args:
        options: additional options of the workers.
        elements: additional elements of the workers.
        beside: additional roles on every node.
        related: the relationships of each node's roles, by role.
        parameters: the parameters that the builder has collected, with its defaults.
        unused: options of `Replica` that this kind of worker does not use.
    """
    collected = parameters or BuilderParameters(name)
    given = {key: value for key, value in common.items() if key not in unused}
    # An option that the worker does not name may still suit `trainer=`, and `options` overrides `common`.
    named = constructor_options(worker).keys() - (options or {}).keys()
    passed = [key for key in _OF_WORKERS if key in given and key not in named]
    options = {**collected.refer(**{key: given.pop(key) for key in passed}), **(options or {})}

    def assemble(build: Build) -> rc.App:
        build.parameters.values |= collected.values
        return assemble_peers(build, related, elements, beside, without=unused, **options)

    roles = {kind: role_class(role) for kind, role in (beside or {}).items() if kind in ROLE_KINDS}
    roles["trainer"] = worker
    fixed = {key: UNSET for role in roles.values() for key in constructor_options(role) if key not in _OF_WORKERS}
    return PEERS.variant(name, assemble, defaults=collected.defaults, fixed=fixed, **roles).build(model, data, given)
