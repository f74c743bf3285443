"""The life cycle of a role: its statuses and its tasks."""

from __future__ import annotations

import asyncio
import functools
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, cast

import anyio
import anyio.lowlevel
from anyio.abc import TaskGroup

from rolecall.core.caching import using_caches_of
from rolecall.core.context import CURRENT, Handling, chain
from rolecall.core.declarations import Declarations
from rolecall.core.errors import LifecycleError, NodeLost, Parked, RemoteError, RoleLost, RoleMoved, is_parked
from rolecall.core.ids import RoleId
from rolecall.core.on_use import OnUse
from rolecall.core.randomness import PrivateRandom, is_packaged
from rolecall.core.records import Status, StatusChange
from rolecall.core.role import Role
from rolecall.runtime.hosting.context import NodeContext
from rolecall.runtime.hosting.lazy_event import LazyEvent
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.messaging.failures import failure_of
from rolecall.runtime.messaging.invocation import CANCEL_WAIT_S, ENDED, RUNNING, WHY_STOPPED, Invocation, soon
from rolecall.runtime.messaging.mailbox import Mailbox

# -------------------------------------------------------------------------------------------------------------- life

TEARDOWN_S = 10.0
ABANDON_S = 20.0
"""How long a role that stops waits for a thread that ignores its cancellation."""
WITHDRAW_S = 30.0
"""How long the main routine and the calls of a role that is to move may take to end, while it works as ever."""
QUIET_S = 10.0
"""How long a role that is to move may keep others waiting until its handlers have ended."""


