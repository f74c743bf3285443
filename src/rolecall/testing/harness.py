"""The test harness: `async with rc.simulation(app, seed=7) as sim` runs an application in virtual time."""

from __future__ import annotations

import asyncio
import errno
import logging
import warnings
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, Self, cast

import anyio

from rolecall.app.files import load
from rolecall.app.importing import require_no_import
from rolecall.app.spec import App, OnFailure
from rolecall.app.structure import device_of, first_nodes
from rolecall.core.errors import ApplicationFailed, ConfigError
from rolecall.core.ids import RoleId
from rolecall.core.randomness import catch_up
from rolecall.core.records import DeadLetter, Metric, Observer, Record
from rolecall.core.role import Role
from rolecall.engines.conductor.run_state import RunResult, RunState, describe_failed_save, leaving, left_by
from rolecall.engines.launchers.sim import ConductedWorld, WorldEngine
from rolecall.engines.placement import NodeLoad, Offloading, OffloadPolicy
from rolecall.engines.placement.planner import add_placement
from rolecall.engines.run import History, history_of, prepare
from rolecall.runtime.hosting.role_host import RoleInstance
from rolecall.runtime.messaging.endpoints import RoleProxy
from rolecall.runtime.messaging.tracing import TraceBuffer
from rolecall.sim.faults.faults import Fault, Slow
from rolecall.sim.faults.schedule import At, RandomFaults, Schedule, Timed, draw
from rolecall.sim.log import EventLog, LoggedEvent, Packet
from rolecall.sim.loop.loop import virtual_loop
from rolecall.sim.models.devices import Disk
from rolecall.sim.models.network import NetworkModel
from rolecall.sim.world import TransportName, World
from rolecall.testing.checks import Check, Checks, Eventually
from rolecall.testing.checks import InvariantViolated as InvariantViolated
from rolecall.testing.seeds import RECORD

logger = logging.getLogger(__name__)
WITHIN_S = 60.0
"""Default time for a condition to become true."""
FAULTS_S = 60.0
_DISK_FULL = f"OSError: [Errno {errno.ENOSPC}]"
"""How a save fails on a simulated disk, which is a fault that the test has asked for. A real one gives `DataError`."""


