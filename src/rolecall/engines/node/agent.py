"""The management role of a node that a conductor directs: it hosts, starts and stops roles, and reports records."""

from __future__ import annotations

import asyncio
import logging
from abc import abstractmethod
from collections.abc import Mapping
from functools import cached_property, partial
from itertools import chain
from typing import TYPE_CHECKING, Any, cast

import anyio
import anyio.lowlevel
import anyio.to_thread
from msgspec.structs import replace

from rolecall.app.definitions import list_differences
from rolecall.app.importing import ImportPolicy, adopt_arguments, modules
from rolecall.app.node_role import MovedRole
from rolecall.app.portable import FOLDED, imported, portable, received, together
from rolecall.app.resolution import Deployment, deployment, one_more
from rolecall.app.spec import App, Limits, NodeSpec, RoleSpec
from rolecall.app.structure import calls, pace_of
from rolecall.core.caching import clear_run_caches
from rolecall.core.channels import service, task
from rolecall.core.context import caller
from rolecall.core.data_layout import DataLayout
from rolecall.core.declarations import declares_own_state
from rolecall.core.disclosure import disclose
from rolecall.core.errors import ConfigError, LifecycleError, NotEncodable, RolecallError, RoleLost
from rolecall.core.ids import RoleId
from rolecall.core.privacy_account import PrivacyRelease, Spending
from rolecall.core.randomness import seed_for, seed_process
from rolecall.core.records import Status
from rolecall.core.role import Role
from rolecall.core.site_policy import get_site_policy
from rolecall.core.tensors import Tensors
from rolecall.engines.node.activity import NodeActivity, read_activity
from rolecall.engines.node.best import BestModel, BestRound
from rolecall.engines.node.models import HeldModel
from rolecall.engines.node.moving import LeftRole, MovingAgent
from rolecall.engines.node.relaying import RelayedFrames, Relays
from rolecall.engines.node.reports import (
    ACTIVATION,
    ClassesFound,
    DeclaredState,
    DeployRequest,
    HostedRole,
    HostPlacement,
    KeepRequest,
    Legend,
    Reported,
    ReportQueue,
    RoleEnded,
    RoleLocations,
    RoleState,
    RoutineEnded,
    RoutineWaits,
    TypedValue,
    WeightsBuilt,
    packed,
)
from rolecall.engines.node.restarting import RoutineProgress, RoutineTimes, reset_state, start_together
from rolecall.engines.node.saved_states import read_snapshot
from rolecall.engines.node.saving import RoleStates, list_roles
from rolecall.engines.node.site_data import DataAgent, describe_data, describe_new_data
from rolecall.engines.node.tracing import start_tracing, stop_tracing
from rolecall.engines.node.transfers import TransferAgent, set_link_limits
from rolecall.engines.placement.monitor import MonitoredNode
from rolecall.runtime.hosting.activity import ActivityProbe
from rolecall.runtime.hosting.context import NodeOptions, Target
from rolecall.runtime.hosting.lifecycle import ABANDON_S
from rolecall.runtime.hosting.pinning import is_pinned
from rolecall.runtime.hosting.run_cache import RunCache
from rolecall.runtime.hosting.state_copies import copy_state
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.messaging.endpoints import RoleProxy, start_task
from rolecall.runtime.messaging.failures import portable as portable_error
from rolecall.runtime.messaging.failures import to_wire
from rolecall.wire.serialization.devices import restoring_devices
from rolecall.wire.serialization.limits import DEFAULT_LIMITS, LimitExceeded, WireLimits

if TYPE_CHECKING:
    from rolecall.runtime.hosting.role_host import ResolvedRole, RoleInstance
    from rolecall.runtime.remote.network import NodeNetwork

logger = logging.getLogger(__name__)


