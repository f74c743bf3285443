"""The snapshot of a role: one content and one encoding for saving, checkpointing, restarting and moving.

A restored role builds its elements from its configuration again. Modules, optimizers, generators and objects with
`restore()` then load their contents in place. All other values form one object table, which refers to those objects by
path. So shared references survive, and an optimizer stays bound to the parameters of its module.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, Generic, Literal, TypeVar

import msgspec
import numpy as np

from rolecall.core.annotations import function_hints, type_name
from rolecall.core.caching import cache_in_class
from rolecall.core.declarations import declarations
from rolecall.core.errors import ConfigError, DataError, DeclarationError, NotEncodable, RolecallError, summary_of
from rolecall.core.ids import RoleId
from rolecall.core.randomness import is_packaged
from rolecall.core.role import Role
from rolecall.core.tensor_buffers import Array
from rolecall.runtime.hosting.anchors import AnchoredUnpacker, find_anchors
from rolecall.runtime.hosting.baselines import (
    ITERATOR_HINT,
    UNCHANGED,
    Baseline,
    compute_plain_digest,
    has_hidden_position,
    index_objects,
    name_objects,
    read_part,
)
from rolecall.runtime.hosting.contents import (
    SCALARS,
    annotated_type,
    bind_optimizer,
    find_parts,
    get_optimizer,
    is_dataset,
    is_module,
    is_optimizer,
    is_plain_object,
    is_private,
    kind_of,
    list_optimized,
    load_content,
)
from rolecall.runtime.hosting.settings import BUILT, apply_settings, mark_rebuilt, read_settings
from rolecall.runtime.hosting.snapshot_packing import LOCAL, PART, SnapshotPacker, find_trusted, is_trusted
from rolecall.runtime.hosting.weights import BuiltWeights, hash_if_changed
from rolecall.wire import Segment, decode, encode
from rolecall.wire.serialization.devices import restoring_devices
from rolecall.wire.serialization.extensions import is_torch, keeping_torch
from rolecall.wire.serialization.inspection import load_value, save_value
from rolecall.wire.serialization.limits import ANY_SIZE
from rolecall.wire.serialization.objects import NotPortable

S = TypeVar("S")
E = TypeVar("E")

_BLOCK_BYTES: Final = 1 << 20
"""Smaller arrays are joined, because a message has a limited number of segments."""
_ALIGNMENT: Final = 16
_HINT: Final = "Give the element `snapshot()` and `restore()`"
_BOUND: Final = "#optimizers"
"""Among the values of elements: the optimizers, by the paths of the parts that refer to them."""
_DATA_HINT: Final = "Prepare it in `setup()`, and keep what changes later in another element"


class ElementContents(msgspec.Struct, frozen=True, kw_only=True):
    """The encoded contents of a role's elements.

    Attributes:
        blocks, spans: the segments of a `_Body`; each span is the number of a block, a start and a length.
        elements: the elements that have contents here, or that these refer to.
        names: the classes and functions in them that a node's import policy must allow.
        omitted: why some elements could not be captured, by name.
        local: objects that cannot be encoded; only a move within one process has any.
        prepared: the elements that only `setup()` has changed; they are left out, except in a move.
        needs_setup: whether the contents fit only elements that `setup()` has changed.
        plain: in a move, the checksums of elements that have no content, to tell whether they are reset.
    """

    blocks: list[Array]
    spans: list[tuple[int, int, int]]
    elements: list[str]
    names: list[str] = []
    omitted: dict[str, str] = {}
    local: list[Any] = []
    prepared: list[str] = []
    needs_setup: bool = False
    plain: dict[str, bytes] = {}


class RoleSnapshot(msgspec.Struct, Generic[S, E], frozen=True, kw_only=True):
    """A copy of a role at one moment.

    Attributes:
        state: the declared `rc.State`, or None if the class declares none.
        extra: what the role's `snapshot()` returned.
        draws: how often the role has used each of its sequences of random numbers.
        elements: the contents of its elements, or None if they are as they were built.
        attributes: those of `Role._kept_in_snapshots` that have been assigned.
    """

    state: S
    extra: E
    draws: dict[str, int] = {}
    elements: ElementContents | None = None
    attributes: dict[str, Any] = {}


class _PartContent(msgspec.Struct, frozen=True):
    """The content of an object of class `of`: an object table, or if `is_typed` segments of its annotated type."""

    element: str
    of: str
    table: list[Any]
    is_typed: bool = False


class _Body(msgspec.Struct, frozen=True):
    """The contents of parts by path, and the table of a dictionary of the elements that are replaced.

    `anchors` are the paths of the objects in that table, by index, that have been there since `setup()`. `settings` is
    the table of the elements' `Baseline.settings`, which are compared with the present ones unless `has_moved`.
    """

    parts: dict[str, _PartContent]
    values: list[Any]
    anchors: dict[int, str] = {}
    settings: list[Any] = []
    has_moved: bool = False


def save_snapshot(path: str | os.PathLike[str], snapshot: RoleSnapshot[Any, Any]) -> None:
    """Write a snapshot to a safetensors file atomically; blocks, so call it in a worker thread.

    Raises:
        NotEncodable: something in it cannot be encoded.
        DataError: the file cannot be written.
    """
    save_value(path, snapshot)


def load_snapshot(path: str | os.PathLike[str], role_class: type[Role]) -> RoleSnapshot[Any, Any]:
    """Return the snapshot of a role of this class that `save_snapshot` wrote; blocks as that does.

    What `snapshot()` returned comes back as its annotation says; without one, structs come back as dicts.

    Raises:
        DataError: the file is missing or damaged.
        WrongType: it was taken from a role with another state.
    """
    with restoring_devices():
        loaded: RoleSnapshot[Any, Any] = load_value(path, snapshot_type(role_class))
    return loaded


def snapshot_type(role_class: type[Role]) -> Any:
    """Return what the snapshots of a role class are, with the types of its state and of what `snapshot()` returns."""
    state = declarations(role_class).state
    return RoleSnapshot[None if state is None else state.type, _extra_type(role_class)]  # type: ignore[misc]


@cache_in_class  # with a failure policy, each round asks once for every open role
def _extra_type(role_class: type[Role]) -> Any:
    try:
        return function_hints(role_class.snapshot, role_class).get("return", Any)
    except NameError as error:
        place = f"{type_name(role_class)}.snapshot"
        raise DeclarationError(place, f"its annotation cannot be resolved: {error}") from error


class RoleElements:
    """The loaded elements of one role, by name; those that are `shared` on the node are never captured."""

    def __init__(
        self,
        role: RoleId,
        role_class: type[Role],
        values: Mapping[str, Any],
        baselines: Mapping[str, Baseline],
        shared: Collection[str],
    ) -> None:
        self.role = role
        self.role_class = role_class
        self.values = values
        self.baselines = baselines
        self.own = [name for name in values if name not in shared]
        self.conflicts: list[str] = []
        """The new settings that `restore` has found for values that the role had changed."""

    def capture_changes(self) -> ElementContents | None:
        """Return a copy of what has changed since the elements were built; what cannot be encoded is `omitted`."""
        return _Capture(self, "changes").run(self.own)

    def capture_all(self, is_local: bool) -> ElementContents | None:
        """Return all contents for a move, sharing memory with them; raise `ConfigError` if one cannot be encoded."""
        return _Capture(self, "local move" if is_local else "move").run(self.own)

    def capture_copy(self, names: Sequence[str]) -> ElementContents | None:
        """Return a copy of all contents of some elements, for this process."""
        return _Capture(self, "copy").run(names)

    def list_changed(self) -> list[str]:
        """Return the elements that differ from their baselines, including those that cannot be captured."""
        return [name for name in self.own if _Capture(self, "changes").has_changed(name)]

    def compute_digests(self, names: Collection[str] | None = None) -> dict[str, bytes]:
        """Return a checksum of the content of some elements, by default of all."""
        paths, digests = name_objects(self.all_parts), {}
        for name in self.own if names is None else names:
            parts = {path: part for path, part in self.parts[name].items() if kind_of(part) in ("methods", "state")}
            contents = [read_part(path, part, paths) for path, part in parts.items()]
            digests[name] = SnapshotPacker([self.values[name], contents], paths).compute_digest()
        return digests

    async def hash_changed_weights(self) -> list[str]:
        """Return a hash for each element whose weights have changed since it was built.

        The others are left out, because it depends on the engine which roles build their elements at all.
        """
        hashes = []
        for name in self.own:
            value, built = self.values[name], self.baselines[name].weights if name in self.baselines else BuiltWeights()
            if not is_private(name, value) and (found := await hash_if_changed(value, built)):
                hashes.append(f"{name}:{found}")
        return hashes

    def require_same_data(self, contents: ElementContents) -> None:
        """Raise `DataError` if the data sets among the elements are not those of a role that moves here."""
        parts = self.all_parts
        for path, saved in self._decode(contents).parts.items():
            if kind_of(parts.get(path)) == "fingerprint":
                content = AnchoredUnpacker(saved.table, partial(find_trusted, role_class=self.role_class), {})
                load_content(parts[path], content.value([0]), f"{self.role}.{path}")

    def list_anchors(self) -> dict[str, Any]:
        """Return the objects in the elements that have been there since `setup()`, by path."""
        return {path: each for baseline in self.baselines.values() for path, each in baseline.list_anchors().items()}

    def capture_one(self, name: str) -> ElementContents | None:
        """Return the content of one element for its file; raise `ConfigError` if it cannot be encoded."""
        return _Capture(self, "file").run([name])

    def copy_from(self, other: RoleElements, names: Sequence[str]) -> dict[str, Any]:
        """Load the contents of another role's elements into these, and return the values that replace elements."""
        contents = _Capture(other, "copy").run(names)
        return {} if contents is None else self.restore(contents, {})

    def require_portable(self) -> None:
        """Raise `ConfigError` for a plain value that cannot leave this process; the role may be working meanwhile."""
        with suppress(RuntimeError):  # the role is changing it; the capture itself will tell
            _Capture(self, "move").select_values(self.own)

    @cached_property
    def parts(self) -> dict[str, dict[str, Any]]:
        """For each element, the objects that a restored role builds by itself, by path."""
        found: dict[str, dict[str, Any]] = {}
        seen = set[int]()
        for name, value in self.values.items():
            if type(value) in SCALARS or id(value) in seen:
                found[name] = {}
            elif kind_of(value) in (None, "fingerprint"):
                found[name] = {name: value}
            elif name in self.baselines:
                found[name] = self.baselines[name].list_parts(value)
            else:
                found[name] = {} if name in self.own else {name: value}
            seen.update(map(id, found[name].values()))
        return found

    @property
    def all_parts(self) -> dict[str, Any]:
        """The parts of all elements, by path."""
        return {path: part for own in self.parts.values() for path, part in own.items()}

    @restoring_devices()
    def restore(self, contents: ElementContents, admitted: Mapping[str, Any]) -> dict[str, Any]:
        """Load contents into newly built elements, and return the values that replace elements, by name.

        Raises:
            DataError: the contents are damaged, or do not fit the elements.
        """
        body = self._decode(contents)
        parts, objects = self.all_parts, dict[str, Any]()

        def find(name: str) -> Any:
            if name.startswith(LOCAL):
                return contents.local[int(name.removeprefix(LOCAL))]
            if not name.startswith(PART):
                return admitted[name] if name in admitted else find_trusted(name, self.role_class)
            if (path := name.removeprefix(PART)) not in objects:
                raise ValueError(f"it refers to the element {path}, which must be declared and loaded before it")
            return objects[path]

        def unpack(table: list[Any], where: str, anchors: Mapping[int, Any]) -> Any:
            try:
                return AnchoredUnpacker(table, find, anchors).value([0])
            except Exception as error:  # also of the classes in it
                raise DataError(where, f"the snapshot cannot be restored: {summary_of(error)}") from error

        settings = unpack(body.settings, f"{self.role}: settings", {}) if body.settings else {}
        old = {} if body.has_moved else {path: each for own in settings.values() for path, each in own.items()}
        saved = {path: content for path, content in body.parts.items() if content.element in self.own}
        for path, content in saved.items():
            _require_class(parts.get(path, self.values.get(path)), content.of, f"{self.role}.{path}")
        new = {name: read_settings(self.values[name]) for name in old if name in self.own and name not in saved}
        built = {path: each for baseline in self.baselines.values() for path, each in baseline.settings.items()}
        for path in old.keys() & saved.keys():
            with suppress(Exception):  # of a `snapshot()` that works only once the element has been used
                new[path] = read_settings(read_part(path, parts[path], {}))

        def with_settings(path: str, content: Any) -> Any:
            if path not in new:
                return content
            before = old[path]
            if path + BUILT in built:
                before = mark_rebuilt(before, new[path], old.get(path + BUILT, before), built[path + BUILT])
            return apply_settings(content, before, new[path], path, self.conflicts)

        for path in sorted(saved, key=lambda path: is_optimizer(parts[path])):  # which need their modules' dtypes
            part, table, where = parts[path], saved[path].table, f"{self.role}.{path}"
            if saved[path].is_typed:
                segments = [array.data for array in table]
                content = copy.deepcopy(decode(segments, annotated_type(part), limits=ANY_SIZE))
            else:
                content = unpack(table, where, {})
            _load_part(part, with_settings(path, content), where)
        objects.update(index_objects(parts))
        present = self.list_anchors()
        anchors = {index: present[path] for index, path in body.anchors.items() if path in present}
        values = unpack(body.values, f"{self.role}: {', '.join(contents.elements)}", anchors)
        for path, optimizer in values.get(_BOUND, {}).items():
            bind_optimizer(parts.get(path), optimizer)
        for name in settings.keys() & self.baselines.keys() if body.has_moved else ():
            self.baselines[name].settings = settings[name]
        return {name: with_settings(name, value) for name, value in values.items() if name in self.own}

    def restore_one(self, name: str, contents: ElementContents) -> Any:
        """Return an element with what `capture_one` has returned for it, or for an element of another name."""
        saved = next(iter(contents.elements), name)
        values = {other: value for other, value in self.values.items() if other not in (name, saved)}
        baselines = {**self.baselines, saved: Baseline(saved, self.values[name])}
        renamed = RoleElements(self.role, self.role_class, {saved: self.values[name], **values}, baselines, ())
        return renamed.restore(contents, {}).get(saved, self.values[name])

    def _decode(self, contents: ElementContents) -> _Body:
        try:
            segments = [contents.blocks[block].data[start : start + size] for block, start, size in contents.spans]
            return decode(segments, _Body, limits=ANY_SIZE, where="its content")
        except (IndexError, RolecallError) as error:
            raise DataError(self.role, f"its snapshot is damaged: {error}") from error


