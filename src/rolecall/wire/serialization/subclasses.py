"""Subclasses of declared structs and dataclasses: they arrive as what they are, with all their fields.

MessagePack has the fields of an object and not its class, so that a decoder makes an object of the declared class and
drops what that does not have. Where a class has bases that may be declared instead, its name goes before the value.
The receiver looks the name up among the loaded subclasses of what it declares, and imports nothing.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, TypeAlias, get_args, get_origin

import msgspec
from msgspec import inspect

from rolecall.core.annotations import type_name
from rolecall.core.files import name_module


class Names(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The class of an object, as "module:QualName", and the same of its parts.

    Parts are known by their place: the field's name on the wire, or a number in lists, tuples and dicts.
    """

    name: str | None
    parts: dict[str | int, Names] = {}


Search: TypeAlias = Callable[[Any], Names | None]
"""Returns the names that have to go with a value, if any have."""

_COLLECTIONS = (list, tuple, set, frozenset, Mapping)
_MOST_COMPARED = 16
_CODE = 3  # of the extension
_HEAD = b"\xc9"  # an extension with its length in 4 bytes
_pack = msgspec.msgpack.Encoder().encode
_names = msgspec.msgpack.Decoder(Names)
_list = msgspec.msgpack.Decoder(list[msgspec.Raw])
_dict = msgspec.msgpack.Decoder(dict[Any, msgspec.Raw])


def joined(names: Names, packed: bytes) -> bytes:
    """Return a MessagePack value with the names before it."""
    body = _pack(names)
    return b"%b%b%c%b%b" % (_HEAD, len(body).to_bytes(4), _CODE, body, packed)


def split(packed: bytes | memoryview) -> tuple[Names | None, bytes | memoryview]:
    """Return the names that are before a value, if there are any, and the value."""
    if packed[:1] != _HEAD or len(packed) < 6 or packed[5] != _CODE:
        return None, packed
    end = 6 + int.from_bytes(packed[1:5])
    return _names.decode(packed[6:end]), packed[end:]


# ------------------------------------------------------------------------------------------------- on the way out


def search_for(hint: Any) -> Search | None:
    """Return a function that finds the names for values of a declared type; None for a type without objects."""
    try:
        return _cached_search(hint)
    except TypeError:  # Annotated with something that cannot be hashed
        return _search(hint)


def _search(hint: Any) -> Search | None:
    try:
        return _search_in(inspect.type_info(hint))
    except TypeError, NameError, RecursionError:  # no decoder takes that either
        return None


_cached_search: Callable[[Any], Search | None] = lru_cache(maxsize=4_096)(_search)


def _search_in(info: inspect.Type, outer: tuple[Any, ...] = ()) -> Search | None:
    match info:
        case inspect.Metadata(type=inner):
            return _search_in(inner, outer)
        case inspect.StructType() | inspect.DataclassType():
            return partial(_in_generic, info.cls) if get_args(info.cls) else _in_object
        case inspect.CollectionType(item_type=item):  # a list, a tuple of any length, a set
            return _each(_search_in(item, outer))
        case inspect.DictType(value_type=item):
            return _each(_search_in(item, outer))
        case inspect.TupleType(item_types=items):
            searches = [_search_in(item, outer) for item in items]
            return partial(_in_tuple, searches) if any(searches) else None
        case inspect.NamedTupleType() | inspect.TypedDictType():
            is_needed = info.cls in outer or any(_search_in(each.type, (*outer, info.cls)) for each in info.fields)
            kind = Mapping if isinstance(info, inspect.TypedDictType) else tuple
            return partial(_in_record, info.cls, kind) if is_needed else None
        case inspect.UnionType(types=members):
            found = [search for member in members if (search := _search_in(member, outer)) is not None]
            return partial(_in_union, found) if found else None
        case _:
            return None


def _each(search: Search | None) -> Search | None:
    return None if search is None else partial(_in_items, search)


