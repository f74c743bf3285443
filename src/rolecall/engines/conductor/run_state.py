"""One run: its application and observers, its routines, its failure, and its result."""

from __future__ import annotations

import logging
import sys
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

import anyio
import msgspec

from rolecall.app.main_metric import read_main_metric
from rolecall.app.name_patterns import copy_for_node
from rolecall.app.population import samples_of
from rolecall.app.portable import FOLDED, Packed, apart, portable_spec
from rolecall.app.resolution import Deployment
from rolecall.app.spec import App, StopAfter, Topology
from rolecall.app.structure import role_ids
from rolecall.core import errors
from rolecall.core.declarations import declarations, declares_own_state, has_own_handler
from rolecall.core.error_kinds import describe_causes
from rolecall.core.files import script_name
from rolecall.core.ids import RoleId, select
from rolecall.core.records import Audited, DeadLetter, LogLine, Metric, MetricValue, Observer, Record, RoleFailure
from rolecall.core.role import Role
from rolecall.core.tensors import Tensors
from rolecall.engines.conductor.admission import PatternAdmission
from rolecall.engines.conductor.outcome import RunOutcome
from rolecall.engines.conductor.peer_scores import PeerScores
from rolecall.engines.handle import CONDUCTOR
from rolecall.engines.node.best import BestModel
from rolecall.engines.node.reports import DeployRequest
from rolecall.engines.recovery.checkpoints import Checkpoints
from rolecall.engines.recovery.policies import FailurePolicies
from rolecall.engines.recovery.repeats import RepeatedMetrics
from rolecall.engines.targets import has_protection
from rolecall.observe.events import printable
from rolecall.runtime.hosting.context import facts_of
from rolecall.runtime.hosting.event_loop import get_reporting_clock
from rolecall.runtime.hosting.role_host import ResolvedRole
from rolecall.runtime.hosting.run_cache import RunCache

DRAIN_S = 10.0
"""How long main routines and resumable tasks may take to their next safe point when the run is stopped."""

logger = logging.getLogger(__name__)


class RunResult(msgspec.Struct):
    """The end of a run: the results of start calls, the states of roles, the digests of all states, and parameters.

    `states` has those of roles that were started and of those that the caller of the run asked for.
    """

    status: str = "ok"
    returned: dict[str, Any] = {}
    states: dict[str, Any] = {}
    digests: dict[str, list[str]] = {}
    final: Tensors | None = None
    best: Tensors | None = None
    best_round: int | None = None
    lost_nodes: dict[str, str] = {}
    failures: list[RoleFailure] = []
    preprocessing: str | None = None
    tied_names: dict[str, str] = {}

    def release(self) -> None:
        """Drop the models and states, which the engine's reference cycles would keep after the history is gone."""
        self.returned, self.states = {}, {}
        self.final = self.best = None