class Simulation:
    """An application in virtual time, with faults, invariants and a log of events.

    Enter it on a virtual loop: in a test marked `@pytest.mark.simulation`, or in a coroutine that `rc.simulate` runs.
    Inside, all roles are ready, and the start calls of the application have begun. Leaving it waits for the conditions
    of `eventually`, stops the application, and raises the violation of a condition or the application's failure.
    """

    def __init__(
        self,
        app: App | str | Path,
        *,
        seed: int | None = None,
        overrides: Iterable[str] = (),
        transport: TransportName = "frames",
        faults: Schedule | RandomFaults | str | None = None,
        faults_s: float = FAULTS_S,
        spare: Iterable[str] = (),
        network: NetworkModel | None = None,
        verify_messages: bool = False,
        heartbeat_timeout_s: float | None = None,
        on_failure: OnFailure | None = None,
        trace: bool = False,
        observers: Sequence[Observer] = (),
        states: Sequence[str] = ("*/*",),
        conductor: Literal["outside", "node"] = "outside",
        offload: Offloading | OffloadPolicy | str | None = None,
        monitor: str | Path | Callable[[NodeLoad], object] | None = None,
        strict: bool = False,
    ) -> None:
        if conductor not in ("outside", "node"):
            raise ConfigError("conductor", f"it is {conductor!r}", hint='Give "outside" or "node"')
        self._engine_class = WorldEngine if conductor == "outside" else ConductedWorld
        self._app, self._seed, self._overrides, self._transport = app, seed, overrides, transport
        self._faults, self._faults_s, self._spare = faults or Schedule(), faults_s, tuple(spare)
        self._network, self._verify_messages, self._observers = network, verify_messages, observers
        self._states = [states] if isinstance(states, str) else states
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._offload = offload
        self._monitor, self._is_strict = monitor, strict
        self._on_failure: OnFailure | None = on_failure
        self._log = EventLog(trace=trace)
        self.metrics: list[Metric] = []
        """All metrics in order; `time_s` is virtual."""
        self._timeline: TraceBuffer | None = None  # a comparison records its runs for the dashboard
        self._stop, self._hold = anyio.Event(), anyio.Event()
        self._violation: Exception | None = None
        self._failure_told = False
        self._unsaved: list[DeadLetter] = []
        self._run: RunState
        self._engine: WorldEngine
        self._checks: Checks

    # ------------------------------------------------------------------------------------------ life

    async def __aenter__(self) -> Self:
        require_no_import()
        loop = virtual_loop()
        if loop is None:
            raise ConfigError(
                "rc.simulation", "it is entered on an event loop in real time",
                hint="Mark the test `@pytest.mark.simulation`, or run it with `rc.simulate(main)`",
            )  # fmt: skip
        seed = self._seed if self._seed is not None else loop.seed
        app = self._app if isinstance(self._app, App) else load(self._app)
        if self._seed is None and app.seed not in (None, seed) and RECORD.get() is None:  # a test's seeds vary it
            text = "the application's seed %s is replaced by %d, that of rc.simulate. Give rc.simulation a seed="
            logger.warning(text, app.seed, seed)
        self._deployed = prepare(app, self._overrides, seed, self._heartbeat_timeout_s, self._on_failure)
        catch_up()  # with the modules that the roles have imported
        run = self._run = RunState(
            self._deployed, [self._record, *self._observers], verify_messages=self._verify_messages, stop=self._stop,
            states=self._states, is_script=True,
        )  # fmt: skip
        run.cache.trace = self._timeline
        record, nodes = RECORD.get(), first_nodes(self._deployed.app)
        if self._engine_class is ConductedWorld:
            nodes.append(run.conductor.home)
        self._forced = record.forced if record is not None else None
        faults = self._faults
        if not isinstance(faults, Schedule):
            drawn = draw(seed, nodes, self._faults_s, faults, spare=self._spare)
            faults = Schedule(tuple(timed for timed in drawn.faults if self._matters(timed.fault)))
        self._require_devices(faults)
        self.schedule = self._forced if self._forced is not None else faults
        self._scope = anyio.CancelScope()
        self._stop_reporting_bugs = loop.report_bugs(self._violated) if self._is_strict else lambda: None
        self._engine = self._engine_class(
            run, add_placement(None, self._deployed.app, self._offload, self._monitor),
            transport=self._transport, faults=self.schedule, network=self._network, log=self._log, hold=self._hold,
        )  # fmt: skip
        self._task = loop.create_task(self._engine.run(), name="simulation")
        self._task.add_done_callback(lambda task: self._engine.ready.set())
        await self._engine.ready.wait()
        if self._task.done() or self._engine.failure is not None:
            self._hold.set()
            try:
                await self._task
            finally:
                self._stop_reporting_bugs()
        self._ready_s = self.time_s
        self._checks = Checks(loop, self._violated)
        self.world.on_event.append(self._checks.look)
        loop.scheduler.on_advance.append(self._checks.look)
        self._scope.__enter__()
        return self

    def _require_devices(self, schedule: Schedule) -> None:
        """Refuse faults without any effect."""
        for timed in schedule.faults:
            if not self._matters(timed.fault):
                raise ConfigError(
                    f"fault `{timed}`", "the node has no device, so its computations take no time",
                    hint="Give it one, as in: rc.NodeSpec(device=\"edge\")",
                )  # fmt: skip

    def _matters(self, fault: Fault) -> bool:
        """Return whether a fault has an effect: a node without a device is never slow."""
        app = self._deployed.app
        return not isinstance(fault, Slow) or (fault.node in app.nodes and device_of(app, fault.node) is not None)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if error is None:
            try:
                self._checks.look()
                for promise in self._checks.open:
                    await promise.kept.wait()
            except BaseException as interrupted:
                error = interrupted
        left_s = self.time_s
        swallowed = self._scope.__exit__(type(error) if error is not None else None, error, trace)
        with anyio.CancelScope(shield=True):
            failure = await self._ended(error)
        cause = None if self._failure_told else self._engine.failure
        if cause is not None and (raised := self._violation or error) is not None:
            raised.add_note(f"The application had failed: {cause}")
        if self._violation is not None:
            raise self._violation
        if error is not None:
            if kind is None and not swallowed:
                raise error
            return bool(swallowed)
        if failure is not None and not self._failure_told:
            raise failure
        self._warn_of_missed_faults(left_s)
        return False

    def _warn_of_missed_faults(self, left_s: float) -> None:
        if self._forced is None and self.schedule.faults and (first := self.schedule.faults[0]).at_s > left_s:
            advice = "Begin it earlier" if isinstance(self._faults, Schedule) else "Lower faults_s"
            text = f"the simulation ended at {left_s:.6g} s, before its first fault ({first}). {advice}"
            warnings.warn(text, RuntimeWarning, stacklevel=3)

    async def _ended(self, error: BaseException | None) -> Exception | None:
        """Stop the application; return its failure, if any."""
        loop = self.world.loop
        loop.scheduler.on_advance.remove(self._checks.look)
        self.world.on_event.remove(self._checks.look)
        loop.scheduler.resume_all()  # a paused node could not stop
        self._stop.set()
        self._hold.set()
        if error is not None:
            self._task.cancel()
        await asyncio.wait([self._task])
        self._stop_reporting_bugs()
        if (record := RECORD.get()) is not None:
            record.digests.append(self.digest)
            record.schedules.append(self.schedule)
        failure = None if self._task.cancelled() else self._task.exception()
        if error is None and failure is None and self._unsaved:
            failure = leaving(describe_failed_save(self._unsaved[0]), self._engine.result)
        return self._with_history(failure) if isinstance(failure, Exception) else None

    def _with_history(self, failure: Exception) -> Exception:
        """Give a failure the results so far, as `rc.run` does."""
        if isinstance(failure, ApplicationFailed) and (result := left_by(failure)) is not None:
            failure.history = self._make_history(result)
        return failure

    def _make_history(self, result: RunResult) -> History:
        metrics, sent_bytes = self._run.repeats.settle(self.metrics, self._run.sent_bytes)
        return history_of(self._deployed.app, result, metrics, 0.0, sent_bytes)

    def _violated(self, error: Exception) -> None:
        if self._violation is None:
            self._violation = error
            self._scope.cancel()

    def observe(self, observer: Observer) -> None:
        """Call an observer with every record from now on; an error that it raises fails the application.

        A run directory on a simulated disk is such an observer:
        `sim.observe(RunDirectory(path, sim.disk("a").charge).record)`.
        """

        def told(record: Record) -> None:
            try:
                observer(record)
            except Exception as error:
                self._run.observers.remove(told)
                self.world.failure(error)

        self._run.observers.append(told)

    def _record(self, record: Record) -> None:
        if isinstance(record, Metric):
            self.metrics.append(record)
        elif isinstance(record, DeadLetter) and record.kind == "element" and not record.reason.startswith(_DISK_FULL):
            self._unsaved.append(record)

    # ------------------------------------------------------------------------------------------ faults

    def at(self, at_s: float) -> At:
        """Schedule faults at a time since the start: `sim.at(3.0).cut("a", "b", for_s=1.0)`."""
        return At(at_s, self._add)

    def now(self, fault: Fault) -> None:
        """Begin a fault now."""
        self._check(Timed(self.time_s, fault))
        self._engine.injector.begin(fault)

    def _check(self, timed: Timed) -> None:
        Schedule((timed,)).check(self._engine.nodes)
        self._require_devices(Schedule((timed,)))

    def _add(self, timed: Timed) -> None:
        if self._forced is None:
            self._check(timed)
            if max(timed.at_s, self._ready_s) < self.time_s:
                text = f"`{timed}` is in the past, so it begins now. Count from now with sim.at(sim.time_s + ...)"
                warnings.warn(text, RuntimeWarning, stacklevel=4)
                timed = Timed(self.time_s, timed.fault)  # a replay needs the time at which it happened
            self.schedule = self.schedule.with_(timed)
            self._engine.injector.at(self.world.began_s + timed.at_s, timed.fault)

    async def join(self, name: str) -> None:
        """Start a node that the application declares with `join: later`; return when its roles are ready.

        Raises:
            ConfigError: there is no such node, or it has joined already.
        """
        await self._engine.join(name)

    # ------------------------------------------------------------------------------------------ conditions

    def always(self, check: Check, name: str = "") -> None:
        """Require a condition from now on, after every event and at the end of every instant."""
        self._checks.always(check, name)

    def eventually(self, check: Check, within_s: float = WITHIN_S, name: str = "") -> Eventually:
        """Require a condition to become true within a time; leaving the simulation waits for it."""
        return self._checks.eventually(check, within_s, name)

    async def until(self, check: Check, within_s: float = WITHIN_S, name: str = "") -> None:
        """Wait until a condition is true, and require that within a time."""
        await self.eventually(check, within_s, name).kept.wait()

    async def finished(self) -> History:
        """Wait for the end of the application, and return its history.

        Raises:
            ApplicationFailed: a role or node failed; its error is the cause, and its `history` has the results so far.
        """
        await self._engine.over.wait()
        if self._engine.failure is not None:
            self._failure_told = True
            raise self._with_history(self._engine.failure)
        return self._make_history(self._engine.result)

    # ------------------------------------------------------------------------------------------ access

    @property
    def world(self) -> World:
        """The simulated nodes and their faults."""
        return self._engine.world

    @property
    def time_s(self) -> float:
        """Seconds since the beginning."""
        return self.world.loop.now_s() - self.world.began_s

    def role(self, role: str) -> Any:
        """Return the role object itself; raise `RoleLost` or `UnknownRole` if there is none."""
        instance = cast(RoleInstance, self.world.roles.find(RoleId(role)))
        if instance.is_dormant:  # a test may look at its elements, which a simulation loads without waiting
            with suppress(StopIteration):
                instance.load_elements().send(None)
        return instance.role

    def disk(self, node: str) -> Disk:
        """Return the disk of a node, which survives its crashes; `charge` it for writes outside of elements."""
        return self.world.node(node).disk

    def proxy(self, role: str, role_class: type[Role] | None = None, *, of: str | None = None) -> Any:
        """Return the proxy of a role on the node `of`, or its own: `await sim.proxy("a/echo", of="b").say(1)`."""
        wanted = RoleId(role)
        if role_class is None:
            role_class = type(self.role(role))
        return RoleProxy(self.world.node(of or wanted.home).runtime.native, wanted, role_class)

    # ------------------------------------------------------------------------------------------ log

    @property
    def events(self) -> list[LoggedEvent]:
        """The last 100,000 events."""
        return self._log.events

    @property
    def packets(self) -> list[Packet]:
        """The last 100,000 packets; only with `trace=True`."""
        return list(self._log.packets)

    @property
    def digest(self) -> str:
        """A hash of all events and packets so far: in a new loop of any process, a seed gives the same hash."""
        return self._log.digest


