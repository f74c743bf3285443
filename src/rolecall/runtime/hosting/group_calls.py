"""Calls of a group of roles: quorum, deadline and late answers."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Generator, Mapping
from contextlib import AbstractContextManager, aclosing, nullcontext
from functools import partial
from math import inf
from typing import Any, Generic, TypeVar

import anyio

from rolecall.core.anyio_internals import effective_deadline
from rolecall.core.channels import Bound
from rolecall.core.context import CURRENT, Priority, prioritized
from rolecall.core.declarations import declarations
from rolecall.core.endpoints import GroupCall, Replies
from rolecall.core.errors import CallerError, DeadlineExceeded, LifecycleError, QuorumMissed, RolecallError, RoleLost
from rolecall.core.groups import Within
from rolecall.core.ids import RoleId
from rolecall.runtime.hosting.waits import OpenWait
from rolecall.runtime.messaging.directory import NATIVE, LocalRole
from rolecall.runtime.messaging.endpoints import request
from rolecall.runtime.messaging.invocation import Invocation, cancel_and_wait, yield_to_deadline
from rolecall.runtime.remote.grouping import sending_together

T = TypeVar("T")
V = TypeVar("V")

BACKLOG = 2
"""From this many answers waiting to be folded, members in the same process pause, unless they have a deadline."""


class LateAnswers:
    """Answers to group calls of a role that came after these had ended, kept for the next call of the same channel.

    Once the role has moved, `follow` is called with them instead: the channel, and the answers by role.
    """

    __slots__ = ("_kept", "follow")

    def __init__(self) -> None:
        self._kept: dict[str, dict[RoleId, Any]] = {}
        self.follow: Callable[[str, dict[RoleId, Any]], None] | None = None

    def keep(self, channel: str, answers: dict[RoleId, Any]) -> None:
        """Keep answers of a channel, which is named as `trainers.train`."""
        if self.follow is not None:
            self.follow(channel, answers)
        else:
            self._kept.setdefault(channel, {}).update(answers)

    def take(self, channel: str) -> dict[RoleId, Any]:
        """Remove and return the answers of a channel."""
        return self._kept.pop(channel, {})

    def take_all(self) -> dict[str, dict[RoleId, Any]]:
        """Remove and return the answers of all channels."""
        kept, self._kept = self._kept, {}
        return kept


class LocalGroupCall(GroupCall[T], Generic[T]):
    """What `group.call(...)` and `group.call_each(...)` return; see `GroupCall`."""

    def __init__(self, begin: Callable[[], Gathering[T]]) -> None:
        self.begin = begin
        self._completed: Gathering[T] | None = None

    def __await__(self) -> Generator[Any, Any, Replies[T]]:
        completed, self._completed = self._completed, None
        return (self.begin().gather() if completed is None else completed.collect()).__await__()

    def as_completed(self) -> AsyncIterator[tuple[RoleId, T]]:
        self._completed = None
        return _Completed(self.begin(), self._keep_completed)

    def _keep_completed(self, gathering: Gathering[T]) -> None:
        self._completed = gathering

    async def fold(self, function: Callable[[RoleId, T], Awaitable[V]]) -> Replies[V]:
        self._completed = None
        return await self.begin().fold(function)


class _Completed(AsyncIterator[tuple[RoleId, T]]):
    """The answers of a group call as they arrive. A bare generator would seem complete after a cancellation."""

    def __init__(self, gathering: Gathering[T], on_end: Callable[[Gathering[T]], None]) -> None:
        self._answers, self._channel, self._was_cancelled = gathering.as_completed(on_end), gathering.channel, False

    async def __anext__(self) -> tuple[RoleId, T]:
        if self._was_cancelled:
            cure = "To limit the time, use within(deadline_s=...) on the group"
            raise LifecycleError(f"{self._channel}: the call was cancelled with the wait for its next answer. {cure}.")
        try:
            return await anext(self._answers)
        except asyncio.CancelledError:
            self._was_cancelled = True
            raise

    async def aclose(self) -> None:
        await self._answers.aclose()


class Gathering(Generic[T]):
    """One use of a group call: sends the calls, and collects the answers and failures."""

    def __init__(
        self, host: LocalRole, attribute: str, role_class: type, calls: Mapping[RoleId, Bound[Any, T]], within: Within,
        late: LateAnswers,
    ) -> None:  # fmt: skip
        self._host, self._calls, self._within, self._late = host, calls, within, late
        self._declared = declarations(role_class)
        self._pending: dict[Invocation, RoleId] = {}
        self._arrived: deque[Invocation] = deque()
        self._news: asyncio.Future[None] | None = None
        self._began, self._end = anyio.current_time(), inf
        self.answers: dict[RoleId, T] = {}
        self._answered = 0  # `fold` takes answers out
        self.failures: dict[RoleId, Exception] = {}
        self._attribute, self._names = attribute, sorted({bound.name for bound in calls.values()})
        self.channel = f"{attribute}.{'/'.join(self._names) or '?'}"

    async def as_completed(
        self, on_end: Callable[[Gathering[T]], None] | None = None
    ) -> AsyncGenerator[tuple[RoleId, T]]:
        """Yield the answers in the order of arrival, and call `on_end` once all have been read."""
        async with aclosing(self._outcomes()) as outcomes:
            async for role in outcomes:
                if role in self.answers:
                    yield role, self.answers[role]
        if on_end is not None:
            on_end(self)

    async def fold(self, function: Callable[[RoleId, T], Awaitable[V]]) -> Replies[V]:
        """Pass the answers to `function` in the order of the group."""
        folded: dict[RoleId, V] = {}
        waiting = deque(self._calls)

        async def fold_settled() -> None:
            while waiting and (waiting[0] in self.answers or waiting[0] in self.failures):
                role = waiting.popleft()
                if role in self.answers:
                    has_time = min(self._end, effective_deadline(self._host.node.loop)) == inf
                    is_behind = has_time and len(self.answers) + len(self._arrived) > BACKLOG
                    with prioritized(Priority.EXCLUSIVE if is_behind else Priority.FIRST):
                        folded[role] = await function(role, self.answers.pop(role))

        async with aclosing(self._outcomes()) as outcomes:
            async for _ in outcomes:
                await fold_settled()
        await fold_settled()  # those behind a member that was too late
        return Replies(folded, self._ordered(self.failures), {})

    async def _outcomes(self) -> AsyncGenerator[RoleId]:
        """Send the calls, and yield each role when it has answered or failed."""
        try:
            self._send()
            with self._record_wait():
                async for role in self._arrivals():
                    yield role
        except asyncio.CancelledError:
            await self._abandon()
            raise
        finally:
            self._leave()
        await yield_to_deadline(effective_deadline(self._host.node.loop))
        self._require_quorum()

    async def gather(self) -> Replies[T]:
        """Call the members, and return their replies."""
        async for _ in self._outcomes():
            pass
        return await self.collect()

    async def collect(self) -> Replies[T]:
        """Return the answers that have arrived, with the late ones of earlier calls."""
        late: dict[RoleId, T] = {}
        for name in self._names:
            late.update(self._late.take(f"{self._attribute}.{name}"))
        return Replies(self._ordered(self.answers), self._ordered(self.failures), self._ordered(late) | late)

    def _ordered(self, by_role: Mapping[RoleId, V]) -> dict[RoleId, V]:
        return {role: by_role[role] for role in self._calls if role in by_role}

    # ------------------------------------------------------------------------------------------ sending

    def _send(self) -> None:
        least = self._within.least(len(self._calls))
        if least > len(self._calls):
            raise QuorumMissed(f"{self._host.id}: {self.channel}", least, 0, {})
        deadline = effective_deadline(self._host.node.loop)
        if self._within.deadline_s is not None:
            self._end = self._began + self._within.deadline_s
        if self._within.late == "cancel" and not self._within.wait_for_transfers:
            deadline = min(deadline, self._end)
        payloads: dict[int, Any] = {}  # one serialisation for all members that get the same arguments
        network = getattr(self._host.node, "network", None)
        with sending_together(network) if network is not None and network.has_hosts else nullcontext():
            for role, bound in self._calls.items():
                try:
                    self._send_one(role, bound, deadline, payloads)
                except RolecallError as error:
                    self.failures[role] = error
        self._raise_mistake()

    def _send_one(self, role: RoleId, bound: Bound[Any, T], deadline: float, payloads: dict[int, Any]) -> None:
        target = self._host.node.directory.call_target(role, bound.name, self._declared)
        invocation = request(
            self._host, target, bound.args, bound.kwargs, CURRENT.get(), deadline, shared=(payloads, id(bound))
        )
        self._pending[invocation] = role
        invocation.on_ended = self._note

    def _raise_mistake(self) -> None:
        """Raise what is wrong with the call itself, when it could be sent to nobody."""
        errors = list(self.failures.values())
        if errors and not self._pending and all(isinstance(error, CallerError) for error in errors):
            raise errors[0]

    def _note(self, invocation: Invocation) -> None:
        if self._within.late != "cancel" and anyio.current_time() > self._end and not self._extend_deadline():
            return  # the caller was busy with an earlier answer at the deadline, and this one is late all the same
        self._arrived.append(invocation)
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    # ------------------------------------------------------------------------------------------ waiting

    def _record_wait(self) -> AbstractContextManager[None]:
        if self._host.id.name in (NATIVE, "conductor"):  # the engine reports on its own calls
            return nullcontext()
        return OpenWait(self._host, self.channel, self._find_round, self._pending.values, self._end, self._names)

    def _find_round(self) -> int | None:
        """Return the round of the calls, if their channel has an argument `round`, or a `job` with one."""
        bound = next(iter(self._calls.values()))
        channel = self._declared.channels.get(bound.name)
        parameters = () if channel is None else channel.signature(self._declared.role_class).parameters
        arguments = {parameter.name: value for parameter, value in zip(parameters, bound.args, strict=False)}
        arguments |= bound.kwargs
        round = arguments.get("round", getattr(arguments.get("job"), "round", None))
        return round if isinstance(round, int) else None

    async def _arrivals(self) -> AsyncIterator[RoleId]:
        """Yield each role that has answered or failed until enough have answered, none is left, or time is up."""
        members = len(self._calls)
        needed, least = self._within.needed(members), self._within.least(members)
        while self._pending and self._answered < needed and self._answered + len(self._pending) >= least:
            if not self._arrived and not await self._wait():
                self._time_out()
                return
            while self._arrived:
                yield self._settle(self._arrived.popleft())
        if self._answered >= needed:
            self._time_out("Enough others have")

    async def _wait(self) -> bool:
        """Wait for an arrival; return False when time is up."""
        self._news = asyncio.get_running_loop().create_future()
        if self._end == inf:
            await self._news
            return True
        with anyio.move_on_after(self._end - anyio.current_time()):
            await self._news
        return bool(self._arrived) or self._extend_deadline()

    def _extend_deadline(self) -> bool:
        """Count the deadline from the last progress of a transfer, if wanted; return whether there is time left."""
        network = getattr(self._host.node, "network", None)
        if network is None or not self._within.wait_for_transfers or self._within.deadline_s is None:
            return False
        self._end = max(self._end, network.transfer_s(self._pending.values()) + self._within.deadline_s)
        return anyio.current_time() < self._end

    def _settle(self, invocation: Invocation) -> RoleId:
        role = self._pending.pop(invocation)
        error = self._failure_of(invocation, role)
        if error is not None:
            self.failures[role] = error
        elif invocation.future is not None:
            self.answers[role] = invocation.future.result()
            self._answered += 1
        return role

    def _failure_of(self, invocation: Invocation, role: RoleId) -> Exception | None:
        """Return why a call has no answer, None if it has; the group's own deadline is told as that."""
        overdue = anyio.current_time() >= self._end
        if invocation.future is None or invocation.future.cancelled():
            return self._overdue(role) if overdue else RoleLost(role, "the call was cancelled", "unknown")
        error = invocation.future.exception()
        if overdue and isinstance(error, DeadlineExceeded):
            return self._overdue(role)
        return error if error is None or isinstance(error, Exception) else RoleLost(role, repr(error), "unknown")

    def _time_out(self, why: str = "") -> None:
        for role in self._pending.values():
            self.failures[role] = self._overdue(role, why)

    def _overdue(self, role: RoleId, why: str = "") -> DeadlineExceeded:
        return DeadlineExceeded(f"{role}.{self._calls[role].name}", anyio.current_time() - self._began, why)

    # ------------------------------------------------------------------------------------------ leaving

    async def _abandon(self) -> None:
        """Cancel all calls, since the caller itself was cancelled, and wait for them as for a single call."""
        for invocation in self._pending:
            invocation.on_ended = None
            if self._within.wait_for_transfers:  # its answer may wait behind one, or the link may be broken
                invocation.cancel()
        if not self._within.wait_for_transfers:
            await cancel_and_wait(*self._pending)
        self._pending.clear()

    def _leave(self) -> None:
        """Cancel, drop or keep the missing answers, as `late` says."""
        keep = self._within.late == "keep"
        for invocation, role in self._pending.items():
            invocation.on_ended = None
            if self._within.late == "cancel":
                invocation.cancel()
            if invocation.future is not None:
                invocation.future.add_done_callback(partial(self._late_answer, role, keep))
        self._pending.clear()

    def _late_answer(self, role: RoleId, keep: bool, future: asyncio.Future[T]) -> None:
        if future.cancelled():
            return
        if (error := future.exception()) is not None:
            self._host.node.dead_letter("late answer", role, self.channel, error)
        elif keep:
            self._late.keep(f"{self._attribute}.{self._calls[role].name}", {role: future.result()})

    def _require_quorum(self) -> None:
        least = self._within.least(len(self._calls))
        if self._answered < least:
            failures = self._ordered(self.failures)
            where = f"{self._host.id}: {self.channel}"
            raise QuorumMissed(where, least, self._answered, failures) from next(iter(failures.values()), None)
