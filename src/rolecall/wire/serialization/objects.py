"""Python objects as tables of plain data and arrays, for applications and for snapshots.

A table is a list of entries that refer to each other by index; the first entry is the object itself. Shared references
are preserved, and nothing is nested deeply. An entry is a list: its kind, followed by its fields.

Classes and functions are stored by name, and the reader of a table decides which names it accepts. A bound method of an
object in the table is stored as its function and that object. Any other object is stored as its class and its state, as
`copy` sees them (`x.__reduce_ex__(2)`). An object that needs a function to be rebuilt is refused: a table creates
objects of the classes it names, and calls nothing else.
"""

from __future__ import annotations

import copyreg
import datetime
import decimal
import fractions
import functools
import operator
import pathlib
import sys
import types
from abc import ABC, abstractmethod
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from typing import Any, Final, cast

import msgspec
import numpy as np

from rolecall.core.notices import warn_once
from rolecall.core.tensor_buffers import name_dtype
from rolecall.core.tensors import Tensors
from rolecall.wire.serialization.devices import restore_device
from rolecall.wire.serialization.extensions import TEXT, Unencodable, is_torch, raw_parts

HARMLESS: Final = {
    f"{kind.__module__}:{kind.__qualname__}": kind
    for kind in (
        int, float, complex, list, dict, set, bytearray, range, slice, Counter, OrderedDict, defaultdict, deque,
        datetime.date, datetime.datetime, datetime.time, datetime.timedelta, datetime.timezone,
        decimal.Decimal, fractions.Fraction, pathlib.PosixPath, pathlib.PurePosixPath,
    )
}  # fmt: skip
"""Classes of Python's own that any node makes objects of, whatever its import policy."""

_PLAIN: Final = (type(None), bool, float, str, bytes, Tensors)
_INT64: Final = range(-(2**63), 2**63)
_COLLECTIONS: Final = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}


class NotPortable(Exception):
    """Raised for an object that cannot be sent; `hint` says what to do."""

    def __init__(self, problem: str, hint: str = "") -> None:
        super().__init__(problem)
        self.hint = hint


def names_in(table: list[Any]) -> list[str]:
    """Return the names that a packed object imports."""
    names = (str(entry[1]) for entry in table if entry[0] in ("name", "object", "called"))
    return [name for name in names if name not in HARMLESS]


class ObjectPacker(ABC):
    """Collects the entries of one table."""

    def __init__(self) -> None:
        self.table: list[Any] = []
        self.seen: dict[int, tuple[int, Any]] = {}  # with the object, so that no other gets its id meanwhile

    def reference(self, value: Any, *, inline: bool = True) -> Any:
        """Return what stands for a value in an entry: itself, or its index in a list."""
        if inline and (type(value) in _PLAIN or (type(value) is int and value in _INT64)):
            return value
        if id(value) not in self.seen:
            index = len(self.table)
            self.seen[id(value)] = index, value
            self.table.append(None)
            self.table[index] = self.entry_of(value)
        return [self.seen[id(value)][0]]

    def _all(self, values: Iterable[Any]) -> list[Any]:
        return [self.reference(value) for value in values]

    def _pairs(self, pairs: Iterable[Any]) -> list[Any]:
        return [self._all(pair) for pair in pairs]

    def entry_of(self, value: Any) -> list[Any]:
        """Return the entry of a value; raise `NotPortable` if there can be none."""
        kind = type(value)
        if kind in _PLAIN or (kind is int and value in _INT64):
            return ["plain", value]
        if kind is int:
            return ["called", "builtins:int", [str(value)], [], None, [], []]
        if _COLLECTIONS.get(kind.__name__) is kind:
            return [kind.__name__, self._all(value)]
        if kind is dict:
            return ["dict", self._pairs(value.items())]
        if isinstance(value, TEXT):
            return ["plain", value.item()]
        if isinstance(value, np.ndarray | np.generic) or is_torch(value):
            return self._array(value)
        if (
            isinstance(value, types.MethodType)
            and id(value.__self__) in self.seen
            and not isinstance(value.__self__, type)
        ):
            return ["method", self.reference(value.__func__), self.reference(value.__self__)]
        if (callable(value) and isinstance(getattr(value, "__qualname__", None), str)) or name_in_torch(value):
            return ["name", self.name_of(value)]
        if isinstance(value, functools.partial):
            return ["partial", self.reference(value.func), self._all(value.args), self._pairs(value.keywords.items())]
        if isinstance(value, msgspec.Struct):
            fields = self._pairs((name, getattr(value, name)) for name in kind.__struct_fields__)
            return ["called", self.name_of(kind), [], fields, None, [], []]
        return self._object(value)

    def _array(self, value: Any) -> list[Any]:
        try:
            raw_parts(value)
        except Unencodable as error:
            raise NotPortable(f"a {error.found} cannot be sent", error.hint) from None
        except Exception as error:  # such as of a parameter without a size
            raise NotPortable(f"{describe_object(value)} cannot be sent: {error}") from None
        if isinstance(value, np.generic):
            return ["scalar", np.asarray(value)]
        if isinstance(value, np.ndarray):
            return ["array", value, value.flags.writeable]
        parameter = isinstance(value, sys.modules["torch"].nn.Parameter)
        entry = ["tensor", value.detach(), name_dtype(value.dtype), value.requires_grad, parameter]
        flags = {name: flag for name, flag in vars(value).items() if flag is None or type(flag) in (bool, int, float)}
        return [*entry, flags] if parameter and flags else entry  # such as `_no_weight_decay`

    @abstractmethod
    def name_of(self, value: Any) -> str:
        """Return the name of a class or function; raise `NotPortable` if it has none."""

    def reduce(self, value: Any) -> Any:
        """Return the class and the state of an object, in the form of `__reduce_ex__`."""
        return value.__reduce_ex__(2)

    def _object(self, value: Any) -> list[Any]:
        """Return the entry of an object by its class and its state, as `copy` takes them."""
        try:
            reduced = self.reduce(value)
        except Exception as error:  # of an object that holds a lock, a file, a connection
            raise NotPortable(f"{describe_object(value)} belongs to this process ({error})") from None
        made = reduced[0] if isinstance(reduced, tuple) else None
        new = made is copyreg.__newobj__  # type: ignore[attr-defined]
        class_, *arguments = reduced[1] if new else (made, *reduced[1])
        if not isinstance(class_, type):
            raise NotPortable(f"{describe_object(value)} cannot be rebuilt from its class and state")
        state, items, pairs = (*reduced[2:5], None, None, None)[:3]
        rest = [self._all(arguments), [], self.reference(state), self._all(items or ()), self._pairs(pairs or ())]
        return ["object" if new else "called", self.name_of(class_), *rest]


