"""Reads the saved snapshot of a role whose class may have gained or lost states since."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Any, get_args

import msgspec

from rolecall.core.annotations import members_of
from rolecall.core.caching import cache_in_class
from rolecall.core.declarations import declarations, is_packaged_class, name_without_extensions
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.core.randomness import is_packaged
from rolecall.core.role import CombinedStates, OptionalState, Role, State, combine_states
from rolecall.engines.node.reports import TypedValue
from rolecall.runtime.hosting.snapshot import RoleSnapshot, snapshot_type
from rolecall.wire.serialization.subclasses import find_lost_fields, split

logger = logging.getLogger(__name__)


class _SavedFields(msgspec.Struct):
    state: dict[str, msgspec.Raw] | None


class _SavedState(msgspec.Struct):
    state: msgspec.Raw


def read_snapshot(saved: TypedValue, role: RoleId, role_class: type[Role]) -> RoleSnapshot[Any, Any]:
    """Return a snapshot; an `OptionalState` that it lacks starts empty, and one that the class lacks is dropped."""
    before, now = _find_declaration(role_class, _list_fields(saved)), declarations(role_class).state
    snapshot = _decode(saved, role, role_class, before)
    if before is now:
        return snapshot
    states = SimpleNamespace(**{name: each.fresh(role_class) for name, each in OptionalState.declared.items()})
    if before is not None:
        before.write(states, snapshot.state)
    return msgspec.structs.replace(snapshot, state=now and now.read(states))


def require_same_states(roles: Iterable[tuple[RoleId, type[Role], TypedValue]], cause: ConfigError | None) -> None:
    """Raise `ConfigError`, or the known `cause`, if the states of roles or their fields are not the saved ones."""
    checked, dropped = set[type[Role]](), dict[tuple[str, str], RoleId]()
    for role, role_class, saved in roles:
        # The user's classes may be nested in the state of only some roles; rolecall's own migrate their fields.
        if role_class not in checked or not is_packaged_class(role_class):
            checked.add(role_class)
            for loss in _find_dropped(saved, role, role_class, cause):
                dropped.setdefault(loss, role)
    for (owner, lost), role in dropped.items():
        logger.warning("resume: %s of %s no longer has %s, which is dropped", owner, role, lost)


def _find_dropped(
    saved: TypedValue, role: RoleId, role_class: type[Role], cause: ConfigError | None
) -> Iterator[tuple[str, str]]:
    """Yield the name of each class that has lost a saved part, with that part."""
    before = _list_fields(saved)
    if not before or (declared := _find_declaration(role_class, before)) is None:
        return
    now = declared.type.__struct_encode_fields__
    is_combined = issubclass(declared.type, CombinedStates)
    unused = [name for name in before if is_combined and name not in now]
    is_saved = set(now) <= set(before) if is_combined else not set(now).isdisjoint(before)
    if not is_saved or (unused and (cause or len(members_of(role_class, State)) == 1)):
        problem = f"the saved state of {role} has the fields {', '.join(before)}, and its class has {', '.join(now)}"
        hint = "Use the same class, extensions and options as in that run, or start again without resume"
        raise cause or ConfigError("resume", problem, hint=hint)
    if unused := [name for name in unused if name != "ledger"]:  # `old_ledgers` migrates that one
        yield name_without_extensions(role_class), f"the state {', '.join(unused)}"
    whole = msgspec.msgpack.decode(split(saved.list_segments()[0])[1], type=_SavedState).state
    for cls, lost, gained in dict.fromkeys(find_lost_fields(_decode(saved, role, role_class, declared).state, whole)):
        if cls is dict or not (is_packaged(cls) or issubclass(cls, CombinedStates)):
            _refuse_renamed(role, cls, lost, gained)
            yield "a TypedDict" if cls is dict else cls.__name__, lost


def _refuse_renamed(role: RoleId, cls: type, lost: str, gained: tuple[str, ...]) -> None:
    """Refuse what looks like a renamed field, whose value would be reset."""
    inherited = {name for base in cls.__mro__ if is_packaged(base) for name in getattr(base, "__struct_fields__", ())}
    if new := ", ".join(repr(name) for name in gained if name not in inherited):
        problem = f"the saved state of {role} has {lost} in {cls.__name__}, which now has {new} instead"
        hint = "Keep the saved field. To rename it in a struct, write `new: int = msgspec.field(default=0, name='old')`"
        raise ConfigError("resume", problem, hint=hint)


def _decode(
    saved: TypedValue, role: RoleId, role_class: type[Role], state: State[Any] | None
) -> RoleSnapshot[Any, Any]:
    kind = snapshot_type(role_class)
    if state is not declarations(role_class).state:
        kind = RoleSnapshot[state and state.type, get_args(kind)[1]]  # type: ignore[misc]
    snapshot: RoleSnapshot[Any, Any] = saved.of_type(kind, f"{role}: state")
    return snapshot


def _list_fields(saved: TypedValue) -> tuple[str, ...]:
    """Return the fields of the state in a snapshot, if it names any."""
    try:
        head = saved.list_segments()[0]
        return tuple(msgspec.msgpack.decode(split(head)[1], type=_SavedFields).state or ())
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError, IndexError:  # decoding it reports any damage
        return ()


@cache_in_class
def _find_declaration(role_class: type[Role], fields: tuple[str, ...]) -> State[Any] | None:
    """Return the state that a class would declare with those optional states that were saved in `fields`."""
    now = members_of(role_class, State)
    required = {name: each for name, each in now.items() if not isinstance(each, OptionalState)}
    if len(required) == 1 and set(fields) <= set(next(iter(required.values())).type.__struct_encode_fields__):
        fields = ()  # they are those of that state, whatever their names
    before = dict(required)
    for name, each in OptionalState.declared.items():
        is_alone = not required and fields == each.type.__struct_encode_fields__  # and so saved without its name
        if is_alone or {name, *required} <= set(fields):
            before.setdefault(name, each)
    return declarations(role_class).state if before.keys() == now.keys() else combine_states(before)