def _in_items(search: Search, value: Any) -> Names | None:
    if not isinstance(value, _COLLECTIONS):  # it is not as declared, which the receiver will say
        return None
    items = value.values() if isinstance(value, Mapping) else value
    return gathered((i, search(item)) for i, item in enumerate(items))


def _in_tuple(searches: Sequence[Search | None], value: Any) -> Names | None:
    if not isinstance(value, list | tuple):
        return None
    return gathered((i, s(v)) for i, (s, v) in enumerate(zip(searches, value, strict=False)) if s is not None)


def _in_record(hint: Any, kind: type, value: Any) -> Names | None:
    """Search a `NamedTuple` or a `TypedDict`; its fields are looked up here, since they may refer to it."""
    searches = _search_fields(hint) if isinstance(value, kind) else {}
    if isinstance(value, Mapping):
        return gathered((key, search(value[key])) for key, search in searches.items() if search and key in value)
    return _in_tuple([*searches.values()], value)


def _in_union(searches: Sequence[Search], value: Any) -> Names | None:
    if _is_object(type(value)):
        generic = (search for search in searches if getattr(search, "func", None) is _in_generic)
        return next(generic, _in_object)(value)
    return next((names for search in searches if search is not _in_object and (names := search(value))), None)


def _in_generic(hint: Any, value: Any) -> Names | None:
    """Search with the declared type arguments, such as a snapshot's state, which the value's class does not have."""
    if type(value) is get_origin(hint):
        return _in_object(value, hint)
    own = _in_object(value)
    if own is None or not isinstance(value, get_origin(hint)):
        return own
    inherited = _in_object(value, hint)
    return Names(own.name, (inherited.parts if inherited else {}) | own.parts)


def _in_object(value: Any, hint: Any = None) -> Names | None:
    cls: Any = hint or type(value)
    name, fields = _class(cls)
    if not fields:
        return None if name is None else Names(name)
    return gathered(((key, search(getattr(value, field))) for field, key, search in fields), name)


def gathered(parts: Iterable[tuple[str | int, Names | None]], name: str | None = None) -> Names | None:
    """Return the names of an object and its parts; None where there are none."""
    found = {step: names for step, names in parts if names is not None}
    return Names(name, found) if found or name is not None else None


@lru_cache(maxsize=4_096)
def _class(hint: Any) -> tuple[str | None, tuple[tuple[str, str, Search], ...]]:
    """Return the name of a class if it has bases that may be declared in its place, and its fields with objects."""
    if not _is_object(cls := get_origin(hint) or hint):
        return None, ()
    fields = tuple((_fields(cls)[key], key, search) for key, search in _search_fields(hint).items() if search)
    return _name_of(cls) if any(map(_is_object, cls.__mro__[1:])) else None, fields


@lru_cache(maxsize=4_096)
def _search_fields(hint: Any) -> dict[str, Search | None]:
    """Return the search for each field of a class, by its name on the wire."""
    try:
        info: Any = inspect.type_info(hint)
        return {field.encode_name: _search_in(field.type) for field in info.fields}
    except TypeError, NameError, RecursionError:  # no decoder takes it either
        return {}


# ------------------------------------------------------------------------------------------------- on the way in

Read: TypeAlias = Callable[[msgspec.Raw, type], Any]
"""Decodes a part of a message as a class."""


def restored(value: Any, packed: msgspec.Raw | bytes | memoryview, names: Names, read: Read, path: str = "$") -> Any:
    """Return a decoded value in which the named objects are of their classes; `packed` is what it was decoded from.

    Raises `msgspec.ValidationError` for an object whose class is not loaded here, where it would lose fields.
    """
    if names.name is not None and _is_object(type(value)) and names.name != _name_of(type(value)):
        value = _of_its_class(value, packed, names.name, read, path)
    if isinstance(value, set | frozenset):
        _require_whole(value, packed, names, path)
    elif names.parts:
        for step, key, shown, part in list(_parts(value, packed, names.parts)):
            inner = _get_part(value, key)
            found = restored(inner, part, names.parts[step], read, path + shown)
            if found is not inner:
                value = _with(value, key, found)
    return value


