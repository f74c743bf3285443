"""Applications and their objects as plain data and arrays, which other processes can decode.

An object is a table of entries that refer to each other by index; the first entry is the object itself. What was one
object is one again, and nothing is nested deeply. An entry is a list: its kind, and what that needs.

Classes and functions go by the names they are imported by, which a node's import policy checks beforehand; a method
that an object keeps of one of its parts goes as that function and that part. Of any other
object go its class and its state, as `copy` sees them (`x.__reduce_ex__(2)`). What would need another function to be
made again is refused: a table creates objects of the classes it names, and calls nothing else.
"""

from __future__ import annotations

import copyreg
import functools
import sys
import types
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec
import numpy as np

from rolecall.app import importing
from rolecall.app.conversion import app_of, is_numbers, is_packed, leaves
from rolecall.app.files import written
from rolecall.app.spec import App, NodeSpec, RoleSpec, SourceMap, Topology, with_source
from rolecall.app.structure import graph_of
from rolecall.app.topologies import edges_of
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.wire.serialization.codec import encodable
from rolecall.wire.serialization.extensions import TEXT, Unencodable, is_torch, raw_parts
from rolecall.wire.serialization.limits import DEFAULT_LIMITS

_PLAIN: Final = (type(None), bool, float, str, bytes, Tensors)
_INT64: Final = range(-(2**63), 2**63)
_ARRAYS: Final = ("array", "scalar", "tensor")
_COLLECTIONS: Final = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}


class NotPortable(Exception):
    """Raised for an object that cannot be sent; `hint` says what to do."""

    def __init__(self, problem: str, hint: str = "") -> None:
        super().__init__(problem)
        self.hint = hint


def packed(value: Any, most_arrays: int = DEFAULT_LIMITS.tensors) -> list[Any]:
    """Return the table of an object; it shares memory with the arrays in it.

    Raises:
        NotPortable: something in it can neither be imported nor sent.
    """
    try:
        packer = _Packer()
        packer.reference(value, inline=False)
    except RecursionError:
        raise NotPortable(f"{_described(value)} is nested too deeply") from None
    arrays = sum(entry[0] in _ARRAYS for entry in packer.table)
    if arrays > most_arrays:
        problem = f"{_described(value)} holds {arrays:,} arrays, and {most_arrays:,} can be sent at once"
        raise NotPortable(problem, "Stack them into one array")
    return packer.table


def unpacked(table: list[Any], search: tuple[str, ...] = ()) -> Any:
    """Return the object that a table stands for; modules are looked up in the directories of `search` first.

    Arrays that could be written where they came from are copied, so that they can be here; others stay views of what
    arrived.

    Raises:
        importing.NotFound: a name in it leads to nothing.
        ValueError: `packed` did not make it, or a class does not take its state here.
    """
    try:
        return _Unpacker(table, search).value([0])
    except importing.NotFound:
        raise
    except Exception as error:
        raise ValueError(f"it cannot be made again here: {type(error).__name__}: {error}") from error


def imported(value: Any, where: str, search: tuple[str, ...] = ()) -> Any:
    """Return expanded options with the objects that `{$import: name}` and `{$object: table}` stand for.

    Raises:
        ConfigError: an object cannot be imported; `where` says whose options they are.
    """
    if is_packed(value):
        try:
            return unpacked(value["$object"], search)
        except importing.NotFound as error:
            raise ConfigError(where, error.problem, hint=error.hint) from error.__cause__
        except ValueError as error:
            raise ConfigError(where, str(error)) from error
    if isinstance(value, dict):
        if set(value) == {"$import"}:
            return importing.load(value["$import"], where, search)
        return {key: imported(item, f"{where}.{key}", search) for key, item in value.items()}
    if type(value) is list:
        return [*value] if is_numbers(value) else [imported(x, f"{where}[{i}]", search) for i, x in enumerate(value)]
    return value


