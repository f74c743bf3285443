"""The role, a class with one responsibility and the unit of deployment, and its declared state."""

from __future__ import annotations

import copy
import inspect
import logging
from abc import ABCMeta
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, Literal, TypeVar, TypeVarTuple, overload

import msgspec

from rolecall.core.annotations import members_of, remember_scope, type_name
from rolecall.core.caching import ClassCache
from rolecall.core.channels import Channel, ChannelOptions, Unbound, UnboundStream
from rolecall.core.errors import DeclarationError, LifecycleError, WrongType
from rolecall.core.ids import RoleId
from rolecall.core.notices import warn_once
from rolecall.core.options import Configurable
from rolecall.core.randomness import generator, seed_for
from rolecall.core.records import Loggable, MetricValue, metric_value
from rolecall.core.scores import cast_known

if TYPE_CHECKING:
    import numpy as np

    from rolecall.core.groups import Host
    from rolecall.core.signatures import Signature

S = TypeVar("S", bound=msgspec.Struct)
T = TypeVar("T")
Ts = TypeVarTuple("Ts")

RESTARTING: Final = ("rerun", "reassign")
"""The failure policies that restart a role."""


class _Unhosted:
    """Stands for the runtime until a role has one, to say so when it is asked for anything."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # `inspect` and `asyncio` probe for private markers
            raise AttributeError(name)
        raise LifecycleError(
            "This role is not on a node yet: channels, relationships, `id`, `rng` and `log` work from `setup()` on, "
            "not in `__init__`. Run it as part of an application (`rc.run`)."
        )


def _keep_channels(cls: type) -> None:
    """Let an undecorated override of a channel stay that channel."""

    def declare(name: str, channel: Channel[Any, Any]) -> None:
        channel.__set_name__(cls, name)
        setattr(cls, name, channel)

    for name, value in list(vars(cls).items()):
        inherited = next((vars(base)[name] for base in cls.__mro__[1:] if name in vars(base)), None)
        if inspect.isfunction(value) and isinstance(inspect.unwrap(value), Channel | Unbound | UnboundStream):
            hint = (
                "Put `@rc.service`, `@rc.task` or `@rc.stream` above other decorators; to wrap a channel, override it"
            )
            raise DeclarationError(f"{cls.__name__}.{name}", "a decorator wraps a channel", hint=hint)
        if isinstance(value, Channel):
            if value.name != name:  # `collect = train`: one handler, two channels
                declare(name, value.overridden(value.handler))
            elif isinstance(inherited, Channel):
                _warn_of_changed_options(f"{cls.__name__}.{name}", value.options, inherited.options)
        elif isinstance(inherited, Channel) and callable(value):
            declare(name, inherited.overridden(_get_handler(value)))
    for base in cls.__mro__[1:] if len(cls.__bases__) > 1 else ():  # a mixin does not inherit what it overrides
        for name, inherited in vars(base).items():
            if isinstance(inherited, Channel):
                value = _get_handler(next(vars(each)[name] for each in cls.__mro__ if name in vars(each)))
                if inspect.iscoroutinefunction(value) or inspect.isasyncgenfunction(value):
                    declare(name, inherited.overridden(value))


def _get_handler(member: Any) -> Any:
    """Return the function of `Trainer.train`, which a class assigns to undo an override; any other member as it is."""
    return member.channel.handler if isinstance(member, Unbound | UnboundStream) else member


def _warn_of_changed_options(where: str, own: ChannelOptions, inherited: ChannelOptions) -> None:
    if dropped := ", ".join(own.list_dropped(inherited)):
        cure = "Repeat each option in the decorator, or give its new value there"
        warn_once(f"{where} is decorated again, and so does not inherit {dropped}. {cure}.")
    if inherited.idempotent and not own.idempotent and "idempotent" in own.given:
        cure = "Annotate their relationships with the subclass"
        warn_once(f"{where} is not idempotent, but callers that declare its base class still repeat calls. {cure}.")


class Role(Configurable, metaclass=ABCMeta):
    """Base class of all roles. Declare channels, elements, relationships and state in the class body.

    Declare the role's options with `rc.option`, or write an `__init__`, whose keyword arguments are then the options.
    Override `setup`, `main` and `teardown` as needed.
    Handlers run on one event loop and interleave only at `await`, so attributes need no locks.

    `on_failure` is the policy for a role whose main routine fails or whose node is lost, unless the application sets
    one: "fail" ends the run, "resign" (or "continue") continues without the role, and "rerun" and "reassign" restart it
    from its last snapshot, on its own node or on another.

    `lockstep` means that the main routines of these roles depend on each other's rounds, so a checkpoint waits until
    all have finished the same round. With False, no routine waits for this one, and its state is saved at whichever
    `await` it has reached.

    `movable = False` keeps a role on its node, for example because its data must not leave that machine.

    With `activate_on_call = True`, a role is dormant and loads its elements at its first call. The first role of each
    kind in a process is still loaded at the start, to reveal configuration errors early. The setting has no effect on a
    role that overrides `setup`, `main`, `teardown`, `snapshot` or `restore`, handles events, or has an element with
    `save`, `restore` or `share`.
    """

    on_failure: ClassVar[Literal["fail", "continue", "resign", "rerun", "reassign"]] = "fail"
    lockstep: ClassVar[bool] = True
    movable: ClassVar[bool] = True
    activate_on_call: ClassVar[bool] = False
    _kept_in_snapshots: ClassVar[tuple[str, ...]] = ()
    """Attributes that checkpoints, restarts and moves keep, although they are no part of the role's public state.

    They add to those of base classes, have a default in the class, and hold numbers, text or sequences of these.
    """
    _kept_in_moves: ClassVar[tuple[str, ...]] = ()
    """Attributes that a move keeps but a checkpoint must not, such as the members of a running group.

    They add to those of base classes, hold plain data of their annotated types, and are set before `setup`.
    """
    _is_auxiliary: ClassVar[bool] = False
    """Whether the role only supports others, so that a run in which no other routine has returned is a failure."""
    __rolecall_cache__: ClassVar[ClassCache] = ClassCache()
    _host: Host = _Unhosted()
    _check_call: Callable[[RoleId, Signature], None] | None = None
    """If a role has such a method, it sees each of its calls before it is sent, and may refuse it by raising."""

    def __init_subclass__(cls, **options: Any) -> None:
        cls.__rolecall_cache__ = ClassCache()
        remember_scope(cls)
        super().__init_subclass__(**options)
        _keep_channels(cls)

    @property
    def id(self) -> RoleId:
        """The permanent name of this role instance."""
        return self._host.id

    @property
    def logger(self) -> logging.Logger:
        """A logger that carries the role's name."""
        return self._host.logger

    def _check_elements(self) -> None:
        """Raise if the loaded elements do not suit the options. Unlike `setup`, an override lets a role be dormant."""

    async def setup(self) -> None:
        """Initialize the role before it handles any message. An exception fails the role."""

    async def main(self) -> None:
        """The main routine, which runs concurrently with the handlers from the start of the run. Optional."""

    async def teardown(self) -> None:
        """Clean up; runs after the last handler has ended."""

    def snapshot(self) -> Any:
        """Return any serializable value to store with the role's `State` in checkpoints, restarts and moves."""
        return None

    def restore(self, snapshot: Any) -> None:
        """Load the value that `snapshot` returned. This runs before `setup`."""

    def _pack_for_move(self) -> dict[str, Any]:
        """Return the values for `_kept_in_moves` by name; other names are ignored."""
        return vars(self)

    async def compute(self, function: Callable[[*Ts], T], *args: *Ts, cost: float | None = None) -> T:
        """Run a slow function, such as training, in a worker thread and return its result.

        If the caller is cancelled, the function stops at its next `rolecall.learn.stop_if_cancelled()`, and this call
        waits until it has.

        Args:
            cost: the amount of work, for the simulator's clock: a number of samples (32 by default),
                `rc.Batches(samples, size)` or `rc.Flops(...)`. It has no effect on other engines, where your functions
                always run in a thread.
        """
        result: T = await self._host.compute(function, args, cost)
        return result

    def rng(self, purpose: str, step: int = 0) -> np.random.Generator:
        """Return a generator that depends only on the application's seed, the role, `purpose` and `step`."""
        return generator(self._host.seed, self._host.id, purpose, step)

    def common_rng(self, purpose: str, step: int = 0) -> np.random.Generator:
        """Return a generator that gives every role of the application the same numbers, on every node and engine.

        It depends on the application's seed, `purpose` and `step` alone, so roles can agree on a graph or on groups
        without a message. Anyone with the seed can repeat the numbers: do not use them for keys or privacy noise.
        """
        return generator(self._host.seed, "*", purpose, step)  # no role has this name

    def seed(self, purpose: str, step: int = 0) -> int:
        """Return the seed that `rng` would use, for libraries that take one."""
        return seed_for(self._host.seed, self._host.id, purpose, step)

    def log(self, **values: Loggable) -> None:
        """Record metrics: `self.log(round=r, accuracy=a)`.

        Values are bools, numbers or strings. Scalars and one-element arrays of numpy and torch are converted. Any other
        value raises `WrongType`.
        """
        self._host.record({name: self._metric(name, value) for name, value in values.items()})

    def _metric(self, name: str, value: Loggable) -> MetricValue:
        try:
            return cast_known(name, metric_value(value))
        except TypeError as error:
            where = f"{self.id}: self.log({name}=...)"
            raise WrongType(where, "a number, text, or true or false", str(error)) from None

    def _guard_handler(self, channel: Channel[Any, Any], handler: Callable[..., Any]) -> Callable[..., Any]:
        """Return what handles the messages of a channel; a role can wrap it outside of every override."""
        return handler

    def leave(self) -> None:
        """Stop this role: cancel its handlers and main routine, run `teardown()`, and leave all relationships."""
        self._host.leave()

    async def safe_point(self) -> None:
        """Mark where `main` or a resumable task may be checkpointed, or ended and later called again from its start."""
        await self._host.safe_point()


