"""Topics: what a role publishes to its subscribers, filtered by conditions at the source."""

from __future__ import annotations

import inspect
import operator
import typing
from collections.abc import Callable, Coroutine, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any, Generic, TypeVar, get_args, overload

import msgspec

from rolecall.core.annotations import expand_aliases, signature_of, type_name
from rolecall.core.endpoints import EventOverflow, TopicEnd
from rolecall.core.errors import DeclarationError, nearest
from rolecall.core.ids import RoleId
from rolecall.core.scalars import python_number

if TYPE_CHECKING:
    from typing_extensions import TypeForm  # in `typing` from Python 3.15 on

M = TypeVar("M")
O = TypeVar("O")  # noqa: E741 - the owner of a topic
O_contra = TypeVar("O_contra", contravariant=True)
EventHandler = TypeVar("EventHandler", bound=Callable[..., Coroutine[Any, Any, None]])


class UnboundTopic(Generic[O_contra, M]):
    """A topic of any role of a class: what `Trainer.trained` is."""

    def __init__(self, topic: Topic[M], owner: type) -> None:
        self.topic, self.owner, self.name = topic, owner, topic.name

    def __call__(self, role: O_contra, /) -> TopicEnd[M]:
        """Return this topic of `role`."""
        end: TopicEnd[M] = getattr(role, self.name)
        return end

    def __repr__(self) -> str:
        return f"{self.owner.__qualname__}.{self.name}"


class Topic(Generic[M]):
    """Declare a topic of events of one type: `trained = rc.Topic(TrainingReport)`.

    With `compress`, events are compressed with Zstandard between nodes, if that makes them smaller.
    """

    kind = "topic"

    def __init__(self, type_: TypeForm[M], *, compress: bool = False) -> None:
        self._declared: Any = type_
        self.compress = compress
        self.name = ""

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    @overload
    def __get__(self, obj: None, owner: type[O]) -> UnboundTopic[O, M]: ...
    @overload
    def __get__(self, obj: object, owner: type) -> TopicEnd[M]: ...
    def __get__(self, obj: Any, owner: type) -> Any:
        return UnboundTopic(self, owner) if obj is None else obj._host.topic(self)

    @cached_property
    def type(self) -> Any:
        """The declared type; an alias may name a class that is defined after the role."""
        return expand_aliases(self._declared)


class Handles(msgspec.Struct, frozen=True):
    """The mark on a method that handles events or changes of a relationship.

    `relationship` is the attribute that declares it; in a class body, where that has no name yet, the declaration
    itself. `what` is the topic's name or, with `membership`, `join` or `leave`.
    """

    relationship: Any
    what: str
    item_type: Any = None
    where: Mapping[str, Any] | None = None
    capacity: int = 64
    overflow: EventOverflow = "wait"
    membership: bool = False


def on(
    relationship: str,
    topic: UnboundTopic[Any, M],
    *,
    where: Mapping[str, Any] | None = None,
    capacity: int = 64,
    overflow: EventOverflow = "wait",
) -> Callable[
    [Callable[[Any, RoleId, M], Coroutine[Any, Any, None]]], Callable[[Any, RoleId, M], Coroutine[Any, Any, None]]
]:
    """Decorate a method that handles a topic of every member of a relationship, which is named by its attribute.

    The method takes the emitting role's id and the event. The subscription follows members that join and leave.

    Args:
        where: conditions that are checked at the source, such as `{"loss__lt": 0.1}`. An event for which the check
            raises an error becomes a dead letter.
        capacity: how many events may wait for the handler.
        overflow: what happens when the queue is full: the emitter waits (`wait`), or the oldest event is dropped
            (`drop_oldest`). With `latest`, only the newest event of each source is kept, for `capacity` sources.

    Raises:
        DeclarationError: an option is invalid, the method is not `async def`, or `where` names an unknown field.
    """
    mark = Handles(relationship, topic.name, topic.topic.type, where, capacity, overflow)
    return lambda handler: marked(handler, mark)