class _Packer:
    """Collects the entries of one table."""

    def __init__(self) -> None:
        self.table: list[Any] = []
        self._seen: dict[int, tuple[int, Any]] = {}  # with the object, so that no other gets its id meanwhile

    def reference(self, value: Any, *, inline: bool = True) -> Any:
        """Return what stands for a value in an entry: itself, or its index in a list."""
        if inline and (type(value) in _PLAIN or (type(value) is int and value in _INT64)):
            return value
        if id(value) not in self._seen:
            index = len(self.table)
            self._seen[id(value)] = index, value
            self.table.append(None)
            self.table[index] = self._entry(value)
        return [self._seen[id(value)][0]]

    def _all(self, values: Iterable[Any]) -> list[Any]:
        return [self.reference(value) for value in values]

    def _pairs(self, pairs: Iterable[Any]) -> list[Any]:
        return [self._all(pair) for pair in pairs]

    def _entry(self, value: Any) -> list[Any]:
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
        if isinstance(value, types.MethodType) and id(value.__self__) in self._seen and not importing.reference(value):
            return ["method", self.reference(value.__func__), self.reference(value.__self__)]
        if (callable(value) and isinstance(getattr(value, "__qualname__", None), str)) or _in_torch(value):
            return ["name", self._name(value)]
        if isinstance(value, functools.partial):
            return ["partial", self.reference(value.func), self._all(value.args), self._pairs(value.keywords.items())]
        if isinstance(value, msgspec.Struct):
            fields = self._pairs((name, getattr(value, name)) for name in kind.__struct_fields__)
            return ["called", self._name(kind), [], fields, None, [], []]
        return self._object(value)

    def _array(self, value: Any) -> list[Any]:
        try:
            raw_parts(value)
        except Unencodable as error:
            raise NotPortable(f"a {error.found} cannot be sent", error.hint) from None
        except Exception as error:  # such as of a parameter without a size
            raise NotPortable(f"{_described(value)} cannot be sent: {error}") from None
        if isinstance(value, np.generic):
            return ["scalar", np.asarray(value)]
        if isinstance(value, np.ndarray):
            return ["array", value, value.flags.writeable]
        parameter = isinstance(value, sys.modules["torch"].nn.Parameter)
        entry = ["tensor", value.detach(), str(value.dtype).removeprefix("torch."), value.requires_grad, parameter]
        flags = {name: flag for name, flag in vars(value).items() if flag is None or type(flag) in (bool, int, float)}
        return [*entry, flags] if parameter and flags else entry  # such as `_no_weight_decay`

    def _name(self, value: Any) -> str:
        name = importing.reference(value) or _in_torch(value)
        if name is None:
            hint = "Define it at the top of a module, or of the script, where other processes can import it"
            if getattr(value, "__module__", None) == "__main__" and importing.script() is None:
                hint = "Save what the notebook defines as a module and import that, or run it with the engine `local`"
            raise NotPortable(f"{_described(value)} cannot be imported by a name", hint)
        return name

    def _object(self, value: Any) -> list[Any]:
        """Return the entry of an object by its class and its state, as `copy` takes them."""
        try:
            reduced = _of_hugging_face(value) or value.__reduce_ex__(2)
        except Exception as error:  # of an object that holds a lock, a file, a connection
            raise NotPortable(f"{_described(value)} belongs to this process ({error})") from None
        made = reduced[0] if isinstance(reduced, tuple) else None
        new = made is copyreg.__newobj__  # type: ignore[attr-defined]
        class_, *arguments = reduced[1] if new else (made, *reduced[1])
        if not isinstance(class_, type):
            raise NotPortable(f"{_described(value)} is more than a class and a state")
        state, items, pairs = (*reduced[2:5], None, None, None)[:3]
        rest = [self._all(arguments), [], self.reference(state), self._all(items or ()), self._pairs(pairs or ())]
        return ["object" if new else "called", self._name(class_), *rest]


def _of_hugging_face(value: Any) -> tuple[Any, ...] | None:
    """Return how a `datasets.Dataset` is made again, whose parts in C++ do not tell; None for anything else.

    Raises `TypeError` for an `IterableDataset`.
    """
    if not type(value).__module__.startswith("datasets."):
        return None
    from rolecall.learn.data.hugging import is_hugging, reduced  # which an application without data does not need

    if is_hugging(value, "IterableDataset"):
        raise TypeError("where its samples are read from was opened here")
    return reduced(value) if is_hugging(value, "Dataset") else None


def _in_torch(value: Any) -> str | None:
    """Return the name of a dtype or function of torch's, which do not say where they are from."""
    torch = sys.modules.get("torch")
    is_function = isinstance(value, types.FunctionType | types.BuiltinFunctionType)
    if torch is None or not (is_function or type(value).__module__ == "torch"):
        return None
    name = value.__name__ if is_function else str(value).removeprefix("torch.")
    return f"torch:{name}" if name.isidentifier() and getattr(torch, name, None) is value else None


def _described(value: Any) -> str:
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


class _Unpacker:
    """Makes the objects of one table, each once."""

    def __init__(self, table: list[Any], search: tuple[str, ...]) -> None:
        self._table, self._search = table, search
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
            case "method", (function, owner):
                made[index] = types.MethodType(self.value(function), self.value(owner))
            case "name", (name,):
                made[index] = self._import(name)
            case "partial", (function, arguments, keywords):
                made[index] = functools.partial(self.value(function), *self._all(arguments), **self._pairs(keywords))
            case (("object" | "called"), (name, arguments, keywords, state, items, pairs)):
                class_ = self._import(name)
                if not isinstance(class_, type):
                    raise TypeError(f"{name} is no class")
                make = functools.partial(class_.__new__, class_) if kind == "object" else _constructor(class_)
                made[index] = make(*self._all(arguments), **self._pairs(keywords))
                self._fill(made[index], self.value(state), items, pairs)
            case _:
                raise ValueError(f"an entry of kind {kind!r} with {len(parts)} parts")

    def _import(self, name: str) -> Any:
        return importing.HARMLESS.get(name) or importing.find(name, self._search)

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
    def _tensor(array: Any, dtype: str, requires_grad: bool, is_parameter: bool) -> Any:
        import torch

        kind = getattr(torch, dtype, None)  # never imported by its name: no import policy has seen it
        if not isinstance(kind, torch.dtype):
            raise TypeError(f"{dtype!r} is no dtype of torch")
        tensor = torch.as_tensor(np.array(array) if isinstance(array, np.ndarray) else array.clone()).to(kind)
        if is_parameter:
            return torch.nn.Parameter(tensor, requires_grad=requires_grad)
        return tensor.requires_grad_(requires_grad)