class Extension(Role):
    """Base class of extensions, which the application adds to a role with `extensions:`.

    An extension's channels, elements, relationships and handlers are added to the role's. Its `setup`, `main` and
    `teardown` run in addition to the role's own, so they do not call `super()`. A plain role class also works as a
    mixin, with ordinary inheritance.
    """

    @classmethod
    def _adds_options(cls) -> bool:
        return True


# ------------------------------------------------------------------------------------------------------- declared state


class State(Generic[S]):
    """Declare a role's state: `state = rc.State(TrainerState)`, a `msgspec.Struct` whose fields all have defaults.

    `self.state` starts as `TrainerState()`, or is restored from a snapshot, and the role may modify it. The tensors
    that it holds at the end of a run are the role's final parameters.
    """

    def __init__(self, type_: type[S]) -> None:
        self.type, self.name = type_, ""
        given: object = type_
        if not (isinstance(given, type) and issubclass(given, msgspec.Struct)):
            name = type_name(type_)
            raise DeclarationError(f"rc.State({name})", f"{name} is not a msgspec.Struct")

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    @overload
    def __get__(self, obj: None, owner: type) -> State[S]: ...
    @overload
    def __get__(self, obj: object, owner: type) -> S: ...
    def __get__(self, obj: Any, owner: type) -> Any:
        if obj is None:
            return self
        if self.name not in obj.__dict__:
            obj.__dict__[self.name] = self.fresh(owner)
        return obj.__dict__[self.name]

    def __set__(self, obj: Any, value: S) -> None:
        if not isinstance(value, self.type):
            place = f"{type_name(type(obj))}.{self.name}"
            raise WrongType(place, type_name(self.type), type_name(type(value)))
        obj.__dict__[self.name] = value

    def read(self, role: object) -> Any:
        """Return the state of a role."""
        return getattr(role, self.name)

    def write(self, role: object, value: Any) -> None:
        """Replace the state of a role."""
        setattr(role, self.name, value)

    def fresh(self, owner: type) -> S:
        """Return the state a new role starts with; nothing in it is shared with another role."""
        try:
            return copy.deepcopy(self.type())  # msgspec gives every struct the same default array
        except TypeError as error:
            raise DeclarationError(
                f"{type_name(owner)}.{self.name}",
                f"{type_name(self.type)} cannot start empty: {error}",
                hint="Give every field of a role's state a default",
            ) from None