def marked(handler: EventHandler, mark: Handles) -> EventHandler:
    """Add a mark to a method; a method may carry several.

    Raises:
        DeclarationError: the method is no coroutine function or takes other arguments, or its queue makes
            no sense.
    """
    _check_handler(handler, ("source",) if mark.membership else ("source", "event"))
    check_queue(handler.__qualname__, mark.capacity, mark.overflow)
    handler.__dict__.setdefault("__rolecall_handles__", []).append(mark)
    return handler


def _check_handler(handler: Callable[..., Any], arguments: tuple[str, ...]) -> None:
    expected = f"async def {handler.__name__}(self, {', '.join(arguments)})"
    if not inspect.iscoroutinefunction(handler):
        raise DeclarationError(handler.__qualname__, f"it must be a coroutine function: `{expected}`")
    try:
        signature_of(handler).bind("self", *arguments)
    except TypeError as error:
        raise DeclarationError(
            handler.__qualname__, f"it cannot be called with {' and '.join(arguments)}: {error}",
            hint=f"Write `{expected}`",
        ) from None  # fmt: skip


def check_queue(place: str, capacity: int, overflow: str) -> None:
    """Raise `DeclarationError` for a queue of events, of the subscription `place`, that makes no sense."""
    if capacity < 1:
        raise DeclarationError(place, f"capacity={capacity}: it must be at least 1")
    if overflow == "fail":
        raise DeclarationError(
            place,
            "overflow='fail' would make one slow subscriber fail the role that emits, and so all others",
            hint="Let the emitter wait ('wait'), or drop events ('drop_oldest', 'latest')",
        )
    if overflow not in get_args(EventOverflow):
        raise DeclarationError(place, f"overflow={overflow!r}", hint="Give 'wait', 'drop_oldest' or 'latest'")


# ---------------------------------------------------------------------------------------------------------- conditions

_OPERATORS: dict[str, Callable[[Any, Any], bool]] = {
    "eq": operator.eq,
    "ne": operator.ne,
    "lt": operator.lt,
    "le": operator.le,
    "gt": operator.gt,
    "ge": operator.ge,
    "contains": operator.contains,
    "in": lambda value, options: value in options,
}
_PLAIN = (bool, int, float, str, bytes, type(None))
_WITHOUT_FIELDS = f"has no fields; the operators are {', '.join(_OPERATORS)}"

Test = Callable[[Any], bool]


class attribute(msgspec.Struct, frozen=True):
    """A value in a condition that is read from the subscribing role when it subscribes."""

    name: str


def compile_conditions(where: Mapping[str, Any], item_type: Any, subscriber: object, place: str) -> Conditions:
    """Return a predicate over events: whether all of `where` holds.

    A key is a field, or fields of fields joined by `__`, and at the end an operator: `eq` (default), `ne`,
    `lt`, `le`, `gt`, `ge`, `contains` (the field holds the value) or `in` (the value holds the field). The
    predicate raises what the comparison does.

    Raises:
        DeclarationError: a field that the events do not have, or an attribute that the subscriber does not
            have; `place` names the subscription.
    """
    check_conditions(where, item_type, place)
    values = {key: _plain(_wanted(key, wanted, subscriber, place)) for key, wanted in where.items()}
    return Conditions(typed_conditions(values, item_type, place))  # as the node of a remote source does


class Conditions:
    """Conditions with their values, ready to be checked; `where` is what travels to another node."""

    def __init__(self, where: Mapping[str, Any]) -> None:
        self.where = where
        self._tests = [_test(key, wanted) for key, wanted in where.items()]

    def __call__(self, item: Any) -> bool:
        return all(test(item) for test in self._tests)


def check_conditions(where: Mapping[str, Any], item_type: Any, place: str) -> None:
    """Raise `DeclarationError` for a field that events of the type do not have, as far as the types tell."""
    for key in where:
        _type_at(_split(key)[0], item_type, key, place)


