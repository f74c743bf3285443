"""Invocations: one message to a handler, from its submission to its result."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from itertools import count
from math import inf
from typing import Any, Protocol

import anyio
import anyio.lowlevel

from rolecall.core.annotations import type_name
from rolecall.core.channels import ChannelOptions
from rolecall.core.context import Handling, note_cut
from rolecall.core.endpoints import Outcome
from rolecall.core.errors import DeadlineExceeded, LifecycleError, Refused, RoleLost, Superseded, WrongType
from rolecall.core.ids import RoleId
from rolecall.core.role import Role
from rolecall.core.signatures import Signature, accepted_classes
from rolecall.runtime.messaging.checking import Checker
from rolecall.runtime.messaging.tracing import NodeTracer
from rolecall.wire import Segment, WireLimits

WHY_STOPPED = "it has stopped"
"""The reason of a role that has ended without an error."""
WHY_PARKED = "it is being stopped, and the task ended at its safe point"
CANCEL_WAIT_S = 1.0
GRACE_S = 0.05
PATIENT_TURNS = 20
PROGRESS_REPORTS = 256
SERIALS = count()
"""Orders the invocations of a process, and the computations that wait for a thread."""

NEW, BLOCKED, WAITING, ASSIGNED, RUNNING, ENDED = range(6)


class NodeServices(Protocol):
    """Services of a node that its messages use."""

    loop: asyncio.AbstractEventLoop
    checker: Checker | None
    tracer: NodeTracer | None
    watches_waits: bool
    wire_limits: WireLimits

    def new_call_id(self) -> int:
        """Return an id that no other call of the run has."""

    def on_loop(self, function: Callable[..., None], *args: Any) -> None:
        """Call a function on the event loop: at once on its own thread, soon from any other."""

    def log(self, level: str, source: str, text: str) -> None:
        """Log a line."""

    def dead_letter(self, kind: str, role: RoleId, channel: str, error: BaseException) -> None:
        """Record a message that could not be delivered or answered."""

    def count_error(self, label: str, error: Exception) -> None:
        """Count an error of a handler."""


class RoleServices(Protocol):
    """Services of a role that its mailboxes, topics and inboxes use."""

    id: RoleId
    role: Role
    takes_work: bool
    draining: bool
    leaving: bool
    node_lost: bool
    sent: int

    @property
    def node(self) -> NodeServices:
        """The node of the role."""

    @property
    def watchers(self) -> dict[Any, None]:
        """The subscriptions that the role has entered."""

    def spawn(self, function: Callable[[], Coroutine[Any, Any, Any]], name: str) -> None:
        """Start a task that ends with the role."""

    def stop_if_replaced(self) -> None:
        """Cancel the calling task if the role has failed or moved."""

    def admits(self, message: Invocation) -> bool:
        """Return whether a message may be handled now."""

    def require_allowed(self, caller: RoleId, channel: str) -> None:
        """Raise `NotAllowed` unless a role may call a channel of this one."""

    def lost_error(self, effect: str) -> RoleLost:
        """Return the error for callers of this role after its end."""


class CallTarget:
    """Destination of the messages of one channel: its mailbox, or the link to its node."""

    __slots__ = ("closed", "guarded", "kind", "label", "name", "node", "options", "role", "signature")

    def __init__(
        self, node: NodeServices, role: RoleId, name: str, kind: str, signature: Signature, options: ChannelOptions
    ) -> None:
        self.node, self.role, self.name, self.kind = node, role, name, kind
        self.signature, self.options = signature, options
        self.guarded = options.allow is not None
        """Whether `require_allowed` has anything to check."""
        self.label = f"{role}.{name}"
        self.closed = False
        """Whether the role has ended."""

    def node_for(self, caller: RoleId) -> NodeServices:
        """Return the node that records what goes wrong with the messages of a caller."""
        return self.node

    def require_allowed(self, caller: RoleId) -> None:
        """Raise `NotAllowed` unless a role may send messages to this channel."""

    def submit(self, invocation: Invocation) -> None:
        """Deliver a message without waiting."""
        raise NotImplementedError

    def forget(self, invocation: Invocation) -> None:
        """Remove a message that has not been delivered yet."""
        raise NotImplementedError


class Answer:
    """Answer to a caller on another node; only the first result, error or cancellation is sent."""

    __slots__ = ("given",)

    def __init__(self) -> None:
        self.given = False

    def finish(self, result: Any) -> None:
        """Send the result."""
        raise NotImplementedError

    def fail(self, error: Exception) -> None:
        """Send the error."""
        raise NotImplementedError

    def cancel(self) -> None:
        """Send that the call was cancelled."""
        raise NotImplementedError

    def follows(self) -> bool:
        """Return whether the role has moved within this host, so that the call follows it."""
        raise NotImplementedError

    def move(self) -> None:
        """Send that the role is on another node now, where the call is to be made."""
        raise NotImplementedError


class InvocationWorker(Protocol):
    """Runs the handler of an invocation."""

    def interrupt(self, invocation: Invocation) -> None:
        """Cancel the handler, if it still runs for this invocation."""


class Invocation:
    """One message and its result.

    It is blocked at the sender, waits in the mailbox, is assigned to a worker, runs, and ends. A caller on this node
    awaits `future`, a caller on another node gets the `answer`, an event has neither. `admission` resolves when the
    mailbox has admitted a blocked message (true), or never will (false).
    """

    __slots__ = (
        "admission", "answer", "args", "attempts", "bytes", "call_id", "caller", "cancel_asked", "deadline", "ended",
        "frozen", "future", "items", "kwargs", "maybe_begun", "on_ended", "order", "parent", "reports", "segments",
        "serial", "state", "target", "worker",
    )  # fmt: skip

    def __init__(
        self,
        target: CallTarget,
        caller: RoleId,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        *,
        future: asyncio.Future[Any] | None = None,
        parent: Handling | None = None,
        deadline: float = inf,
    ) -> None:
        self.target, self.caller, self.args, self.kwargs = target, caller, args, kwargs
        self.future, self.parent, self.deadline = future, parent, deadline
        self.answer: Answer | None = None
        self.state = NEW
        self.bytes = 0
        self.attempts = self.order = 0
        self.serial: int | None = next(SERIALS)  # until its first computation has queued with it
        self.call_id = 0  # none yet: most calls never leave their node
        self.segments: Sequence[Segment] = ()  # encoded arguments
        self.maybe_begun = False  # an earlier attempt had reached a node that is lost
        self.cancel_asked = False
        self.worker: InvocationWorker | None = None
        self.admission: asyncio.Future[Any] | None = None
        self.ended: asyncio.Future[None] | None = None
        self.items: Any = None
        self.reports: Reports | None = None
        self.frozen: Any = None
        self.on_ended: Callable[[Invocation], None] | None = None

    @property
    def label(self) -> str:
        """The channel, as `client1/trainer.train`."""
        return self.target.label

    @property
    def key(self) -> str:
        """Identity of the call among all calls of the run."""
        if not self.call_id:
            self.call_id = self.target.node.new_call_id()
        return f"{self.call_id} {self.target.label}"

    @property
    def awaited(self) -> bool:
        """Whether a caller still waits for the result."""
        if self.answer is not None:
            return not self.answer.given
        return self.future is not None and not self.future.done()

    def report(self, progress: Any) -> None:
        """Pass on a progress report, from any thread."""
        declared = self.target.options.progress
        if declared is None or self.target.kind != "task":
            raise LifecycleError(f"{self.label} reports progress but is not declared `@rc.task(progress=...)`.")
        if not isinstance(progress, accepted_classes(declared)):
            raise WrongType(f"{self.label}: progress", type_name(declared), type_name(type(progress)))
        if self.reports is not None:
            self.target.node.on_loop(self.reports.add, progress)

    # ------------------------------------------------------------------------------------------ ending

    def finish(self, result: Any) -> None:
        """End with a result."""
        self._end()
        if self.answer is not None:
            if not self.answer.given:
                self.answer.finish(result)
        elif self.future is not None and not self.future.done():
            self.future.set_result(result)

    def fail(self, error: Exception) -> None:
        """End with an error, which becomes a dead letter if no caller waits for it."""
        self._end()
        if self.awaited:
            self._fail_caller(error)
        elif not isinstance(error, Refused | Superseded):
            kind = "event" if self.future is None and self.answer is None else self.target.kind
            self.target.node_for(self.caller).dead_letter(kind, self.target.role, self.target.name, error)

    def mark_lost(self, why: str, error_class: type[RoleLost] = RoleLost) -> None:
        """End because the role or its node is gone."""
        effect = "unknown" if self.maybe_begun or self.state == RUNNING else "none"
        if self.awaited:
            self.fail(error_class(self.target.role, why, effect))
        else:  # an event ends with its role
            self._end()

    def end_cancelled(self) -> None:
        """End without a result: the call was cancelled or its deadline has passed."""
        late = self.deadline != inf and anyio.current_time() >= self.deadline
        if late:
            self._log_late()
        self._end()
        if not self.awaited:
            return
        if late and not self.cancel_asked:  # the caller ends by its own scope, unless that was changed
            text = f"{self.label} did not answer before the deadline it was called with."
            self._fail_caller(DeadlineExceeded.rebuilt(text, {}))
        else:
            self._cancel_caller()

    def redirect(self, find: Callable[[], CallTarget]) -> None:
        """Send a message that no handler has begun to where its role is now; the host of the caller does that."""
        if self.answer is not None and not self.answer.follows():
            self._end()
            self.answer.move()
            return
        self.state, self.worker = NEW, None
        if self.items is not None:
            self.items.on_read = None
        try:
            self.target = find()
            self.target.submit(self)
        except Exception as error:
            self.fail(error)
        if self.state == ASSIGNED and self.admission is not None and not self.admission.done():
            self.admission.set_result(True)

    def _fail_caller(self, error: Exception) -> None:
        if self.answer is not None:
            self.answer.fail(error)
        elif self.future is not None:
            self.future.set_exception(error)

    def _cancel_caller(self) -> None:
        if self.answer is not None:
            self.answer.cancel()
        elif self.future is not None:
            self.future.cancel()

    def _end(self) -> None:
        if self.state == ENDED:
            return
        self.state = ENDED
        self.parent = None
        if self.reports is not None:
            self.reports.close()
        if self.items is not None:
            self.items.close()
        if self.ended is not None and not self.ended.done():
            self.ended.set_result(None)
        if self.admission is not None and not self.admission.done():
            self.admission.set_result(False)
        if self.on_ended is not None:
            self.on_ended(self)

    def _log_late(self) -> None:
        passed = f"the deadline of its caller {self.caller} passed"
        running = self.state == RUNNING
        text = f"was cancelled: {passed} while it ran" if running else f"was not handled: {passed} while it waited"
        self.target.node_for(self.caller).log("warning", self.label, text)

    # ------------------------------------------------------------------------------------------ cancelling

    def cancel(self) -> None:
        """Cancel the call for its caller, and stop its handler."""
        if self.awaited:
            self._cancel_caller()
        elif self.future is not None and not self.future.cancelled():
            self.future.exception()  # retrieved, so that asyncio does not report it
        self.stop()

    def stop(self) -> None:
        """End a waiting message at once, a running handler at its next await."""
        if self.state == ENDED or self.cancel_asked:
            return
        self.cancel_asked = True
        if self.state == RUNNING:
            if self.worker is not None:
                self.worker.interrupt(self)
            return
        if self.state in (WAITING, BLOCKED):
            self.target.forget(self)
        self.end_cancelled()

    def released(self) -> asyncio.Future[None]:
        """Return a future that resolves when no worker holds the message: it has ended or was requeued."""
        if self.ended is None:
            self.ended = asyncio.get_running_loop().create_future()
        return self.ended

    def requeue(self) -> None:
        """Wait for a worker again, after the handler has left at a safe point."""
        self.state = WAITING
        if self.ended is not None:
            self.ended.set_result(None)
            self.ended = None

    async def outcome(self) -> Outcome:
        """Cancel the call and return how it ended."""
        self.stop()
        await stopped(self)
        if self.state != ENDED:
            return Outcome.UNKNOWN
        if self.future is None or not self.future.done() or self.future.cancelled():
            return Outcome.CANCELLED
        error = self.future.exception()
        if isinstance(error, RoleLost):
            return Outcome.UNKNOWN if error.effect == "unknown" else Outcome.CANCELLED
        return Outcome.FINISHED if error is None else Outcome.FAILED


async def cancel_and_wait(*invocations: Invocation) -> None:
    """Cancel calls and wait, 1 s in all, until their handlers have stopped."""
    for invocation in invocations:
        note_cut(invocation.label)
        invocation.cancel()
    await stopped(*invocations)


async def stopped(*invocations: Invocation) -> None:
    """Wait, 1 s in all, until the handlers have stopped; log which have not."""
    left = [invocation for invocation in invocations if invocation.state != ENDED]
    if not left:
        return
    with anyio.CancelScope(shield=True), anyio.move_on_after(CANCEL_WAIT_S):
        await asyncio.wait([invocation.released() for invocation in left])
    await soon(lambda: all(invocation.state == ENDED for invocation in left))
    for invocation in left:
        if invocation.state != ENDED:
            text = f"has not stopped {CANCEL_WAIT_S:g} s after it was cancelled; the channel is busy until it has"
            invocation.target.node_for(invocation.caller).log("warning", invocation.label, text)


async def soon(condition: Callable[[], bool]) -> bool:
    """Return whether a condition holds within a few turns of the event loop.

    With thousands of roles one turn can outlast a time limit, although nothing is stuck.
    """
    for _ in range(PATIENT_TURNS):
        if condition():
            return True
        await anyio.lowlevel.cancel_shielded_checkpoint()
    return condition()


async def yield_to_deadline(deadline: float) -> None:
    """Give the cancel scope with this deadline the time to cancel the caller, before an error is raised instead.

    The timers of both ends of a call fire in either order. The error is raised where the scope was changed since.
    """
    if anyio.current_time() >= deadline:
        await anyio.sleep(GRACE_S)


class Reports:
    """The newest progress reports of a task, for one reader."""

    def __init__(self) -> None:
        self.waiting: deque[Any] = deque(maxlen=PROGRESS_REPORTS)
        self.closed = False
        self._news: asyncio.Future[None] | None = None

    def add(self, report: Any) -> None:
        """Keep a report, dropping the oldest of too many."""
        self.waiting.append(report)
        self._tell()

    def close(self) -> None:
        """End the reports; the reader gets those it has not read."""
        self.closed = True
        self._tell()

    def __aiter__(self) -> Reports:
        return self

    async def __anext__(self) -> Any:
        while not self.waiting:
            if self.closed:
                raise StopAsyncIteration
            if self._news is None or self._news.done():
                self._news = asyncio.get_running_loop().create_future()
            await asyncio.shield(self._news)
        return self.waiting.popleft()

    def _tell(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)
