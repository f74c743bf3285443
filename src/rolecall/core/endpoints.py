"""What a role gets when reaching for a channel: endpoints, handles, readers; the runtime implements them."""

from __future__ import annotations

import enum
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Hashable, Iterable, Mapping
from types import TracebackType
from typing import Any, Generic, Literal, ParamSpec, Self, TypeAlias, TypeVar

from rolecall.core.ids import RoleId

P = ParamSpec("P")
T = TypeVar("T")
M = TypeVar("M")
T_co = TypeVar("T_co", covariant=True)
G_co = TypeVar("G_co", covariant=True)
EventOverflow: TypeAlias = Literal["wait", "drop_oldest", "latest"]


class Outcome(enum.Enum):
    """The outcome of cancelling a task."""

    CANCELLED = "cancelled"
    FINISHED = "finished"
    FAILED = "failed"
    UNKNOWN = "unknown"


class TaskHandle(ABC, Generic[T_co, G_co]):
    """A task that was started: await its result, iterate its progress, or cancel it.

    It belongs to the role that started it; when that role ends, the task is cancelled.
    """

    @property
    @abstractmethod
    def role(self) -> RoleId:
        """The role the task runs on."""

    @property
    @abstractmethod
    def done(self) -> bool:
        """Whether the task has ended, in any way."""

    @abstractmethod
    def result(self) -> Coroutine[Any, Any, T_co]:
        """Wait for the result; raises the handler's error. Leaving the wait does not stop the task."""

    @abstractmethod
    def cancel(self) -> Coroutine[Any, Any, Outcome]:
        """Cancel the task, wait up to 1 s for it to stop, and return the outcome."""

    @abstractmethod
    def __aiter__(self) -> AsyncIterator[G_co]:
        """Iterate the progress reports until the task ends; a slow reader misses the oldest."""

    def __await__(self) -> Generator[Any, Any, T_co]:
        return self.result().__await__()


class ItemStream(ABC, Generic[T_co]):
    """An async iterator over the items of a stream, with back-pressure on the writer.

    Ending the iteration, calling `aclose()` or dropping the last reference stops the writer.
    """

    @abstractmethod
    def __anext__(self) -> Coroutine[Any, Any, T_co]: ...

    @abstractmethod
    def aclose(self) -> Coroutine[Any, Any, None]:
        """Stop reading and stop the writer."""

    def __aiter__(self) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()


class Endpoint(ABC, Generic[P, T_co]):
    """A service of a role, wherever that role is: call it like a method."""

    name: str

    @abstractmethod
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T_co]:
        """Call and wait for the answer, under the deadline of the enclosing cancel scope."""


class TaskEndpoint(Endpoint[P, T_co], Generic[P, T_co, G_co]):
    """A task of a role: call it to wait for its result, or `start` it for a handle."""

    @abstractmethod
    def start(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, TaskHandle[T_co, G_co]]:
        """Start the task and return its handle once it is admitted. Enclosing deadlines do not apply to the task."""


class StreamEndpoint(ABC, Generic[P, T_co]):
    """A stream of a role: call it and iterate."""

    name: str

    @abstractmethod
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> ItemStream[T_co]:
        """Return the reader; the writer starts with the first item asked for."""


class Subscription(ABC, Generic[M]):
    """A queue of a topic's events: `async with group.subscribe(Topic) as events`.

    Its sources are the group's members at the time of subscribing. Iteration ends when all of them have ended.
    """

    @abstractmethod
    def take(self, *, source: RoleId | None = None) -> Coroutine[Any, Any, tuple[RoleId, M]]:
        """Wait for the next event (of `source`) and return it with the role that emitted it."""

    @abstractmethod
    def collect(self, sources: Iterable[RoleId]) -> Coroutine[Any, Any, dict[RoleId, M]]:
        """Wait for one event of each source and return them in the order of `sources`.

        Raises:
            RoleLost: a source ended, or left, before its event came.
        """

    @abstractmethod
    def drain(self) -> list[tuple[RoleId, M]]:
        """Remove and return the queued events, without waiting."""

    @abstractmethod
    def __len__(self) -> int: ...

    @abstractmethod
    async def __aenter__(self) -> Self: ...

    @abstractmethod
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

    def __aiter__(self) -> AsyncIterator[tuple[RoleId, M]]:
        return self

    async def __anext__(self) -> tuple[RoleId, M]:
        return await self.take()


