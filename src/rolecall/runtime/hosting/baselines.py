"""What an element was when it was built. A restored role builds it again, so snapshots need only what has changed."""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from rolecall.runtime.hosting.contents import (
    SCALARS,
    find_parts,
    is_module,
    is_optimizer,
    kind_of,
    list_optimized,
    read_content,
)
from rolecall.runtime.hosting.snapshot_packing import SnapshotPacker
from rolecall.wire.serialization.extensions import is_torch
from rolecall.wire.serialization.inspection import fingerprint

UNCHANGED: Final = object()
LARGE_BYTES: Final = 1 << 16
"""The size from which an unchanged frozen tensor of a module is replaced by its checksum."""


class Baseline:
    """The parts that an element was built with (see `find_parts`), and checksums of their contents."""

    __slots__ = ("_checksums", "_digests", "_is_tracked", "_layouts", "_name", "_parts", "_type", "is_reported")

    def __init__(self, name: str, value: Any) -> None:
        parts = find_parts(name, value)
        self._name, self._type = name, type(value)
        self._parts = {path: _refer_to(part) for path, part in parts.items()}
        self._layouts = {path: _layout_of(part) for path, part in parts.items()}
        self._digests: dict[str, object] = {}
        self._checksums: dict[str, dict[str, bytes]] = {}
        self._is_tracked = False
        self.is_reported = False
        """Whether the log has said that the element cannot be saved."""

    def track(self, value: Any, *, with_checksums: bool) -> None:
        """Record the present contents; without checksums, only those for which that costs nothing."""
        self._is_tracked = True
        if type(value) in SCALARS:
            self._digests[self._name] = type(value), value
            return
        parts = self.list_parts(value)
        paths = name_objects(parts) if with_checksums else {}
        for path, part in parts.items():
            if hasattr(type(part), "track_changes"):
                part.track_changes()
            elif with_checksums and kind_of(part) != "fingerprint":
                with suppress(Exception):  # such as of a `snapshot()` that works only once the element has been used
                    content = read_part(path, part, paths)
                    self._checksums[path] = _compute_checksums(part, content)
                    self._digests[path] = _compute_digest(content, self._checksums[path])
        if with_checksums and kind_of(value) == "whole":
            with suppress(Exception):
                self._digests[self._name] = SnapshotPacker(value, paths).compute_digest()

    def list_parts(self, value: Any) -> dict[str, Any]:
        """Return the parts of the element's present value whose contents a newly built element can load in place."""
        if self._name in self._parts:
            is_replaced = value is not self._parts[self._name]()
            if is_replaced and (is_optimizer(value) or hasattr(value, "optimizer")):  # it is bound to other objects
                return {}
            is_same_class = type(value) in (self._type, getattr(self._type, "cls_to_become", None))  # of lazy layers
            parts = {self._name: value} if is_same_class else {}
        else:
            present = set(map(id, find_parts(self._name, value).values())) if self._parts else ()
            parts = {path: part for path, held in self._parts.items() if id(part := held()) in present}
        fits = all(self._layouts[path] in (None, _layout_of(part)) for path, part in parts.items())
        return parts if fits else {}

    def is_unchanged(self, value: Any, packer: SnapshotPacker | None) -> bool:
        """Return whether an element that is its own content is as it was built; `packer` is None for a scalar."""
        if packer is None:
            return self._digests.get(self._name) == (type(value), value) or (value is None and self._type is type(None))
        return self._name in self._digests and self._digests[self._name] == packer.compute_digest()

    def read_changes(self, path: str, part: Any, paths: Mapping[int, str]) -> Any:
        """Return the content of a part without its large frozen tensors, or `UNCHANGED`."""
        if self._is_tracked and hasattr(type(part), "track_changes") and part is self._parts[path]():
            changes = part.snapshot_changes()
            return UNCHANGED if changes is None else changes
        content = read_part(path, part, paths)
        if path not in self._digests:
            return content
        before, now = self._checksums[path], _compute_checksums(part, content)
        if now == before and _compute_digest(content, now) == self._digests[path]:
            return UNCHANGED
        for name, checksum in now.items():
            is_trained = content["parameters"].get(name, (False,))[0]
            if before.get(name) == checksum and not is_trained:
                content["constant"][name] = checksum
                del content["state"][name]
        return content


def name_objects(parts: Mapping[str, Any]) -> dict[int, str]:
    """Return the paths, by id, of some parts and of the layers and tensors in them."""
    paths: dict[int, str] = {}
    for path, found in index_objects(parts).items():
        paths.setdefault(id(found), path)
    return paths


def index_objects(parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return some parts and the layers and tensors in them, by path; modules come before optimizers."""
    found = dict(parts)
    for path, part in parts.items():
        if is_module(part):
            members = *part.named_modules(), *part.named_parameters(), *part.named_buffers()
            found.update((f"{path}#{name}", member) for name, member in members)
    for path, part in parts.items():
        if is_optimizer(part):
            found.update((f"{path}#{number}", tensor) for number, tensor in enumerate(list_optimized(part)))
    return found


def read_part(path: str, part: Any, paths: Mapping[int, str]) -> Any:
    """Return the content of a part; that of an optimizer includes the tensors it updates that no module has."""
    if not is_optimizer(part):
        return read_content(part)
    own = {n: tensor for n, tensor in enumerate(list_optimized(part)) if paths.get(id(tensor)) == f"{path}#{n}"}
    return read_content(part), own


def _layout_of(part: Any) -> int | None:
    """Return a hash of what must stay the same for a content to be loaded in place; None where anything may change."""
    if is_optimizer(part):
        return hash(tuple(tuple(map(id, group["params"])) for group in part.param_groups))
    if is_module(part) and not hasattr(part, "restore"):
        with suppress(RuntimeError):  # lazy layers have no shapes yet
            entries = part.state_dict(keep_vars=True).items()
            return hash(tuple((name, tuple(value.shape)) for name, value in entries if is_torch(value)))
    return None


def _compute_checksums(part: Any, content: Any) -> dict[str, bytes]:
    entries = content["state"].items() if is_module(part) else ()
    return {name: fingerprint(value) for name, value in entries if is_torch(value) and value.nbytes >= LARGE_BYTES}


def _compute_digest(content: Any, checksums: Mapping[str, bytes]) -> bytes:
    """Return a checksum of the rest of a content."""
    if checksums:
        content = copy.copy(content)
        content["state"] = {name: value for name, value in content["state"].items() if name not in checksums}
    return SnapshotPacker(content, {}).compute_digest()


def _refer_to(part: Any) -> Callable[[], Any]:
    """Return a reference that, if possible, does not keep a part in memory after the role has dropped it."""
    try:
        return weakref.ref(part)
    except TypeError:
        return lambda: part