def find_lost_fields(value: Any, packed: Any) -> Iterator[tuple[type, str, tuple[str, ...]]]:
    """Yield each class in a decoded value that lacks fields of `packed`, with those and the ones that it has gained.

    Of a long collection, the first items stand for all.
    """
    steps: Iterable[str | int] = ()
    cls: Any = type(value)
    if _is_object(cls):
        steps = () if hasattr(cls, "__post_init__") else _fields(cls)  # which may have replaced or reordered parts
        if lost := _unknown_fields(cls, packed):
            yield cls, lost, _list_gained_fields(value, packed)
    elif isinstance(value, dict | list | tuple):
        steps = range(_MOST_COMPARED)
    with suppress(msgspec.DecodeError):  # such as a dict whose keys are structs, which only their type can decode
        if cls is dict and len(saved := _dict.decode(packed)) > len(value):  # a `TypedDict` drops undeclared keys
            yield cls, ", ".join(repr(key) for key in saved if key not in value), ()
        for _, key, _, part in _parts(value, packed, steps):
            yield from find_lost_fields(_get_part(value, key), part)


def _list_gained_fields(value: Any, packed: Any) -> tuple[str, ...]:
    """Return the fields of an object that would be in `packed` if its class had had them."""
    cls: Any = type(value)
    if _is_array(cls) or (issubclass(cls, msgspec.Struct) and cls.__struct_config__.omit_defaults):
        return ()
    saved = _dict.decode(packed)
    missing = (name for key, name in _fields(cls).items() if key not in saved)
    return tuple(name for name in missing if getattr(value, name, None) is not msgspec.UNSET)


def _require_whole(value: Collection[Any], packed: Any, names: Names, path: str) -> None:
    """Raise if an object in a set has lost fields: the set does not say which was which."""
    kinds = {_name_of(type(item)): type(item) for item in value}
    parts = _list.decode(packed)
    for step, part in names.parts.items():
        if part.name is not None and part.name not in kinds and isinstance(step, int) and step < len(parts):
            declared = next(iter(kinds.values()))
            if lost := _unknown_fields(declared, parts[step]):
                raise _mismatch(declared, f"{part.name}, which would lose {lost} in a set: send a list", path)


def _mismatch(declared: type, found: str, path: str) -> msgspec.ValidationError:
    """Return an error in the words of msgspec, which `mismatch_of` reads."""
    return msgspec.ValidationError(
        f"Expected `{type_name(declared)}`, got `{found.replace(':', '.', 1)}` - at `{path}`"
    )


def _of_its_class(value: Any, packed: Any, name: str, read: Read, path: str) -> Any:
    declared: Any = type(value)
    latest_first = reversed([*_subclasses(declared)])  # a notebook may have defined several of one name
    found = next((cls for cls in latest_first if _name_of(cls) == name), None)
    lost = _unknown_fields(found or declared, packed)
    if lost:
        advice = "import its module where the receiving role is defined"
        advice += ", or undo a change of its name" if found is None else ", with these fields"
        raise _mismatch(declared, f"{name}, which would lose {lost}: {advice}", path)
    if found is None:
        return value
    try:
        whole = read(packed, found)
    except msgspec.ValidationError as error:
        problem, _, inside = str(error).partition(" - at `$")
        raise msgspec.ValidationError(f"{problem} - at `{path}{inside or '`'}") from None
    if getattr(found, "__parameters__", ()):  # only the declared class was decoded with its type arguments
        for field in _fields(declared).values():
            if _get_annotation(found, field) is _get_annotation(declared, field):
                _with(whole, field, getattr(value, field))
    return whole


def _get_annotation(cls: type, field: str) -> Any:
    return next(own[field] for base in cls.__mro__ if field in (own := getattr(base, "__annotations__", {})))