class OptionalState(State[S]):
    """The state of an extension that a resumed run may add or remove. Its name is unique among these."""

    declared: ClassVar[dict[str, State[Any]]] = {}

    def __set_name__(self, owner: type, name: str) -> None:
        super().__set_name__(owner, name)
        self.declared[name] = self


class CombinedStates(msgspec.Struct):
    """Base of the struct that has a field for each state of a role; the fields of those states can be read from it."""

    def __getattr__(self, name: str) -> Any:
        # So `history.states[role].params` still works when an option adds an extension with a state of its own.
        for part in () if name.startswith("_") else msgspec.structs.astuple(self):
            if name in part.__struct_fields__:
                return getattr(part, name)
        raise AttributeError(f"none of the states {', '.join(self.__struct_fields__)} has a field {name!r}")


class _States(State[Any]):
    """The states of a role and its extensions as one: a struct with a field for each, by its name."""

    def __init__(self, parts: dict[str, State[Any]]) -> None:
        fields = [(name, part.type) for name, part in parts.items()]
        super().__init__(msgspec.defstruct("States", fields, bases=(CombinedStates,)))
        self._parts = parts

    def read(self, role: object) -> Any:
        return self.type(**{name: part.read(role) for name, part in self._parts.items()})

    def write(self, role: object, value: Any) -> None:
        for name, part in self._parts.items():
            part.write(role, getattr(value, name))


def declared_state(cls: type) -> State[Any] | None:
    """Return the state a role class declares, or None; several (a role's and its extensions') as one.

    Raises:
        DeclarationError: it declares one that cannot start empty.
    """
    found = members_of(cls, State)
    for state in found.values():
        state.fresh(cls)
    return combine_states(found)


def combine_states(parts: dict[str, State[Any]]) -> State[Any] | None:
    """Return several states as one, a single one as it is, and None for none."""
    return _States(parts) if len(parts) > 1 else next(iter(parts.values()), None)
