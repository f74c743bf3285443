"""Applications and their objects as plain data and arrays, which other processes can decode.

Objects become tables, see `rolecall.wire.serialization.objects`. Classes and functions are stored by the names they are
imported by, which a node's import policy checks beforehand.
"""

from __future__ import annotations

import functools
import re
import sys
import types
from collections.abc import Callable, Mapping
from typing import Any, Final, Union, get_origin

import msgspec
import numpy as np

from rolecall.app import importing
from rolecall.app.conversion import app_of, is_numbers, is_packed, leaves
from rolecall.app.expansion import unfold_population
from rolecall.app.files import written
from rolecall.app.population import fold_population
from rolecall.app.spec import App, Limits, NodeSpec, RoleSpec, SourceMap, Topology, with_source
from rolecall.app.structure import graph_of
from rolecall.app.topologies import edges_of
from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.wire.serialization.codec import encodable
from rolecall.wire.serialization.limits import DEFAULT_LIMITS
from rolecall.wire.serialization.objects import (
    NotPortable,
    ObjectPacker,
    ObjectUnpacker,
    describe_object,
    is_permuted,
    name_in_torch,
)

FOLDED: Final = "folded"
_ARRAYS: Final = ("array", "scalar", "tensor", "attributes")
_GRAD: Final = re.compile(r"^grad_sample|_grad$")


def packed(value: Any, most_arrays: int = DEFAULT_LIMITS.tensors) -> list[Any]:
    """Return the table of an object; it shares memory with the arrays in it.

    Raises:
        NotPortable: something in it can neither be imported nor sent.
    """
    packer = _Packer()
    try:
        packer.reference(value, inline=False)
    except RecursionError:
        raise NotPortable(f"{describe_object(value)} is nested too deeply") from None
    except NotPortable as error:
        raise NotPortable(f"{error}{packer.locate_failure()}", error.hint) from None
    arrays = sum(entry[0] in _ARRAYS for entry in packer.table)
    if arrays > most_arrays:
        problem = f"{describe_object(value)} holds {arrays:,} arrays, and {most_arrays:,} can be sent at once"
        raise NotPortable(problem, "Stack them into one array, or raise the application's `limits.message_arrays`")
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
        return ObjectUnpacker(table, lambda name: importing.find(name, search)).value([0])
    except importing.NotFound:
        raise
    except Exception as error:
        raise ValueError(f"it cannot be rebuilt on this node: {type(error).__name__}: {error}") from error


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


class _Packer(ObjectPacker):
    """Names classes and functions as other processes import them."""

    def entry_of(self, value: Any) -> list[Any]:
        if value is ... or value is types.NoneType:
            return ["name", "builtins:Ellipsis" if value is ... else "types:NoneType"]
        if get_origin(value) is not None and hasattr(value, "__args__"):  # as layers of PyTorch Geometric keep them
            parts = (Union, value.__args__) if isinstance(value, types.UnionType) else value.__reduce__()[1]
            return ["annotation", *self._all(parts)]
        entry = super().entry_of(value)
        if entry[0] == "array" and type(value) not in (np.ndarray, np.memmap):
            warn_once(f"A {type(value).__name__} reaches other processes as a plain numpy array, without its methods.")
        return self._add_attributes(value, entry) if entry[0] == "tensor" else entry

    def _add_attributes(self, tensor: Any, entry: list[Any]) -> list[Any]:
        """Return the entry of a tensor with its subclass and all its attributes, as far as they can be sent."""
        flags = entry[5] if len(entry) > 5 else {}
        # Like `grad`, what a backward pass has left stays here, such as the `grad_sample` of Opacus.
        extras = {name: item for name, item in vars(tensor).items() if name not in flags and not _GRAD.search(name)}
        if type(tensor).__module__.partition(".")[0] != "torch":
            extras = {"__class__": type(tensor)} | extras
        if entry[4] and is_permuted(tensor.shape, tensor.stride()):  # a parameter, such as one in `channels_last`
            extras["__strides__"] = tensor.stride()
        pairs = []
        for name, item in extras.items():
            size = len(self.table)
            try:
                pairs += self._pairs([(name, item)])
            except NotPortable as error:
                del self.table[size:]
                self.seen = {key: found for key, found in self.seen.items() if found[0] < size}
                warn_once(f"A tensor reaches other processes without its attribute {name}: {error}.")
        return ["attributes", entry, pairs] if pairs else entry

    def locate_failure(self) -> str:
        """Return which attribute of which of the user's objects was being packed, or nothing."""
        unfinished = [value for index, value in self.seen.values() if self.table[index] is None]
        for owner in reversed(unfinished):
            if importing.own_file(str(type(owner).__module__)) is not None:
                for name, item in getattr(owner, "__dict__", {}).items():
                    if item is not owner and any(item is each for each in unfinished):
                        return f", in {type(owner).__name__}.{name}"
        return ""

    def name_of(self, value: Any) -> str:
        name = importing.reference(value) or name_in_torch(value)
        if name is None:
            hint = "Define it at the top of a module, or of the script, where other processes can import it"
            if isinstance(value, types.MethodType | functools.partial):
                hint = "Give a top-level function, an object with `__call__`, or a `functools.partial` without a name"
            elif getattr(value, "__module__", None) == "__main__" and importing.script() is None:
                what = "this script" if hasattr(sys.modules["__main__"], "__file__") else "the notebook or session"
                hint = f"Save what {what} defines as a module and import that, or run it with the engine `local`"
            elif "site-packages" in str(sys.modules.get(getattr(value, "__module__", ""))):
                hint = "A library made it. Give the builder a top-level function that creates the model or the data"
            raise NotPortable(f"{describe_object(value)} cannot be imported by name", hint)
        return name

    def reduce(self, value: Any) -> Any:
        return _of_hugging_face(value) or super().reduce(value)