def _require_class(value: Any, of: str, where: str) -> None:
    found, later = type(value).__qualname__, getattr(type(value), "cls_to_become", None)  # of torch's lazy layers
    if of not in (found, later and later.__qualname__):
        hint = "Configure the same class as before"
        raise DataError(where, f"the snapshot has a {of} there, but the configuration builds a {found}", hint)


def _load_part(part: Any, content: Any, where: str) -> None:
    """Load what `read_part` has returned."""
    if not is_optimizer(part):
        load_content(part, content, where)
        return
    state, own = content
    load_content(part, state, where)
    tensors = list_optimized(part)
    for number, saved in own.items():
        tensor = tensors[number]
        if tensor.shape != saved.shape:
            raise DataError(where, f"its tensor {number} has the shape {list(tensor.shape)}, not {list(saved.shape)}")
        tensor.detach().copy_(saved.detach())
        tensor.grad = None if saved.grad is None else saved.grad.to(tensor)


class _Capture:
    """One capture of a role's elements."""

    def __init__(
        self, elements: RoleElements, purpose: Literal["changes", "move", "local move", "copy", "file"]
    ) -> None:
        self._is_local = purpose in ("local move", "copy")
        self._is_move = purpose in ("move", "local move")
        self._elements = elements
        self._purpose = purpose
        self._paths = name_objects(elements.all_parts)
        self._local: list[Any] = []
        self._names: set[str] = set()
        self._omitted: dict[str, str] = {}

    def run(self, names: Sequence[str]) -> ElementContents | None:
        """Return the contents of some elements, or None if there is nothing to restore."""
        values = self.select_values(names)
        parts: dict[str, _PartContent] = {}
        for name in names:
            try:
                parts.update(self._capture_parts(name))
            except NotPortable as problem:
                self._refuse(name, problem)
            except Exception as error:  # of the element's `snapshot()`
                if self._purpose != "changes":
                    raise
                self._refuse(name, NotPortable(summary_of(error), "Let its `snapshot()` work at any time"))
        values = {name: value for name, value in values.items() if name not in self._omitted}
        parts = {path: content for path, content in parts.items() if content.element not in self._omitted}
        elements, baselines = self._elements, self._elements.baselines
        held = list(dict.fromkeys([*values, *(content.element for content in parts.values())]))
        prepared = [name for name in names if name in baselines and baselines[name].is_prepared]
        if self._is_move:
            prepared = [name for name in prepared if not _Capture(elements, "changes").has_changed(name)]
        else:
            prepared = [n for n in prepared if self._purpose == "changes" and n not in (*held, *self._omitted)]
        plain = [name for name in names if self._is_move and is_plain_object(name, elements.values[name])]
        if not held and not self._omitted and not prepared and not plain:
            return None
        bound = {} if self._purpose == "file" else self._find_bound(values)
        packer = SnapshotPacker(values | {_BOUND: bound} if bound else values, self._paths, self._local)
        self._names.update(packer.named)
        used = {path.rpartition("#")[0] for path in packer.used_parts} | packer.used_parts
        referred = [name for name, own in self._elements.parts.items() if used.intersection(own)]
        settings = {name: baselines[name].settings for name in held if name in baselines}
        anchors = {} if self._purpose == "file" else elements.list_anchors()
        body = _Body(
            parts,
            packer.table,
            anchors={packer.seen[id(each)][0]: path for path, each in anchors.items() if id(each) in packer.seen},
            settings=[] if self._purpose in ("copy", "file") else SnapshotPacker(settings, {}).table,
            has_moved=self._is_move,
        )
        is_used_later = self._purpose == "local move" and bool(anchors or parts)  # after `teardown()` has run here
        segments = encode(body, where=f"{elements.role}: elements")
        copies = self._purpose in ("changes", "copy") or (is_used_later and _has_teardown(elements.role_class))
        blocks, spans = _join_segments(segments, copies=copies)
        return ElementContents(
            blocks=blocks,
            spans=spans,
            elements=list(dict.fromkeys([*held, *referred, *plain])),
            names=[] if self._is_local else sorted(self._names),
            omitted=self._omitted,
            local=self._local if self._is_local else [],
            prepared=prepared,
            needs_setup=self._is_move and any(baselines[name].needs_setup for name in names if name in baselines),
            plain={name: compute_plain_digest(elements.values[name]) for name in plain},
        )

    def _find_bound(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return, for parts such as schedulers, the optimizer of each that is among the values instead of a part."""
        parts = self._elements.all_parts.items()
        found = {path: each for path, part in parts if is_optimizer(each := get_optimizer(part))}
        if not (found := {path: each for path, each in found.items() if id(each) not in self._paths}):
            return {}
        stored = {id(each) for name, value in values.items() for each in find_parts(name, value).values()}
        return {path: each for path, each in found.items() if id(each) in stored}

    def has_changed(self, name: str) -> bool:
        """Return whether an element differs from its baseline."""
        value, parts = self._elements.values[name], self._elements.parts[name]
        if name not in parts:
            packer = None if type(value) in SCALARS else SnapshotPacker(value, self._paths)
            if not self._is_unchanged(name, packer):
                return True
        try:
            return bool(self._capture_parts(name))
        except Exception:  # it has changed, and cannot be captured
            return True

    def select_values(self, names: Sequence[str]) -> dict[str, Any]:
        """Return the elements that are stored as values instead of being loaded in place."""
        elements = self._elements
        values = {name: elements.values[name] for name in names if name not in elements.parts[name]}
        packers = {n: SnapshotPacker(value, self._paths) for n, value in values.items() if type(value) not in SCALARS}
        if self._purpose == "changes":
            changed = {name for name in values if not self._is_unchanged(name, packers.get(name))}
            _add_entangled(changed, values, packers)
            values = {name: value for name, value in values.items() if name in changed}
        for name, value in values.items():
            if self._purpose == "changes" and is_private(name, value):
                self._refuse(name, NotPortable("it is raw data, which stays on its node", _DATA_HINT))
            elif name in packers and (problem := self._find_problem(packers[name])) is not None:
                self._refuse(name, problem)
        return values

    def _is_unchanged(self, name: str, packer: SnapshotPacker | None) -> bool:
        value, baseline = self._elements.values[name], self._elements.baselines.get(name)
        return value is None if baseline is None else baseline.is_unchanged(value, packer)

    def _capture_parts(self, name: str) -> dict[str, _PartContent]:
        found = {}
        for path, part in self._elements.parts[name].items():
            kind = kind_of(part)
            if kind is None and self._purpose == "changes":
                baseline = self._elements.baselines.get(name) or Baseline(name, None)
                if has_hidden_position(part):
                    raise NotPortable("snapshots do not hold the position of an iterator", ITERATOR_HINT)
                if baseline.has_plain_changes(part):
                    raise NotPortable(f"it has changed, and snapshots do not hold a {type(part).__qualname__}")
            if kind is None or (kind == "fingerprint" and not self._is_move):
                continue
            if self._purpose == "changes":
                content = self._elements.baselines[name].read_changes(path, part, self._paths)
            else:
                content = read_part(path, part, self._paths)
            if content is not UNCHANGED and is_module(part) and self._purpose != "copy":
                built = self._elements.baselines.get(name)
                if self._purpose == "file" or (built is not None and built.is_on_same_devices(path, part)):
                    del content["devices"]  # the restored role decides that, as this one has
            if content is not UNCHANGED:
                found[path] = self._pack_part(name, part, content)
        return found

    def _pack_part(self, name: str, part: Any, content: Any) -> _PartContent:
        packer, of = SnapshotPacker(content, {}, self._local), type(part).__qualname__
        problem = self._find_problem(packer)
        needs_imports = self._purpose == "move" and packer.named
        if (problem or needs_imports) and kind_of(part) == "methods" and (hint := annotated_type(part)) is not Any:
            with suppress(NotEncodable), keeping_torch():  # the annotation supplies the classes
                return _PartContent(name, of, [np.frombuffer(raw, np.uint8) for raw in encode(content, hint)], True)
        if problem is not None:
            raise problem
        self._names.update(packer.named)
        return _PartContent(name, of, packer.table)

    def _find_problem(self, packer: SnapshotPacker) -> NotPortable | None:
        if self._is_local:
            return None
        if self._purpose == "changes" and any(self._is_raw_data(value) for _, value in packer.seen.values()):
            return NotPortable("it holds raw data, which stays on its node", "Keep indices instead of samples in it")
        if packer.problems:
            return packer.problems[0]
        for name, value in packer.named.items() if self._purpose != "move" else ():  # there the other node decides
            if not is_trusted(value, self._elements.role_class):
                return NotPortable(f"{name} is neither your own code nor a known data type")
        return None

    @cached_property
    def _private_memory(self) -> set[int]:
        """What `_identify_memory` returns for the arrays in the role's data."""
        arrays = []
        for name, value in self._elements.values.items():
            if is_private(name, value) or is_dataset(value):
                members = getattr(value, "__dict__", value)
                arrays += [each for each in find_anchors(name, members, ()).values() if _is_array(each)]
        return set(map(_identify_memory, arrays)) - {0}

    def _is_raw_data(self, value: Any) -> bool:
        if id(value) in self._paths:  # only its path is stored
            return False
        return _identify_memory(value) in self._private_memory if _is_array(value) else is_dataset(value)

    def _refuse(self, name: str, problem: NotPortable) -> None:
        hint = problem.hint or _HINT
        if self._purpose != "changes":
            action = "saved" if self._purpose == "file" else "sent to another node"
            raise ConfigError(f"{self._elements.role}.{name}", f"its content cannot be {action}: {problem}", hint=hint)
        self._omitted[name] = f"{problem}. {hint}"


def _has_teardown(role_class: type[Role]) -> bool:
    return not is_packaged(role_class.teardown)


def _is_array(value: Any) -> bool:
    return isinstance(value, np.ndarray) or is_torch(value)


def _identify_memory(array: Any) -> int:
    """Return a number that is the same for an array or tensor and its views."""
    while isinstance(array, np.ndarray) and _is_array(array.base):
        array = array.base
    if isinstance(array, np.ndarray):
        return int(array.ctypes.data)
    return 0 if array.is_sparse else int(array.untyped_storage().data_ptr())


def _add_entangled(changed: set[str], values: Mapping[str, Any], packers: Mapping[str, SnapshotPacker]) -> None:
    """Add to the changed elements those that share an object with another, which building them again would not."""
    if len(packers) < 2:
        return
    mutable = {name: packer.list_mutable() for name, packer in packers.items()}
    for name in packers:
        if isinstance(values[name], list | dict | set):
            holders = [other for other, ids in mutable.items() if id(values[name]) in ids]
            changed.update(holders if len(holders) > 1 else ())
    while True:
        held = set[int]().union(*(ids for name, ids in mutable.items() if name in changed))
        more = {name for name, ids in mutable.items() if name not in changed and not held.isdisjoint(ids)}
        if not more:
            return
        changed.update(more)


def _join_segments(segments: Sequence[Segment], *, copies: bool) -> tuple[list[Array], list[tuple[int, int, int]]]:
    """Return segments as blocks and spans; the first block has all small ones."""
    small = bytearray()
    large: list[Array] = []
    spans = []
    for segment in segments:
        if len(segment) < _BLOCK_BYTES:
            spans.append((0, len(small), len(segment)))
            small += segment
            small += bytes(-len(small) % _ALIGNMENT)
        else:
            large.append(np.frombuffer(bytes(segment) if copies else segment, np.uint8))
            spans.append((len(large), 0, len(segment)))
    return [np.frombuffer(bytes(small), np.uint8), *large], spans