def name_in_torch(value: Any) -> str | None:
    """Return the name of a dtype or function of torch's, which do not say where they are from."""
    torch = sys.modules.get("torch")
    is_function = isinstance(value, types.FunctionType | types.BuiltinFunctionType)
    if torch is None or not (is_function or type(value).__module__ == "torch"):
        return None
    name = value.__name__ if is_function else str(value).removeprefix("torch.")
    return f"torch:{name}" if name.isidentifier() and getattr(torch, name, None) is value else None


def describe_object(value: Any) -> str:
    if isinstance(value, type):
        return f"the class {value.__qualname__}"
    if isinstance(value, types.FunctionType | types.MethodType):
        return "a lambda" if value.__name__ == "<lambda>" else f"the function {value.__qualname__}"
    return f"an object of type {type(value).__module__}.{type(value).__qualname__}"


@functools.lru_cache
def _constructor(class_: type) -> Callable[..., Any]:
    """Return what makes an object from its arguments or, for a struct, from what `__post_init__` has made of them."""
    if not issubclass(class_, msgspec.Struct) or not hasattr(class_, "__post_init__"):
        return class_
    namespace = {"__post_init__": lambda made: msgspec.structs.force_setattr(made, "__class__", class_)}
    return msgspec.defstruct(class_.__name__, (), bases=(class_,), namespace=namespace)


def is_permuted(shape: Sequence[int], strides: Sequence[int]) -> bool:
    """Return whether strides are those of a contiguous tensor whose dimensions are in another order."""

    def fills_memory(dimensions: Sequence[tuple[int, int]]) -> bool:
        sizes = accumulate((size for _, size in dimensions), operator.mul, initial=1)
        return all(stride == before for (stride, _), before in zip(dimensions, sizes, strict=False))

    dimensions = list(zip(strides, shape, strict=True))
    return not fills_memory(dimensions[::-1]) and fills_memory(sorted(dimensions))


def _restore_attributes(tensor: Any, attributes: dict[str, Any]) -> None:
    if (strides := attributes.pop("__strides__", None)) is not None and is_permuted(tensor.shape, strides):
        tensor.data = tensor.data.new_empty_strided(tensor.shape, strides).copy_(tensor.data)
    class_ = attributes.pop("__class__", type(tensor))
    try:
        tensor.__class__ = class_
    except TypeError:  # it has `__slots__`
        warn_once(f"A tensor of {describe_object(class_)} has arrived as a plain {type(tensor).__name__}.")
    vars(tensor).update(attributes)


def _reserve_hook_ids(found: Any) -> None:
    """Keep new hooks from replacing those of a module that has arrived: torch numbers them in each process."""
    if (torch := sys.modules.get("torch")) is not None and isinstance(found, torch.nn.Module):
        tables = (table for name, table in vars(found).items() if name.endswith("_hooks") and isinstance(table, dict))
        if ids := [key for table in tables for key in table if type(key) is int]:
            handle = torch.utils.hooks.RemovableHandle
            handle.next_id = max(handle.next_id, max(ids) + 1)