def typed_conditions(where: Mapping[str, Any], item_type: Any, place: str) -> dict[str, Any]:
    """Return conditions with the types of the fields: from another node, an enum's member arrives as its value."""
    return {key: _converted(value, key, item_type, place) for key, value in where.items()}


def _plain(value: Any) -> Any:
    """Return a value, or those of a list, without the types of numpy and torch."""
    if type(value).__module__ in ("numpy", "torch") and hasattr(value, "tolist"):
        return value.tolist()
    return type(value)(map(python_number, value)) if type(value) in (list, tuple, set) else value


def _converted(value: Any, key: str, item_type: Any, place: str) -> Any:
    path, op = _split(key)
    kind = _type_at(path, item_type, key, place)
    if op == "contains":
        kind = next(iter(typing.get_args(_without_none(kind))), Any)
    try:
        if op == "in" and isinstance(value, list | tuple | set | frozenset | Mapping):
            options = [msgspec.convert(option, kind) for option in value]
            return options if isinstance(value, list | tuple) else frozenset(options)
        if op == "in":  # text or a range
            return value
        return msgspec.convert(value, kind)
    except msgspec.ValidationError, TypeError, NameError:  # it is compared as it is
        return value


def _test(key: str, value: Any) -> Test:
    path, op = _split(key)
    compare = _OPERATORS[op]
    return lambda item: bool(compare(_reach(item, path), value))


def _wanted(key: str, wanted: Any, subscriber: object, place: str) -> Any:
    if not isinstance(wanted, attribute):
        return wanted
    if not hasattr(subscriber, wanted.name):
        known = nearest(wanted.name, (name for name in dir(subscriber) if not name.startswith("_")))
        problem = f"condition {key!r}: {type_name(type(subscriber))} has no attribute {wanted.name!r}.{known}"
        raise DeclarationError(place, problem)
    return getattr(subscriber, wanted.name)


def _split(key: str) -> tuple[list[str], str]:
    path = key.split("__")
    return (path[:-1], path[-1]) if len(path) > 1 and path[-1] in _OPERATORS else (path, "eq")


def _reach(item: Any, path: list[str]) -> Any:
    for name in path:
        item = item[name] if isinstance(item, Mapping) else getattr(item, name)
    return item


# --------------------------------------------------------------------------------------------- checking names


def _type_at(path: list[str], kind: Any, key: str, place: str) -> Any:
    """Return the type of the field at the end of a path; Any where a type on the way does not tell."""
    for depth, name in enumerate(path, 1):
        known = _without_none(kind)
        fields = _fields(known)
        if depth == len(path) and typing.get_origin(known) in (dict, Mapping):
            return (Any, *typing.get_args(known))[-1]
        if fields is None:
            return Any
        if name not in fields:
            raise DeclarationError(place, f"condition {key!r}: {type_name(known)} {_lacking(name, fields)}")
        kind = fields[name]
    return kind


def _lacking(name: str, fields: Mapping[str, Any]) -> str:
    if not fields:
        return f"{_WITHOUT_FIELDS}.{nearest(name, _OPERATORS)}"
    return f"has no field {name!r}.{nearest(name, fields)}"


def _fields(kind: Any) -> Mapping[str, Any] | None:
    """Return the fields of a type with their types; None where anything may be there."""
    if kind in _PLAIN:
        return {}
    names = getattr(kind, "__struct_fields__", None) or getattr(kind, "__dataclass_fields__", None)
    if names is None or not isinstance(kind, type):
        return None
    try:
        hints = typing.get_type_hints(kind)
    except NameError:  # a class local to a function: its fields are known by name alone
        hints = {}
    return {name: expand_aliases(hints.get(name, Any)) for name in names}


def _without_none(kind: Any) -> Any:
    """Return the one other type of `X | None`."""
    if typing.get_origin(kind) is not typing.Union:
        return kind
    others = [member for member in typing.get_args(kind) if member is not type(None)]
    return others[0] if len(others) == 1 else Any
