"""The engine `sim`: every node of an application in virtual time, over a modelled network, on modelled devices."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Container, Coroutine, Iterable, Mapping
from contextvars import copy_context
from typing import Any, TypeVar, cast

import anyio
import anyio.lowlevel
import anyio.to_thread
import msgspec

from rolecall.app.importing import ImportPolicy
from rolecall.app.portable import portable
from rolecall.app.resolution import Deployment
from rolecall.app.spec import App
from rolecall.app.structure import calls, device_of, first_nodes, network_of
from rolecall.core.anyio_internals import run_in_thread
from rolecall.core.channels import service
from rolecall.core.errors import LifecycleError, NodeLost, RolecallError, list_some
from rolecall.core.ids import RoleId
from rolecall.core.records import SIMULATION, Metric, Observer, Record
from rolecall.engines.conductor.conductor import Conductor
from rolecall.engines.conductor.run_state import RunResult, RunState, failure_of, not_deployed
from rolecall.engines.handle import OnControl, require_joiner
from rolecall.engines.launchers.linked import LinkedNodes
from rolecall.engines.launchers.local import LocalAgent, LocalEngine
from rolecall.engines.launchers.partitions import PartitionWatcher
from rolecall.engines.node.activity import NodeActivity
from rolecall.engines.node.agent import Agent, managed_by
from rolecall.engines.node.reports import DeployRequest
from rolecall.runtime.hosting.context import NodeOptions
from rolecall.runtime.hosting.idle_nodes import IdleNodes
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import RoleInstance
from rolecall.runtime.messaging.directory import NATIVE, DormantNodes
from rolecall.runtime.messaging.failures import of_a_task
from rolecall.sim import idle
from rolecall.sim.faults.faults import Crash, Cut, Fault, Heal, Injector, Isolate, Partition, Pause
from rolecall.sim.faults.schedule import Schedule
from rolecall.sim.log import EventLog
from rolecall.sim.loop.loop import VirtualLoop, simulate, virtual_loop
from rolecall.sim.models.network import NetworkModel
from rolecall.sim.node import SimulatedNode, SimulatedNodeSpec
from rolecall.sim.world import TransportName, World
from rolecall.wire.link.limits import LinkLimits

T = TypeVar("T")
DEFAULT_NETWORK = "lan"
"""The line of a node for which the application names none."""

logger = logging.getLogger(__name__)


def _warn_of_unused_lines(app: App, nodes: Collection[str], network: NetworkModel) -> None:
    """Warn of the settings that have no effect when a simulation is given a network model."""
    if app.paths or any(node.network is not None for node in app.nodes.values()):
        hint = "Remove them, and give the model `access=` for the nodes that have no attached line"
        logger.warning("simulation: the network model replaces the application's networks and paths. %s.", hint)
    if unknown := [repr(node) for node in network.attached if node not in nodes]:
        logger.warning("simulation: the application has no node %s, so its line is unused.", list_some(unknown))


class SimulatedAgent(LocalAgent):
    """The agent of a simulated node, which may have been restarted.

    `simulated` is set when the node is open, and so is `world`.
    """

    simulated: SimulatedNode
    world: World
    is_suspended = False
    """Whether the node is paused without an end, so that nothing that its roles wait for will come."""

    @service(allow="manager", concurrent=True)
    async def activity(self, least_s: float) -> NodeActivity:
        found = await super().activity(least_s)
        return msgspec.structs.replace(found, is_busy=False) if self.is_suspended else found

    @service(allow="manager", concurrent=True)
    async def rebind(self, role: RoleId, to: str) -> None:
        if to != self.simulated.name:
            self.linked.add_contacts({to: self.world.node(to).address})
        await super().rebind(role, to)

    async def _announce(self, instance: RoleInstance) -> None:
        await super()._announce(instance)
        await self.world.wait_until_known(self.simulated.name)

    async def _resolved(self, request: DeployRequest) -> Deployment:
        deployed, node = await super()._resolved(request), self.simulated
        if node.incarnation == 1:
            return deployed
        hostings = [msgspec.structs.replace(h, snapshot=node.kept.get(h.id)) for h in deployed.hostings[node.name]]
        return msgspec.structs.replace(deployed, hostings={node.name: hostings})


class WorldEngine(LocalEngine):
    """Runs one application in a world, on the running virtual loop; its conductor is outside of the modelled network.

    `ready` is set once all roles are, `over` when the application has ended. With `hold`, the roles stay until that
    is set; `world` is there from `ready` on.
    """

    world: World

    def __init__(
        self,
        run: RunState,
        on_control: OnControl | None = None,
        *,
        transport: TransportName = "frames",
        faults: Schedule | None = None,
        network: NetworkModel | None = None,
        log: EventLog | None = None,
        hold: anyio.Event | None = None,
    ) -> None:
        super().__init__(run, on_control)
        self._transport, self._network, self._hold = transport, network, hold
        self._faults = faults or Schedule()
        self._partitions: PartitionWatcher | None = None
        self._ended: set[str] = set()
        """The nodes that are restarted when their partition heals."""
        self._idle = IdleNodes(self._forget_node, lambda name: self.world.may_close(name))
        self.log = log or EventLog()
        self.ready, self.over = anyio.Event(), anyio.Event()

    async def run(self) -> RunResult:
        """See `LocalEngine.run`."""
        async with self._make_world() as self.world:
            try:
                return await self._conductor.conduct(self._start, ready=self._begin, over=self._end)
            finally:
                now_s = self.world.loop.now_s()
                self._run.log("info", SIMULATION, f"{now_s:.6f} s simulated; digest of events {self.log.digest}")

    def _begin(self) -> None:
        """Let the faults happen from now on."""
        self.injector = Injector(self.world, self.world.loop, self._fault)
        central = {RoleId(call.role).home for call in calls(self._app)}
        self._partitions = PartitionWatcher(self.world, central, self._time_out, self._healed)
        self._conductor.supervisor.restart_node = self._restart
        self._faults.check(self.nodes)
        for timed in self._faults.faults:
            self.injector.at(self.world.began_s + timed.at_s, timed.fault)
        self.ready.set()

    async def _end(self) -> None:
        for node, why in self._partitions.unlinked.items() if self._partitions is not None else ():
            self._list_as_lost(node, why)
        self.ready.set()
        self.over.set()
        if self._hold is not None:
            await self._hold.wait()

    @property
    def nodes(self) -> Collection[str]:
        """The nodes that faults can hit."""
        return self._app.nodes

    @property
    def failure(self) -> Exception | None:
        """The failure of the application, if it has failed."""
        return self._run.failure

    @property
    def result(self) -> RunResult:
        """The result of the application; whole once `over` is set."""
        return self._conductor.result

    # ------------------------------------------------------------------------------------------ the world

    def _make_world(self) -> World:
        loop = virtual_loop()
        assert loop is not None
        if self._network is not None:
            _warn_of_unused_lines(self._app, set(self.nodes), self._network)
        network = self._network or network_of(self._app, DEFAULT_NETWORK)
        limits = LinkLimits().with_heartbeat_timeout(self._app.heartbeat_timeout_s)
        world = World(loop, network, transport=self._transport, log=self.log, limits=limits)
        self._run.observers.append(self._note_sent_bytes)
        self._metric_indices: dict[int, int] = {}  # by `id`, where rounds may be repeated
        self._run.repeats.on_repeat = self._revise_sent_bytes
        world.observers = self._run.node_observers
        world.on_crashed, world.on_restarted = self._crashed, self._restarted
        world.failure = self._run.end
        if (trace := self._run.cache.trace) is not None:
            world.network.on_transfer = lambda node, size, begin_s, end_s: trace.add_transfer(
                node, size, begin_s - world.began_s, end_s - world.began_s
            )
        return world

    def _note_sent_bytes(self, record: Record) -> None:
        if isinstance(record, Metric):
            if self._run.policies.any_restarts:
                self._metric_indices[id(record)] = len(self._run.sent_bytes)
            self._run.sent_bytes.append(self.world.sent_bytes)

    def _revise_sent_bytes(self, first: Metric) -> None:
        self._run.sent_bytes[self._metric_indices[id(first)]] = self.world.sent_bytes

    def _leave_dormant(self) -> Container[str]:
        """Leave many clients dormant as `local` does, unless each needs a gRPC server; a fault opens its node."""
        if self._transport != "frames" or len(self._app.nodes) <= idle.FEW_NODES:
            return ()
        dormant = super()._leave_dormant()
        if self._conductor.dormant:
            self.world.leave_dormant(DormantNodes(self._conductor.dormant, self._directory.open_node))
        return dormant

    def _make_spec(self, name: str) -> SimulatedNodeSpec:
        return SimulatedNodeSpec(
            name=name,
            native=(SimulatedAgent, {"conductor": self._conductor, "run": self._run}),
            device=device_of(self._app, name),
            opened=self._opened,
        )

    async def _open(self, names: Iterable[str]) -> None:
        for name in names:
            self._nodes[name] = (await self.world.open(self._make_spec(name))).runtime
            self._conductor.joined(name)

    def _open_dormant(self, name: str) -> None:
        try:
            self.world.open_dormant(self._make_spec(name), self._start_dormant)
        except RolecallError as error:  # of the constructor of a role
            self._run.end(not_deployed(name, error))
            raise

    def _start_dormant(self, node: Node) -> None:
        self._nodes[node.name] = node
        self._conductor.opened(node.name, cast(SimulatedAgent, node.native.role).deploy_at_once())
        if self._closes_idle:
            self._idle.add(node)

    def _forget_node(self, name: str) -> None:
        super()._forget_node(name)
        self.world.forget(name)

    def _opened(self, node: SimulatedNode) -> None:
        agent = cast(SimulatedAgent, node.runtime.native.role)
        agent.links, agent.simulated = node.links, node
        node.runtime.cache = self._run.cache
        agent.world = self.world

    async def join(self, name: str) -> None:
        """See `LocalEngine.join`."""
        await super().join(name)
        self.world.note(name, "join")

    # ------------------------------------------------------------------------------------------ connections

    async def _as_node(self, node: str, work: Coroutine[Any, Any, T]) -> T:
        loop = self.world.loop
        task: asyncio.Task[T] = loop.create_task(work, name=f"agent of {node}", context=loop.context(node))
        try:
            # A caller that gives up must not wait for a paused node. Elsewhere, a shield would reorder seeded runs.
            return await (asyncio.shield(task) if loop.scheduler.is_paused(node) else task)
        finally:
            task.cancel()

    async def bind(self, nodes: Iterable[str], roles: Mapping[str, Iterable[RoleId]]) -> None:
        """See `Connections`; nodes ask the world for roles when they need them."""

    async def announce(self, node: str, roles: Iterable[RoleId]) -> None:
        """See `Connections`."""
        self.world.introduce(node)

    def disconnect(self, node: str, why: str) -> None:
        """See `Connections`; unless roles are restarted, the others find out by themselves."""
        if self._run.policies.any_restarts:
            self.world.announce_loss(node, why)

    def close(self) -> None:
        """See `Connections`."""
        self.world.end_together()
        self._report_closed_roles()

    # ------------------------------------------------------------------------------------------ faults

    def _fault(self, what: str, fault: Fault) -> None:
        self.world.note("", "fault", what=what, fault=str(fault))
        if what == "begin":
            self._notice(fault)
        if self._partitions is not None and isinstance(fault, Cut | Isolate | Partition | Heal):
            self.world.loop.at(self.world.loop.now_s(), None, self._partitions.update)  # once it has taken effect

    def _notice(self, fault: Fault) -> None:
        """Do what a conductor would that had links to the nodes."""
        if isinstance(fault, Crash):
            self.world.announce_crash(fault.node, fault.how)
        elif isinstance(fault, Pause):
            self._watch_pause(fault)
        elif self._partitions is not None:
            self._partitions.begin(fault)

    def _watch_pause(self, pause: Pause) -> None:
        """Lose a node that is paused past the heartbeat timeout; with a policy it is ended, as on `processes`."""
        loop, timeout_s, node = self.world.loop, self.world.limits.heartbeat_timeout_s, self.world.node(pause.node)

        def end() -> None:
            if node.alive:
                cast(SimulatedAgent, node.runtime.native.role).is_suspended = pause.for_s is None
                self._lose_silent(node.name, is_ended=self._run.policies.any_restarts)

        if timeout_s and (pause.for_s is None or pause.for_s > timeout_s):
            loop.at(loop.now_s() + timeout_s, None, end)

    def _time_out(self, node: str) -> None:
        if self.world.node(node).alive:
            places = self._conductor.places
            roles = [*places.roles.get(node, ()), *(role for role in self._run.recovering if places.home(role) == node)]
            self._lose_silent(node, is_ended=any(map(self._run.policies.restarts, roles)))
            if not self.world.node(node).alive:
                self._ended.add(node)

    def _lose_silent(self, node: str, *, is_ended: bool) -> None:
        """List a node as lost; unless it `is_ended`, it lives on, and the others find out by themselves."""
        if self.over.is_set():
            return
        why = f"nothing was heard from it for {self.world.limits.heartbeat_timeout_s:g} s"
        if is_ended:
            self._conductor.lose(node, why)
            self.world.crash(node)
        else:
            self._list_as_lost(node, why)

    def _list_as_lost(self, node: str, why: str) -> None:
        if node not in self._run.lost_nodes:
            self._run.lost_nodes[node] = why
            self._run.log("error", node, f"the node is lost: {why}")

    def _healed(self, node: str) -> None:
        """Let a node that was ended while it was cut off join again, as a standing node would."""
        if node in self._ended and not self.over.is_set():
            self._ended.remove(node)
            self.injector.restart(node)

    async def _restart(self, node: str) -> None:
        if self._partitions is not None and self._partitions.is_overdue(node):
            self._ended.add(node)
        else:
            self.injector.restart(node)

    def _crashed(self, node: str) -> None:
        self._conductor.lose(node, "it has crashed")

    def _restarted(self, node: str, roles: list[RoleInstance]) -> None:
        self._nodes[node] = self.world.node(node).runtime
        self._conductor.joined(node)


class ConductedWorld(WorldEngine):
    """Conducts from a node of the world, over links, as the engine `processes` does; faults hit it like other nodes.

    A run whose conductor has crashed has failed, and its nodes end when they notice.
    """

    def _make_world(self) -> World:
        world = super()._make_world()
        world.observers = []  # the agents report to the conductor, which passes that on
        return world

    async def run(self) -> RunResult:
        """See `LocalEngine.run`."""
        self._run.application = await anyio.to_thread.run_sync(portable, self._app)
        async with self._make_world() as self.world:
            home, loop = self._run.conductor.home, self.world.loop
            node = await self.world.open(SimulatedNodeSpec(name=home, told_by_links=True))
            self._conducting: asyncio.Task[RunResult] = loop.create_task(
                self._conduct(node), name="conductor", context=loop.context(home)
            )
            try:
                await asyncio.wait([self._conducting])
            finally:
                self._conducting.cancel()
            if self._conducting.cancelled():
                raise self._run.failure or asyncio.CancelledError
            return self._conducting.result()

    async def _conduct(self, node: SimulatedNode) -> RunResult:
        linked = await LinkedNodes.on(node.runtime, self._run, node.links)
        self._conductor = linked.conductor = Conductor(self._run, linked)
        node.links.on_joined, node.links.on_lost = linked.joined, linked.lost
        return await self._conductor.conduct(self._start, ready=self._begin, over=self._end)

    async def _start(self) -> None:
        names = first_nodes(self._app)
        await self._open(names)
        await self._conductor.all_joined(names)
        control = self._conductor.control(self.join)
        if self._on_control is not None:
            self._on_control(control)

    async def _open(self, names: Iterable[str]) -> None:
        conductor = self._run.conductor
        for name in names:
            spec = SimulatedNodeSpec(
                name=name,
                native=(Agent, {"conductor": conductor, "policy": ImportPolicy.of(self._run.application)}),
                options=NodeOptions(role_relationships={NATIVE: {"manager": managed_by(conductor, {})}}),
                device=device_of(self._app, name),
                told_by_links=True,
                opened=self._opened,
            )
            await self.world.open(spec)

    def _opened(self, node: SimulatedNode) -> None:
        """Let a node join the conductor, as the process of a worker does, and end when that is gone."""
        conductor, links = self._run.conductor, node.links

        def lost(peer: str, why: str) -> None:
            if peer == conductor.home:
                node.runtime.closing.set()

        agent = cast(Agent, node.runtime.native.role)
        agent.links, links.on_lost, links.on_unknown = links, lost, agent.reach
        self._run.addresses = {**self._run.addresses, node.name: node.address}
        links.network.bind(conductor, conductor.home, listed=False)
        address = self.world.node(conductor.home).address

        async def join() -> None:
            while not self.over.is_set():
                try:
                    return await links.dial_patiently(conductor.home, address)
                except LifecycleError:  # it is stopping
                    return
                except RolecallError:
                    if node.incarnation == 1:
                        raise
                await anyio.sleep(1)  # it is still cut off, and keeps trying as a standing node does
            node.runtime.closing.set()

        node.runtime.spawn(join, f"{node.name} joins")

    async def join(self, name: str) -> None:
        """See `LocalEngine.join`."""
        require_joiner(self._app, name, self.world.nodes)
        await self._open([name])
        await self._conductor.all_joined([name])
        await self._conductor.admitted(name)

    @property
    def nodes(self) -> Collection[str]:
        """The nodes that faults can hit."""
        return [*super().nodes, self._run.conductor.home]

    def _crashed(self, node: str) -> None:
        """End the run with its conductor; of any other node, that hears from its links."""
        if node == self._run.conductor.home:
            lost = NodeLost(self._run.conductor, "it has crashed", "unknown")
            self._run.end(failure_of(f"node {node}", "the run", lost))
            self._conducting.cancel()

    def _restarted(self, node: str, roles: list[RoleInstance]) -> None:
        """The conductor hears from its links."""

    def _notice(self, fault: Fault) -> None:
        """The conductor hears from its links."""


class SimulatedEngine:
    """Runs one application in virtual time, in a thread of its own unless the running loop is a virtual one.

    `on_control` is called on the virtual loop, which is the only one to use what it is given.
    """

    def __init__(self, run: RunState, on_control: OnControl | None = None) -> None:
        self._run, self._on_control = run, on_control

    async def run(self) -> RunResult:
        """Run the application until it ends, is stopped or fails; see `LocalEngine.run` for the errors."""
        if virtual_loop() is not None:
            return await WorldEngine(self._run, self._on_control).run()
        return await _Aside(self._run, self._on_control).run()


class _Aside:
    """A simulation in a thread, and the loop that waits for it: records go there, and word to stop comes from there."""

    def __init__(self, run: RunState, on_control: OnControl | None) -> None:
        self._run, self._on_control = run, on_control
        self._outer, self._context = asyncio.get_running_loop(), copy_context()
        self._inner: VirtualLoop | None = None
        self._inner_stop: anyio.Event | None = None
        self._main: asyncio.Task[Any] | None = None
        self._is_cancelled = False

    async def run(self) -> RunResult:
        """Simulate, and pass on what both sides have to say."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._relay)
            try:
                ending, failure = await run_in_thread(self._simulate), None
            except Exception as error:  # raised below: the task group would wrap it
                ending, failure = None, error
            tasks.cancel_scope.cancel()
        if failure is not None:
            raise failure
        await anyio.lowlevel.checkpoint()  # raises what put an end to the simulation, if that was a cancellation
        if ending is None:
            raise RuntimeError("the simulation was cancelled from inside")
        return ending

    async def _relay(self) -> None:
        try:
            await self._run.stop.wait()
        except BaseException:
            self._is_cancelled = True  # for a thread that has not begun yet
            self._there(lambda: self._main.cancel() if self._main is not None else None)
            raise
        self._there(lambda: self._inner_stop.set() if self._inner_stop is not None else None)

    def _there(self, function: Callable[[], object]) -> None:
        """Have something done in the simulation, if it still runs."""
        try:
            if self._inner is not None:
                self._inner.call_soon_threadsafe(function)
        except RuntimeError:  # it has ended meanwhile
            pass

    def _simulate(self) -> RunResult | None:
        try:
            with of_a_task():
                return simulate(self._body, seed=self._run.app.seed or 0, threads="inline")
        except asyncio.CancelledError:  # of the loop in here, and nothing to the one that waits
            return None

    async def _body(self) -> RunResult:
        self._inner_stop = anyio.Event()
        self._main = asyncio.current_task()
        self._inner = virtual_loop()
        if self._is_cancelled:
            raise asyncio.CancelledError
        if self._run.stop.is_set():
            self._inner_stop.set()
        outer, observers = self._run, [self._observer(observer) for observer in self._run.observers]
        run = RunState(
            outer.deployed,
            observers,
            verify_messages=outer.verify_messages,
            stop=self._inner_stop,
            states=outer.states,
            checkpoints=outer.checkpoints,
            is_script=outer.is_script,
        )
        run.trackers = [self._observer(tracker) for tracker in outer.trackers]
        run.cache = outer.cache
        run.sent_bytes, run.repeats = outer.sent_bytes, outer.repeats
        try:
            return await WorldEngine(run, self._on_control).run()
        finally:
            run.best = None  # reference cycles would keep that model

    def _observer(self, observer: Observer) -> Observer:
        def told(record: Record) -> None:
            # The role's context would keep its call, and the model in it, for as long as the record waits.
            self._outer.call_soon_threadsafe(observer, record, context=self._context)

        return told
