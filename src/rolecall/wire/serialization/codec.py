"""Values as segments of bytes, and back: MessagePack first, then the raw buffers of the arrays it refers to.

What travels: None, bool, int, float, str, bytes, list, tuple, dict, set, frozenset, datetime, date, time,
timedelta, UUID, Decimal, Enum, `msgspec.Struct`, dataclasses, NamedTuples, role ids, numpy arrays and
scalars, torch tensors and `Tensors`, inside one another at will. There is no pickle, and nothing that arrives
can name code to run.

The declared type decides what arrives. Under `Any`, a tuple or a set arrives as a list, a struct or dataclass
as a dict, an Enum as its value, and a torch tensor as a numpy array; arrays and `Tensors` arrive as what they
are.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import lru_cache, partial, singledispatch
from typing import Any, Final, Generic, NoReturn, TypeVar, overload

import msgspec
from msgspec import UNSET

from rolecall.core.annotations import type_name
from rolecall.core.errors import DeclarationError, RemoteError, RolecallError, WrongArgument, WrongType, pass_interrupt
from rolecall.core.signatures import Signature
from rolecall.wire.serialization.explain import Mismatch, mismatch_of, not_encodable
from rolecall.wire.serialization.extensions import Segment, dec_hook, enc_hook, ext_hook, incoming, outgoing
from rolecall.wire.serialization.limits import (
    DEFAULT_LIMITS,
    DecodingContext,
    LimitExceeded,
    Malformed,
    WireLimits,
    check_depth,
)
from rolecall.wire.serialization.subclasses import Names, Search, gathered, joined, restored, search_for, split

T = TypeVar("T")

_packer: Final = msgspec.msgpack.Encoder(enc_hook=enc_hook)
_PLAIN: Final = frozenset((int, float, bool, str, bytes, type(None)))
"""Types whose values have nothing that travels beside the MessagePack."""
_EXTENSIONS: Final = bytes((0xC7, 0xC8, 0xC9, 0xD4, 0xD5, 0xD6, 0xD7, 0xD8))
"""With which of these an extension begins."""
_SHORT_BYTES: Final = 64
"""A message of so many bytes is within the usual limits whatever is in it. It is looked at for extensions, which takes
less time than to prepare for them."""
_USUAL: Final = DEFAULT_LIMITS
_outgoing: Final = outgoing
_incoming: Final = incoming


def encode(value: Any, type: Any = Any, *, where: str = "value") -> list[Segment]:
    """Return `value` as segments: MessagePack, followed by the bytes of each array in it, which are not copied.

    The segments share memory with the arrays, so the value must not be changed until they have been sent. `type` is its
    declared type; the names of subclasses are included. Raises `NotEncodable`, which gives the path from `where` to the
    part that cannot be encoded.
    """
    try:
        if value.__class__ in _PLAIN:
            return [_packer.encode(value)]
        return with_names(pack(value), value, search_for(type))
    except Exception:
        raise not_encodable(value, where.__add__, pack) from None


@overload
def decode(segments: Sequence[Segment], type: type[T], *, limits: WireLimits = ..., where: str = ...) -> T: ...
@overload
def decode(segments: Sequence[Segment], type: Any = ..., *, limits: WireLimits = ..., where: str = ...) -> Any: ...
def decode(
    segments: Sequence[Segment], type: Any = Any, *, limits: WireLimits = DEFAULT_LIMITS, where: str = "value"
) -> Any:
    """Return the value of declared type `type` that `encode` made the segments from.

    Its arrays are read-only views of the segments. Raises `WrongType` (place, expected, found) for a value of
    another type, `Malformed` for invalid bytes, `LimitExceeded` for a value beyond `limits`, and
    `RemoteError` for what a `__post_init__` of the type raises.
    """
    return unpack(decoder_for(type, where), segments, limits, type, where)


class Codec(Generic[T]):
    """`encode` and `decode` for one declared type, prepared once; `where` is how errors name the value.

    Raises `DeclarationError` for a type that cannot be told apart on the wire, such as `Tensors | str`.
    """

    __slots__ = ("_decoder", "limits", "type", "where")

    def __init__(self, type: Any = Any, *, where: str = "value", limits: WireLimits = DEFAULT_LIMITS) -> None:
        self.type, self.where, self.limits = type, where, limits
        self._decoder = decoder_for(type, where)

    def encode(self, value: T) -> list[Segment]:
        """Return `value` as segments; see `rolecall.wire.encode`."""
        return encode(value, self.type, where=self.where)

    def decode(self, segments: Sequence[Segment]) -> T:
        """Return the value the segments hold; see `rolecall.wire.decode`."""
        value: T = unpack(self._decoder, segments, self.limits, self.type, self.where)
        return value


# ---------------------------------------------------------------------------------------------- packing


def pack(value: Any, packer: msgspec.msgpack.Encoder = _packer) -> list[Segment]:
    """Return `value` as segments; raise what encoding does: user code may be part of it."""
    segments: list[Segment] = [b""]
    outer, _outgoing.segments = _outgoing.segments, segments
    try:
        segments[0] = packer.encode(value)
    finally:
        _outgoing.segments = outer
    return segments


def with_names(segments: list[Segment], value: Any, search: Search | None) -> list[Segment]:
    """Return the segments of a value with the names of those of its classes that may be declared as another."""
    names = search(value) if search is not None else None
    if names is not None:
        segments[0] = joined(names, bytes(segments[0]))
    return segments


# ---------------------------------------------------------------------------------------------- unpacking


def decoder_for(hint: Any, where: str) -> msgspec.msgpack.Decoder[Any]:
    """Return a decoder for a declared type; raise `DeclarationError` where there cannot be one."""
    try:
        try:
            return _cached_decoder(hint)
        except TypeError as error:
            if "unhashable" not in str(error):
                raise
            return _new_decoder(hint)  # Annotated with something that cannot be hashed
    except RecursionError:
        problem = f"{type_name(hint)} uses a type alias that contains itself, which cannot be decoded"
        raise DeclarationError(where, problem, hint="Declare a msgspec.Struct that contains itself") from None
    except NameError as error:
        advice = "Import it where the class is, and not under `if TYPE_CHECKING:`"
        raise DeclarationError(
            where, f"a field of {type_name(hint)} cannot be resolved: {error}", hint=advice
        ) from None
    except TypeError as error:
        raise DeclarationError(
            where,
            f"values declared as {type_name(hint)} cannot be told apart when they arrive ({error})",
            hint="Declare one type, or a union of msgspec.Struct classes that have a tag",
        ) from None


def _new_decoder(hint: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(hint, dec_hook=dec_hook, ext_hook=ext_hook)


_cached_decoder: Callable[[Any], msgspec.msgpack.Decoder[Any]] = lru_cache(maxsize=512)(_new_decoder)


def unpack(
    decoder: msgspec.msgpack.Decoder[T], segments: Sequence[Segment], limits: WireLimits, hint: Any, where: str
) -> T:
    """Return the value in `segments`, checked against `limits` and the type of `decoder`, which is `hint`."""
    try:
        return unpack_raw(decoder, segments, limits)
    except msgspec.ValidationError as error:
        wrong = mismatch_of(error).under("", hint)
        raise WrongType(where + wrong.path, wrong.expected, wrong.found) from None
    except RolecallError:
        raise
    except BaseException as error:
        pass_interrupt(error)
        raise RemoteError.of(error, where) from error


def unpack_raw(decoder: msgspec.msgpack.Decoder[T], segments: Sequence[Segment], limits: WireLimits) -> T:
    """Return the value in `segments`; leave errors of type, and those of user code, to the caller."""
    try:
        if limits is _USUAL and len(segments) == 1 and len(segments[0]) <= _SHORT_BYTES:
            data = bytes(segments[0])
            if len(data.translate(None, _EXTENSIONS)) == len(data):  # so there is no array for sure
                return decoder.decode(data)
        if len(segments) != 1 or len(segments[0]) > limits.message_bytes:
            _check_sizes(segments, limits)
        names, packed = split(segments[0])
        if names is not None:
            segments = [packed, *segments[1:]]
        check_depth(packed, limits)
        value = _unpack_with_arrays(decoder, DecodingContext(segments, limits))
        return value if names is None else _restored(value, names, segments, limits)
    except msgspec.ValidationError:
        raise
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Malformed(f"The MessagePack that arrived is damaged: {error}.") from None
    except RecursionError:
        raise Malformed("The MessagePack that arrived is nested too deeply for Python's stack.") from None


def _unpack_with_arrays(
    decoder: msgspec.msgpack.Decoder[T], message: DecodingContext, part: msgspec.Raw | None = None
) -> T:
    outer = _incoming.message
    _incoming.message = message
    try:
        return decoder.decode(message.segments[0] if part is None else part)
    finally:
        _incoming.message = outer


def _restored(value: T, names: Names, segments: Sequence[Segment], limits: WireLimits) -> T:
    """Return a value whose named objects are of their classes, as far as these are loaded here."""

    def read(part: msgspec.Raw, cls: type) -> Any:
        return _unpack_with_arrays(decoder_for(cls, type_name(cls)), DecodingContext(segments, limits), part)

    restored_: T = restored(value, segments[0], names, read)
    return restored_


def _check_sizes(segments: Sequence[Segment], limits: WireLimits) -> None:
    count = len(segments)
    if not count:
        raise Malformed("A message arrived without segments; the first holds its MessagePack.")
    if count > limits.segments:
        raise LimitExceeded("segments", count, limits.segments)
    size = sum(map(len, segments))
    if size > limits.message_bytes:
        raise LimitExceeded("message_bytes", size, limits.message_bytes)


_POSITIONAL = re.compile(r"\[0\]\[(\d+)\]")
_KEYWORD = re.compile(r"\[1\]\.(\w+)")
_astuple: Final = msgspec.structs.astuple


class ArgsCodec:
    """Encode and decode the arguments of one channel.

    `channel` is how errors name it, such as `Trainer.train`; `parameters` has the name, the resolved
    annotation and whether there is a default, for each parameter in order, without `self`. Raises
    `DeclarationError` for an annotation that cannot be told apart on the wire, such as `Tensors | str`.
    """

    __slots__ = ("_decoder", "_hints", "_names", "_required", "_search", "channel", "limits")

    def __init__(
        self, channel: str, parameters: Sequence[tuple[str, Any, bool]], *, limits: WireLimits = DEFAULT_LIMITS
    ) -> None:
        self.channel, self.limits = channel, limits
        self._names = [name for name, _, _ in parameters]
        self._hints = {name: hint for name, hint, _ in parameters}
        self._required = [name for name, _, has_default in parameters if not has_default]
        for name, hint, _ in parameters:
            decoder_for(hint, self._where(name))  # so that the error names the parameter
        self._decoder = decoder_for(_call_struct(parameters), channel)
        searches = {name: search_for(hint) for name, hint, _ in parameters}
        self._search = partial(_names_in, searches) if any(searches.values()) else None

    @staticmethod
    @lru_cache(maxsize=4096)
    def of(signature: Signature) -> ArgsCodec:
        """Return the codec of a channel's signature, which all roles of a class share."""
        parameters = [(p.name, p.hint, p.optional) for p in signature.parameters]
        return ArgsCodec(signature.channel, parameters)

    def encode(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Segment]:
        """Return the arguments as segments, the bytes of arrays uncopied; see `rolecall.wire.encode`.

        Raises `WrongArgument` where they do not fit the signature in number or name, and `NotEncodable`,
        which names the parameter, for one that cannot be sent. `encodable` may replace an
        argument that cannot be encoded itself.
        """
        self._check_names(len(args), kwargs)
        try:
            if not kwargs and _PLAIN.issuperset(map(type, args)):
                return [_packer.encode((args,))]
            return self._packed(args, kwargs)
        except Exception:
            args = tuple(encodable(value) for value in args)
            kwargs = {name: encodable(value) for name, value in kwargs.items()}
        try:
            return self._packed(args, kwargs)
        except Exception:
            self._raise_not_encodable(args, kwargs)

    def _packed(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Segment]:
        return with_names(pack((args, kwargs) if kwargs else (args,)), (args, kwargs), self._search)

    def decode(
        self, segments: Sequence[Segment], where: str = "", limits: WireLimits | None = None
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return positional and keyword arguments, as the caller gave them; `limits` replace those of the codec.

        Raises `WrongType` (`Trainer.train: argument 'params': expected Tensors, found str`), `WrongArgument`
        where they do not fit the signature in number or name, and `Malformed`, `LimitExceeded` or `RemoteError` as
        `rolecall.wire.decode`; the last names the channel as `where`, such as `client1/trainer.train`.
        """
        try:
            call = unpack_raw(self._decoder, segments, limits or self.limits)
        except msgspec.ValidationError as error:
            self._raise_mismatch(mismatch_of(error))
        except RolecallError:
            raise
        except BaseException as error:
            pass_interrupt(error)
            raise RemoteError.of(error, f"{where or self.channel}: arguments") from error
        positional, keywords = _astuple(call)
        args = _astuple(positional)
        if args and args[-1] is UNSET:  # the caller left some out
            args = args[: list(map(id, args)).index(id(UNSET))]
        kwargs = {} if keywords is UNSET else self._named(keywords)
        self._check_names(len(args), kwargs)
        return args, kwargs

    def _named(self, keywords: msgspec.Struct) -> dict[str, Any]:
        values = zip(self._names, _astuple(keywords), strict=True)
        return {name: value for name, value in values if value is not UNSET}

    def _where(self, name: str, path: str = "") -> str:
        inside = f" at {path.removeprefix('.')}" if path.startswith((".", "[")) else path
        return f"{self.channel}: argument {name!r}{inside}"

    # ------------------------------------------------------------------------------------------ what is wrong

    def _check_names(self, positional: int, kwargs: dict[str, Any]) -> None:
        if not kwargs and len(self._required) <= positional <= len(self._names):
            return
        if positional > len(self._names):
            self._raise_wrong(f"{positional} arguments given, but it takes {len(self._names)}")
        given = set(self._names[:positional])
        for name in kwargs:
            if name not in self._hints:
                self._raise_wrong(f"there is no argument {name!r}")
            if name in given:
                self._raise_wrong(f"argument {name!r} is given twice")
        for name in self._required:
            if name not in given and name not in kwargs:
                self._raise_wrong(f"argument {name!r} is missing")

    def _raise_wrong(self, problem: str) -> NoReturn:
        shown = [name if name in self._required else f"{name}=..." for name in self._names]
        raise WrongArgument(self.channel, problem, f"({', '.join(shown)})")

    def _raise_not_encodable(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> NoReturn:
        for name, value in [*zip(self._names, args, strict=False), *kwargs.items()]:
            try:
                pack(value)
            except Exception:
                raise not_encodable(value, partial(self._where, name), pack) from None
        raise not_encodable((args, kwargs), f"{self.channel}: arguments".__add__, pack) from None

    def _raise_mismatch(self, wrong: Mismatch) -> NoReturn:
        positional = _POSITIONAL.match(wrong.path)
        match = positional or _KEYWORD.match(wrong.path)
        if match is None:
            self._raise_wrong(f"expected {wrong.expected}, found {wrong.found}")
        name = self._names[int(match[1])] if positional else match[1]
        wrong = wrong.under(match[0], self._hints[name])
        raise WrongType(self._where(name, wrong.path), wrong.expected, wrong.found)


def _names_in(searches: dict[str, Search | None], call: tuple[tuple[Any, ...], dict[str, Any]]) -> Names | None:
    """Return the names that go with the arguments of a call, placed as in `_call_struct`."""
    args, kwargs = call
    given = zip(searches.values(), args, strict=False)
    positional = gathered((f"p{i}", search(value)) for i, (search, value) in enumerate(given) if search is not None)
    keywords = gathered((name, search(value)) for name, value in kwargs.items() if (search := searches[name]))
    return gathered((("args", positional), ("kwargs", keywords)))


@singledispatch
def encodable(value: Any) -> Any:
    """Return an argument as it can be encoded, of the same type; a type that needs it registers its own function."""
    return value


def _call_struct(parameters: Sequence[tuple[str, Any, bool]]) -> type[msgspec.Struct]:
    # Fields have names of our own, since a parameter may be called anything; UNSET marks what did not come.
    fields = [(f"p{i}", hint, UNSET) for i, (_, hint, _) in enumerate(parameters)]
    names = {f"p{i}": name for i, (name, _, _) in enumerate(parameters)}
    options: dict[str, Any] = {"forbid_unknown_fields": True, "gc": False}
    positional = msgspec.defstruct("Positional", fields, array_like=True, **options)
    keyword = msgspec.defstruct("Keyword", fields, rename=names, **options)
    return msgspec.defstruct(
        "Arguments", [("args", positional), ("kwargs", keyword, UNSET)], array_like=True, **options
    )
