"""The mailbox of one channel and the resident workers that serve it.

A worker is a task that lives as long as its role. It enters one cancel scope, and leaves it only when a handler was
cancelled: entering a scope for each message would cost more than the message.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable
from math import inf
from typing import Any

import anyio
import msgspec

from rolecall.core.channels import ChannelOptions
from rolecall.core.context import CURRENT, Handling, chain
from rolecall.core.errors import (
    CallCycle,
    Overloaded,
    Refused,
    RemoteError,
    RolecallError,
    RoleLost,
    Superseded,
    is_parked,
)
from rolecall.core.ids import RoleId
from rolecall.core.signatures import Signature, accepted_classes
from rolecall.runtime.messaging.failures import failure_of, is_foreign_cancellation, portable
from rolecall.runtime.messaging.gradients import warn_of_gradients
from rolecall.runtime.messaging.invocation import (
    ASSIGNED,
    BLOCKED,
    ENDED,
    RUNNING,
    WAITING,
    WHY_PARKED,
    CallTarget,
    Invocation,
    RoleServices,
)

IDLE_WORKERS = 8


class Mailbox(CallTarget):
    """The bounded mailbox of a channel, its blocked senders and its workers.

    Senders are blocked only while the mailbox is full, and messages wait only while no worker is free. Messages that
    were assigned to a worker come first, whichever worker looks first, so that handlers start in order of submission.
    """

    __slots__ = (
        "_remote_turn", "_reserved", "_reserved_bytes", "_room_wanted", "assigned", "blocked", "handled", "handler",
        "idle", "instance", "resident_from", "waiting", "waiting_bytes", "workers",
    )  # fmt: skip

    def __init__(
        self, instance: RoleServices, name: str, kind: str, signature: Signature, handler: Callable[..., Any],
        options: ChannelOptions,
    ) -> None:  # fmt: skip
        super().__init__(instance.node, instance.id, name, kind, signature, options)
        self.instance, self.handler = instance, handler
        # Lists, since an empty deque takes ten times the memory, and there may be mailboxes by the ten thousand.
        self.assigned: list[Invocation] = []
        self.waiting: list[Invocation] = []
        self.waiting_bytes = 0
        self.blocked: list[Invocation] = []
        self._room_wanted: dict[Callable[[bool], bool], int] = {}
        self.workers: list[MailboxWorker] = []
        self.idle: list[MailboxWorker] = []
        self.handled = 0
        """Messages that were given to the handler."""
        self.resident_from = 0
        """How many must have been handled before a worker stays; most clients of a population get only one."""
        self._reserved: dict[Callable[[bool], bool], int] = {}
        self._reserved_bytes = 0
        self._remote_turn = True

    @property
    def running(self) -> list[Invocation]:
        """The messages that workers hold or were assigned."""
        held = [worker.current for worker in self.workers if worker.current is not None]
        return held + [invocation for invocation in self.assigned if invocation.state != ENDED]

    @property
    def is_idle(self) -> bool:
        """Whether no message is here or has been announced."""
        is_empty = not (self.assigned or self.waiting or self.blocked or self._room_wanted or self._reserved)
        return is_empty and len(self.idle) == len(self.workers)

    def require_allowed(self, caller: RoleId) -> None:
        self.instance.require_allowed(caller, self.name)

    # ------------------------------------------------------------------------------------------ admission

    def submit(self, invocation: Invocation, *, reserved: bool = False) -> None:
        """Assign a message to a free worker, or admit it, or apply `overflow`; never waits.

        A message with `reserved` room is admitted, unless an earlier one of its caller still waits.

        Raises:
            CallCycle: the message's own chain holds every slot of this channel.
            Overloaded: the mailbox is full and the channel fails its callers.
            RoleLost: the role has ended.
        """
        if self.closed:
            raise self.instance.lost_error("none")
        if reserved and any(earlier.caller == invocation.caller for earlier in self.blocked):
            reserved = False
        takes_work = self.instance.takes_work
        if takes_work and not self.waiting and (reserved or not self.blocked):
            worker = self._free_worker()
            if worker is not None:
                self._assign(invocation, worker)
                return
        if invocation.parent is not None:
            self.refuse_cycle(invocation.parent)
        if reserved or (not self.blocked and self._has_room(invocation)):
            self._admit(invocation)
        else:
            self._overflow(invocation)
        if not takes_work:
            self.wake()

    def reserve(self, size: int, ready: Callable[[bool], bool], parent: Handling | None) -> None:
        """Call `ready` when there is room for a message of another node, whose payload has been announced.

        `ready(True)` means that the room is reserved until `release`; if it returns False, the message was cancelled.
        Senders here and elsewhere take turns.

        Raises:
            CallCycle, Overloaded, RoleLost: see `submit`.
        """
        if self.closed:
            raise self.instance.lost_error("none")
        if self.options.overflow == "fail" and not self._fits(size):
            raise Overloaded(self.label, len(self.waiting), self.waiting_bytes)
        if self.options.overflow != "wait":
            ready(False)
            return
        if parent is not None and (self.blocked or self._room_wanted or not self._fits(size)):
            self.refuse_cycle(parent)
        self._room_wanted[ready] = size
        self._admit_blocked()

    def release(self, ready: Callable[[bool], bool]) -> None:
        """End a reservation or the wait for one; call `admit_waiting` afterwards."""
        self._room_wanted.pop(ready, None)
        self._reserved_bytes -= self._reserved.pop(ready, 0)

    def _has_room(self, invocation: Invocation) -> bool:
        if self.waiting and self.options.overflow == "latest":
            return False
        return self._fits(invocation.bytes)

    def _fits(self, size: int) -> bool:
        count, options = len(self.waiting) + len(self._reserved), self.options
        if count == 0:
            return True
        held = self.waiting_bytes + self._reserved_bytes
        return count < options.mailbox and held + size <= options.mailbox_bytes

    def _admit(self, invocation: Invocation) -> None:
        invocation.state = WAITING
        self.waiting.append(invocation)
        self.waiting_bytes += invocation.bytes
        if invocation.admission is not None and not invocation.admission.done():
            invocation.admission.set_result(True)

    def _overflow(self, invocation: Invocation) -> None:
        policy = self.options.overflow
        if policy == "fail":
            raise Overloaded(self.label, len(self.waiting), self.waiting_bytes)
        if policy == "wait":
            invocation.state = BLOCKED
            if invocation.admission is None or invocation.admission.done():
                invocation.admission = asyncio.get_running_loop().create_future()
            self.blocked.append(invocation)
            return
        while not self._has_room(invocation):
            self._pop().fail(Superseded(self.label, policy))
        self._admit(invocation)

    def refuse_cycle(self, parent: Handling) -> None:
        """Raise `CallCycle` if a message with this chain would wait for itself."""
        held = self.running
        if len(held) >= self.options.concurrent and all(_awaits(parent, call) for call in held):
            raise CallCycle([*(handling.label for handling in reversed(list(chain(parent)))), self.label])

    def admit_waiting(self) -> None:
        """Admit blocked senders, and assign messages to free workers."""
        self._admit_blocked()
        self.wake()

    def _admit_blocked(self) -> None:
        """Admit senders while there is room, local and remote ones in turn."""
        while self.blocked or self._room_wanted:
            remote = bool(self._room_wanted) and (self._remote_turn or not self.blocked)
            if not (self._fits(next(iter(self._room_wanted.values()))) if remote else self._has_room(self.blocked[0])):
                return
            self._remote_turn = not remote
            if not remote:
                self._admit(self.blocked.pop(0))
            else:
                ready = next(iter(self._room_wanted))
                size = self._room_wanted.pop(ready)
                if ready(True):
                    self._reserved[ready] = size
                    self._reserved_bytes += size

    # ------------------------------------------------------------------------------------------ serving

    def next(self) -> Invocation | None:
        """Remove and return the next message to handle; None if there is none or the role takes none now."""
        while self.assigned:
            invocation = self.assigned.pop(0)
            if invocation.state != ENDED:  # cancelled meanwhile
                return invocation
        return self._next_waiting() if self.waiting else None

    def _next_waiting(self) -> Invocation | None:
        if self.instance.takes_work:
            invocation = self._pop()
            if self.blocked or self._room_wanted:
                self._admit_blocked()
            return invocation
        for invocation in (*self.waiting, *self.blocked):
            if self.instance.admits(invocation):
                self.forget(invocation)
                return invocation
        return None

    def forget(self, invocation: Invocation) -> None:
        if invocation.state == BLOCKED:
            self.blocked.remove(invocation)
        else:
            self.waiting.remove(invocation)
            self.waiting_bytes -= invocation.bytes
        self._admit_blocked()

    def requeue(self, invocation: Invocation) -> None:
        """Return a message whose handler has left at a safe point to the head of the mailbox."""
        self.waiting.insert(0, invocation)
        self.waiting_bytes += invocation.bytes
        invocation.requeue()

    def wake(self) -> None:
        """Assign waiting messages to free workers."""
        while self.waiting and (worker := self._free_worker()) is not None:
            invocation = self._next_waiting()
            if invocation is None:
                if worker.started:
                    self.idle.append(worker)
                else:
                    self.workers.remove(worker)
                return
            self._assign(invocation, worker)

    def _assign(self, invocation: Invocation, worker: MailboxWorker) -> None:
        invocation.state = ASSIGNED
        self.assigned.append(invocation)
        worker.wake()

    def _free_worker(self) -> MailboxWorker | None:
        if self.idle:
            return self.idle.pop(0)
        if len(self.workers) < self.options.concurrent:
            worker = MailboxWorker(self)
            self.workers.append(worker)
            return worker
        return None

    def _pop(self) -> Invocation:
        invocation = self.waiting.pop(0)
        self.waiting_bytes -= invocation.bytes
        return invocation

    def close(self, why: str, error_class: type[RoleLost] = RoleLost) -> None:
        """End every message; the tasks of running handlers end with the role."""
        running = self.running
        for invocation in (*running, *self.take_back()):
            invocation.mark_lost(why, error_class)

    def take_back(self) -> list[Invocation]:
        """Take no more messages, and return those that no handler has begun, in order."""
        self.closed = True
        left = [*self.waiting, *self.blocked]
        self.assigned.clear()
        self.waiting.clear()
        self.blocked.clear()
        while self._room_wanted:  # the payloads come, and are answered with the error
            ready = next(iter(self._room_wanted))
            del self._room_wanted[ready]
            ready(False)
        return left


def _awaits(parent: Handling, call: Invocation) -> bool:
    """Return whether a call is part of a chain. A call that has been on other nodes is recognised by its key."""
    return any(waiting is call or (call.call_id != 0 and waiting.key == call.key) for waiting in chain(parent))


class MailboxWorker:
    """A resident task that handles the messages of a channel one after another."""

    __slots__ = ("_alarm", "_leaves", "_scope", "current", "mailbox", "task")

    def __init__(self, mailbox: Mailbox) -> None:
        self.mailbox = mailbox
        self.current: Invocation | None = None
        self.task: asyncio.Task[Any] | None = None
        self._alarm: asyncio.Future[None] | None = None
        self._leaves = False
        self._scope = anyio.CancelScope()

    @property
    def started(self) -> bool:
        """Whether the task has begun and waited for a message."""
        return self._alarm is not None

    def wake(self) -> None:
        """Continue a free worker, which has a message to handle."""
        if self._alarm is None:
            self.mailbox.instance.spawn(self.run, self.mailbox.label)
        else:
            self._alarm.set_result(None)

    def interrupt(self, invocation: Invocation) -> None:
        """Cancel the handler, if it still serves this message."""
        if self.current is invocation:
            self._scope.cancel()

    async def run(self) -> None:
        """Serve until the role ends."""
        self.task = asyncio.current_task()
        try:
            while await self._serve():
                pass
        finally:
            self.task = None
            self.mailbox.workers.remove(self)
            if self in self.mailbox.idle:
                self.mailbox.idle.remove(self)
            if self._leaves:
                self.mailbox.wake()  # another worker takes its place

    async def _serve(self) -> bool:
        """Serve until a handler was cancelled or the worker is one too many; return whether to go on."""
        mailbox = self.mailbox
        with anyio.CancelScope() as self._scope:
            while not self._scope.cancel_called:
                invocation = mailbox.next()
                if invocation is not None:
                    await self._handle(invocation)
                    if self._leaves:
                        return False
                elif len(mailbox.idle) >= IDLE_WORKERS or mailbox.handled < mailbox.resident_from:
                    return False
                else:
                    self._alarm = mailbox.node.loop.create_future()
                    mailbox.idle.append(self)
                    await self._alarm
        return True

    async def _handle(self, invocation: Invocation) -> None:
        """Run the handler until the deadline of the message; a message that is too late has no handler."""
        self.current = invocation
        invocation.worker, invocation.state = self, RUNNING
        self.mailbox.handled += 1
        deadline = invocation.deadline
        try:
            if deadline == inf or anyio.current_time() < deadline:
                if deadline != inf:  # first, since its timer keeps a copy of the context, also when it is cancelled
                    self._scope.deadline = deadline
                CURRENT.set(invocation)
                await self._run_handler(invocation)
            else:
                invocation.state = WAITING
                invocation.end_cancelled()
        finally:
            if deadline != inf:
                self._scope.deadline = inf
            self.current = None
            CURRENT.set(None)

    async def _run_handler(self, invocation: Invocation) -> None:
        mailbox = self.mailbox
        try:
            result = None
            if invocation.items is None:
                result = await mailbox.handler(*invocation.args, **invocation.kwargs)
                if invocation.future is not None and invocation.caller != mailbox.role:
                    warn_of_gradients(result, "A result", mailbox.name)
            else:
                await self._write_items(invocation)
            if mailbox.node.tracer is not None and invocation.future is not None:
                mailbox.node.tracer.count_returned(mailbox.role, invocation.caller, result)
            if mailbox.node.checker is None:
                invocation.finish(result)
            else:
                self._finish_checked(invocation, result)
        except asyncio.CancelledError as error:
            if not self._cancelled(invocation, error):
                raise
        except BaseException as error:
            self._fail(invocation, error)
        finally:
            del invocation  # its error refers to this frame, and such a cycle would keep the arguments

    def _fail(self, invocation: Invocation, error: BaseException) -> None:
        mailbox = self.mailbox
        failure = failure_of(error, mailbox.label)
        if failure is None:
            self._unwound(invocation, error)
            return
        if not isinstance(failure, Refused):
            mailbox.node.count_error(mailbox.label, failure)
        failure, checker = portable(failure, mailbox.label), mailbox.node.checker
        invocation.fail(failure if checker is None else checker.raised(failure, mailbox.label))

    def _finish_checked(self, invocation: Invocation, result: Any) -> None:
        mailbox, checker = self.mailbox, self.mailbox.node.checker
        assert checker is not None
        signature = mailbox.signature
        hint = _choose_hint(result, signature.promised, signature.result) if invocation.items is None else Any
        try:
            result = checker.returned(invocation.frozen, result, hint, mailbox.label, mailbox.role)
        except RolecallError as error:
            invocation.fail(error)
        else:
            invocation.finish(result)

    async def _write_items(self, invocation: Invocation) -> None:
        mailbox, items, checker = self.mailbox, invocation.items, self.mailbox.node.checker
        caller, writer = invocation.caller, mailbox.handler(*invocation.args, **invocation.kwargs)
        del invocation  # its error refers to this frame
        async with contextlib.aclosing(writer) as written:
            async for item in written:
                warn_of_gradients(item, "An item", mailbox.name)
                if checker is not None:
                    hint = _choose_hint(item, mailbox.signature.promised_item, mailbox.signature.item)
                    item = checker.handed_over(item, hint, mailbox.label, "item", mailbox.role)
                if mailbox.node.tracer is not None:
                    mailbox.node.tracer.count_returned(mailbox.role, caller, item)
                await items.write(item)

    # ------------------------------------------------------------------------------------------ unwinding

    def _cancelled(self, invocation: Invocation, error: asyncio.CancelledError) -> bool:
        """End a message whose handler was cancelled; return False if the role ends."""
        if self.mailbox.closed:
            return False
        if self._scope.cancel_called:  # by its caller or by its deadline
            invocation.end_cancelled()
            return True
        self._leaves = not is_foreign_cancellation(error)  # else code of the role, or the end of the loop, cancels it
        what = "the task of its handler" if self._leaves else "something it awaited"
        invocation.fail(RemoteError("CancelledError", f"{what} was cancelled", self.mailbox.label))
        return True

    def _unwound(self, invocation: Invocation, error: BaseException) -> None:
        """End or requeue a message whose handler left at its safe point; raise an error that ends the worker."""
        if not is_parked(error):
            invocation.fail(portable(error, self.mailbox.label))
            raise error
        if invocation.cancel_asked:
            invocation.end_cancelled()
        elif self.mailbox.instance.draining:
            invocation.mark_lost(WHY_PARKED)
        else:
            self.mailbox.requeue(invocation)


def _choose_hint(value: Any, promised: Any, own: Any) -> Any:
    """Return the type to check a result as; an override that declares none may return another than its base."""
    is_struct = isinstance(value, msgspec.Struct) or dataclasses.is_dataclass(value)
    return promised if is_struct and isinstance(value, accepted_classes(promised)) else own