class RoleLifecycle(ABC):
    """Starts, pauses, resumes and stops a role, and owns its tasks."""

    __slots__ = (
        "_begun",
        "_early",
        "_end",
        "_ended_",
        "_keeper",
        "_main_ended",
        "_main_over",
        "_main_paused_",
        "_over_",
        "_resumed_",
        "_scopes_",
        "_spawned_",
        "_starting",
        "_tasks",
        "cleared_",
        "declared",
        "draining",
        "draws",
        "id",
        "is_dismissed",
        "is_light",
        "leaving",
        "mailboxes",
        "node",
        "node_lost",
        "proxies",
        "role",
        "saves_elements",
        "seed",
        "sent",
        "since_s",
        "status",
        "takes_work",
        "watchers",
        "why_lost",
    )  # fmt: skip

    role: Role
    mailboxes: dict[str, Mailbox]
    """The mailboxes of its channels and event handlers."""
    proxies: dict[str | tuple[str, RoleId | None], Any]
    """The proxies of members, by relationship and role, and by relationship alone for `one()`."""
    watchers: dict[Any, None]
    """The subscriptions that the role has entered."""
    _ended = OnUse(LazyEvent)
    cleared = OnUse(LazyEvent)
    _resumed = OnUse(LazyEvent)
    _spawned = OnUse(set[asyncio.Task[Any]])
    _scopes = OnUse(dict[anyio.CancelScope, None])
    _over = OnUse(LazyEvent)
    _main_paused = OnUse(LazyEvent)
    started: dict[Invocation, list[Handling | None]]
    """The tasks and streams that the role has started, which end with it, and the handlers that await each task."""

    def __init__(self, node: NodeContext, id: RoleId, declared: Declarations) -> None:
        self.node, self.id, self.declared = node, id, declared
        self.seed = node.options.seed
        self.draws: dict[str, int] = {}
        """How often the role has drawn from each of its sequences of random numbers."""
        self.status = Status.DECLARED
        self.since_s = node.time_s
        self.takes_work = False
        self.draining = self.leaving = False
        self.saves_elements = True
        self.sent = 0
        """How many times the role has called, put or emitted."""
        self.is_dismissed = False
        """Whether the role alone has been asked to end, by itself or by a manager."""
        self.is_light = False
        """Whether the role only answers calls, and so has no task of its own while it is idle."""
        self._main_ended = False
        self._main_over: Callable[[Exception | None], None] | None = None
        self.node_lost = False
        self.why_lost = WHY_STOPPED
        self._tasks: TaskGroup | None = None
        self._keeper: asyncio.Task[Any] | None = None
        self._begun = False
        self._early: tuple[tuple[Callable[[], Coroutine[Any, Any, Any]], str], ...] = ()
        self._end = LazyEvent()
        self._starting: anyio.CancelScope | None = None

    @abstractmethod
    async def _prepare(self) -> None:
        """Load elements, state and subscriptions, which `setup()` may use."""

    @abstractmethod
    async def _complete(self) -> None:
        """Restore what must not be there before `setup()`."""

    @abstractmethod
    async def _save(self) -> None:
        """Save the elements, after `teardown()`."""

    @abstractmethod
    def _report_unsaved(self, cause: Exception) -> None:
        """Report the elements that are not saved because `teardown()` has failed."""

    @abstractmethod
    def random(self, purpose: str) -> PrivateRandom:
        """Return the generators for code of the role that draws from the process-wide ones."""

    @abstractmethod
    def _close_messages(self, why: str, error_class: type[RoleLost]) -> None:
        """End all calls from and to the role, and its subscriptions."""

    @abstractmethod
    def _end_topics(self) -> None:
        """Tell the subscribers on other nodes that no more events follow."""

    @abstractmethod
    def require_allowed(self, caller: RoleId, channel: str) -> None:
        """Raise `NotAllowed` unless a role may call a channel of this one."""

    @property
    def handled(self) -> int:
        """How many messages it has begun to handle, on all channels."""
        return sum(mailbox.handled for mailbox in self.mailboxes.values())

    @property
    def running(self) -> list[Invocation]:
        """The messages that are being handled, on all channels."""
        return [call for mailbox in self.mailboxes.values() for call in mailbox.running]

    # ------------------------------------------------------------------------------------------ tasks

    async def live(self) -> None:
        """Keep the tasks of the role until it ends; nothing of a role outlives this.

        A cancellation of what is around the node does not reach them: the node stops its roles then, in order.
        """
        self._keeper = asyncio.current_task()
        try:
            async with anyio.create_task_group() as self._tasks:
                self._tasks.cancel_scope.shield = True
                early, self._early = self._early, ()
                for function, name in early:
                    self.spawn(function, name)
                await self._end.wait()
                self._tasks.cancel_scope.cancel()
        finally:
            self._ended.set()

    def spawn(self, function: Callable[[], Coroutine[Any, Any, Any]], name: str) -> None:
        """Start a task of the role, in a context of its own: nothing of the caller's leaks into it."""
        if self.is_light:
            scope = anyio.CancelScope(shield=True)
            self._scopes[scope] = None
            if self._end.is_set():
                scope.cancel()
            self.node.spawn(functools.partial(self._track_alone, function, scope), name)
            return
        if self._tasks is not None:
            _ = self.node.make_context().run(
                functools.partial(self._tasks.start_soon, self._track, function, name=name)
            )
            return
        self._early += ((function, name),)
        if not self._begun:  # many roles never have a task, and a node may be one of thousands
            self._begun = True
            self.node.spawn(self.live, str(self.id))

    async def _track(self, function: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._spawned.add(task)
        try:
            await function()
        finally:
            self._spawned.remove(task)

    async def _track_alone(self, function: Callable[[], Coroutine[Any, Any, Any]], scope: anyio.CancelScope) -> None:
        try:
            with scope:
                await self._track(function)
        finally:
            del self._scopes[scope]
            if not self._scopes and self._end.is_set():
                self._ended.set()

    @property
    def scopes(self) -> list[anyio.CancelScope]:
        """The cancel scopes that contain all tasks of the role."""
        return list(self._scopes) if self.is_light else [] if self._tasks is None else [self._tasks.cancel_scope]

    def _set_end(self) -> None:
        self._end.set()
        for scope in self.scopes if self.is_light else ():
            scope.cancel()

    @property
    def is_replaced(self) -> bool:
        """Whether the role has failed or moved, so that a successor may have its id."""
        has_failed = self.status is Status.FAILED and not self._spawned  # its own tasks may still clean up
        return (has_failed or (self.status is Status.MOVED and self.cleared.is_set())) and self.id.name != NATIVE

    def stop_if_replaced(self) -> None:
        """Cancel a task that code of such a role has made, and that has outlived it."""
        if self.is_replaced:
            raise asyncio.CancelledError(f"{self.id} has ended here: {self.why_lost}")

    def abandon_threads(self) -> None:
        """Stop waiting for the threads of a role that has ended: asyncio's own cancellation passes anyio's shields."""
        for task in self._spawned:
            task.cancel()

    # ------------------------------------------------------------------------------------------ statuses

    async def start(self) -> None:
        """Load elements, restore state, subscribe and set up; afterwards the role handles messages.

        Raises:
            Exception: whatever loading or `setup()` raised; the role is `failed` then.
        """
        await anyio.lowlevel.checkpoint()
        if self.status is not Status.DECLARED:
            raise LifecycleError(f"{self.id} cannot start: it is {self.status.value}.")
        self._enter(Status.STARTING)
        try:
            with anyio.CancelScope() as self._starting, using_caches_of(self.node):  # the task may be a conductor's
                await self._prepare()
                if is_packaged(type(self.role).setup):
                    await self.role.setup()
                else:
                    await self.random("setup").running(self.role.setup)
                await self._complete()
        except BaseException as error:
            failure = failure_of(error, f"{self.id}.setup")
            if failure is None:
                raise
            self.node.note_error(f"{self.id}.setup", failure)
            await self.fail(f"setup failed: {failure}")
            if failure is error:
                raise
            raise failure from error
        finally:
            self._starting = None
        if self._end.is_set():
            raise self.lost_error("none")
        self._enter(Status.READY)
        self._take_work()

    def start_at_once(self) -> None:
        """Start a role that has nothing to load, restore or set up."""
        self._enter(Status.STARTING)
        self._enter(Status.READY)
        self._take_work()

    @property
    def has_main(self) -> bool:
        """Whether the role has a main routine of its own."""
        return type(self.role).main is not Role.main

    def start_main(self, ended: Callable[[Exception | None], None]) -> None:
        """Start the main routine and tell when it has ended, and with which error if it failed.

        That of a role that is leaving begins where it goes on.
        """
        self._main_over, self._main_paused = ended, LazyEvent()
        if self.leaving:
            self._main_paused.set()
            return

        async def run() -> None:
            failure: Exception | None = None
            goes_on = False
            try:
                await self.role.main()
            except BaseException as error:
                goes_on = self.leaving and is_parked(error)
                failure = failure_of(error, f"{self.id}.main")
                if isinstance(error, asyncio.CancelledError) and not self._is_ending():  # by code of the role
                    failure = failure or RemoteError("CancelledError", "its task was cancelled", f"{self.id}.main")
                if failure is not None:
                    self.node.note_error(f"{self.id}.main", failure)
                elif not is_parked(error):
                    raise
            finally:
                self._main_paused.set()
                if not goes_on:
                    self._main_over, self._main_ended = None, True
                    ended(failure)

        self.spawn(run, f"{self.id}.main")

    def _is_ending(self) -> bool:
        """Return whether the role has ended, or all tasks of the loop are cancelled, as when `asyncio.run` returns."""
        return self._end.is_set() or (self._keeper is not None and self._keeper.cancelling() > 0)

    async def pause(self) -> None:
        """Stop taking new work and wait until the running handlers have ended or reached their safe point."""
        if self.status is not Status.READY:
            raise LifecycleError(f"{self.id} cannot pause: it is {self.status.value}.")
        self.takes_work = False
        self._resumed = LazyEvent()
        self._enter(Status.PAUSING)
        self._wake()
        try:
            await self._quiet()
        except BaseException:  # whoever wanted the pause does not any more
            if self._is(Status.PAUSING):
                self._go_on()
            raise
        if self._is(Status.READY):
            raise LifecycleError(f"{self.id} cannot pause: the run is being stopped.")
        if not self._is(Status.PAUSING):
            raise self.lost_error("none")
        self._enter(Status.PAUSED)

    async def _quiet(self) -> None:
        """Wait until no message is being handled."""
        while self._is(Status.PAUSING) and (running := self.running):
            if running[0].state == ENDED:
                await anyio.lowlevel.checkpoint()  # its worker is about to release it
            else:
                await asyncio.wait([running[0].released()])

    async def resume(self) -> None:
        """Take work again."""
        if self.status is not Status.PAUSED or self.leaving:
            status = "moving" if self.leaving else self.status.value
            raise LifecycleError(f"{self.id} cannot resume: it is {status}.")
        self._go_on()

    def end_pause(self) -> None:
        """Take work again if the role is paused or pausing, unless that is for a move."""
        if self.status in (Status.PAUSING, Status.PAUSED) and not self.leaving:
            self._go_on()

    def _go_on(self) -> None:
        self._enter(Status.RESUMING)
        self._enter(Status.READY)
        self._take_work()
        self._resumed.set()

    # ------------------------------------------------------------------------------------------ moving

    @property
    def main_goes_on(self) -> bool:
        """Whether there is a main routine that has not come to its end."""
        return self.has_main and not self._main_ended

    async def withdraw(self) -> float:
        """End all that the role does, so that it can go on elsewhere; `stay` undoes that.

        The main routine and resumable tasks end at their next safe point, other handlers and calls by themselves. Until
        the main routine has, the role works as ever. Returns when it began to take no work, on the loop's clock.
        A deadline of the caller takes the place of `WITHDRAW_S` and `QUIET_S`.

        Raises:
            LifecycleError: it is not ready, or something has not ended within `WITHDRAW_S`; it goes on here then.
        """
        if self.status is not Status.READY:
            raise LifecycleError(f"{self.id} cannot move: it is {self.status.value}.")
        self.leaving = True
        self._wake()
        has_deadline = anyio.current_effective_deadline() != math.inf
        try:
            with anyio.fail_after(None if has_deadline else WITHDRAW_S):
                if self._main_over is not None:
                    await self._main_paused.wait()
                await self._calls_ended()
            paused_s = anyio.current_time()
            with anyio.fail_after(None if has_deadline else QUIET_S):  # its callers wait, and it may wait for them
                await self.pause()
                await self._calls_ended()
        except BaseException as error:
            busy = self._busy()
            self.stay()
            if isinstance(error, TimeoutError):
                cure = "To wait longer, give the move `--timeout SECONDS` or `timeout_s=`"
                raise LifecycleError(f"{self.id} cannot move now: {busy}. {cure}.") from None
            raise
        return paused_s

    def _busy(self) -> str:
        if self._main_over is not None and not self._main_paused.is_set():
            return "its main routine has not awaited `self.safe_point()`"
        calls = dict.fromkeys(call.label for call in (*self.running, *self.started))
        return f"{', '.join(calls) or 'a call'} has not ended"

    async def _calls_ended(self) -> None:
        while ends := [call.future for call in self.started if call.future is not None and not call.future.done()]:
            await asyncio.wait(ends)

    def stay(self) -> None:
        """Go on here after all."""
        self.leaving = False
        if self._is(Status.PAUSED):
            self._go_on()
        if self._main_over is not None and self._main_paused.is_set() and not self._end.is_set():
            self.start_main(self._main_over)

    @property
    def has_nothing_to_end(self) -> bool:
        """Whether the role has no task, no `teardown()` and no element to save."""
        return self.is_light and not self._scopes and type(self.role).teardown is Role.teardown

    async def stop(self) -> None:
        """End the role: what waits is lost, what runs is cancelled, `teardown()` runs, elements are saved."""
        if self.status is Status.STOPPING:
            await self._over.wait()
        if self.status.over:
            return
        was_set_up = self.status not in (Status.DECLARED, Status.STARTING)
        self._enter(Status.STOPPING)
        if self.has_nothing_to_end:
            self._close(WHY_STOPPED, RoleLost)
        else:
            with anyio.CancelScope(shield=True):  # begun, it is done: who asked may have gone
                await self._end_tasks(WHY_STOPPED)
                if was_set_up:
                    await self._tear_down()
        if not self.node.directory.closing and not self.node_lost:
            self._end_topics()
        if not self.status.over:
            self._enter(Status.STOPPED)

    async def fail(self, why: str) -> None:
        """End the role because it cannot go on."""
        if not self._end.is_set():
            self._enter(Status.FAILED)
            with anyio.CancelScope(shield=True):
                await self._end_tasks(why)

    def mark_lost(self, why: str, error_class: type[RoleLost]) -> None:
        """End at once and without teardown, as in a crash."""
        self.node_lost = error_class is not RoleLost
        self._close(why, error_class)
        self._enter(Status.FAILED)

    async def _end_tasks(self, why: str) -> None:
        self._close(why, RoleLost)
        if not self._begun and not self.scopes:
            self._ended.set()
        with anyio.move_on_after(CANCEL_WAIT_S):
            await self._ended.wait()
        if not await soon(self._ended.is_set):
            busy = ", ".join(dict.fromkeys(call.label for call in self.running)) or "a background task"
            self.node.log("warning", self.id, f"shutdown is waiting for {busy}, which was cancelled")
            with anyio.move_on_after(ABANDON_S):
                await self._ended.wait()
            if not self._ended.is_set():
                effect = "If it is in a thread, Python cannot exit before that returns"
                self.node.log("warning", self.id, f"{busy} is abandoned. {effect}")
            self.abandon_threads()
            await self._ended.wait()

    def _close(self, why: str, error_class: type[RoleLost]) -> None:
        if self._end.is_set():
            return
        self.why_lost, self.takes_work = why, False
        if self._starting is not None:
            self._starting.cancel()
        self._close_messages(why, error_class)
        self._set_end()
        self.node.role_ended(self.id)
        self._resumed.set()

    async def _tear_down(self) -> None:
        try:
            with anyio.move_on_after(TEARDOWN_S) as scope:
                await self.role.teardown()
            if scope.cancelled_caught:
                raise TimeoutError(f"it took more than {TEARDOWN_S:g} s and was cancelled")
        except BaseException as error:
            failure = failure_of(error, f"{self.id}.teardown")
            if failure is None:
                raise
            self.node.note_error(f"{self.id}.teardown", failure)
            self.node.dead_letter("teardown", self.id, "teardown", failure)
            if self.saves_elements and not self._is(Status.MOVED):
                self._report_unsaved(failure)
        else:
            if self.saves_elements and not self._is(Status.MOVED):
                await self._save()

    def _is(self, status: Status) -> bool:
        return self.status is status

    def _enter(self, status: Status) -> None:
        self.status, self.since_s = status, self.node.time_s
        if status.over:
            self._over.set()
        self.node.status_changed(StatusChange(self.since_s, self.id, status.value))

    def _take_work(self) -> None:
        self.takes_work = True
        for mailbox in self.mailboxes.values():
            mailbox.wake()

    def admits(self, message: Invocation) -> bool:
        """Return whether a message may be handled now: while pausing, only if a running handler waits for it."""
        if self.takes_work or self.status is not Status.PAUSING:
            return self.takes_work
        running = {id(call) for call in self.running if call.state == RUNNING}
        waiters = (message.parent, *self.started.get(message, ()))
        return any(id(call) in running for waiter in waiters for call in chain(waiter))

    def lost_error(self, effect: str) -> RoleLost:
        """Return the error for those who reach for this role after its end, or where it is no more."""
        if self.status is Status.MOVED:
            return RoleMoved(self.id, self.why_lost, "none")
        return (NodeLost if self.node_lost else RoleLost)(self.id, self.why_lost, effect)

    # ------------------------------------------------------------------------------------------ safe points

    async def safe_point(self) -> None:
        if self.node.round_watcher is not None:
            self.node.round_watcher.on_safe_point(self.id)
        handling, gate = CURRENT.get(), self.node.gate
        resumable = isinstance(handling, Invocation) and handling.target.options.resumable
        routine = f"{self.id}.main" if handling is None else handling.label
        if self.node.on_safe_point is not None:
            await self.node.on_safe_point(self, routine)
        gate = gate if gate is None or handling is None or routine in gate.started else None
        if gate is not None and handling is None and not type(self.role).lockstep and not gate.is_asynchronous:
            gate = None
        while True:
            if (self.draining and (resumable or handling is None)) or (self.leaving and handling is None):
                raise Parked
            if self.status in (Status.PAUSING, Status.PAUSED):
                if resumable and not self.admits(cast(Invocation, handling)):
                    raise Parked
                if handling is not None:
                    return
                await self._resumed.wait()
            elif gate is not None and gate.holds(routine):
                await gate.changed(routine)
            else:
                break
        if gate is not None:
            gate.begin(routine)
        await anyio.lowlevel.checkpoint()  # a routine may await nothing else

    def may_work_ahead(self) -> bool:
        """Return whether the run allows it, and the current routine would pass a safe point without stopping."""
        handling, gate = CURRENT.get(), self.node.gate
        if gate is not None and gate.holds(f"{self.id}.main" if handling is None else handling.label):
            return False
        return self.node.options.may_work_ahead and self.status is Status.READY and not (self.draining or self.leaving)

    def drain(self) -> None:
        """End the main routine and the resumable tasks at their next safe point, for good."""
        self.draining = True
        self._wake()

    def _wake(self) -> None:
        """Wake routines that wait for a checkpoint, to notice that they are to end."""
        if self.node.gate is not None:
            self.node.gate.wake()