# -------------------------------------------------------------------------------------------------------- applications

_ELSEWHERE = "Put it into a module of its own and name it in the application, or run with the engine `local`"
_MADE_THERE = (
    "Have the nodes make it: write `factory=` with a function of a module, or give a builder that function, as in "
    "`data=read`; or run with the engine `local`"
)


class Packed(msgspec.Struct):
    """An object as a table, and the nodes that need it."""

    table: list[Any]
    nodes: set[str] = msgspec.field(default_factory=set)


def portable(app: App) -> dict[str, Any]:
    """Return an expanded application as plain data, and arrays.

    Objects in it become `{$object: table}`, see `packed`. An object that stands in several places has one table.
    Topologies are drawn, once for all nodes.

    Raises:
        ConfigError: it holds something that lives in this process only; the message names its key.
    """
    tables: dict[int, dict[str, Any]] = {}

    def mark(value: Any) -> dict[str, Any]:
        if id(value) not in tables:
            try:
                tables[id(value)] = {"$object": packed(value)}
            except NotPortable as error:
                tables[id(value)] = {"$live": [str(error), error.hint]}
        return tables[id(value)]

    tree: dict[str, Any] = written(app, mark)
    for key, targets in app.relationships.items():
        for name, target in targets.items():
            if isinstance(target, Topology) and "(" in target.topology:  # it may be random, or in a file
                tree["relationships"][key][name]["topology"] = edges_of(graph_of(app, target))
    for path, item in leaves(tree, ()):
        if isinstance(item, dict) and "$live" in item:
            problem, hint = item["$live"]
            raise app.source.error(path, f"other processes cannot get it: {problem}", hint or _MADE_THERE)
    named = {name.partition(":")[0].partition(".")[0]: (path, name) for path, name in importing.references(tree)}
    for top, (path, name) in named.items():
        if ":" in name and top in sys.modules and not any(finder.find_spec(top, None) for finder in sys.meta_path):
            problem = f"the module {top} of {name} was made in this process, and others do not find it"
            raise app.source.error(path, problem, _ELSEWHERE)
    return tree


def apart(tree: dict[str, Any]) -> tuple[dict[str, Any], dict[int, Packed]]:
    """Return what `portable` made with numbers in the place of tables of objects, and these by their numbers.

    A long list of numbers goes by a table too, so that no node gets those of others.
    """
    objects: dict[int, Packed] = {}
    numbers: dict[int, int] = {}

    def numbered(value: Any, node: str) -> Any:
        if is_packed(value) or (is_numbers(value) and len(value) > 1_000):
            table = value["$object"] if isinstance(value, dict) else [["list", value]]
            number = numbers.setdefault(id(value), len(numbers))
            objects.setdefault(number, Packed(table)).nodes.add(node)
            return {"$object": number}
        return _rebuilt(value, lambda item: numbered(item, node))

    roles = {node: numbered(specs, node) for node, specs in tree.get("roles", {}).items()}
    start = tree.get("start") or []
    calls = start if isinstance(start, list) else [start]
    calls = [numbered(call, call["call"].partition("/")[0]) if isinstance(call, dict) else call for call in calls]
    return {**tree, "roles": roles, "start": calls}, objects


def together(tree: dict[str, Any], tables: Mapping[int, list[Any]]) -> dict[str, Any]:
    """Return an application with those tables of objects in their places that there are; the opposite of `apart`."""

    def whole(value: Any) -> Any:
        if is_packed(value):
            number = value["$object"]
            return {"$object": tables.get(number, [])} if isinstance(number, int) else value
        return _rebuilt(value, whole)

    return {key: whole(part) for key, part in tree.items()}


def _rebuilt(value: Any, part: Callable[[Any], Any]) -> Any:
    if isinstance(value, dict):
        return {key: part(item) for key, item in value.items()}
    return [part(item) for item in value] if isinstance(value, list) and not is_numbers(value) else value


@encodable.register
def portable_role(spec: RoleSpec) -> RoleSpec:
    """Return a role as `portable` makes data of it; raises as that does."""
    alone = App(name="assign", nodes={"node": NodeSpec()}, roles={"node": {"role": spec}})
    return app_of(portable(with_source(alone, SourceMap("assign"))), SourceMap("assign")).roles["node"]["role"]


def received(tree: dict[str, Any]) -> App:
    """Return the application that `portable` made data of; raise `ConfigError` for data that is none."""
    app = app_of(tree, SourceMap(f"app {tree.get('name')!r}"))
    if not app.is_expanded:
        raise ConfigError(app.source.name, "it is not expanded", hint="Send what `rc.expand` returns")
    return app
