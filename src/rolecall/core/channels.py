"""Services, tasks, streams and inboxes: the channels that a role declares, with their types intact.

A channel is a descriptor. On the class, `Trainer.train` is *unbound*: a channel of any trainer, to be passed
to a group. On `self` it is the plain coroutine; through a relationship it is an endpoint. Static types do not
tell the last two apart, nor need they: both are awaited alike.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable
from functools import cached_property
from numbers import Real
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Concatenate,
    Final,
    Generic,
    Literal,
    ParamSpec,
    TypeAlias,
    TypedDict,
    TypeVar,
    Unpack,
    overload,
)

import msgspec

from rolecall.core.annotations import expand_aliases, type_name
from rolecall.core.caching import cache_in_class
from rolecall.core.endpoints import Endpoint, InboxEnd, StreamEndpoint, TaskEndpoint, TaskHandle
from rolecall.core.errors import DeclarationError, nearest
from rolecall.core.notices import warn_once
from rolecall.core.signatures import Signature

if TYPE_CHECKING:
    from typing_extensions import TypeForm  # in `typing` from Python 3.15 on

P = ParamSpec("P")
T = TypeVar("T")
M = TypeVar("M")
G = TypeVar("G")
T_co = TypeVar("T_co", covariant=True)
G_co = TypeVar("G_co", covariant=True)
O = TypeVar("O")  # noqa: E741 - the owner of a channel
O_contra = TypeVar("O_contra", contravariant=True)
Handler = Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]
Overflow: TypeAlias = Literal["wait", "fail", "drop_oldest", "latest"]

MAILBOX_MESSAGES = 1024
MAILBOX_BYTES = 256 * 2**20
MAX_CONCURRENT = 10_000


class ChannelOptions(msgspec.Struct, frozen=True, kw_only=True):
    """How a channel behaves. `concurrent` counts handlers; `mailbox` counts waiting messages.

    `overflow` says what gives way when the mailbox is full: the caller waits (`wait`), the call fails with
    `Overloaded` (`fail`), the oldest waiting call is displaced (`drop_oldest`), or only the newest ever waits
    (`latest`).
    """

    concurrent: int = 1
    mailbox: int = MAILBOX_MESSAGES
    mailbox_bytes: int = MAILBOX_BYTES
    overflow: Overflow = "wait"
    allow: str | None = None
    idempotent: bool = False
    resumable: bool = False
    progress: Any = None
    compress: bool = False
    given: frozenset[str] = frozenset()
    """The options that the declaration names; the others have their defaults."""

    @classmethod
    def of(cls, **options: Any) -> ChannelOptions:
        """Return checked options; `concurrent=True` means as many handlers as come (at most 10,000)."""
        if unknown := next((name for name in options if name not in _OPTIONS), None):
            hint = _INSTEAD.get(unknown) or f"{nearest(unknown, _OPTIONS)} The options are {', '.join(_OPTIONS)}"
            raise ValueError(f"a channel has no option {unknown!r}. {hint.strip()}")
        if isinstance(concurrent := options.get("concurrent"), bool):
            options["concurrent"] = MAX_CONCURRENT if concurrent else 1
        made = cls(**options, given=frozenset(options))
        made.check()
        return made

    def list_dropped(self, inherited: ChannelOptions) -> list[str]:
        """Return the inherited options that these neither repeat nor name, as they would be written."""
        dropped = (name for name in _OPTIONS if name not in self.given)
        values = {name: getattr(inherited, name) for name in dropped if getattr(inherited, name) != getattr(self, name)}
        values |= {"concurrent": True} if values.get("concurrent") == MAX_CONCURRENT else {}
        return [f"{name}={type_name(each) if name == 'progress' else repr(each)}" for name, each in values.items()]

    def check(self) -> None:
        """Raise `ValueError` for limits that make no sense."""
        for name in ("concurrent", "mailbox", "mailbox_bytes"):
            if not isinstance(getattr(self, name), Real):
                raise ValueError(f"{name}={getattr(self, name)!r}: give a number")
        for name in ("idempotent", "resumable", "compress"):
            if isinstance(getattr(self, name), str):
                raise ValueError(f"{name}={getattr(self, name)!r}: give True or False")
        if not 1 <= self.concurrent <= MAX_CONCURRENT:
            raise ValueError(f"concurrent={self.concurrent}: give True, False or a number from 1 to {MAX_CONCURRENT}")
        if self.mailbox < 1 or self.mailbox_bytes < 1:
            raise ValueError("mailbox and mailbox_bytes must be at least 1")
        if self.overflow not in ("wait", "fail", "drop_oldest", "latest"):
            raise ValueError(f"overflow={self.overflow!r}: give 'wait', 'fail', 'drop_oldest' or 'latest'")


_OPTIONS: Final = tuple(name for name in ChannelOptions.__struct_fields__ if name != "given")
_INSTEAD: Final = {
    "capacity": "Use mailbox=",
    "retries": "Use idempotent=True",
    "timeout": "Limit the time of a call with rc.deadline(seconds)",
}


class Bound(Generic[O_contra, T_co]):
    """A call with its arguments, not yet addressed to a role: `Trainer.train.bind(params, epochs=3)`."""

    __slots__ = ("args", "kwargs", "name")

    def __init__(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.name, self.args, self.kwargs = name, args, kwargs


class Unbound(Generic[O_contra, P, T_co]):
    """A service or task of any role of a class: what `Trainer.train` is."""

    def __init__(self, channel: Channel[P, T_co], owner: type) -> None:
        self.channel, self.owner, self.name = channel, owner, channel.name

    def bind(self, *args: P.args, **kwargs: P.kwargs) -> Bound[O_contra, T_co]:
        """Return the call with these arguments, for `group.call_each`."""
        return Bound(self.name, args, kwargs)

    def __call__(self, role: O_contra, /) -> Endpoint[P, T_co]:
        """Return this channel of `role`."""
        endpoint: Endpoint[P, T_co] = getattr(role, self.name)
        return endpoint

    def __repr__(self) -> str:
        return f"{self.owner.__qualname__}.{self.name}"


class UnboundTask(Unbound[O_contra, P, T_co], Generic[O_contra, P, T_co, G_co]):
    """A task of any role of a class."""

    def __call__(self, role: O_contra, /) -> TaskEndpoint[P, T_co, G_co]:
        """Return this task of `role`."""
        endpoint: TaskEndpoint[P, T_co, G_co] = getattr(role, self.name)
        return endpoint


class UnboundStream(Generic[O_contra, P, T_co]):
    """A stream of any role of a class."""

    def __init__(self, channel: Channel[P, T_co], owner: type) -> None:
        self.channel, self.owner, self.name = channel, owner, channel.name

    def __call__(self, role: O_contra, /) -> StreamEndpoint[P, T_co]:
        """Return this stream of `role`."""
        endpoint: StreamEndpoint[P, T_co] = getattr(role, self.name)
        return endpoint


class Channel(Generic[P, T_co]):
    """Base of the channels that have a handler."""

    kind: ClassVar[str]

    def __init__(self, handler: Callable[..., Any], options: ChannelOptions) -> None:
        self.handler, self.options = handler, options
        self.name = getattr(handler, "__name__", "")
        self.__doc__ = handler.__doc__
        self._check_handler()

    @property
    def __isabstractmethod__(self) -> bool:
        return bool(getattr(self.handler, "__isabstractmethod__", False))

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    def signature(self, owner: type) -> Signature:
        """Return what the channel takes and returns, its annotations resolved for `owner`."""
        return _make_signature(owner, self)

    def overridden(self, handler: Callable[..., Any]) -> Channel[P, T_co]:
        """Return this channel with another handler: what an undecorated override in a subclass means."""
        return type(self)(handler, self.options)

    def _check_handler(self) -> None:
        if not inspect.iscoroutinefunction(self.handler):
            raise DeclarationError(
                _name_handler(self.handler), f"the handler of a {self.kind} must be an `async def` without `yield`"
            )


def _name_handler(handler: object) -> str:
    return getattr(handler, "__qualname__", None) or repr(handler)


@cache_in_class
def _make_signature(owner: type, channel: Channel[Any, Any]) -> Signature:
    members = [vars(base).get(channel.name) for base in owner.__mro__]
    last = max((at for at, each in enumerate(members) if each is channel), default=len(members))
    below = next((each for each in members[last + 1 :] if isinstance(each, Channel)), None)
    try:
        overridden = None if below is None else below.signature(owner)
    except DeclarationError:  # it is never called as a channel, so it need not be valid as one
        overridden = None
    return Signature(channel.handler, owner, f"{type_name(owner)}.{channel.name}", overridden)


class Service(Channel[P, T_co]):
    """A request and its reply."""

    kind = "service"

    @overload
    def __get__(self, obj: None, owner: type[O]) -> Unbound[O, P, T_co]: ...
    @overload
    def __get__(self, obj: object, owner: type) -> Endpoint[P, T_co]: ...
    def __get__(self, obj: object | None, owner: type) -> Any:
        return Unbound(self, owner) if obj is None else self.handler.__get__(obj, owner)


class Task(Channel[P, T_co], Generic[P, T_co, G_co]):
    """Long work with progress, cancellation and a handle."""

    kind = "task"

    @overload
    def __get__(self, obj: None, owner: type[O]) -> UnboundTask[O, P, T_co, G_co]: ...
    @overload
    def __get__(self, obj: object, owner: type) -> TaskEndpoint[P, T_co, G_co]: ...
    def __get__(self, obj: object | None, owner: type) -> Any:
        return UnboundTask(self, owner) if obj is None else OwnTask(self, obj)


class OwnTask(TaskEndpoint[P, T_co, G_co]):
    """A task of the role that asks: calling it runs the plain coroutine, `start` sends the role a message."""

    def __init__(self, task: Task[P, T_co, G_co], role: Any) -> None:
        self.name, self._role = task.name, role
        self._run: Callable[..., Coroutine[Any, Any, Any]] = task.handler.__get__(role)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T_co]:
        return self._run(*args, **kwargs)

    async def start(self, *args: P.args, **kwargs: P.kwargs) -> TaskHandle[T_co, G_co]:
        handle: TaskHandle[T_co, G_co] = await self._role._host.start_own(self.name, args, kwargs)
        return handle


class Stream(Channel[P, T_co]):
    """A reply of many items, with back-pressure."""

    kind = "stream"

    @overload
    def __get__(self, obj: None, owner: type[O]) -> UnboundStream[O, P, T_co]: ...
    @overload
    def __get__(self, obj: object, owner: type) -> StreamEndpoint[P, T_co]: ...
    def __get__(self, obj: object | None, owner: type) -> Any:
        return UnboundStream(self, owner) if obj is None else self.handler.__get__(obj, owner)

    def _check_handler(self) -> None:
        abstract = getattr(self.handler, "__isabstractmethod__", False)
        if not inspect.isasyncgenfunction(self.handler) and not abstract:
            raise DeclarationError(
                _name_handler(self.handler), "the handler of a stream must be an `async def` that yields its items"
            )


class StreamOptions(TypedDict, total=False):
    """Options of every channel: see `service`."""

    concurrent: bool | int
    mailbox: int
    mailbox_bytes: int
    overflow: Overflow
    allow: str | None
    compress: bool


class ServiceOptions(StreamOptions, total=False):
    """Options of services."""

    idempotent: bool


class TaskOptions(ServiceOptions, total=False):
    """Options of tasks."""

    resumable: bool


@overload
def service(handler: Handler[P, T], /) -> Service[P, T]: ...
@overload
def service(**options: Unpack[ServiceOptions]) -> Callable[[Handler[P, T]], Service[P, T]]: ...
def service(handler: Any = None, /, **options: Any) -> Any:
    """Declare a service: a coroutine method that answers requests.

    Args:
        concurrent: how many calls are handled at once; one by default, `True` for no limit.
        mailbox: how many calls may wait.
        mailbox_bytes: how many bytes the waiting calls may hold.
        overflow: what happens when the mailbox is full: `wait`, `fail`, `drop_oldest` or `latest`.
        allow: a relationship of this role; only its members may call.
        compress: compress arguments and results with Zstandard between nodes, if that makes them smaller.
        idempotent: repeat a call that is lost with its node once the role is back, up to 3 times and waiting 30 s each
            time. Such a call takes effect at least once, in no particular order.

    Raises:
        DeclarationError: the handler is not a coroutine function, or takes `*args`.
    """
    return _decorator(Service, handler, options)


@overload
def task(handler: Handler[P, T], /) -> Task[P, T, None]: ...
@overload
def task(*, progress: type[G], **options: Unpack[TaskOptions]) -> Callable[[Handler[P, T]], Task[P, T, G]]: ...
@overload
def task(**options: Unpack[TaskOptions]) -> Callable[[Handler[P, T]], Task[P, T, None]]: ...
def task(handler: Any = None, /, **options: Any) -> Any:
    """Declare a task: long work that can be started, monitored and cancelled. It also takes the options of `service`.

    Args:
        progress: the type of the reports that the handler passes to `rc.progress(...)`.
        resumable: the handler awaits `self.safe_point()`. It may be ended there, and is then called again with the
            role's state.
    """
    return _decorator(Task, handler, options)


@overload
def stream(handler: Callable[Concatenate[Any, P], AsyncIterator[T]], /) -> Stream[P, T]: ...
@overload
def stream(
    **options: Unpack[StreamOptions],
) -> Callable[[Callable[Concatenate[Any, P], AsyncIterator[T]]], Stream[P, T]]: ...
def stream(handler: Any = None, /, **options: Any) -> Any:
    """Declare a stream: an async generator whose items the caller iterates.

    It takes the options of `service` except `idempotent`. An open stream counts towards `concurrent` until its reader
    leaves, so give `concurrent=True` if several roles read at once.
    """
    return _decorator(Stream, handler, options)


def _decorator(kind: type[Channel[Any, Any]], handler: Any, options: dict[str, Any]) -> Any:
    def declare(function: Callable[..., Any]) -> Channel[Any, Any]:
        try:
            made = ChannelOptions.of(**options)
        except ValueError as error:
            raise DeclarationError(function.__qualname__, str(error)) from None
        ignored = {
            "idempotent= has no effect on a stream, which is never repeated": kind is Stream and made.idempotent,
            "progress= has no effect, since only a task reports progress": kind is not Task and made.progress,
            "mailbox= has no effect with overflow='latest', where one message waits": (
                made.overflow == "latest" and "mailbox" in options and made.mailbox > 1
            ),
        }
        for text in (text for text, applies in ignored.items() if applies):
            warn_once(f"{function.__qualname__}: {text}. Remove it.")
        return kind(function, made)

    return declare if handler is None else declare(handler)


# -------------------------------------------------------------------------------------------------------------- inboxes


class UnboundInbox(Generic[O_contra, M]):
    """An inbox of any role of a class: what `Worker.chunks` is."""

    def __init__(self, inbox: Inbox[M], owner: type) -> None:
        self.inbox, self.owner, self.name = inbox, owner, inbox.name

    def __call__(self, role: O_contra, /) -> InboxEnd[M]:
        """Return this inbox of `role`."""
        end: InboxEnd[M] = getattr(role, self.name)
        return end


class Inbox(Generic[M]):
    """Declare an inbox for one-way messages of one type: `chunks = rc.Inbox(Chunk, key=lambda c: c.step)`.

    Args:
        type_: the type of the messages.
        key: a function that returns the key by which `take(key)` selects a message.
        capacity: how many messages the inbox holds before senders have to wait.
        capacity_bytes: the same limit in bytes.
        compress: compress messages with Zstandard between nodes, if that makes them smaller.

    Raises:
        DeclarationError: a capacity is below 1.
    """

    kind = "inbox"

    def __init__(
        self,
        type_: TypeForm[M],
        *,
        key: Callable[[M], Hashable] | None = None,
        capacity: int = MAILBOX_MESSAGES,
        capacity_bytes: int = MAILBOX_BYTES,
        compress: bool = False,
    ) -> None:
        if capacity < 1 or capacity_bytes < 1:
            raise DeclarationError(f"rc.Inbox({type_name(type_)})", "capacity and capacity_bytes must be at least 1")
        self._declared: Any = type_
        self.key = key
        self.capacity, self.capacity_bytes, self.compress = capacity, capacity_bytes, compress
        self.name = ""

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    @overload
    def __get__(self, obj: None, owner: type[O]) -> UnboundInbox[O, M]: ...
    @overload
    def __get__(self, obj: object, owner: type) -> InboxEnd[M]: ...
    def __get__(self, obj: Any, owner: type) -> Any:
        return UnboundInbox(self, owner) if obj is None else obj._host.inbox(self)

    @cached_property
    def type(self) -> Any:
        """The declared type; an alias may name a class that is defined after the role."""
        return expand_aliases(self._declared)