class RunState:
    """One run: its application and observers; counts its routines, judges failures, and knows when it is over.

    Setting `stop` ends the run in good order. `states` are patterns of roles whose states the caller wants,
    `checkpoints` is where the run keeps those, and has the one that it goes on from.

    Attributes:
        is_script: no command shows the log, so warnings go to `logging`, too, and tracebacks are kept short.
        application: the application as plain data, see `portable`; only for nodes in other processes.
        addresses: of nodes that others reach elsewhere than the nodes themselves say.
    """

    def __init__(
        self,
        deployed: Deployment,
        observers: Sequence[Observer],
        *,
        verify_messages: bool = False,
        stop: anyio.Event,
        states: Sequence[str] = ("*/*",),
        checkpoints: Checkpoints | None = None,
        is_script: bool = False,
        min_nodes: int | None = None,
        wait_for_nodes_s: float | None = None,
    ) -> None:
        self.min_nodes, self.wait_for_nodes_s = min_nodes, wait_for_nodes_s
        self.admission = PatternAdmission(deployed)
        deployed = self.admission.deployed
        self.deployed, self.app, self.observers = deployed, deployed.app, list(observers)
        self.verify_messages, self.stop, self.states = verify_messages, stop, states
        self.checkpoints, self.is_script = checkpoints, is_script
        self.hold_at = None if checkpoints is None else checkpoints.every or 1
        """After how many rounds the routines of a node that gets its roles now wait for a checkpoint."""
        self.saved_round: int = 0
        """The round of the last checkpoint that this run has written."""
        self.last_round_s: float | None = None
        """How long the last checkpoint of a stopped run waits for the end of the round, if not `DRAIN_S`."""
        self.delivery_left_s = 5.0
        """How much longer the run waits for events in all after a stop or its time limit."""
        self.timed_out = anyio.Event()
        self.job: str | None = None
        """See `Checkpoint.job`."""
        self.disruption: str | None = None
        """Why the current round may be incomplete, so that a resumed run must repeat it."""
        self.stop_request: anyio.Event | None = None
        """The event by which users stop the run, if the engine also sets `stop` for reasons of its own."""
        self.last_loss_s: float = float("-inf")
        """The value of `elapsed_s` when a node was last lost."""
        self.application: dict[str, Any] = {}
        self.definitions: dict[str, str] = {}
        """What the user's code reads in this process, if the run starts workers; see `hash_definitions`."""
        self.addresses: Mapping[str, str] = {}
        self._script = script_name()
        self.sent_bytes: list[int] = []
        """For each metric, the bytes that all roles had sent by then; only the simulator knows them."""
        self.may_work_ahead = False
        """See `NodeOptions`."""
        self.has_several_processes = False
        self.outdated_round = 0
        """See `DeployRequest`."""
        self.cache = RunCache()
        """What the nodes in this process share."""
        self.process_of: dict[str, object] = {}
        """For nodes that share a worker, the worker: it needs each object of the application once."""
        self.host_of: dict[str, str] = {}
        """The host of each node that shares it with others."""
        self.conductor = _free_name(deployed.app)
        """The id of the conductor."""
        self.began_s = get_reporting_clock()()
        self._warned: set[str] = set()
        self.best: BestModel | None = None if checkpoints is None else checkpoints.resumed_best
        """The best tested round that the nodes have handed over so far."""
        self.unrestored: set[RoleId] = set()
        """The roles whose restart the end of the run has cut off."""
        self.trackers: Sequence[Observer] = ()
        self.policies, self.repeats = FailurePolicies(deployed), RepeatedMetrics()
        self.lost_nodes: dict[str, str] = {}
        """Each node that has been lost, also if it has come back, and why."""
        self.min_secure_sums: dict[str, int] = {}
        """The `--min-secure-sum` that each site has reported, or 0."""
        self.failures: list[RoleFailure] = []
        self.recovering: dict[RoleId, bool] = {}
        """The roles that are being restarted, and whether the run has to wait for each."""
        self.interrupted: set[RoleId] = set()
        """The roles whose restart has begun since a start call last passed a safe point or was rolled back."""
        self.any_returned = anyio.Event()
        self.failure: Exception | None = None
        self._last_failure = ""
        self.outcome = RunOutcome()
        self.scores = PeerScores(read_main_metric(self.app), checkpoints.earlier_metrics if checkpoints else ())
        self.routines = 0
        """The number of start calls and main routines that are at work."""
        self.on_routine_ended: Callable[[], None] = lambda: None
        self.failed, self._quiet = anyio.Event(), anyio.Event()

    # ------------------------------------------------------------------------------------------ observers

    @property
    def elapsed_s(self) -> float:
        """Seconds since the run began."""
        return get_reporting_clock()() - self.began_s

    def observe(self, record: Record) -> None:
        """Pass a record to the observers, unless it is a metric that a restarted role has logged before."""
        if self.policies.any_restarts and isinstance(record, Metric):
            if (new := self.repeats.filter(record)) is not record:
                self.revise(record)
            if new is None:
                return
            record = new
        for observer in self.observers:
            observer(record)

    def revise(self, metric: Metric) -> None:
        """Give the trackers a metric of a repeated round; unlike `History`, they have copied the earlier numbers."""
        for tracker in self.trackers:
            tracker(metric)

    @property
    def node_observers(self) -> list[Observer]:
        """The observers for nodes in this process, which include those that the run gets later."""
        return [self.observe] if self.policies.any_restarts else self.observers

    def log(self, level: str, source: str, text: str) -> None:
        """Pass a line of the log to the observers."""
        level, text = self.cache.collapse(level, text)
        self.observe(LogLine(self.elapsed_s, level, source, text))
        if self.is_script and level in ("warning", "error"):
            logger.log(logging.getLevelNamesMapping()[level.upper()], "%s: %s", source, printable(text))

    @cached_property
    def _is_protected(self) -> bool:
        return any(has_protection(self.app, name) for name in ("secure", "privacy"))

    def warn_once(self, source: str, text: str) -> None:
        """Log a warning, unless it has been logged before."""
        if text not in self._warned:
            self._warned.add(text)
            self.log("warning", source, text)

    def audit(self, event: str, **what: Any) -> None:
        """Pass an entry of the audit log to the observers: the event, and who, what and why by name."""
        self.observe(Audited(self.elapsed_s, self.conductor.home, event, facts_of(what)))

    # ------------------------------------------------------------------------------------------ deployment

    def admit(self, node: str) -> bool:
        """Return whether a node belongs to the run; a new one is added if a pattern admits it."""
        tree, objects = self._apart if self.admission.patterns else ({}, {})
        if (template := self.admission.admit(node)) is not None:
            spec = {key: value for key, value in tree["nodes"][template].items() if key != "pattern"}
            for each in (self.application, tree):  # new tables, since requests that are being sent share the old ones
                each["nodes"] = {**each["nodes"], node: {**spec, "join": "later"}}
                if template in each.get("roles", ()):
                    each["roles"] = {**each["roles"], node: copy_for_node(each["roles"][template], template, node)}
            for packed in objects.values():
                if template in packed.nodes:
                    packed.nodes.add(node)
            for roles in (self.lockstep_mains, self.asynchronous_roles):
                roles.update([RoleId.of(node, role.name) for role in roles if role.home == template])
        return node in self.app.nodes and node not in self.admission.patterns

    def request(self, node: str) -> DeployRequest:
        """Return the request to a node that gets its roles now, with its own part of the application."""
        application = {"name": self.app.name} if node in self.host_of else self.part_for([node])  # its host has it
        return DeployRequest(
            application=application,
            elapsed_s=self.elapsed_s,
            verify_messages=self.verify_messages,
            script=self._script,
            arguments=sys.argv,
            hold_at=self.hold_at,
            run_name="" if self.checkpoints is None else self.checkpoints.directory.name,
            is_asynchronous=self.is_asynchronous,
            may_work_ahead=self.may_work_ahead and not self.policies.any_restarts,
            outdated_round=self.outdated_round,
            checks_held_out=self.checkpoints is not None and not self._is_protected,
            compares_weights=self.has_several_processes and not self._is_protected,
            snapshot_every=self.app.recovery.snapshot_every if self.policies.any_restarts else None,
            trace="off" if self.cache.trace is None else self.cache.trace.level,
        )

    def part_for(self, nodes: Iterable[str]) -> dict[str, Any]:
        """Return the application as plain data with the roles of some nodes, and numbers in the place of objects."""
        application = self._apart[0]
        if not application or FOLDED in application:
            return application
        roles = application["roles"]
        return {**application, "roles": self._names | {node: roles[node] for node in nodes if roles.get(node)}}

    def objects(self, nodes: Collection[str]) -> Iterator[tuple[int, list[Any], set[str]]]:
        """Yield the number and the table of each object that some nodes need, and one such node of each process."""
        alike: dict[str, list[str]] = {}
        for node in nodes:
            alike.setdefault(self._owners.get(node, node), []).append(node)
        for number, packed in self._apart[1].items():
            if wanting := [node for owner in packed.nodes & alike.keys() for node in alike[owner]]:
                yield number, packed.table, {*{self.process_of.get(node, node): node for node in wanting}.values()}

    def tables_for(self, nodes: Collection[str]) -> dict[int, list[Any]]:
        """Return the tables of the objects that some nodes need, by number."""
        owners = set(map(self._owners.get, nodes, nodes))
        return {number: each.table for number, each in self._apart[1].items() if not owners.isdisjoint(each.nodes)}

    def specification_of(self, role: RoleId, node: str) -> dict[str, Any] | None:
        """Serialize a role's specification for a node whose deployment does not include the role."""
        if not self.application or node == role.home:
            return None
        if FOLDED in self.application:
            return portable_spec(self.app.roles[role.home][role.name], self.app.limits)
        found: dict[str, Any] = self.application["roles"][role.home][role.name]
        return found

    def arguments_of(self, number: int) -> dict[str, Any] | None:
        """Return the arguments of a start call as plain data, for a node that has not been sent its objects."""
        start = self.application.get("start") or []
        listed = start if isinstance(start, list) else [start]
        return listed[number].get("with") if listed and isinstance(listed[number], dict) else None

    @cached_property
    def _apart(self) -> tuple[dict[str, Any], dict[int, Packed]]:
        tree, objects = apart(self.application)
        if FOLDED in tree:  # its objects belong to patterns
            samples = set(self._owners.values())
            for packed in objects.values():
                named = {self._owners[key] for key in packed.nodes if key in self._owners}
                packed.nodes = named.union(*(select(key, samples) for key in packed.nodes))
        return tree, objects

    @cached_property
    def _owners(self) -> Mapping[str, str]:
        """For the nodes of a folded population, the node under whose name their objects are listed."""
        return samples_of(self.app) if FOLDED in self.application else {}

    @cached_property
    def _names(self) -> dict[str, Any]:
        """The roles of all nodes without what is in them, for topologies, which are drawn over them; else none."""
        targets = (target for of in self.app.relationships.values() for target in of.values())
        if not any(isinstance(target, Topology) for target in targets):
            return {}
        named = {"class": "rolecall:Role"}
        return {node: dict.fromkeys(roles, named) for node, roles in self._apart[0]["roles"].items()}

    @cached_property
    def roles(self) -> Mapping[RoleId, ResolvedRole]:
        """The roles of the application; those that are assigned while it runs are not among them."""
        return _RolesById(self.deployed)

    @cached_property
    def lockstep_mains(self) -> set[RoleId]:
        """The roles whose main routines depend on each other's rounds."""
        return self.deployed.roles_where(lambda found: found.lockstep and found.main is not Role.main)

    @cached_property
    def asynchronous_roles(self) -> set[RoleId]:
        """The roles that are not in lockstep; those of nodes that a pattern admits are added."""
        return self.deployed.roles_where(lambda found: not found.lockstep)

    @cached_property
    def event_handlers(self) -> set[type[Role]]:
        """The role classes in which the user's code handles events."""
        return set(filter(has_own_handler, {role.role_class for role in self.deployed.samples()}))

    @cached_property
    def handlers_with_state(self) -> set[type[Role]]:
        """Those of `event_handlers` whose snapshots may depend on the events."""
        return {each for each in self.event_handlers if declarations(each).state or declares_own_state(each)}

    @cached_property
    def deadline_s(self) -> float:
        """The longest option `deadline_s` of any role, or 0."""
        given = (role.options.get("deadline_s") for role in self.deployed.samples())
        return max((seconds for seconds in given if isinstance(seconds, int | float)), default=0.0)

    def has_main(self, role: RoleId) -> bool:
        """Return whether a role of the application has a main routine."""
        return self.roles[role].role_class.main is not Role.main

    @property
    def is_asynchronous(self) -> bool:
        """Whether no routine counts rounds for all."""
        return not self.app.start and not self.lockstep_mains

    # ------------------------------------------------------------------------------------------ failures

    def tolerates(self, role: RoleId, policy: str | None = None) -> bool:
        """Return whether the application goes on without a role; `policy` is that of a role that was assigned."""
        return self.policies.tolerates(role, policy)

    def tolerates_node(self, node: str, roles: Iterable[RoleId] | None = None) -> bool:
        """Return whether the application goes on without a node: without each of its roles, or those that it had."""
        own = [RoleId.of(node, name) for name in self.app.roles.get(node, {})]
        there = own if roles is None else [role for role in roles if role in self.roles]
        is_spare = node in self.app.nodes and self.app.nodes[node].join == "later"
        is_allowed = self.app.on_failure not in (None, "fail") or self.policies.any_restarts
        return all(map(self.tolerates, there)) and (bool(own or there) or is_spare or is_allowed)

    def not_set_up(self, role: RoleId, error: Exception) -> None:
        """Log that a role could not be set up; raise its failure unless the configuration says to go on."""
        if not self.policies.tolerates_failed_setup(role):
            raise failure_of(role, "setup", error)
        self.log("error", role, f"failed in setup: {errors.message_of(error)}")
        self.record_failure(role, role.home, "error", "resign", errors.summary_of(error))

    def fail(self, role: RoleId, node: str, phase: str, error: Exception, policy: str | None = None) -> None:
        """End the run because a routine of a role has failed, unless the application goes on without the role."""
        failure = failure_of(role, phase, error)
        if self.tolerates(role, policy):
            text = describe_failure(phase, error)
            is_repeated = text == self._last_failure  # peers often fail alike, and one traceback is enough
            self._last_failure = text
            self.log("error", role, text.partition("\n")[0] if is_repeated else text)
            self.record_failure(role, node, "error", "resign", errors.summary_of(error))
            self.tolerate(failure)
        else:
            self.end(failure)

    def lose(
        self, node: str, why: str, failure: Exception, roles: Collection[RoleId] | None, level: str = "error"
    ) -> None:
        """End the run because a node is lost, unless the application goes on without those of its roles."""
        self.lost_nodes[node] = why
        if self.tolerates_node(node, roles):
            self.log(level, node, f"the node is lost: {why}")
            for role in roles or ():
                self.record_failure(role, node, "lost", "resign", why)
            self.tolerate(failure)
        else:
            self.end(failure)

    def tolerate(self, failure: Exception) -> None:
        """Note a failure that the run continues after; it is the run's if no routine ever returns."""
        self.outcome.tolerated = self.outcome.tolerated or failure

    def record_failure(
        self, role: RoleId, node: str, cause: str, action: str, why: str, restarts: int = 0, to: str | None = None
    ) -> None:
        """List what was done about a failed role; where a policy was asked for, also in the log and as a metric."""
        self.failures.append(RoleFailure(self.elapsed_s, str(role), node, cause, action, why, restarts, to))
        if not (self.policies.any_restarts or cause == "hung" or self.policies.of(role) == "resign"):
            return
        if action == "resign":
            self.log("warning", role, "resign: the run continues without it")
        elif to is not None:
            self.log("warning", role, f"{action}: it continues on node {to}")
        values: dict[str, MetricValue] = {"failed": str(role), "cause": cause, "action": action, "node": node}
        values["restarts"] = restarts
        if to is not None:
            values["to"] = to
        self.observe(Metric(self.elapsed_s, self.conductor, values))

    def end(self, failure: Exception) -> None:
        """End the run with an error; the first one counts."""
        if self.failure is None:
            self.failure = failure
            self.failed.set()

    # ------------------------------------------------------------------------------------------ routines

    def begin(self, routines: int) -> None:
        """Count the start calls and main routines.

        Raises:
            ConfigError: there are none, and the run would go on until they have returned.
        """
        self.routines = self.outcome.routines = routines
        if self.app.until == "all-returned" and routines == 0:
            raise errors.ConfigError(
                f"app {self.app.name!r}", "nothing is started and no role has a main routine, so it would end at once",
                hint="Give `start:`, or `until: stopped`",
            )  # fmt: skip

    def more(self, routines: int) -> None:
        """Count main routines of a node that has joined while others were at work."""
        self.routines += routines

    def routine_ended(self, *, returned: RoleId | None = None) -> None:
        """Count a start call or a main routine that has ended; `returned` is its role, unless it has failed.

        Where the run ends with the last of them, it fails if `RunOutcome` finds that it has no result.
        """
        self.routines -= 1
        if returned is not None:
            self.repeats.finish(returned)
        if returned is not None and not (returned in self.roles and self.roles[returned].role_class._is_auxiliary):  # pyright: ignore[reportPrivateUsage]
            self.outcome.returned.add(returned)
            self.any_returned.set()
        self._end_if_quiet()
        self.on_routine_ended()

    def list_unrestored(self) -> set[RoleId]:
        """Return the roles that have failed and are not back, whether or not their restart is still under way."""
        return self.unrestored.union(self.recovering)

    def begin_recovery(self, role: RoleId, *, is_awaited: bool) -> None:
        """Note that a role is being restarted; if it `is_awaited`, the run does not end meanwhile."""
        self.recovering[role] = is_awaited
        self.interrupted.add(role)

    def end_recovery(self, role: RoleId) -> None:
        """Note that a role is back, or has been given up."""
        if self.recovering.pop(role):
            self._end_if_quiet()

    def _end_if_quiet(self) -> None:
        if self.routines == 0 and not any(self.recovering.values()):
            failure = self.outcome.find_failure()
            if failure is not None and not self.stop.is_set() and self.app.until == "all-returned":
                self.end(failure)
            self._quiet.set()

    # ------------------------------------------------------------------------------------------ the end

    async def over(self) -> None:
        """Wait until the application ends, by itself, by its failure, or because it is stopped."""
        until = self.app.until
        quiet = [self._quiet] if until == "all-returned" else []
        with anyio.move_on_after(until.seconds if isinstance(until, StopAfter) else None) as scope:
            await run_until(anyio.sleep_forever, self.stop, self.failed, *quiet)
        if scope.cancelled_caught:
            self.timed_out.set()

    @property
    def stopped(self) -> bool:
        """Whether the run ends because it was told to, and so in good order."""
        return self.stop.is_set() and self.failure is None

    async def drained(self) -> None:
        """Wait until no routine is left, 10 s at most."""
        if self.routines:
            with anyio.move_on_after(DRAIN_S):
                await self._quiet.wait()


