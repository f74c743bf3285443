"""The agents' part in moving a role: the node that it leaves hands over to the node that it goes on on."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any, cast

import anyio
import anyio.to_thread
import msgspec

from rolecall.app import importing
from rolecall.app.node_role import NodeRole
from rolecall.app.resolution import Deployment, one_more
from rolecall.app.spec import App, RoleSpec
from rolecall.app.structure import calls
from rolecall.core.annotations import class_hints
from rolecall.core.channels import service
from rolecall.core.context import caller, deadline
from rolecall.core.declarations import Declarations, declarations
from rolecall.core.errors import ConfigError, NotAllowed, RolecallError, UnknownRole
from rolecall.core.ids import RoleId
from rolecall.engines.node.reports import FOREVER, TypedValue
from rolecall.engines.node.shipments import Pieces, SegmentCollector, Shipment, ShippedValue, split_segments
from rolecall.runtime.hosting.context import Target
from rolecall.runtime.hosting.elements import load_elements
from rolecall.runtime.hosting.lifecycle import TEARDOWN_S
from rolecall.runtime.hosting.relationships import name_changes
from rolecall.runtime.hosting.role_host import QueuedMessages, RoleInstance, list_kept, snapshot_type
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.messaging.endpoints import RoleProxy
from rolecall.wire.serialization.devices import restoring_devices
from rolecall.wire.serialization.extensions import keeping_torch


class MovedState(msgspec.Struct, frozen=True):
    """All that moves with a role: its snapshot, and whether its main routine continues.

    `former` are the nodes that it has been on, `rounds` what its routines have begun since the last checkpoint,
    which was after round `since`, and `hold_at` after how many they wait for the next. `packed` has the values for
    `Role._kept_in_moves`.
    """

    snapshot: ShippedValue
    main_goes_on: bool
    former: list[str]
    rounds: dict[str, int]
    was_saved: bool = False
    hold_at: int = FOREVER
    since: int | None = None
    packed: dict[str, TypedValue] = {}


def _find_kept_types(role_class: type, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the annotations of those names in `given` that a class keeps in a move."""
    names = list_kept(role_class, "_kept_in_moves")
    return {name: class_hints(role_class, name)[0] for name in names if name in given}


class Waiting(msgspec.Struct, frozen=True):
    """The messages that waited for a role where it was: of inboxes, and of event handlers by their numbers."""

    inboxes: dict[str, ShippedValue]
    events: dict[str, ShippedValue]


class LeftRole(msgspec.Struct, frozen=True):
    """A role has left its node: for how long it has taken no work, and which nodes exchange events with it."""

    paused_s: float
    partners: list[str]


class MoveProgress(msgspec.Struct, frozen=True):
    """What a node knows of the progress of a move.

    Attributes:
        quiet_s: the time since a transfer on any of its links made progress.
        working_s: for how long it has been in a step that waits for the role's own code, or 0.
    """

    quiet_s: float
    working_s: float


class _Arrival:
    """A role that comes from the node `source`; the last checkpoint before its move was after round `since`."""

    def __init__(self, source: str, since: int | None) -> None:
        self.source, self.since = source, since
        self.instance: RoleInstance | None = None
        self.parts = SegmentCollector()
        self.main_goes_on = False


