"""What an element was after `setup()`. A restored role gets that far by itself, so snapshots need only changes."""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import repeat
from operator import length_hint
from typing import Any, Final

from rolecall.runtime.hosting.anchors import find_anchors
from rolecall.runtime.hosting.contents import (
    SCALARS,
    find_owner,
    find_parts,
    is_dataset,
    is_iterator,
    is_module,
    is_optimizer,
    is_plain_object,
    kind_of,
    list_devices,
    list_optimized,
    read_content,
)
from rolecall.runtime.hosting.settings import BUILT, has_settings, read_settings
from rolecall.runtime.hosting.snapshot_packing import SnapshotPacker
from rolecall.runtime.hosting.weights import BuiltWeights
from rolecall.wire.serialization.extensions import is_torch
from rolecall.wire.serialization.inspection import fingerprint

UNCHANGED: Final = object()
ITERATOR_HINT: Final = "Keep an index in the role's state instead"
LARGE_BYTES: Final = 1 << 16
"""The size from which an unchanged frozen tensor of a module is replaced by its checksum."""


class Baseline:
    """The parts that an element was built with (see `find_parts`), and checksums of their contents."""

    __slots__ = (
        "_anchors",
        "_checksums",
        "_devices",
        "_digests",
        "_is_tracked",
        "_layouts",
        "_name",
        "_parts",
        "_type",
        "is_prepared",
        "is_reported",
        "needs_setup",
        "settings",
        "weights",
    )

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
        self.is_prepared = False
        """Whether `setup()` has changed the element."""
        self.needs_setup = False
        """Whether `setup()` has replaced the element or changed its layout, so that it loads contents only after it."""
        self.settings: dict[str, Any] = {}
        """What `read_settings` has returned for the element and its parts, by path."""
        self.weights = BuiltWeights()
        self._anchors: dict[str, Callable[[], Any]] = {}
        self._devices: dict[str, dict[str, str]] = {}

    @property
    def fits_its_class(self) -> bool:
        """Whether it has recorded nothing that would differ for another new object of the element's class."""
        is_one_part = self._layouts == {self._name: None} and self._is_tracked
        return is_one_part and not (self._digests or self._devices or self.settings or self.weights.digest)

    def copy_for(self, value: Any) -> Baseline:
        """Return the baseline of another new object; see `fits_its_class`."""
        made = Baseline.__new__(Baseline)
        for name in Baseline.__slots__:
            setattr(made, name, getattr(self, name))
        made._parts = {self._name: _refer_to(value)}
        if hasattr(type(value), "track_changes"):
            value.track_changes()
        return made

    def after_setup(self, value: Any) -> Baseline:
        """Return this baseline, or a new one if the element has become another module, optimizer or the like."""
        if kind_of(value) not in ("methods", "state") or self._name in self.list_parts(value):
            if self._name in self._parts and self._name in self.list_parts(value):
                self._parts[self._name] = _refer_to(value)
            return self
        baseline = Baseline(self._name, value)
        baseline.needs_setup = True
        return baseline

    def set_anchors(self, value: Any) -> None:
        """Record the objects in the element that `setup()` may have bound to attributes."""
        found = find_anchors(self._name, value, set(map(id, self.list_parts(value).values())))
        self._anchors = {path: _refer_to(anchor) for path, anchor in found.items()}

    def list_anchors(self) -> dict[str, Any]:
        """Return those of the objects from `set_anchors` that still exist, by path."""
        return {path: anchor for path, held in self._anchors.items() if (anchor := held()) is not None}

    def track(self, value: Any, *, with_checksums: bool) -> None:
        """Record the present contents; without checksums, only those for which that costs nothing."""
        self._is_tracked = True
        self._digests, self._checksums, self.settings = {}, {}, {}
        if is_plain_object(self._name, value):
            self._digests[self._name] = compute_plain_digest(value) if with_checksums else None
        if type(value) in SCALARS:
            self.settings[self._name] = read_settings(value)
            self._digests[self._name] = type(value), value
            return
        parts = self.list_parts(value)
        paths = name_objects(parts) if with_checksums else {}
        self._devices = {path: list_devices(part) for path, part in parts.items() if is_module(part)}
        for path, part in parts.items():
            if hasattr(type(part), "track_changes"):
                part.track_changes()
            elif with_checksums and kind_of(part) != "fingerprint":
                with suppress(Exception):  # such as of a `snapshot()` that works only once the element has been used
                    content = read_part(path, part, paths)
                    self._checksums[path] = _compute_checksums(part, content)
                    self._digests[path] = _compute_digest(content, self._checksums[path])
                    if has_settings(part):
                        self.settings[path] = read_settings(content)
        if with_checksums and kind_of(value) == "whole":
            with suppress(Exception):
                self._digests[self._name] = SnapshotPacker(value, paths).compute_digest()
                self.settings[self._name] = read_settings(value)

    def track_prepared(self, value: Any, *, with_checksums: bool) -> None:
        """Record the contents again, since `setup()` has changed them."""
        built = self.settings
        self.track(value, with_checksums=with_checksums)
        self.settings.update((path + BUILT, settings) for path, settings in built.items())

    def is_on_same_devices(self, path: str, module: Any) -> bool:
        """Return whether a module is where the configuration and `setup()` have put it."""
        return self._devices.get(path, {}) == list_devices(module)

    def has_plain_changes(self, value: Any) -> bool:
        """Return whether the element is an object without content, and is known to have changed."""
        if not is_plain_object(self._name, value):
            return False
        before = self._digests.get(self._name, b"none")
        return self.is_reported or (before is not None and before != compute_plain_digest(value))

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


def compute_plain_digest(value: Any) -> bytes:
    """Return a checksum of the attributes of any object, without those of this process; of a dataset, its length."""
    try:
        if is_dataset(find_owner(value)):
            return str(len(find_owner(value))).encode()
        return fingerprint(SnapshotPacker(find_owner(value), {}).table)
    except Exception:  # of the object, which then cannot be compared
        return b""


def has_hidden_position(value: Any) -> bool:
    """Return whether an object is an iterator whose digest does not show how far it has advanced."""
    with suppress(Exception):  # of the object
        if type(owner := find_owner(value)) is repeat and length_hint(owner, -1) < 0:  # endless, so without a position
            return False
        return is_iterator(owner) and bool(SnapshotPacker(owner, {}).problems)
    return False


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