class ConductorApi(Role):
    """The services of the conductor for agents."""

    @service(allow="agents", concurrent=True)
    @abstractmethod
    async def report(self, records: list[bytes]) -> None:
        """Take the next records of the caller's node, each encoded by itself: a bad one costs no other."""

    @service(allow="agents", concurrent=True)
    @abstractmethod
    async def announce_role(self, role: RoleId) -> None:
        """Tell all nodes of a new role on the caller's node; return when they have it."""

    @service(allow="agents", concurrent=True)
    @abstractmethod
    async def move_role(self, role: RoleId, to: str, node: str | None = None) -> MovedRole:
        """Move a role to another node from the caller's, or from a `node` on the caller's host."""

    @service(allow="agents", concurrent=True)
    @abstractmethod
    async def save_snapshots(self, routine: str, rounds: int, node: str | None = None) -> None:
        """Take the snapshots for a routine that waits at a safe point on the caller's node, or a `node` on its host."""

    @service(allow="agents", concurrent=True)
    @abstractmethod
    async def record_release(self, release: PrivacyRelease, lost_rounds: int) -> Spending:
        """Add a release to the privacy ledger; see `Ledger.record`."""

    @service(allow="agents", concurrent=True)
    @abstractmethod
    async def introduce(self, node: str) -> None:
        """Let another node dial the caller, which cannot dial it; raises the error of that attempt."""

    @service(allow="agents", concurrent=True)
    @abstractmethod
    async def relay(self, node: str, batches: list[RelayedFrames]) -> None:
        """Carry frames from the caller to another node; return when that has them."""