class _RolesById(Mapping[RoleId, ResolvedRole]):
    """The roles of a deployment, resolved when they are asked for."""

    def __init__(self, deployed: Deployment) -> None:
        self._deployed = deployed

    def __getitem__(self, role: RoleId) -> ResolvedRole:
        hosting = self._deployed.find(role)
        if hosting is None:
            raise KeyError(role)
        return hosting

    def __iter__(self) -> Iterator[RoleId]:
        return map(RoleId, role_ids(self._deployed.app))

    def __len__(self) -> int:
        return len(role_ids(self._deployed.app))


def _free_name(app: App) -> RoleId:
    """Return an id for the conductor on a node whose name no node of the application has."""
    node = CONDUCTOR.home
    while node in app.nodes:
        node += "_"
    return RoleId.of(node, CONDUCTOR.name)


def describe_failed_save(letter: DeadLetter) -> errors.ApplicationFailed:
    """Return the error for the dead letter of an element that could not be saved."""
    phase = f"saving its element {letter.channel!r}"
    return errors.ApplicationFailed(letter.role, phase, errors.RolecallError(letter.reason))


def failure_of(role: str, phase: str, error: Exception) -> Exception:
    """Return what to raise: what the user configured wrongly speaks for itself."""
    if isinstance(error, errors.CallerError) and phase == "setup":
        return error
    failure = errors.ApplicationFailed(role, phase, error)
    failure.__cause__ = error
    return failure