def simulation(app: App | str | Path, **options: Any) -> Simulation:
    """Simulate an application; see `Simulation`.

    Args:
        app: the application, or the path of its file.
        options:
            seed: replaces the application's seed; by default the seed of the loop.
            overrides: parameters to override, such as `"rounds=3"`.
            transport: `frames`, where links pass chunks to each other, or `bytes`, through grpclib and HTTP/2.
            faults: a `Schedule`; or a `RandomFaults` or the name of a profile, to sample faults by the seed for
                the first `faults_s` seconds, except on the nodes in `spare`. `at` adds more.
            network: replaces the network model of the application.
            verify_messages: look for values that change after they were sent, as `rc.run` does.
            heartbeat_timeout_s: replaces the application's; a node that is silent for this long is lost.
            on_failure: replaces the application's policy for failures; see `with_policy`.
            trace: keep the packets.
            observers: called with every record.
            states, offload, monitor: as `rc.run` takes them.
            conductor: "outside" of the network, or on a "node" of it, which faults hit like others; `schedule` names
                it `conductor`. It works over links there, as it does for processes.
            strict: raise the first error of a role's code, also one that the application would tolerate or only log.
                Errors that faults cause, such as `RoleLost` and `DeadlineExceeded`, do not count, nor does `Refused`.
    """
    return Simulation(app, **options)