def _subclasses(cls: type) -> Iterator[type]:
    found: list[type] = type.__subclasses__(cls)
    for subclass in found:
        yield subclass
        yield from _subclasses(subclass)


def _unknown_fields(cls: type, packed: Any) -> str:
    """Return the fields of an object that a class does not have, as text."""
    known = _fields(cls)
    if _is_array(cls):
        more = len(_list.decode(packed)) - len(known) - _tagged(cls)
        return f"{more} fields" if more > 0 else ""
    tag = cls.__struct_config__.tag_field if issubclass(cls, msgspec.Struct) else None
    return ", ".join(repr(key) for key in _dict.decode(packed) if key not in known and key != tag)


def _parts(value: Any, packed: Any, steps: Iterable[str | int]) -> Iterator[tuple[str | int, Any, str, msgspec.Raw]]:
    """Yield for each step the key or attribute it leads to, how errors show it, and what it was decoded from."""
    cls: Any = type(value)
    if _is_object(cls):
        known = _fields(cls)
        places = {key: i + _tagged(cls) for i, key in enumerate(known)} if _is_array(cls) else None
        raw: Any = _dict.decode(packed) if places is None else _list.decode(packed)
        there = raw if places is None else range(len(raw))  # without defaults that the sender has left out
        for step in steps:
            place: Any = step if places is None else places.get(str(step))
            if step in known and place in there:
                yield str(step), known[str(step)], f".{step}" if places is None else f"[{place}]", raw[place]
    elif isinstance(value, dict | list | tuple):
        keys = list(value) if isinstance(value, dict) else range(len(value))
        by_key = _dict.decode(packed) if isinstance(value, dict) else {}
        if len(by_key) > len(keys):  # a `TypedDict` drops undeclared keys
            by_key = {key: raw for key, raw in by_key.items() if key in value}
        raws = list(by_key.values()) if isinstance(value, dict) else _list.decode(packed)
        for step in steps:
            if isinstance(step, int) and 0 <= step < min(len(keys), len(raws)):
                yield step, keys[step], "[...]" if isinstance(value, dict) else f"[{step}]", raws[step]
            elif isinstance(step, str) and step in by_key and step in value:  # of a `TypedDict`
                yield step, step, f".{step}", by_key[step]


def _get_part(whole: Any, key: Any) -> Any:
    return getattr(whole, key) if _is_object(type(whole)) else whole[key]


def _with(whole: Any, key: Any, part: Any) -> Any:
    """Put a part into its place in a value that nobody has seen yet; return the value, which is another for a tuple."""
    if isinstance(whole, msgspec.Struct):
        msgspec.structs.force_setattr(whole, key, part)
    elif isinstance(whole, tuple):
        return getattr(whole, "_make", tuple)((*whole[:key], part, *whole[key + 1 :]))
    elif isinstance(whole, list | dict):
        whole[key] = part
    else:
        object.__setattr__(whole, key, part)
    return whole


# ---------------------------------------------------------------------------------------------------- of classes


def _is_object(cls: type) -> bool:
    """Return whether objects of a class travel by their fields."""
    return (issubclass(cls, msgspec.Struct) and cls is not msgspec.Struct) or dataclasses.is_dataclass(cls)


def _name_of(cls: type) -> str:
    """Return the name of a class; one of the script that is run has the name by which others import the script."""
    module = cls.__module__
    return f"{name_module(module)}:{cls.__qualname__}"


@lru_cache(maxsize=4_096)
def _fields(cls: Any) -> dict[str, str]:
    """Return the attribute for each field, by its name on the wire."""
    if issubclass(cls, msgspec.Struct):
        return dict(zip(cls.__struct_encode_fields__, cls.__struct_fields__, strict=True))
    return {field.name: field.name for field in dataclasses.fields(cls)}


def _is_array(cls: Any) -> bool:
    return issubclass(cls, msgspec.Struct) and cls.__struct_config__.array_like


def _tagged(cls: Any) -> bool:
    return cls.__struct_config__.tag is not None
