"""The deprecated names of earlier releases, and what each stands for today."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from rolecall.compat.members import (
    AddedService,
    Attribute,
    ChangedHook,
    Default,
    FallbackAttribute,
    Keyword,
    Member,
    Method,
    OptionalElement,
    RenamedHook,
    RenamedService,
    RolesByNode,
)

Names = dict[str, tuple[str, str]]
"""By old name: the path of the object, and the replacement that the warning names."""


def moved(module: str, names: str = "", **renamed: str) -> Names:
    """Return entries for `names` that are now in `rolecall.<module>`, and for those that were `renamed` on the way."""
    prefix = f"rolecall.{module}".rstrip(".")
    now = {name: name for name in names.split()} | renamed
    return {old: (f"{prefix}:{new}", f"{prefix}:{new}") for old, new in now.items()}


def adapted(old: str, adapter: str, replacement: str) -> Names:
    """Return the entry for a name whose replacement behaves differently, so that an adapter stands in for it."""
    return {old: (f"rolecall.compat.{adapter}", replacement)}


def only(entries: Names, names: str) -> Names:
    """Return some entries of a package, for the module that defined them."""
    return {name: entries[name] for name in names.split()}


_BASE: Final = "architectures.base"
_ROLES: Final = (
    moved(
        _BASE,
        "Attacker ClientConfigurator ClientSelector CollectiveAggregator ContinuousTrainer Coordinator "
        "CumulativeAggregator CyclicSelector DataReport EpochsByData FastestSelector FederationState "
        "GradientAggregator GradientTrainer LayeredCollectiveAggregator Learner LossSelector Monitor Organizer "
        "RandomSelector RoundCoordinator Stalled Tester Trainer TrainingReport TrainingTimeProber Worker",
        Configuring="PerClientSettings",
        Loader="DataReporter",
        Merging="UpdateAggregator",
        Pulse="WorkerStatus",
        Rounds="RoundHooks",
    )
    | adapted("ClientTester", "roles:LegacyClientTester", f"rolecall.{_BASE}:ClientTester with held-out data")
    | adapted("PlannedTrainer", "roles:LegacyPlannedTrainer", f"rolecall.{_BASE}:PlannedTrainer")
    | adapted("LayeredPlannedTrainer", "roles:LegacyLayeredPlannedTrainer", f"rolecall.{_BASE}:LayeredPlannedTrainer")
)
_APP: Final = moved("", Node="NodeSpec") | moved(
    "config", "Alias Later Limits Preset", After="StopAfter", Between="LinkSpec"
)
_SCREENING: Final = moved("learn", BadUpdate="InvalidUpdate") | adapted(
    "screened", "roles:screened", "rolecall.learn:validate_updates or split_updates"
)

REMOVED_PACKAGES: Final = ("rolecall.architectures.roles", "rolecall.engines.fork", "rolecall.fleet")

_ENGINES: Final[dict[str, Names]] = {
    "rolecall.engines.checkpoints": moved(
        "engines.recovery.checkpoints", "Checkpoints checkpoints_for stateless to_resume seed_of find_checkpoint"
    )
    | moved("engines.recovery.checkpoint_file", "Checkpoint"),
    "rolecall.engines.conductor": moved("engines.conductor.conductor", "Conductor"),
    "rolecall.engines.containers": moved("engines.launchers.docker.containers", "ContainerEngine ContainerLauncher")
    | moved("engines.launchers.docker.settings", "mounted")
    | moved("engines.launchers.docker.modules", "own_modules"),
    "rolecall.engines.docker": moved(
        "engines.launchers.docker.client", "docker_engine reason_of run_labels EngineRun runs_on remove_run left_on"
    ),
    "rolecall.engines.fork.client": moved("engines.launchers.fork.client", "preloaded ForkServer"),
    "rolecall.engines.fork.server": moved(
        "engines.launchers.fork.server", "Preload Spawn Kill Forked Exited pack unpack_size read_exactly serve"
    ),
    "rolecall.engines.images": moved("engines.launchers.docker.images", "image_of Login login_for"),
    "rolecall.engines.linked": moved("engines.launchers.linked", "LinkedNodes LinkedEngine"),
    "rolecall.engines.local": moved("engines.launchers.local", "LocalAgent LocalEngine"),
    "rolecall.engines.mixed": moved("engines.launchers.mixed", "MixedEngine"),
    "rolecall.engines.moving": moved("engines.recovery.migration", "RolePlaces"),
    "rolecall.engines.nodes": moved("engines.launchers.nodes", "StandingNodes NodesEngine"),
    "rolecall.engines.processes": moved("engines.launchers.processes", "ProcessEngine ProcessLauncher"),
    "rolecall.engines.run_state": moved(
        "engines.conductor.run_state", "RunResult RunState failure_of leaving left_by not_deployed run_until"
    )
    | moved("engines.conductor.connections", "AgentFailed Connections"),
    "rolecall.engines.sim": moved("engines.launchers.sim", "SimulatedAgent WorldEngine ConductedWorld SimulatedEngine"),
    "rolecall.engines.states": moved("engines.conductor.final_states", "FinalStates")
    | moved("engines.conductor.checkpointer", "Checkpointer"),
    "rolecall.engines.swarm": moved("engines.launchers.docker.swarm", "SwarmEngine SwarmLauncher"),
    "rolecall.engines.workers": moved("engines.launchers.workers", "WorkerHost Launcher WorkerEngine"),
}

NAMES: Final[dict[str, Names]] = {
    **_ENGINES,
    "rolecall": (
        _APP
        | moved(
            "errors",
            "ApplicationFailed CallCycle CallerError ConfigError DataError DeadlineExceeded DeclarationError "
            "ElementError LifecycleError MissingDependency NodeLost NotAChannel NotAllowed NotEncodable Overloaded "
            "QuorumMissed RelationshipError RemoteError RolecallError RoleLost Superseded UnknownRole ValueChanged "
            "WrongArgument WrongType",
        )
        | moved(
            "types",
            "Bound Endpoint GroupCall InboxEnd ItemStream NodeStatus Outcome RoleStatus Status StreamEndpoint "
            "Subscription TaskEndpoint TaskHandle TopicEnd",
            Management="ControlHandle",
            Native="ManagementRole",
        )
        | moved("testing", "Simulation")
    ),
    # Architectures
    "rolecall.architectures.base": moved("architectures.keywords", ServerSettings="Servers"),
    "rolecall.architectures.base.peers": moved("architectures.keywords", Common="Peers"),
    "rolecall.architectures.base.workloads": moved("learn.part_names", server_optimizer="read_server_optimizer"),
    "rolecall.architectures.allreduce": (
        moved(_BASE, "AllReduceAggregator", Part="PartialSum")
        | adapted("allreduce_app", "builders:allreduce_app", "rolecall.architectures.allreduce:app(aggregator=...)")
    ),
    **{
        f"rolecall.architectures.{kind}_allreduce": (
            moved("architectures.allreduce", f"{kind.title()}AllReduce")
            | adapted("app", f"builders:{kind}_app", f"rolecall.architectures.allreduce:app(kind={kind!r})")
        )
        for kind in ("butterfly", "ring", "tree")
    },
    "rolecall.architectures.dpsgd": moved("architectures.dpsgd", Shared="SharedModel"),
    "rolecall.architectures.fedavg": moved(
        _BASE,
        "Attacker ClientConfigurator ClientCoordinator ClientSelector ContinuousTrainer CumulativeAggregator "
        "DataReport DataReporter EpochsByData FastestSelector FederationState GradientAggregator GradientTrainer "
        "LayeredCollectiveAggregator LayeredPlannedTrainer LeafTester Learner LocalTester LossSelector Monitor "
        "Organizer PerClientSettings PlannedTrainer RoundCoordinator RoundHooks Stalled Tolerant TrainingReport "
        "TrainingTimeProber UpdateAggregator Worker WorkerStatus invert",
        Rounds="RoundHooks",
    ),
    "rolecall.architectures.fedsgd": moved("architectures.fedsgd", Coordinator="GradientCoordinator"),
    "rolecall.architectures.gossip": moved("architectures.gossip", Aged="AgedModel"),
    "rolecall.architectures.peer": (
        moved(_BASE, "PeerState")
        | moved(f"{_BASE}.families.peers", "neighbours peers_app")
        | moved("architectures.keywords", Common="Peers")
        | moved(f"{_BASE}.peers.replicas", "require_finite")
        | adapted("Peer", "roles:LegacyPeer", f"rolecall.{_BASE}:Peer")
        | adapted("Replica", "roles:LegacyReplica", f"rolecall.{_BASE}:Replica")
        | adapted("alike", "roles:alike", "rolecall.learn:validate_updates")
    ),
    "rolecall.architectures.roles": _ROLES,
    "rolecall.architectures.roles.aggregators": (
        only(_ROLES, "CollectiveAggregator CumulativeAggregator GradientAggregator LayeredCollectiveAggregator Merging")
        | moved(f"{_BASE}.rounds.aggregators", "CumulativeState MergingState Versioned")
    ),
    "rolecall.architectures.roles.attacking": only(_ROLES, "Attacker"),
    "rolecall.architectures.roles.configuring": only(_ROLES, "ClientConfigurator Configuring EpochsByData"),
    "rolecall.architectures.roles.gradients": only(_ROLES, "ContinuousTrainer GradientTrainer"),
    "rolecall.architectures.roles.hooks": only(_ROLES, "Rounds"),
    "rolecall.architectures.roles.learners": only(_ROLES, "Learner Pulse Trainer TrainingReport Worker"),
    "rolecall.architectures.roles.monitoring": only(_ROLES, "Monitor Stalled"),
    "rolecall.architectures.roles.organizing": moved(_BASE, "Organizer balanced"),
    "rolecall.architectures.roles.planned": only(_ROLES, "LayeredPlannedTrainer PlannedTrainer"),
    "rolecall.architectures.roles.rounds": only(_ROLES, "Coordinator FederationState RoundCoordinator"),
    "rolecall.architectures.roles.selecting": only(
        _ROLES, "ClientSelector CyclicSelector FastestSelector LossSelector RandomSelector TrainingTimeProber"
    ),
    "rolecall.architectures.roles.testing": only(_ROLES, "ClientTester DataReport Loader Tester"),
    "rolecall.architectures.settings": adapted("at_least_one", "builders:at_least_one", "a check of your own"),
    "rolecall.architectures.wagma": adapted("GroupSum", "services:GroupSum", "rolecall.architectures.wagma:GroupMean"),
    "rolecall.architectures.workloads": (
        moved(_BASE, "made_model")
        | moved(f"{_BASE}.families.elements", "AnyModel model_element test_element")
        | moved("architectures.hfl", "divided")
        | adapted("client_data", "builders:client_data", "rolecall:ElementSpec(factory=rolecall.learn.shard)")
        | adapted("federation", "builders:federation", "rolecall:App")
    ),
    # Models and data
    "rolecall.learn": _SCREENING | moved(_BASE, "invert"),
    "rolecall.learn.averaging": moved("learn", "mean_gradient weighted_mean weighted_metrics"),
    "rolecall.learn.data": moved("learn", "DatasetInfo datasets load register shard test_set"),
    "rolecall.learn.dataset": moved("learn", "ArrayDataset Dataset as_float"),
    "rolecall.learn.inversion": moved(_BASE, "invert") | moved(f"{_BASE}.training.testers", "Inverted"),
    "rolecall.learn.partition": moved("learn", "partition"),
    "rolecall.learn.rules": moved("learn", "Krum Median Rule TrimmedMean WeightedMean"),
    "rolecall.learn.screening": _SCREENING,
    "rolecall.learn.server_optimizers": moved(
        "learn", "FedAdagrad FedAdam FedAvgM FedYogi OptimizerState ServerOptimizer"
    ),
    "rolecall.learn.staleness": moved("learn", "discount"),
    "rolecall.learn.torch_model": moved("learn", "TorchModel"),
    "rolecall.learn.views": moved("learn", "batches label_histogram mapped sample"),
    # Applications and nodes
    "rolecall.fleet.access": moved("control", Access="Credentials"),
    "rolecall.fleet.app": _APP | moved("", "App Call ElementSpec RoleSpec Topology"),
    "rolecall.fleet.audit": moved("control", "Audit"),
    "rolecall.fleet.client": (
        adapted("Client", "client:LegacyClient", "rolecall.control:Client")
        | adapted("manage", "client:manage", "rolecall.control:connect_to_node")
        | adapted("manage_by", "client:manage_by", "rolecall.control:connect_to_node")
    ),
    "rolecall.fleet.node_role": moved("", "NodeRole") | moved("types", "NodeStatus RoleStatus"),
    "rolecall.fleet.portable": moved("control", "ImportPolicy"),
    "rolecall.fleet.run": moved("", "History run run_sync"),
    "rolecall.observe.outcome": moved("comparing", "outcome", Outcome="ModelQuality"),
    "rolecall.wire": (
        moved("wire", Limits="WireLimits")
        | moved("wire.serialization.limits", "DEFAULT_LIMITS")
        | adapted("Acks", "links:Acks", "the int Session.received")
        | adapted("SessionStatistics", "links:SessionStatistics", "the counters of Session")
        | adapted("Suspicion", "suspicion:Suspicion", "a timeout of your own")
    ),
    "rolecall.wire.certificates": moved("wire", "create_authority issue read_certificate"),
    "rolecall.wire.exchange": adapted("ExchangeLimits", "links:ExchangeLimits", "rolecall.wire:LinkLimits"),
    "rolecall.wire.limits": moved("wire", "LimitExceeded LinkOverflow Malformed", Limits="WireLimits"),
    # Simulation
    "rolecall.sim.checks": moved("testing", Violated="InvariantViolated"),
    "rolecall.sim.devices": moved("sim", "DeviceProfile OutOfMemory Throttle"),
    "rolecall.sim.errors": moved("sim", "Endless NotSimulated Stuck") | moved("testing", "Diverged"),
    "rolecall.sim.faults": moved("sim", "Crash Cut DiskFull Heal Isolate Partition Pause Restart Skew Slow"),
    "rolecall.sim.network": moved("sim", Access="AccessLine", Network="NetworkModel", Path="LinkModel"),
    "rolecall.sim.profiles": moved("sim", "device_for network_for"),
    "rolecall.sim.schedule": moved("sim", "At Schedule Timed"),
    "rolecall.sim.simulate": moved("", "simulate"),
    "rolecall.sim.swarm": moved("sim", "Churn churn draw", Swarm="RandomFaults"),
}
"""Names by the module that they were in, which may no longer exist."""

_REGROUPED: Final = {
    "training": "trainers testers budget",
    "rounds": "coordinators aggregators selectors trees min_clients compression",
    "server": "parameter_server",
    "peers": "replicas exchange changing_graphs overlays catching_up sharing matchmaking",
    "privacy": "secure_peers",
}
_RENAMED: Final = {
    "options": "building.parameters",
    "ranges": "building.useless_options",
    "parameter_server_app": "families.servers",
    "workloads": "families.elements families.common building.architecture families.rounds",
    "peers": "peers.peer families.peers peers.replicas collectives.all_reduce",
    "graphs": "peers.peer",
    "collectives": "collectives.all_reduce",
    "private": "privacy.rounds",
    "private_apps": "privacy.building",
    "secure": "privacy.secure_sum",
    **{name: f"{package}.{name}" for package, names in _REGROUPED.items() for name in names.split()},
    **{f"collectives_{name}": f"collectives.{name}" for name in ("catch_up", "elastic", "gradients", "parts")},
    **{
        f"parameter_server_{name}": f"server.{name}"
        for name in ("clocks", "gradients", "links", "shards", "testers", "worker")
    },
}
MOVED_MODULES: Final = {
    f"rolecall.{_BASE}.{old}": (f"rolecall.{_BASE}", *(f"rolecall.{_BASE}.{name}" for name in new.split()))
    for old, new in _RENAMED.items()
}
"""The modules that have the names of an old one today. Saved applications refer to roles by these paths."""

STAR_MODULES: Final = {
    "rolecall.architectures": (
        "adpsgd butterfly_allreduce dpsgd etree fedavg fedprox fedsgd gossip hfl ring_allreduce tree_allreduce wagma"
    )
}
"""Submodules that a star import of their package bound."""

MODULES_WITHOUT_ALL: Final = frozenset(
    f"rolecall.architectures.{name}"
    for name in [
        "adpsgd",
        "allreduce",
        "dpsgd",
        "etree",
        "fedavg",
        "fednova",
        "fedprox",
        "fedsgd",
        "gossip",
        "hfl",
        "scaffold",
        "wagma",
    ]
)
"""Modules that had no `__all__`, so that a star import bound all their names."""

_BAD: Final = (
    "invalid updates are excluded from a round; set `quorum=1.0` on the role that collects them to fail instead"
)


def _bad(role: str, index: int) -> Keyword:
    return Keyword(f"{role}.__init__", "bad", apply="roles:set_bad", advice=_BAD, position=(index, str))


MEMBERS: Final[dict[str, list[Member]]] = {
    "rolecall.app.node_role": [
        Attribute("NodeRole", "met", "contact_added"),
        RenamedService("NodeRole", "meet", "add_contacts"),
        Keyword(
            "NodeRole.__init__",
            "on_failed",
            apply="applications:set_on_failed",
            advice="pass an observer to run",
            position=(2, object),
        ),
    ],
    "rolecall.app.spec": [
        # `App.shape` and `NodeSpec.host` are fields there, because the constructor of a struct cannot be wrapped.
        Method("App", "load", "applications:load_app", "use rolecall.load(path)", classmethod),
        Method("App", "save", "applications:save_app", "use rolecall.save(app, path)"),
        Method("App", "check", "applications:check_app", "use rolecall.validate(app)"),
        Method("App", "expanded", "applications:expand_app", "use rolecall.expand(app)"),
        Attribute("App", "marks", "source"),
    ],
    "rolecall.architectures.adpsgd": [
        RolesByNode(),
        Keyword("ExchangeAggregator.__init__", "patience_s", "deadline_s", overrides_new=True),
        Attribute("ExchangeAggregator", "patience_s", "deadline_s"),
        ChangedHook("ExchangeAggregator", "merge", ("other", "theirs"), "roles:merge_pair", "it is now `async`"),
        ChangedHook(
            "ExchangeAggregator",
            "add",
            ("change",),
            call="roles:add_change",
            advice="it now takes `before` and `after`",
            bridge="roles:call_with_change",
        ),
    ],
    "rolecall.architectures.allreduce": [RolesByNode()],
    "rolecall.architectures.base.rounds.aggregators": [
        _bad("CollectiveAggregator", 1),
        _bad("LayeredCollectiveAggregator", 5),
        _bad("GradientAggregator", 2),
        Default("UpdateAggregator", "bad", "fail", _BAD),
        Default("GradientStepper", "bad", "fail", _BAD),
        AddedService("CollectiveAggregator", "fails_on_invalid", "services:fails_on_invalid"),
        AddedService("GradientAggregator", "fails_on_invalid", "services:fails_on_invalid"),
        OptionalElement("GradientStepper", "model"),
        ChangedHook(
            "GradientStepper", "stepped", ("gradients", "params"), "roles:step", "it is now `async` and takes `round`"
        ),
        ChangedHook("GradientAggregator", "apply", ("gradients", "params"), "roles:apply", "it now takes `round`"),
    ],
    "rolecall.architectures.base": [
        FallbackAttribute("ClientTester", "trainers", "testers"),
        RenamedHook("Replica", "tell", "report_round", 2),
        RenamedHook("Replica", "descend", "run_local_steps", 2, call="roles:descend"),
        RenamedHook("Replica", "steps", "run_local_steps", 2, call="roles:steps", bridge="roles:descend"),
        RenamedHook("Replica", "batch", "gradient", 2, call="roles:batch", bridge="roles:batch_gradient"),
        RenamedHook("Replica", "batch", "run_local_steps", 2, call="roles:batch", bridge="roles:descend"),
        RenamedHook("Worker", "at_work", "busy", 0),
        ChangedHook(
            "LocalTester", "evaluate", ("params",), "roles:evaluate", "it now takes `round` and tests on held-out data"
        ),
        Keyword("Monitor.__init__", "answer_s", "timeout_s"),
        Attribute("Monitor", "answer_s", "timeout_s"),
    ],
    "rolecall.architectures.dpsgd": [
        RolesByNode(),
        ChangedHook("DPSGDNode", "received", ("round",), "roles:received", "it now takes the node's model as `like`"),
    ],
    "rolecall.architectures.etree": [
        RolesByNode(),
        Keyword(
            "ETreeCoordinator.__init__",
            "steps",
            apply="roles:set_steps",
            advice="use `cluster={'steps': ...}`",
            position=(3, int),
        ),
        _bad("Cluster", 5),
        Attribute("ETreeCoordinator", "steps", "cluster", key="steps"),
    ],
    "rolecall.architectures.fedavg": [RolesByNode()],
    "rolecall.architectures.fedprox": [RolesByNode()],
    "rolecall.architectures.fedsgd": [RolesByNode()],
    "rolecall.architectures.gossip": [
        RolesByNode(),
        Keyword("PushAggregator.__init__", "patience_s", "deadline_s", overrides_new=True),
        Attribute("PushAggregator", "patience_s", "deadline_s"),
        ChangedHook("GossipNode", "merge", ("params", "received"), "roles:merge_aged", "it is now `async`"),
    ],
    "rolecall.architectures.hfl": [RolesByNode(), _bad("Cell", 3)],
    "rolecall.architectures.wagma": [
        RolesByNode(),
        AddedService("GroupAggregator", "total", "services:total", new="mean", bridge="roles:mean_of_total"),
        RenamedHook("GroupAggregator", "summed", "averaged", 1, call="roles:sum_group", bridge="roles:average_group"),
        ChangedHook(
            "WAGMAWorker",
            "merge",
            ("trained", "total", "round"),
            call="roles:merge_sum",
            advice="it is now `async` and takes the group's `mean`",
            bridge="roles:call_with_sum",
        ),
    ],
    "rolecall.comparing.measuring": [Attribute("ModelQuality", "solo", "local_only")],
    "rolecall.engines.handle": [
        Keyword("ControlHandle.__init__", "deploy", apply="applications:set_deploy", advice="use NodeRole.assign"),
        Method("ControlHandle", "deploy", "applications:deploy", "use NodeRole.assign, or run with engine='nodes'"),
    ],
    "rolecall.engines.run": [
        Keyword("run", "sets", "overrides"),
        Keyword("run", "checked", "verify_messages"),
        Keyword("run", "on_management", "on_control"),
    ],
    "rolecall.learn": [Keyword("TorchModel.__init__", "draws", "uses_rng")],
    "rolecall.sim.faults.schedule": [
        Keyword("draw", "swarm", "faults"),
        Method("Schedule", "load", "applications:load_schedule", "use `from_json`", classmethod),
        Method("Schedule", "save", "applications:save_schedule", "use `to_json`"),
    ],
    "rolecall.sim.models.network": [
        Method("NetworkModel", "set_path", "applications:set_path", "pass a function as `default`"),
        Attribute("NetworkModel", "severed", "blocked"),
    ],
    "rolecall.sim.node": [
        Attribute("SimulatedNode", "number", "incarnation"),
        Attribute("SimulatedNode", "node", "runtime"),
    ],
    "rolecall.sim.world": [Attribute("World", "life", "node")],
    "rolecall.testing.harness": [
        Keyword("Simulation.__init__", "sets", "overrides"),
        Keyword("Simulation.__init__", "checked", "verify_messages"),
        Keyword("Simulation.__init__", "seam", "transport", values={"fast": "frames", "grpc": "bytes"}),
        Keyword("Simulation.__init__", "swarm_s", "faults_s"),
        Keyword("Simulation.__init__", "swarm", apply="applications:add_random_faults", advice="use `faults`"),
    ],
    "rolecall.wire.link.session": [
        Keyword("Session.__init__", "landing", "buffer_pool"),
        Keyword("Session.connected", "peer_acks", "peer_received", convert="links:count_acks", position=(1, Struct)),
        Keyword("Session.withdraw", "call_id", "flow", convert="links:name_flow", position=(1, int)),
        Attribute("Session", "let_go", "close"),
        Attribute("Session", "unacknowledged", "kept_frames"),
        Method("Session", "acks", "links:read_acks", "use `received`", property),
        Method("Session", "statistics", "links:read_statistics", "use the counters of the session", property),
    ],
}
"""Arguments, attributes and methods by a module that has their class or function today."""