class ObjectUnpacker:
    """Builds the objects of one table, each once; `find` returns the class or function of a name."""

    def __init__(self, table: list[Any], find: Callable[[str], Any]) -> None:
        self._table, self._find = table, find
        self._made: dict[int, Any] = {}

    def value(self, reference: Any) -> Any:
        """Return the value that stands in an entry."""
        if not isinstance(reference, list):
            return reference
        [index] = reference
        if index not in self._made:
            self._make(index, *self._table[index])
        return self._made[index]

    def _all(self, references: list[Any]) -> list[Any]:
        return [self.value(reference) for reference in references]

    def _pairs(self, pairs: list[Any]) -> dict[Any, Any]:
        return {self.value(key): self.value(item) for key, item in pairs}

    def _make(self, index: int, kind: str, *parts: Any) -> None:
        """Make the object of an entry; one that may contain itself is known before it is filled."""
        made = self._made
        match kind, parts:
            case "plain", (value,):
                made[index] = value
            case "list", (items,):
                made[index] = found = []
                found += self._all(items)
            case "dict", (pairs,):
                made[index] = mapping = {}
                mapping.update(self._pairs(pairs))
            case (("tuple" | "set" | "frozenset"), (items,)):
                made[index] = _COLLECTIONS[kind](self._all(items))
            case "scalar", (array,):
                made[index] = array[()]
            case "array", (array, writable):
                made[index] = np.array(array) if writable else np.asarray(array)
            case "tensor", (array, dtype, requires_grad, is_parameter):
                made[index] = self._tensor(array, dtype, requires_grad, is_parameter)
            case "tensor", (array, dtype, requires_grad, is_parameter, flags):
                made[index] = self._tensor(array, dtype, requires_grad, is_parameter)
                vars(made[index]).update(flags)
            case "tensor", (array, dtype, requires_grad, is_parameter, flags, device):
                made[index] = self._tensor(array, dtype, requires_grad, is_parameter, device)
                vars(made[index]).update(flags)
            case "gradient", (["tensor", *_] as entry, gradient):  # `names_in` does not look inside
                self._make(index, *entry)
                made[index].grad = self.value(gradient)
            case "attributes", (["tensor", *_] as entry, pairs):
                self._make(index, *entry)
                _restore_attributes(made[index], self._pairs(pairs))
            case "method", (function, owner):
                made[index] = types.MethodType(self.value(function), self.value(owner))
            case "name", (name,):
                made[index] = self._import(name)
            case "annotation", (origin, arguments):
                generic = self.value(origin)
                if not isinstance(generic, type) and type(generic).__module__ != "typing":
                    raise TypeError(f"{describe_object(generic)} is not a generic type")
                made[index] = cast(Any, generic)[self.value(arguments)]
            case "partial", (function, arguments, keywords):
                made[index] = functools.partial(self.value(function), *self._all(arguments), **self._pairs(keywords))
            case (("object" | "called"), (name, arguments, keywords, state, items, pairs)):
                class_ = self._import(name)
                if not isinstance(class_, type):
                    raise TypeError(f"{name} is not a class")
                make = functools.partial(class_.__new__, class_) if kind == "object" else _constructor(class_)
                made[index] = make(*self._all(arguments), **self._pairs(keywords))
                self._fill(made[index], self.value(state), items, pairs)
                _reserve_hook_ids(made[index])
            case (("object" | "called"), (name, *rest, "fields")):  # from a file, which may be older than the class
                self._make(index, kind, name, *rest)
                if lost := vars(made[index]).keys() - getattr(made[index], "__dataclass_fields__", {}).keys():
                    raise TypeError(f"{name} has no field {min(lost)!r}. Restore it, or rename it in the file too")
            case _:
                raise ValueError(f"an entry of kind {kind!r} with {len(parts)} parts")

    def _import(self, name: str) -> Any:
        return HARMLESS.get(name) or self._find(name)

    def _fill(self, found: Any, state: Any, items: list[Any], pairs: list[Any]) -> None:
        """Give an object its state, as `copy` does."""
        if state is not None and hasattr(found, "__setstate__"):
            found.__setstate__(state)
        elif state is not None:
            attributes, slots = state if isinstance(state, tuple) else (state, None)
            if attributes:
                vars(found).update(attributes)
            for name, value in (slots or {}).items():
                object.__setattr__(found, name, value)
        for item in self._all(items):
            found.append(item)
        for key, value in self._pairs(pairs).items():
            found[key] = value

    @staticmethod
    def _tensor(array: Any, dtype: str, requires_grad: bool, is_parameter: bool, device: str | None = None) -> Any:
        import torch

        kind = getattr(torch, dtype, None)  # never imported by its name: no import policy has seen it
        if not isinstance(kind, torch.dtype):
            raise TypeError(f"{dtype!r} is not a torch dtype")
        tensor = torch.as_tensor(np.array(array) if isinstance(array, np.ndarray) else array.clone()).to(kind)
        if device is not None:
            tensor = restore_device(tensor, device)
        if is_parameter:
            return torch.nn.Parameter(tensor, requires_grad=requires_grad)
        return tensor.requires_grad_(requires_grad)
