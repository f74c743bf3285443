"""What a role class declares, gathered once per class and checked before any instance runs."""

from __future__ import annotations

import inspect
from types import FunctionType
from typing import Any, cast

import msgspec

from rolecall.core.annotations import list_captured, members_of, type_name
from rolecall.core.caching import cache_in_class
from rolecall.core.channels import Channel, Inbox
from rolecall.core.elements import Element, ElementDeclaration, declared_elements
from rolecall.core.errors import DeclarationError, is_parked, nearest
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged
from rolecall.core.relationships import Relationship, RelationshipDeclaration, declared_relationships, named_marks
from rolecall.core.role import Extension, Role, State, declared_state
from rolecall.core.topics import Handles, Topic, check_conditions

_HOOKS = ("setup", "main", "teardown")


class Declarations(msgspec.Struct, frozen=True):
    """The channels, topics, inboxes, elements, relationships, handlers and state of a role class, by name."""

    role_class: type
    channels: dict[str, Channel[Any, Any]]
    topics: dict[str, Topic[Any]]
    inboxes: dict[str, Inbox[Any]]
    elements: dict[str, ElementDeclaration]
    relationships: dict[str, RelationshipDeclaration]
    handlers: dict[str, list[Handles]]
    state: State[Any] | None

    @property
    def names(self) -> list[str]:
        """The names of everything that can be reached from outside."""
        return [*self.channels, *self.topics, *self.inboxes]


@cache_in_class
def declarations(cls: type) -> Declarations:
    """Return what `cls` declares.

    Raises:
        DeclarationError: an annotation cannot be resolved, a handler names an unknown relationship or field,
            or a name is one that every role has.
    """
    members = members_of(cls, object)
    _check_names(cls, members)
    found = Declarations(
        cls,
        members_of(cls, Channel),
        members_of(cls, Topic),
        members_of(cls, Inbox),
        declared_elements(cls),
        declared_relationships(cls),
        {k: marks for k, v in members.items() if callable(v) and (marks := _marks(cls, k))},
        declared_state(cls),
    )
    _check_signatures(found)
    _check_handlers(found)
    _warn_of_hidden_state(cls)
    return found


def _marks(cls: type, name: str) -> list[Handles]:
    """Return the marks of a handler; an undecorated override keeps those of what it overrides."""
    for base in cls.__mro__:
        marks = named_marks(vars(base).get(name))
        if marks:
            return marks
    return []


def _check_names(cls: type, members: dict[str, Any]) -> None:
    for name, value in members.items():
        declared = isinstance(value, Channel | Topic | Inbox | Element | Relationship | State)
        if declared and name in vars(Role):
            place = f"{type_name(cls)}.{name}"
            raise DeclarationError(place, f"the name {name!r} is reserved by rc.Role", hint="Choose another name")
        plain = type(value) is FunctionType and not hasattr(value, "__wrapped__")
        if plain and not named_marks(value) and _hides_declaration(value, name):
            problem = "a decorator hides that it is a channel or a handler, so it gets no messages"
            warn_once(f"{type_name(cls)}.{name}: {problem}. Put the decorator of rolecall on top.")
        if name in _HOOKS and plain and not inspect.iscoroutinefunction(value):
            place, hint = f"{type_name(cls)}.{name}", f"Write `async def {name}(self)`"
            raise DeclarationError(place, "it must be a coroutine function", hint=hint)


def _hides_declaration(function: FunctionType, name: str) -> bool:
    """Return whether a function is a wrapper of a channel or a handler that has been declared under this name."""
    for held in list_captured(function) if function.__name__ != name else ():
        inner = held.handler if isinstance(held, Channel) else held if type(held) is FunctionType else None
        if getattr(inner, "__name__", None) == name and (inner is not held or named_marks(held)):
            return True
    return False


def _check_signatures(found: Declarations) -> None:
    """Resolve the annotations of the channels now, so that what is wrong with them is found before a run."""
    for channel in found.channels.values():
        channel.signature(found.role_class)


def _check_handlers(found: Declarations) -> None:
    for handler, marks in found.handlers.items():
        place = f"{type_name(found.role_class)}.{handler}"
        for mark in marks:
            check_conditions(mark.where or {}, mark.item_type, place)
            if mark.relationship not in found.relationships:
                raise DeclarationError(
                    place,
                    f"it listens to the relationship {mark.relationship!r}, which the role does not declare."
                    + nearest(mark.relationship, found.relationships),
                )


def combined(base: type[Role], extensions: tuple[type[Role], ...]) -> type[Role]:
    """Return a class that is `base` with the channels of the extensions.

    Raises:
        DeclarationError: an extension is not a role class, or the classes do not go together.
    """
    if not extensions:
        return base
    given: tuple[object, ...] = extensions
    for extension in given:
        if not (isinstance(extension, type) and issubclass(extension, Role)):
            raise DeclarationError(type_name(base), f"the extension {extension!r} is not a role class")
    owner = max((base, *extensions), key=lambda each: ("<locals>" in each.__qualname__, not is_packaged(each)))
    return _combine(owner, base, extensions)