def _of_hugging_face(value: Any) -> tuple[Any, ...] | None:
    """Return how a `datasets.Dataset` is made again, whose parts in C++ do not tell; None for anything else.

    Raises `TypeError` for an `IterableDataset`.
    """
    if not type(value).__module__.startswith("datasets."):
        return None
    from rolecall.learn.data.hugging import is_hugging, reduced  # which an application without data does not need

    if is_hugging(value, "IterableDataset"):
        raise TypeError("it reads its samples from a source that was opened in this process")
    return reduced(value) if is_hugging(value, "Dataset") else None


# -------------------------------------------------------------------------------------------------------- applications

_ELSEWHERE = "Move it to a separate module and name it in the application, or run with the engine `local`"
_MADE_THERE = (
    "Create it on the nodes: write `factory=` with a function of a module, or give a builder that function, as in "
    "`data=read`; or run with the engine `local`"
)


class Packed(msgspec.Struct):
    """An object as a table, and the nodes that need it."""

    table: list[Any]
    nodes: set[str] = msgspec.field(default_factory=set)


def portable(app: App, *, folds: bool = False) -> dict[str, Any]:
    """Return an expanded application as plain data, and arrays.

    Objects in it become `{$object: table}`, see `packed`. An object that stands in several places has one table.
    Topologies are drawn, once for all nodes. With `folds`, a large population keeps its ranges and patterns if it can,
    and the result then has the key `FOLDED`.

    Raises:
        ConfigError: it holds something that lives in this process only; the message names its key.
    """
    tables: dict[int, dict[str, Any]] = {}

    def mark(value: Any) -> dict[str, Any]:
        if id(value) not in tables:
            try:
                tables[id(value)] = {"$object": packed(value, app.limits.message_arrays or DEFAULT_LIMITS.tensors)}
            except NotPortable as error:
                tables[id(value)] = {"$live": [str(error), error.hint]}
        return tables[id(value)]

    folded = fold_population(app) if folds else app
    tree: dict[str, Any] = written(folded, mark) | ({} if folded is app else {FOLDED: True})
    for key, targets in app.relationships.items():
        for name, target in targets.items():
            if isinstance(target, Topology) and "(" in target.topology:  # it may be random, or in a file
                tree["relationships"][key][name]["topology"] = edges_of(graph_of(app, target))
    for path, item in leaves(tree, ()):
        if isinstance(item, dict) and "$live" in item:
            problem, hint = item["$live"]
            raise app.source.error(path, f"it cannot be sent to other processes: {problem}", hint or _MADE_THERE)
    named = {name.partition(":")[0].partition(".")[0]: (path, name) for path, name in importing.references(tree)}
    for top, (path, name) in named.items():
        if ":" in name and top in sys.modules and not any(finder.find_spec(top, None) for finder in sys.meta_path):
            problem = f"the module {top} of {name} was created in this process, and others cannot import it"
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
    # Only launchers read `containers`, and nodes of earlier releases would reject its newer keys.
    tree = {key: part for key, part in tree.items() if key != "containers"}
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


def portable_spec(spec: RoleSpec, limits: Limits) -> dict[str, Any]:
    """Return a role as the plain data that `portable` makes of it; raises as that does."""
    alone = App(name="role", roles={"node": {"role": spec}}, limits=limits, is_expanded=True)
    found: dict[str, Any] = portable(alone)["roles"]["node"]["role"]
    return found


@encodable.register
def portable_role(spec: RoleSpec) -> RoleSpec:
    """Return a role as `portable` makes data of it; raises as that does."""
    alone = App(name="assign", nodes={"node": NodeSpec()}, roles={"node": {"role": spec}})
    return app_of(portable(with_source(alone, SourceMap("assign"))), SourceMap("assign")).roles["node"]["role"]


def received(tree: dict[str, Any]) -> App:
    """Return the application that `portable` made data of; raise `ConfigError` for data that is none."""
    app = app_of({key: part for key, part in tree.items() if key != FOLDED}, SourceMap(f"app {tree.get('name')!r}"))
    if not app.is_expanded:
        raise ConfigError(app.source.name, "it is not expanded", hint="Send what `rc.expand` returns")
    return unfold_population(app) if FOLDED in tree else app