class TopicEnd(ABC, Generic[M]):
    """A topic of a role: `emit` to your own, or `subscribe` to another role's."""

    @abstractmethod
    def emit(self, item: M, /) -> Coroutine[Any, Any, None]:
        """Publish `item`, and wait until every subscriber's queue has admitted or dropped it.

        A slow subscriber delays the emitter, but no other subscriber. Cancelling the wait withdraws the event from the
        queues that have not admitted it.
        """

    @abstractmethod
    def subscribe(
        self, *, where: Mapping[str, Any] | None = None, capacity: int = 64, overflow: EventOverflow = "wait"
    ) -> Subscription[M]:
        """Return a subscription to this topic, to be entered with `async with`."""


class InboxEnd(ABC, Generic[M]):
    """An inbox of a role: `put` into another role's, or `take` from your own."""

    @abstractmethod
    def put(self, item: M, /) -> Coroutine[Any, Any, None]:
        """Send a message and wait until the inbox admits it, so a full inbox slows its senders.

        Cancelling the wait withdraws the message.
        """

    @abstractmethod
    def take(self, key: Hashable = None, *, source: RoleId | None = None) -> Coroutine[Any, Any, M]:
        """Wait for the oldest message that has this key (and came from `source`) and remove it."""

    @abstractmethod
    def collect(self, sources: Iterable[RoleId], *, key: Hashable = None) -> Coroutine[Any, Any, dict[RoleId, M]]:
        """Wait for one message of each source and return them in the order of `sources`.

        Raises:
            RoleLost: a source ended, or left, before its message came.
        """

    @abstractmethod
    def drain(self) -> list[tuple[RoleId, M]]:
        """Remove and return all queued messages with their senders, without waiting."""

    @abstractmethod
    def __len__(self) -> int: ...


class SentMessage(ABC):
    """A message that has been sent to some inboxes, and that its sender need not wait for."""

    __slots__ = ()

    @abstractmethod
    async def wait(self) -> None:
        """Wait as `Group.put` does."""

    @abstractmethod
    def withdraw(self) -> None:
        """Take the message back from the receivers that have not admitted it."""

    @abstractmethod
    def on_error(self, callback: Callable[[BaseException], None]) -> None:
        """Have a function called with the error of each receiver that does not get the message."""


class Replies(Mapping[RoleId, T_co]):
    """The answers to a group call by role, in the group's order.

    Attributes:
        failures: the error of each role that failed or did not answer in time, in the group's order.
        late: answers that came too late for an earlier call of the same channel (`within(late="keep")`).
    """

    def __init__(
        self, answers: dict[RoleId, T_co], failures: dict[RoleId, Exception], late: dict[RoleId, T_co]
    ) -> None:
        self._answers = answers
        self.failures = failures
        self.late = late

    def __getitem__(self, role: RoleId) -> T_co:
        return self._answers[role]

    def __iter__(self) -> Any:
        return iter(self._answers)

    def __len__(self) -> int:
        return len(self._answers)

    def __repr__(self) -> str:
        return f"Replies({len(self._answers)} answers, {len(self.failures)} failures, {len(self.late)} late)"


class GroupCall(Awaitable[Replies[T_co]], Generic[T_co]):
    """A call of every member of a group: await it for `Replies`, or take answers as they come.

    Each use calls the members again, except an `await` that follows a finished `as_completed`: it gets those replies.
    """

    @abstractmethod
    def __await__(self) -> Generator[Any, Any, Replies[T_co]]: ...

    @abstractmethod
    def as_completed(self) -> AsyncIterator[tuple[RoleId, T_co]]:
        """Yield `(role, answer)` in the order of arrival; raises at the end if the quorum is missed."""

    @abstractmethod
    def fold(self, function: Callable[[RoleId, T_co], Awaitable[T]]) -> Coroutine[Any, Any, Replies[T]]:
        """Pass each answer to `function(role, answer)` in the order of the group, and release it.

        Use it to add large answers to a running sum: the order, and so the rounding, does not depend on who answers
        first. All members work at the same time. An answer that arrives before that of an earlier member is kept until
        its turn. Members that fail are skipped; quorum and deadline apply as when the call is awaited.

        Returns:
            What `function` returned for each role, with the failures. Late answers are left for a call that is awaited.
        """