@cache_in_class
def _combine(owner: type[Role], base: type[Role], extensions: tuple[type[Role], ...]) -> type[Role]:
    """Make the combined class, which lasts as long as `owner`, the part that is likely to be freed first."""
    name = "+".join((base.__name__, *(e.__name__ for e in extensions)))
    added = {hook for extension in extensions for hook in _hooks(extension)}
    hooks = {hook: _beside(hook, base, extensions) for hook in _HOOKS if hook in added}
    parts = [e for e in reversed(extensions) if not issubclass(base, e)]
    # Extensions first: the `super()` of a mixin then leads to the role, past hooks that never call it.
    parts.sort(key=lambda e: not issubclass(e, Extension))
    namespace = {**hooks, "__module__": base.__module__, "__doc__": base.__doc__}
    try:
        made: type[Role] = cast(Any, type(base))(name, (*parts, base), namespace)
    except TypeError as error:
        raise DeclarationError(type_name(base), f"it cannot be combined into {name}: {error}") from error
    _warn_of_replaced_state(made, (base, *extensions))
    return made


def is_packaged_class(role_class: type[Role]) -> bool:
    """Return whether neither a role class nor any of its extensions is the user's."""
    return all(is_packaged(base) for base in role_class.__mro__ if issubclass(base, Role))


@cache_in_class
def declares_own_state(role_class: type[Role]) -> bool:
    """Return whether a class of the user's declares a state or an element for a role."""
    own = (base for base in role_class.__mro__ if not is_packaged(base))
    return any(isinstance(member, State | Element) for base in own for member in vars(base).values())


def has_own_handler(role_class: type[Role]) -> bool:
    """Return whether a class of the user's declares a handler of events for a role."""
    declared = declarations(role_class).handlers
    handlers = (name for name, marks in declared.items() if not all(mark.membership for mark in marks))
    return not all(is_packaged(find_declaring_class(role_class, name)) for name in handlers)


def find_declaring_class(role_class: type[Role], name: str) -> type:
    """Return the class that defines a member of a role, or `Role` if there is none."""
    return next((base for base in role_class.__mro__ if name in vars(base)), Role)


def name_without_extensions(cls: type) -> str:
    """Return the name of a class, or of the base of one that `combined` has made."""
    return cls.__name__.partition("+")[0]


def _warn_of_hidden_state(cls: type) -> None:
    """Warn if a user's subclass replaces a state of a packaged role with one that lacks some of its fields."""
    for name, kept in members_of(cls, State).items():
        owner, *bases = (base for base in cls.__mro__ if isinstance(vars(base).get(name), State))
        base = next((each for each in bases if is_packaged(each) and issubclass(owner, each)), None)
        if base is None or is_packaged(owner):
            continue
        lost = vars(base)[name].type
        if not all(hasattr(kept.type, field) for field in getattr(lost, "__struct_fields__", ())):
            problem = f"{owner.__name__}.{name} replaces the state {type_name(lost)} of {base.__name__}"
            warn_once(f"{problem}. To keep both, give yours another name, or derive its type from that one.")


def _warn_of_replaced_state(made: type[Role], parts: tuple[type[Role], ...]) -> None:
    states = {part: members_of(part, State) for part in parts}
    for name, kept in members_of(made, State).items():
        owner = next((part for part in parts if states[part].get(name) is kept), made)
        for part in parts if issubclass(owner, Extension) else ():
            lost = states[part].get(name)
            if lost is not None and lost.type not in getattr(kept.type, "__mro__", [lost.type]):
                problem = f"{owner.__name__}.{name} replaces the state {type_name(lost.type)} of {part.__name__}"
                warn_once(f"{problem}. To keep both, give the extension's state another name.")


def _beside(hook: str, base: type[Role], extensions: tuple[type[Role], ...]) -> Any:
    """Return a hook that runs the role's own, then those of its extensions (`main`: side by side)."""
    own = [e for e in extensions if issubclass(e, Extension) and hook in _hooks(e)]
    mixins = [e for e in extensions if not issubclass(e, Extension) and not issubclass(base, e) and hook in _hooks(e)]
    found = (getattr(mixins[-1] if mixins else base, hook), *(vars(_hooks(e)[hook])[hook] for e in own))
    parts = list(dict.fromkeys(found))  # two classes may inherit the same

    async def run(self: Role) -> None:
        if hook == "main" and len(parts) > 1:
            await _side_by_side(self, parts)
        else:
            for part in parts:
                await part(self)

    run.__name__ = hook
    return run


async def _side_by_side(role: Role, routines: list[Any]) -> None:
    """Run main routines to their ends or safe points; the first error ends the others and is raised as it is."""
    import anyio

    errors: list[Exception] = []

    async def run(routine: Any) -> None:
        try:
            await routine(role)
        except Exception as error:
            errors.append(error)
            group.cancel_scope.cancel()
        except BaseException as error:
            if not is_parked(error):
                raise

    async with anyio.create_task_group() as group:
        for routine in routines:
            group.start_soon(run, routine)
    if errors:
        raise errors[0] if len(errors) == 1 else ExceptionGroup("several main routines failed", errors)


def _hooks(extension: type) -> dict[str, type]:
    """Return which class of an extension defines each of its hooks."""
    found: dict[str, type] = {}
    for cls in extension.__mro__:
        if cls in (Role, Extension):
            break
        found.update({name: cls for name in _HOOKS if name in vars(cls) and name not in found})
    return found