class Agent(MovingAgent, DataAgent, TransferAgent, MonitoredNode):
    """Manages a node for a conductor, which is in its relationship `manager`; `policy` is the node's for imports."""

    def __init__(self, conductor: RoleId, policy: ImportPolicy) -> None:
        super().__init__()
        self._conductor, self._policy = conductor, policy
        self._deploying = asyncio.Lock()
        self._relays: Relays | None = None
        self._results: dict[int, TypedValue] = {}
        """The results of start calls, by their numbers, until the conductor takes them."""
        self._own_limits: WireLimits | None = None
        """The limits of the links without the application's."""

    async def setup(self) -> None:
        self._records, self._reports = ReportQueue(), False
        self._node.observers.append(self.report)

    @cached_property
    def _states(self) -> RoleStates:
        return RoleStates(self._node)

    @cached_property
    def _routines(self) -> RoutineProgress:
        return RoutineProgress(self._node, self._request_snapshots, self._states.steps)

    @cached_property
    def _probe(self) -> ActivityProbe:
        return ActivityProbe()

    @property
    def _roles(self) -> list[RoleInstance]:
        return list_roles(self._node)

    @property
    def linked(self) -> NodeNetwork:
        """The links of the node, set after its construction."""
        if self.links is None:
            raise LifecycleError(f"node {self._node.name!r} has no links yet.")
        return self.links

    # ------------------------------------------------------------------------------------------ deploying

    @service(allow="manager")
    async def hold(self, number: int, table: list[Any]) -> None:
        """Keep the table of an object, for the nodes of this process whose application names it by this number."""
        self._node.cache.tables[number] = table

    @service(allow="manager")
    async def deploy(self, request: DeployRequest) -> list[HostedRole]:
        """Import and host the roles that an application has on this node.

        Raises:
            ConfigError: the application is wrong, or names something that this node does not import.
            LifecycleError: there is an application here already.
        """
        async with self._deploying:
            self._start_reporting()
            self._audit("deploy", application=request.application.get("name"))
            if self._app is not None:
                raise LifecycleError(f"node {self._node.name!r} already runs the application {self._app.name!r}.")
            try:
                self._host_roles(await self._resolved(request), request)
            except BaseException:
                with anyio.CancelScope(shield=True):
                    await self._clear()
                raise
        return [HostedRole(instance.id, instance.has_main, get_site_policy().is_private) for instance in self._roles]

    @service(allow="manager")
    async def compare_definitions(self, expected: dict[str, str]) -> list[str]:
        """Return what differs here from the conductor's process; a site does not let others probe its values."""
        return [] if self._policy.strict else await anyio.to_thread.run_sync(list_differences, expected)

    def _host_roles(self, deployed: Deployment, request: DeployRequest) -> None:
        self._app = deployed.app
        self._node.configure(self._options(deployed, request))
        self._limit_links(deployed.app.limits)
        start_tracing(self._node, request, self._conductor, self.report, is_site=self._policy.strict)
        self._states.begin_run(deployed.app, request, self._report_wait)
        self._routines.begin_run(deployed.app, request)
        policy = get_site_policy()  # a constant may be a statistic of the site's data
        may_tell = request.compares_weights and not (policy.is_private or policy.requires_protection)
        self._node.report_weights = (lambda *found: self.report(WeightsBuilt(*found))) if may_tell else None
        with self._node.directory.bulk():
            for hosting in deployed.hostings[self._node.name]:
                if hosting.id not in request.elsewhere:
                    instance = self._node.host(hosting)
                    if hosting.may_be_dormant and not request.is_late and self._is_kind_started(hosting):
                        instance.make_dormant(self._report_activation)
        self._node.reset_roles = tuple(instance.id for instance in self._roles) if request.was_lost else ()
        self._node.is_newcomer = request.is_late

    def _limit_links(self, limits: Limits) -> None:
        """Apply the limits of an application to the links, until `_clear`."""
        if self.links is not None:
            manager = self.links.manager
            own = self._own_limits = manager.limits.session.wire
            set_link_limits(manager, own.with_message_limits(limits.message_bytes, limits.message_arrays))
            manager.limit_links(limits.links)

    def _is_kind_started(self, hosting: ResolvedRole) -> bool:
        """Return whether this process has started a role of that kind; the first shows errors of configuration."""
        started, kind = self._node.cache.started_kinds, hosting.kind
        is_known = kind in started
        started.add(kind)
        return is_known

    async def _report_activation(self, instance: RoleInstance, error: Exception | None) -> None:
        """Let the conductor judge a role that was dormant as it judges the others at the start."""
        if error is not None:
            self._routine_ended(instance.id, ACTIVATION, error)
        elif layouts := describe_new_data(instance):
            self.report(ClassesFound(instance.id, layouts))
        else:
            return
        await self._all_reported()  # before a caller can continue and finish the run

    async def _resolved(self, request: DeployRequest) -> Deployment:
        """Import the part of an application that is on this node, and have the links fit it."""
        began_s = self._node.clock() - request.elapsed_s  # before the imports, which take time
        tree = together(request.application, self._node.cache.tables)
        await self._check(tree, "an application", request)
        if self._policy.strict and FOLDED in tree:  # its roles are not listed by node, so they have not been checked
            raise ConfigError(f"app {tree.get('name')!r}", "it is not expanded", hint="Send what `rc.expand` returns")
        app = await anyio.to_thread.run_sync(received, tree) if FOLDED in tree else received(tree)
        deployed = await anyio.to_thread.run_sync(deployment, app, (self._node.name,))
        await anyio.lowlevel.checkpoint()  # the thread does not notice that the caller has given up
        self._node.began_s = began_s
        seed_process(seed_for(app.seed or 0, "process", self._node.name))  # with the modules that roles have imported
        if app.heartbeat_timeout_s is not None:
            self.linked.manager.heartbeat_timeout_s = app.heartbeat_timeout_s
        if app.emulate_network:
            self.linked.manager.pace_by(pace_of(app, self._node.name))
        return await self._with_moved(deployed, request.moved)

    async def _check(self, application: dict[str, Any], what: str, request: DeployRequest | None = None) -> None:
        name, source = self._node.name, None if request is not None else what
        try:
            self._policy.check(application, name, source)
            if request is not None and request.arguments:
                adopt_arguments(request.arguments, request.script if request.script in modules(application) else None)
            await anyio.to_thread.run_sync(self._policy.check_origins, application, name, source)
        except ConfigError as error:
            logger.warning("%s: refused %s of %s: %s", name, what, caller(), error)
            self._audit("deny", what=what, why=str(error))
            if error.__context__ is None:  # or it may quote what a module raised when it was imported
                disclose(error)
            raise

    def _options(self, deployed: Deployment, request: DeployRequest) -> NodeOptions:
        limits, relationships = deployed.app.limits, deployed.relationships[self._node.name]
        own = relationships.get(NATIVE, {})
        return NodeOptions(
            seed=deployed.app.seed or 0,
            verify_messages=request.verify_messages,
            may_work_ahead=request.may_work_ahead,
            outdated_round=request.outdated_round,
            compute_threads=limits.compute_threads,
            mailbox=limits.mailbox_messages,
            mailbox_bytes=limits.mailbox_bytes,
            files=self._policy.files,
            wire=DEFAULT_LIMITS.with_message_limits(limits.message_bytes, limits.message_arrays),
            role_relationships={**relationships, NATIVE: {**own, "manager": managed_by(self._conductor, own)}},
        )

    async def _admit(self, app: App, role: RoleId, spec: RoleSpec) -> None:
        name = self._node.name
        wanted = App(name=app.name, nodes={name: NodeSpec()}, roles={name: {role.name: spec}})
        await self._check(portable(wanted), f"assign {role}")

    async def _announce(self, instance: RoleInstance) -> None:
        await super()._announce(instance)
        await self._all_reported()  # a former life of the role has ended before this one begins
        await self._conductor_api.announce_role(instance.id)

    async def _request_snapshots(self, routine: str, rounds: int) -> None:
        await self._conductor_api.save_snapshots(routine, rounds)

    async def record_release(self, release: PrivacyRelease, lost_rounds: int) -> Spending:
        """Add a release of a role on this node to the conductor's privacy ledger."""
        return await self._conductor_api.record_release(release, lost_rounds)

    async def _move(self, role: RoleId, to: str) -> MovedRole:
        return await self._conductor_api.move_role(role, to)

    # ------------------------------------------------------------------------------------------ other nodes

    @service(allow="manager")
    async def place(self, placements: list[HostPlacement]) -> None:
        """Learn which nodes are on which hosts, and the roles of the dormant ones."""
        network, named = self.linked.network, dict[str, tuple[str, ...]]()
        with self._node.directory.bulk():
            for placement in [each for each in placements if each.host != self._node.name]:
                host, dormant = placement.host, placement.list_dormant()
                network.place(host, chain(placement.nodes, dormant))
                named |= dormant
                if host not in placement.nodes:
                    network.bind(RoleId.of(host, NATIVE), host, listed=False)
            if named:
                network.know(named)

    @service(allow="manager")
    async def bind(self, locations: RoleLocations) -> None:
        """Learn which roles are on which nodes, and the addresses of the nodes."""
        with self._node.directory.bulk():
            for node, roles in locations.roles.items():
                if node != self._node.name:
                    for role in roles:
                        self.linked.network.bind(role, node)
        self.linked.add_contacts({node: at for node, at in locations.contacts.items() if node != self._node.name})

    @service(allow="manager")
    async def lose_role(self, role: RoleId, why: str) -> None:
        """Learn that a role on another node has ended."""
        self.linked.network.unbind(role, RoleLost(role, why, "none"))

    @service(allow="manager")
    async def lose_node(self, node: str, why: str, incarnation: int | None = None) -> None:
        """Learn that another node is gone; that incarnation of it is refused from now on."""
        if incarnation is not None:
            self.linked.manager.fence(node, incarnation, why)
        if self._relays is not None:
            self._relays.close(node)
        self.linked.disconnect(node, why)

    @service(allow="manager", concurrent=True)
    async def dial(self, node: str, address: str) -> None:
        """Make a link to a node that cannot make one itself."""
        self.linked.add_contacts({node: address})
        await self.linked.dial(node, address)

    @service(allow="manager", concurrent=True)
    async def relayed(self, node: str, batches: list[RelayedFrames]) -> None:
        """Receive frames of another node that the conductor has carried."""
        self._relays_of(self.linked).taken(node, batches)

    def reach(self, peer: str) -> bool:
        """Find a way to a node without a known address: it dials this one, or the conductor carries messages."""
        if peer == self._conductor.home or self.links is None:
            return False
        self._runtime.spawn(partial(self._find_way, peer), f"{self.id}: a way to {peer}")
        return True

    async def _find_way(self, peer: str) -> None:
        linked = self.linked
        if linked.manager.me.address is not None:
            try:
                await self._conductor_api.introduce(peer)
                return
            except RolecallError as error:
                logger.info("%s: %s cannot dial this node, so messages are relayed: %s", self._node.name, peer, error)
        if peer not in linked.manager.links:
            self._relays_of(linked).open(peer)

    def _relays_of(self, linked: NodeNetwork) -> Relays:
        if self._relays is None:
            self._relays = Relays(
                linked.network, self._carry, self._runtime.spawn, linked.disconnect, self._wire_limits
            )
        return self._relays

    def _wire_limits(self) -> WireLimits:
        return self._node.wire_limits

    async def _carry(self, peer: str, batches: list[RelayedFrames]) -> None:
        await self._conductor_api.relay(peer, batches)

    @property
    def _conductor_api(self) -> ConductorApi:
        return cast(ConductorApi, RoleProxy(self._runtime, self._conductor, ConductorApi))

    # ------------------------------------------------------------------------------------------ working

    @service(allow="manager", concurrent=True)
    async def set_up(self) -> dict[str, list[DataLayout]]:
        """Set the deployed roles up side by side; return when they are ready and their subscriptions acknowledged.

        Failures have been reported as `RoutineEnded` by then. Returns, by role, the layouts of its data.
        """

        async def start(instance: RoleInstance) -> None:
            try:
                await instance.start()
            except Exception as error:
                self._routine_ended(instance.id, "setup", error)

        roles = [instance for instance in self._roles if not instance.arrived]
        restored = {instance.id for instance in roles if instance.hosting.snapshot is not None}
        self._node.reset_roles = tuple(role for role in self._node.reset_roles if role not in restored)
        if len(roles) == 1:
            await start(roles[0])
        elif roles:
            async with anyio.create_task_group() as tasks:
                for instance in roles:
                    tasks.start_soon(start, instance)
        for instance in roles:
            if instance.hosting.snapshot is not None and instance.status is Status.READY and not instance.is_dormant:
                instance.hosting = replace(instance.hosting, snapshot=None)  # or its memory would never be free
        await self._heard()
        await self._all_reported()
        ready = (instance for instance in roles if instance.status is Status.READY)
        return {str(each.id): found for each in ready if (found := describe_data(each, is_starting=True))}

    @service(allow="manager")
    async def start_mains(self, roles: list[RoleId] | None = None) -> None:
        """Start the main routines of some roles, or of all deployed ones; `RoutineEnded` reports the end of each."""
        for instance in self._roles:
            if instance.has_main and not instance.arrived and (roles is None or instance.id in roles):
                instance.start_main(partial(self._main_ended, instance))

    def _main_ended(self, instance: RoleInstance, error: Exception | None) -> None:
        # The routine of a crashed node is cancelled later, when the conductor may have restarted it already.
        if self._routines.end_main(instance) and not instance.node_lost:
            if error is not None and (state := DeclaredState.of(instance)) is not None:
                self._states.failed[instance.id] = state
            super()._main_ended(instance, error)

    def _routine_ended(self, role: RoleId, phase: str, error: Exception | None) -> None:
        where = f"{role}.{phase}"
        failure = to_wire(portable_error(error, where), where) if error is not None else None
        self.report(RoutineEnded(role, phase, failure, self._policy_of(role)))

    @task(allow="manager", concurrent=True)
    async def call_started(self, number: int, given: dict[str, Any] | None = None) -> bool:
        """Make one of the application's start calls, in the name of this node, and keep its result for `take_result`.

        Its arguments are `given` if its role belongs to another node, which alone has been sent their objects.
        Returns False if the role has moved: the call is then made on its new node, so that this one is not needed.
        """
        app = self._require_app()
        call = calls(app)[number]
        if given is not None:
            await self._check({"start": [{"call": f"{self.id}.start", "with": given}]}, f"start {call.call}")
        arguments = imported(call.with_ if given is None else given, f"start {call.call}", tuple(app.import_from))
        mailbox = self._node.directory.mailbox(RoleId(call.role), call.channel)
        instance = self._instance(RoleId(call.role))
        handle = await start_task(self._runtime, mailbox, (), arguments)
        try:
            result = await handle.result()
        except LifecycleError:
            if instance.status is Status.MOVED:
                return False
            raise
        self._results[number] = self.handed_over(result, mailbox.signature.result, call.call)
        return True

    @service(allow="manager")
    async def take_result(self, number: int) -> TypedValue:
        """Return the result of a start call, once."""
        return self._results.pop(number)

    # ------------------------------------------------------------------------------------------ states

    def handed_over(self, value: Any, hint: Any, where: str) -> TypedValue:
        """Return a value for the conductor: encoded, unless that is in this process."""
        return TypedValue.encoded(value, hint, where)

    @service(allow="manager")
    async def summarize_states(self, with_failed: bool) -> dict[RoleId, RoleState]:
        """Summarize the state and the weights of each role; `with_failed`, also of those whose routine has failed."""
        return await self._states.summarize(with_failed)

    @service(allow="manager")
    async def states(self, roles: list[RoleId]) -> dict[RoleId, TypedValue]:
        """Return the declared states of some roles."""
        found = self._states.declared(with_failed=True)
        return {
            role: self.handed_over(copy_state(found[role].value), found[role].type, f"{role}: state")
            for role in roles
            if role in found
        }

    @service(allow="manager")
    async def whole_model(self, role: RoleId, held: HeldModel | None = None) -> Tensors | None:
        """Return the model of a role, or an earlier one; see `RoleStates.whole_model`."""
        return await self._states.whole_model(role, held)

    @service(allow="manager")
    async def legend(self, role: RoleId) -> Legend | None:
        """Return how the data of a role number their features and classes; None while the role is dormant."""
        from rolecall.learn.data.classes import find_legend  # runs without data need no numpy

        instance = self._instance(role)
        if instance.is_dormant:
            return None
        return find_legend(vars(instance.role).get("data" if "data" in instance.declared.elements else "test_data"))

    @service(allow="manager")
    async def best_rounds(self, is_between_rounds: bool) -> dict[RoleId, BestRound]:
        """Return the best tested round of each role that has logged a score here."""
        return self._states.best.rounds(is_between_rounds=is_between_rounds)

    @service(allow="manager")
    async def best_model(self, role: RoleId) -> BestModel:
        """Return the model of the best tested round of a role."""
        return self._states.best.model_of(role)

    # ------------------------------------------------------------------------------------------ checkpoints

    @service(allow="manager")
    async def hold_at(self, rounds: int) -> dict[str, int]:
        """Let routines wait after so many rounds since the last checkpoint; return how many each has begun."""
        if self._node.gate is None:
            return {}
        self._node.gate.hold_at(rounds)
        return dict(self._node.gate.begun)

    @service(allow="manager")
    async def end_pauses(self) -> None:
        """Resume all paused roles, so that the routines of a stopped run reach its last checkpoint."""
        for instance in self._roles:
            instance.end_pause()

    @service(allow="manager")
    async def go_on(self, rounds: int, after_round: int | None = None) -> None:
        """Let all routines go on together, for so many rounds."""
        if self._node.gate is not None:
            self._node.gate.go_on(rounds, after_round)

    @service(allow="manager")
    async def continue_counting(self, routine: str, rounds: int, limit: int | None = None) -> None:
        """Let a restarted routine, which has begun so many rounds since the last checkpoint, wait for the next."""
        if self._node.gate is not None:
            self._node.gate.begun[routine] = rounds
            self._node.gate.hold_at(self._node.gate.limit if limit is None else limit)

    @service(allow="manager")
    async def commit_move(self, role: RoleId, to: str) -> LeftRole:
        self._states.best.on_safe_point(role)  # its state, with the tested model, is about to be released
        return await super().commit_move(role, to)

    @service(allow="manager", concurrent=True)
    async def deliver_events(self, limit_s: float) -> dict[RoleId, bool]:
        """Wait until the events so far have reached their subscribers; return for each role whether they have."""
        until_s, found = anyio.current_time() + limit_s, dict[RoleId, bool]()
        for instance in self._roles:
            with anyio.CancelScope(deadline=until_s) as scope:
                await instance.deliver_events()
            found[instance.id] = not scope.cancelled_caught
        return found

    @service(allow="manager", concurrent=True)
    async def snapshots(
        self, roles: list[RoleId] | None = None, keep: KeepRequest | None = None, is_for_restart: bool = False
    ) -> dict[RoleId, TypedValue]:
        """Return the snapshots of some roles or of all, except empty ones, once the conductor has all records.

        A private node keeps them as `keep` says, and returns references.
        """
        if is_for_restart:
            self._states.note_snapshots()
        found = await self._take_snapshots(roles, keep)
        await self._all_reported()
        return found

    async def _take_snapshots(
        self, roles: list[RoleId] | None, request: KeepRequest | None
    ) -> dict[RoleId, TypedValue]:
        return self._states.take_snapshots(roles)

    async def _fetch_snapshot(self, role: RoleId, value: TypedValue) -> TypedValue:
        return value

    @service(allow="manager")
    async def restore_roles(self, saved: dict[RoleId, TypedValue]) -> None:
        """Give roles their snapshots: for their start, or at once if they have been started and are idle."""
        for role, given in saved.items():
            value, instance = await self._fetch_snapshot(role, given), self._instance(role)
            with restoring_devices():
                snapshot = read_snapshot(value, role, type(instance.role))
            if self._policy.strict and snapshot.elements is not None:
                await self._admit_names(role, snapshot.elements.names)
            instance.hosting = replace(instance.hosting, snapshot=snapshot)
            instance.was_saved = True
            if instance.status is not Status.DECLARED:
                await instance.roll_back(snapshot)

    # ------------------------------------------------------------------------------------------ restarting

    @service(allow="manager", concurrent=True)
    async def activity(self, least_s: float) -> NodeActivity:
        """Return what the roles are doing; a wait of a packaged role is work if its deadline is beyond `least_s`."""
        return read_activity(self._node, self._probe, self._conductor, self._routines, least_s)

    @service(allow="manager", concurrent=True)
    async def routine_times(self) -> dict[str, RoutineTimes]:
        """Return the times of the routines that have passed a safe point."""
        return self._routines.times()

    @service(allow="manager")
    async def pinned_roles(self) -> list[RoleId]:
        """Return the roles that are tied to this node."""
        return [instance.id for instance in self._roles if is_pinned(instance.role)]

    @service(allow="manager", concurrent=True)
    async def end_role(self, role: RoleId, why: str) -> None:
        """End a role that has failed or hangs, if it is still here; return when the conductor has heard of its end."""
        for instance in [instance for instance in self._roles if instance.id == role]:
            self._routines.give_up(instance, why)
        await self._all_reported()

    @service(allow="manager", concurrent=True)
    async def host_again(
        self, role: RoleId, written: dict[str, Any] | None, relationships: dict[str, Target]
    ) -> HostedRole:
        """Host a role that has ended, here or elsewhere, under its old id; `start_again` starts it.

        `written` is its specification as plain data, unless this node's part of the application has it.
        """
        app = self._require_app()
        if written is None:
            spec = app.roles[role.home][role.name]
        else:
            tree = {"name": app.name, "expanded": True, "roles": {role.home: {role.name: written}}}
            spec = received(tree).roles[role.home][role.name]
        self._audit("restart", role=role)
        if written is not None:
            await self._admit(app, role, spec)
        hosting, _ = await anyio.to_thread.run_sync(one_more, app, role, spec)
        if self.links is not None:  # word of its end may still be on its way
            self.links.network.unbind(role, RoleLost(role, "it is being restarted", "none"))
        self._node.relate_all(self._node.local_name(role), relationships)
        self._specs = {**(self._specs or {}), role: spec}
        self._states.failed.pop(role, None)
        return HostedRole(role, self._node.host(hosting).has_main)

    @service(allow="manager", concurrent=True)
    async def start_again(self, roles: list[RoleId]) -> None:
        """Set up roles that are hosted again, side by side; raise what the `setup()` of one raises."""
        await start_together([self._instance(role) for role in roles])
        await self._heard()

    @service(allow="manager", concurrent=True)
    async def roll_back(self, saved: dict[RoleId, TypedValue | None]) -> None:
        """Take living roles back to their snapshots; one without a snapshot becomes as it started."""
        own = (each for each in self._roles if each.id in saved and declares_own_state(type(each.role)))
        ending = {each.id: calls for each in own if (calls := [c.released() for c in each.running if c.cancel_asked])}
        await self._roll_back(saved)
        if ending:  # the thread of a cancelled handler may still change an element
            await asyncio.wait([call for calls in ending.values() for call in calls], timeout=ABANDON_S)
            await self._roll_back({role: saved[role] for role in ending})
        for instance in (each for each in self._roles if each.id in saved):
            instance.warn_of_changed_inboxes()

    async def _roll_back(self, saved: dict[RoleId, TypedValue | None]) -> None:
        for instance in self._roles:
            if instance.id in saved and saved[instance.id] is None and not instance.is_dormant:
                await reset_state(instance)
        living = {instance.id for instance in self._roles}
        await self.restore_roles({role: value for role, value in saved.items() if value is not None and role in living})

    # ------------------------------------------------------------------------------------------ ending

    @service(allow="manager")
    async def drain(self) -> None:
        """Let main routines and resumable tasks end at their next safe point."""
        for instance in self._node.instances:
            instance.drain()
            if instance.status is Status.PAUSED and not instance.leaving:
                await instance.resume()  # so that its routine sees that it is to end

    @service(allow="manager")
    async def finish(self, has_begun: bool = True) -> None:
        """Stop all roles; return when all records have been reported.

        Unless the run `has_begun`, no element is saved: its file may hold the result of an earlier run.
        """
        self._audit("finish", application=self.application)
        async with self._deploying:  # roles that are just being deployed as well
            for instance in () if has_begun else self._roles:
                instance.saves_elements = False
            await self._clear()
        await self._all_reported()

    async def _clear(self) -> None:
        """Stop all roles, so that the node can take another application."""
        self._set_closing(True)
        for instance in reversed(self._roles):
            await instance.stop()
            instance.detach()
        stop_tracing(self._node, self.report)
        self._node.shared_elements.clear()
        self._node.cache = RunCache()
        clear_run_caches()
        self._set_closing(False)
        self._app = self._specs = None
        self._states.forget_run()
        self._routines.forget_run()
        self.forget_moves()
        self._arguments.clear()
        self._results.clear()
        self._node.wire_limits = DEFAULT_LIMITS
        if self.links is not None and self._own_limits is not None:
            set_link_limits(self.links.manager, self._own_limits)
            self.links.manager.limit_links(None)

    def _set_closing(self, closing: bool) -> None:
        """Say whether all roles end together, so that none needs to learn of the others."""
        self._node.directory.closing = closing

    @service(allow="manager")
    async def verify(self) -> None:
        """Raise the first change to a value after it was handed over, in a checked run."""
        checker = self._node.checker
        if checker is not None:
            checker.look()
            for violation in checker.violations:
                raise violation

    # ------------------------------------------------------------------------------------------ reporting

    def report(self, record: Reported) -> None:
        """Queue a record for the conductor; only on the event loop."""
        self._records.add(record)

    def _report_wait(self, routine: str, rounds: int) -> None:
        self.report(RoutineWaits(routine, rounds))

    async def _all_reported(self) -> None:
        """Wait until the conductor has all records."""
        if self._reports:
            await self._records.all_sent()

    def _start_reporting(self) -> None:
        """Start to send records: a conductor that deploys listens to them, and before there is none."""
        if not self._reports:
            self._reports = True
            self._runtime.spawn(partial(self._records.flow, self._report), f"{self.id}: reports")

    def role_ended(self, instance: RoleInstance) -> None:
        super().role_ended(instance)
        if instance is not self._runtime and instance.status is not Status.MOVED:
            self.report(RoleEnded(instance.id, instance.why_lost, is_dismissed=instance.is_dismissed))

    async def _report(self, records: list[Reported]) -> None:
        if dropped := self._records.take_dropped():
            self._node.log("warning", self.id, f"{dropped:,} records arrived too fast to be reported")
        encoded: list[bytes] = []
        for record in records:
            try:
                encoded.append(packed(record))
            except NotEncodable as error:
                self._node.log("error", self.id, f"a record cannot be reported: {error}")
        await self._send_records(encoded)

    async def _send_records(self, encoded: list[bytes]) -> None:
        try:
            await self._conductor_api.report(encoded)
        except LimitExceeded as error:
            if len(encoded) < 2:
                self._node.log("error", self.id, f"a record cannot be reported: {error}")
                return
            await self._send_records(encoded[: len(encoded) // 2])
            await self._send_records(encoded[len(encoded) // 2 :])
        except RoleLost:  # this node ends, or waits for the next conductor
            pass  # a log message would be one more record to report, without end


def managed_by(conductor: str, configured: Mapping[str, Target]) -> Target:
    """Return the relationship `manager`: the conductor, and the managers that the application names."""
    target, seen = configured.get("manager"), {"manager"}
    while target is not None and target.alias is not None and target.alias not in seen:
        seen.add(target.alias)
        target = configured.get(target.alias)
    return Target((conductor, *(target.patterns if target is not None else ())))
