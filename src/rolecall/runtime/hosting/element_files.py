"""The files of elements that are configured with `save:` and `restore:`.

A file is safetensors. It has the element's weights or plain value, which other programs can read, and also the
element's snapshot where those alone would lose something. With a `directory`, files must be below it, after following
links.
"""

from __future__ import annotations

import copy
import os
from pathlib import Path
from typing import Any, get_args

from rolecall.core.disclosure import disclose
from rolecall.core.errors import DataError, NotEncodable, RolecallError
from rolecall.core.tensors import Tensors
from rolecall.runtime.hosting.contents import (
    SCRATCH,
    annotated_type,
    content_methods,
    is_module,
    kind_of,
    load_content,
    read_content,
)
from rolecall.runtime.hosting.snapshot import ElementContents, RoleElements
from rolecall.runtime.hosting.snapshot_packing import is_plain
from rolecall.wire import encode
from rolecall.wire.serialization.devices import restoring_devices
from rolecall.wire.serialization.extensions import is_torch, keeping_torch
from rolecall.wire.serialization.inspection import load_attachment, load_value, save_value

PRIVATE_DIRECTORY = "rolecall-private"
"""The part of `--save-dir` with a private node's snapshots and models."""
_NO_VALUE = "rolecall: this file holds only a snapshot"


def save_element(path: str, elements: RoleElements, name: str, directory: str | None = None) -> None:
    """Write the content of one of a role's elements to a file.

    Raises:
        NotEncodable, ConfigError: the content cannot be encoded.
        DataError: the file cannot be written.
    """
    value, contents = _prepare_file(elements, name)
    with keeping_torch():
        save_value(_place(path, directory), value, attachment=contents)


def _prepare_file(elements: RoleElements, name: str) -> tuple[Any, ElementContents | None]:
    """Return the plain value of an element, and its snapshot unless the value is all of its content."""
    element = elements.values[name]
    kind = kind_of(element)
    if kind == "state" and not _has_only_weights(element):
        return _NO_VALUE, elements.capture_one(name)
    value = _plain_value(element)
    try:
        encode(value, where=type(element).__qualname__)
    except NotEncodable:
        if kind not in ("whole", "methods"):
            raise
        return _NO_VALUE, elements.capture_one(name)
    is_typed = kind == "methods" and annotated_type(element) is not Any
    if kind not in ("whole", "methods") or is_typed or is_plain(value):
        return value, None
    try:
        return value, elements.capture_one(name)
    except RolecallError:  # such as a struct whose class has no importable name; its declared type restores it
        return value, None


def _has_only_weights(value: Any) -> bool:
    """Return whether it is a module whose file is a model file: the program decides on modes and frozen layers."""
    return is_module(value) and all(map(is_torch, value.state_dict().values()))


def _plain_value(value: Any) -> Any:
    if is_module(value):
        return Tensors(value.state_dict())
    return read_content(value) if kind_of(value) == "methods" else value


@restoring_devices()
def restore_element(path: str, elements: RoleElements, name: str, directory: str | None, declared: Any) -> Any:
    """Return a newly built element with the content of a file, or the value that replaces it.

    Weights are read from any safetensors file that has all of them, in any order. A plain value gets the types that
    `snapshot()` is annotated with, or that the element is `declared` with.

    Raises:
        DataError: the file is missing or damaged, or its content does not fit the element.
        WrongType: it holds a value of another type than the element would save.
    """
    file, value = _place(path, directory), elements.values[name]
    contents = load_attachment(file, ElementContents)
    if contents is not None:
        try:
            restored = elements.restore_one(name, contents)
            if value is None or isinstance(restored, type(value)):
                return restored
            raise DataError(path, f"it holds a {type(restored).__name__}, and the element is a {type(value).__name__}")
        except DataError:  # the plain value may still fit, as after a class was renamed
            if isinstance(plain := load_value(file), str) and plain == _NO_VALUE:
                raise
    content = copy.deepcopy(load_value(file, _content_type(value, declared)))  # arrays are read-only until copied
    if not is_module(value) and content_methods(value) is None:
        return content
    before = _plain_value(value) if isinstance(content, Tensors) else None
    if isinstance(before, Tensors) and _kinds(before) == _kinds(content):
        content = before.replace(content)  # in the order of the model's own
    if not is_module(value):
        load_content(value, content, path)
        return value
    try:
        value.load_state_dict(content.torch())
    except Exception as error:  # of the element
        raise DataError(path, f"does not fit {type(value).__name__}: {error}") from error
    return value


def _content_type(value: Any, declared: Any) -> Any:
    """Return the type that a plain value is read as: as annotated, else that of the element's present content."""
    if content_methods(value) is not None and not is_module(value):
        declared = annotated_type(value)
        if declared is not Any:
            return declared
    if get_args(declared) and not is_module(value):
        return declared
    return Any if (now := _plain_value(value)) is None else type(now)


def require_savable(path: str, elements: RoleElements, name: str, directory: str | None = None) -> None:
    """Raise what saving would, before the work whose result is to be saved.

    Raises:
        NotEncodable, ConfigError: the content cannot be encoded.
        DataError: the directory does not exist, cannot be written, or would be gone afterwards.
    """
    parent = _place(path, directory).parent
    if not parent.is_dir():
        raise DataError(path, f"there is no directory {parent} to save it in")
    scratch = os.environ.get(SCRATCH)
    key = "containers.claims" if "KUBERNETES_SERVICE_HOST" in os.environ else "containers.mounts"
    hint = f"Save it in a directory of `{key}` with `:rw` that `containers.user` may write" if scratch else ""
    if not os.access(parent, os.W_OK):
        raise DataError(path, f"this node may not write to {parent}", hint)
    if scratch and parent.stat().st_dev == Path(scratch).stat().st_dev:
        raise DataError(path, "the file would be removed with its container", hint)
    _prepare_file(elements, name)


def _kinds(tensors: Tensors) -> set[tuple[str, str, tuple[int, ...]]]:
    return {(entry.name, entry.dtype, entry.shape) for entry in tensors.spec}


def _place(path: str, directory: str | None) -> Path:
    """Return where a file of an element is: below `directory`, wherever links lead, or anywhere with None.

    Raises:
        DataError: it is elsewhere.
    """
    if directory is None:
        return Path(path)
    root = Path(directory).resolve()
    place = Path(root, path).resolve()
    if root not in place.parents:
        hint = "Use a file in that directory, which the node's `--save-dir` sets"
        raise DataError(path, f"it is outside of {root}, where this node saves and restores elements", hint)
    if PRIVATE_DIRECTORY in map(str.casefold, place.relative_to(root).parts):
        raise disclose(DataError(path, f"applications have no access to {PRIVATE_DIRECTORY}", "Use another directory"))
    return place