def describe_failure(phase: str, error: Exception) -> str:
    """Return the line of the log for a routine that has failed, with the traceback of an error of the user's code."""
    trace = "" if isinstance(error, errors.RolecallError) else "\n" + errors.traceback_of(error).rstrip()
    return f"failed in {phase}: {errors.summary_of(error)}{trace}"


def leaving(failure: Exception, ending: RunResult) -> Exception:
    """Attach to the failure of a run what the run has left, for `left_by`."""
    ending.status, vars(failure)["_ending"] = "failed", ending
    return failure


def left_by(failure: Exception) -> RunResult | None:
    """Return what a run that failed has left, or None if it had not begun its work."""
    return vars(failure).get("_ending")


def not_deployed(node: str, error: BaseException) -> Exception:
    """Return the error to raise when a node could not deploy; an error of the user's configuration keeps its type."""
    if isinstance(error, errors.CallerError):
        return error.rebuilt(f"node {node}: {error}", error.facts | describe_causes(error))
    failure = errors.ApplicationFailed(f"node {node}", "deployment", error)
    failure.__cause__ = error
    return failure


async def run_until(work: Callable[[], Awaitable[None]], *events: anyio.Event) -> None:
    """Await some work, which is cancelled as soon as one of the events is set; raise its error as it is."""
    failure: Exception | None = None
    async with anyio.create_task_group() as tasks:

        async def watch(event: anyio.Event) -> None:
            await event.wait()
            tasks.cancel_scope.cancel()

        for event in events:
            tasks.start_soon(watch, event)
        try:
            await work()
        except Exception as error:  # raised below: a task group would wrap it
            failure = error
        tasks.cancel_scope.cancel()
    if failure is not None:
        raise failure