class MovingAgent(NodeRole):
    """Hands roles over to other nodes, and takes them from there, when the conductor says so."""

    def __init__(self, app: App | None = None) -> None:
        super().__init__(app)
        self._arrivals: dict[RoleId, _Arrival] = {}
        self._withdrawn: dict[RoleId, float] = {}
        """Since when roles that may leave have taken no work."""
        self._left: dict[RoleId, tuple[RoleInstance, QueuedMessages]] = {}
        self._former: dict[RoleId, list[str]] = {}
        """The nodes that roles were on before they came here, from which late answers may still come."""
        self._working: dict[RoleId, float] = {}
        """Since when the moves of roles have been waiting for the roles' own code."""

    def forget_moves(self) -> None:
        """Forget roles on their way: the application has ended."""
        for roles in (self._arrivals, self._withdrawn, self._left, self._former):
            roles.clear()

    @service(allow="manager", concurrent=True)
    async def measure_move(self, role: RoleId) -> MoveProgress:
        """Return the progress of a move to or from this node, which the conductor cannot see on its own links."""
        now_s, manager = anyio.current_time(), None if self.links is None else self.links.manager
        transfer_s = -inf if manager is None else max(map(manager.transfer_s, manager.links), default=-inf)
        return MoveProgress(now_s - transfer_s, now_s - self._working.get(role, now_s))

    @contextlib.contextmanager
    def _waiting_for(self, role: RoleId) -> Iterator[None]:
        """Mark a step of a move that transfers nothing, so that the traffic of others does not extend its limit."""
        self._working[role] = anyio.current_time()
        try:
            yield
        finally:
            self._working.pop(role, None)

    # ------------------------------------------------------------------------------------------ leaving

    @service(allow="manager", concurrent=True)
    async def prepare_move(self, role: RoleId, to: str, wait_s: float | None = None) -> str | None:
        """End what a role does, and send its state to another node, which expects it.

        It waits then, until `commit_move` or `abort_move`. Returns `on_failure` of a role that this node alone knows.
        `wait_s` is how long the role may take to end its work.

        Raises:
            RolecallError: it cannot leave, or the other node cannot have it; the role goes on here.
        """
        instance, target = self._instance(role), self._mover(to)
        called = self._node.local_name(role)
        targets = {name: self._node.target(called, name) for name in self._node.configured(called)}
        found = {name: target for name, target in targets.items() if target}
        if not type(instance.role).movable:
            raise ConfigError(str(role), "its class says `movable = False`, so it stays on its node")
        with self._waiting_for(role):
            await instance.activate()
            if not self._is_local:
                await self._node.computing.load(role, instance.elements.require_portable, ())
        await target.prepare_role(role, self._spec_of(role), found)
        async with anyio.create_task_group() as tasks:
            for partner in self._partners(role):
                tasks.start_soon(self._hear_of, partner)
        with self._waiting_for(role), deadline(inf if wait_s is None else wait_s):
            paused_s = await instance.withdraw()
        try:
            shipment = self._shipment()
            with self._waiting_for(role):
                contents = await self._node.computing.load(role, instance.elements.capture_all, (self._is_local,))
            with keeping_torch():
                taken = instance.snapshot_with(contents)
                snapshot = shipment.add(taken, snapshot_type(type(instance.role)), f"{role}: state")
            await self._send(target, role, shipment)
            former = list(dict.fromkeys((*self._former.get(role, ()), self._node.name)))
            rounds, hold_at, since = self._read_gate(instance)
            values = instance.role._pack_for_move()
            types = _find_kept_types(type(instance.role), values)
            packed = {name: self._packed(values[name], hint, f"{role}: {name}") for name, hint in types.items()}
            state = MovedState(
                snapshot, instance.main_goes_on, former, rounds, instance.was_saved, hold_at, since, packed
            )
            await target.take_state(role, state)
        except BaseException:
            instance.stay()
            raise
        self._withdrawn[role] = paused_s
        return self._policy_of(role)

    def _partners(self, role: RoleId) -> list[str]:
        """Return the nodes that exchange events with a role, which must all learn of its move before it goes on."""
        return self.links.network.partners(role) if self.links is not None else []

    async def _hear_of(self, node: str) -> None:
        """Wait until a node answers, or is lost."""
        with contextlib.suppress(RolecallError):
            await self._mover(node).ping()

    @service(concurrent=True)
    async def ping(self) -> None:
        """Answer, so that a role which is about to move is not paused while this node is silent."""

    @property
    def _is_local(self) -> bool:
        """Whether roles move within this process, so that values go as they are."""
        return self.links is None and self._node.checker is None

    def _shipment(self) -> Shipment:
        return Shipment(local=self._is_local)

    async def _send(self, target: MovingAgent, role: RoleId, shipment: Shipment) -> None:
        for part in split_segments(shipment.segments, self._node.wire_limits):
            await target.take_part(role, part)

    @service(allow="manager")
    async def abort_move(self, role: RoleId) -> None:
        """Let a role go on here after all."""
        if self._withdrawn.pop(role, None) is not None:
            self._instance(role).stay()

    @service(allow="manager")
    async def commit_move(self, role: RoleId, to: str) -> LeftRole:
        """Release a role, which is on the other node from now on."""
        instance = self._instance(role)
        partners = self._partners(role)
        start_calls = {call.call for call in calls(self._require_app())}
        for invocation in list(self._runtime.started):  # the conductor makes them again on the other node
            if invocation.target.role == role and invocation.label in start_calls:
                invocation.cancel()
        self._left[role] = instance, instance.release(to)
        instance.late.follow = partial(self._answered_late, instance)
        self._node.spawn(instance.clear_out, f"clear out {role}")
        return LeftRole(anyio.current_time() - self._withdrawn.pop(role), partners)

    @service(allow="manager", concurrent=True)
    async def hand_messages(self, role: RoleId, to: str) -> None:
        """Hand over what was in the inboxes of a role that has left, and the events that it had not handled."""
        instance, queued = self._left[role]
        if self.links is not None:
            await self.links.network.unheard(role)
        queued.events = instance.queued_events()
        types = _message_types(instance.declared)
        shipment, target = self._shipment(), self._mover(to)
        inboxes = {n: self._carried(shipment, m, types[n], role, n) for n, m in queued.inboxes.items() if m}
        events = {n: self._carried(shipment, m, types[n], role, n) for n, m in queued.events.items()}
        await self._send(target, role, shipment)
        await target.take_messages(role, Waiting(inboxes, events))
        for channel, answers in instance.late.take_all().items():
            await self._pass_on(instance, channel, answers)
        del self._left[role]
        with anyio.move_on_after(TEARDOWN_S):  # what it holds, such as a lock, is free then for its `setup()` there
            await instance.cleared.wait()

    def _carried(
        self, shipment: Shipment, messages: list[tuple[RoleId, Any]], hint: Any, role: RoleId, channel: str
    ) -> ShippedValue:
        """Add messages to a shipment; those from this process that cannot travel become dead letters."""
        where = f"{role}.{channel}"

        def keep_sound(part: list[tuple[RoleId, Any]]) -> list[tuple[RoleId, Any]]:
            try:
                trial = self._shipment()  # decoded, too: an error on the other node would cost the role
                trial.add(part, hint, where).opened(trial.segments, hint, where)
                return part
            except RolecallError as error:
                if len(part) > 1:
                    return [sound for message in part for sound in keep_sound([message])]
                self._node.dead_letter("message", role, channel, error)
                return []

        return shipment.add(keep_sound(messages), hint, where)

    def _answered_late(self, instance: RoleInstance, channel: str, answers: dict[RoleId, Any]) -> None:
        """Send answers after a role that made a group call here, and has moved before they came."""
        self._node.spawn(partial(self._pass_on, instance, channel, answers), f"late answers for {instance.id}")

    async def _pass_on(self, instance: RoleInstance, channel: str, answers: dict[RoleId, Any]) -> None:
        role, hint = instance.id, _answer_type(instance.declared, channel)
        for answered, answer in answers.items():  # each by itself: together they may be too large for a message
            try:
                await self._follow(role, channel, self._packed({answered: answer}, hint, f"{role}: {channel}"))
            except RolecallError as error:
                self._node.dead_letter("late answer", role, channel, error)

    async def _follow(self, role: RoleId, channel: str, answers: TypedValue) -> None:
        """Send late answers to where a role is now, if it lives."""
        if (remote := self._node.directory.remote(role)) is not None:
            await self._mover(remote.home).take_late(role, channel, answers)
        elif (living := self._node.directory.get(role)) is not None:
            await self._mover(living.node.name).take_late(role, channel, answers)

    def _mover(self, node: str) -> MovingAgent:
        return cast(MovingAgent, RoleProxy(self._runtime, RoleId.of(node, NATIVE), MovingAgent))

    # ------------------------------------------------------------------------------------------ arriving

    @service(allow="manager")
    async def expect_role(self, role: RoleId, source: str) -> None:
        """Take a role from another node when that hands it over."""
        self._audit("expect", role=role, source=source)
        self._arrivals[role] = _Arrival(source, None if self._node.gate is None else self._node.gate.round)

    @service(concurrent=True)
    async def prepare_role(self, role: RoleId, spec: RoleSpec, relationships: dict[str, Target]) -> None:
        """Make a role that is expected from the caller's node, with its elements, while it still works there."""
        arrival, app = self._arrival(role), self._require_app()
        await self._admit(app, role, spec)
        hosting, _ = await anyio.to_thread.run_sync(one_more, app, role, spec)
        self._node.relate_all(self._node.local_name(role), relationships)
        self._specs = {**(self._specs or {}), role: spec}
        arrival.instance = RoleInstance(self._node, hosting)
        with self._waiting_for(role):
            await load_elements(arrival.instance, hosting.elements, has_moved=True)

    @service(concurrent=True)
    async def take_part(self, role: RoleId, pieces: Pieces) -> None:
        """Take the next part of what a role takes along."""
        self._arrival(role).parts.add(pieces)

    @service(concurrent=True)
    async def take_state(self, role: RoleId, state: MovedState) -> None:
        """Give a role that has been made here its state; messages for it are taken from now on."""
        arrival = self._arrival(role)
        instance, segments = self._made(arrival, role), arrival.parts.take()
        with restoring_devices():
            snapshot = state.snapshot.opened(segments, snapshot_type(type(instance.role)), f"{role}: state")
        admitted: dict[str, Any] = {}
        if snapshot.elements is not None:
            names, app = snapshot.elements.names, self._require_app()
            await self._admit_names(role, names)
            admitted = await anyio.to_thread.run_sync(_import_all, names, role, app.import_from) if names else {}
        with self._waiting_for(role):
            await instance.restore_moved(snapshot, admitted)
        instance.arrived, arrival.main_goes_on = True, state.main_goes_on
        instance.was_saved = state.was_saved
        self._former[role] = state.former
        for name, hint in _find_kept_types(type(instance.role), state.packed).items():
            setattr(instance.role, name, state.packed[name].of_type(hint, f"{role}: {name}"))
        # The counts are outdated if a checkpoint has been taken while they were in transit.
        if (gate := self._node.gate) is not None and gate.round in (arrival.since, state.since):
            gate.begun.update(state.rounds)
            if gate.limit == FOREVER and state.hold_at != FOREVER:  # this node has joined since the last checkpoint
                gate.round = state.since if gate.round is None else gate.round
                gate.hold_at(state.hold_at)
        self._node.arrive(instance)

    def _read_gate(self, instance: RoleInstance) -> tuple[dict[str, int], int, int | None]:
        """Return the `rounds`, `hold_at` and `since` of a role's `MovedState`."""
        if (gate := self._node.gate) is None:
            return {}, FOREVER, None
        own = [routine for routine in (*gate.begun, *gate.started) if routine.startswith(f"{instance.id}.")]
        rounds = {routine: gate.begun[routine] for routine in own if routine in gate.begun}
        return rounds, gate.limit if own or instance.main_goes_on else FOREVER, gate.round

    async def _admit_names(self, role: RoleId, names: list[str]) -> None:
        """Raise `ConfigError` unless this node may import the classes and functions that a snapshot names."""
        if names:
            named = {"contents": {"$object": [["name", name] for name in names]}}
            await self._admit(self._require_app(), role, RoleSpec(self._spec_of(role).class_, named))

    @service(concurrent=True)
    async def take_messages(self, role: RoleId, waiting: Waiting) -> None:
        """Take the messages that waited for a role where it was, and subscribe to what it hears."""
        arrival = self._arrival(role)
        instance, segments = self._made(arrival, role), arrival.parts.take()
        types = _message_types(instance.declared)

        def read(values: Mapping[str, ShippedValue]) -> dict[str, list[tuple[RoleId, Any]]]:
            return {name: shipped.opened(segments, types[name], f"{role}.{name}") for name, shipped in values.items()}

        instance.settle_in(QueuedMessages(read(waiting.inboxes), read(waiting.events)))
        await self._heard()

    @service(concurrent=True)
    async def take_late(self, role: RoleId, channel: str, answers: TypedValue) -> None:
        """Take answers to group calls that a role has made on a former node; they follow it if it has moved on."""
        if caller() not in [RoleId.of(node, NATIVE) for node in self._former.get(role, ())]:
            raise NotAllowed(caller(), f"{self.id}: late answers for {role}", "the nodes that it has been on")
        instance = next((instance for instance in self._node.instances if instance.id == role), None)
        if instance is None:
            await self._follow(role, channel, answers)
        else:
            older = answers.of_type(_answer_type(instance.declared, channel), f"{role}: {channel}")
            instance.late.keep(channel, {**older, **instance.late.take(channel)})

    @service(allow="manager", concurrent=True)
    async def start_moved(self, role: RoleId) -> None:
        """Start a role that has come; raises what its `setup()` raises."""
        arrival = self._arrivals.pop(role)
        instance = self._made(arrival, role)
        await instance.start()
        if arrival.main_goes_on:
            instance.start_main(partial(self._main_ended, instance))
        await self._heard()  # what `setup()` has subscribed to gets the events that were held for the role

    @service(allow="manager", concurrent=True)
    async def abort_arrival(self, role: RoleId) -> None:
        """Forget a role that does not come after all."""
        arrival = self._arrivals.pop(role, None)
        if arrival is not None and arrival.instance is not None:
            self._node.abort_arrival(arrival.instance)
            await arrival.instance.clear_out()

    @service(allow="manager", concurrent=True)
    async def abandon(self, role: RoleId, why: str) -> None:
        """End a role that has come and cannot go on."""
        arrival = self._arrivals.pop(role, None)
        if arrival is not None and arrival.instance is not None:
            await arrival.instance.fail(why)

    def _arrival(self, role: RoleId) -> _Arrival:
        """Return a role that is on its way; raise `NotAllowed` unless it comes from the calling node."""
        arrival = self._arrivals.get(role)
        if arrival is None or caller() != RoleId.of(arrival.source, NATIVE):
            raise NotAllowed(caller(), f"{self.id}: moving {role} here", "the node that hands it over")
        return arrival

    @staticmethod
    def _made(arrival: _Arrival, role: RoleId) -> RoleInstance:
        if arrival.instance is None:
            raise UnknownRole(role, ())
        return arrival.instance

    async def _with_moved(self, deployed: Deployment, moved: dict[RoleId, RoleSpec]) -> Deployment:
        """Add roles of other nodes that had moved here, and were lost with a former life of this node."""
        if not moved:
            return deployed
        node = self._node.name
        hostings, relationships = [*deployed.hostings[node]], {**deployed.relationships[node]}
        for role, spec in moved.items():
            await self._admit(deployed.app, role, spec)
            hosting, targets = await anyio.to_thread.run_sync(one_more, deployed.app, role, spec)
            hostings.append(hosting)
            relationships[self._node.local_name(role)] = targets
        self._specs = moved
        return Deployment(deployed.app, {node: hostings}, {node: relationships})

    # ------------------------------------------------------------------------------------------ all others

    @service(allow="manager", concurrent=True)
    async def rebind(self, role: RoleId, to: str) -> None:
        """Learn that a role has moved; return when nothing is under way to where it was any more."""
        if self.links is not None:
            await self.links.network.turn(role, to)

    @service(allow="manager", concurrent=True)
    async def end_holding(self, role: RoleId) -> None:
        """Learn that a moved role has started; subscriptions that it has not renewed would block their emitters."""
        for instance in self._node.directory:
            instance.drop_held_events(role)

    def _policy_of(self, role: RoleId) -> str | None:
        """Return `on_failure` in the specification of a role that was assigned, or has come from another node."""
        spec = (self._specs or {}).get(role)
        return spec.on_failure if spec is not None else None

    def _packed(self, value: Any, hint: Any, where: str) -> TypedValue:
        """Return a value for another node: encoded as its declared type, unless that is in this process."""
        if self._is_local:
            return TypedValue(local=value)
        return TypedValue.encoded(value, hint, where)


def _import_all(names: list[str], role: RoleId, search: Sequence[str]) -> dict[str, Any]:
    return {name: importing.load(name, f"{role}: snapshot", search) for name in names}


def _message_types(declared: Declarations) -> dict[str, Any]:
    """Return the types of lists of messages with senders: of inboxes, event handlers and changes of members."""
    marks = [mark for marks in declared.handlers.values() for mark in marks if not mark.membership]
    types = {name: inbox.type for name, inbox in declared.inboxes.items()}
    types.update((str(number), mark.item_type) for number, mark in enumerate(marks))
    types.update((name_changes(attribute), str) for attribute in declared.relationships)
    return {name: list[tuple[RoleId, of]] for name, of in types.items()}  # type: ignore[valid-type]


def _answer_type(declared: Declarations, channel: str) -> Any:
    """Return the type of answers by role to group calls of a channel, which is named as `trainers.train`."""
    relationship, _, name = channel.partition(".")
    called = declarations(declared.relationships[relationship].role_class)
    return dict[RoleId, called.channels[name].signature(called.role_class).result]  # type: ignore[misc]
