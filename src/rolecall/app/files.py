"""Application files: read with their includes, and written.

An application is a YAML file (`include: [base.yaml]` merges others below it), or a Python file with a
variable `app`; a directory stands for the `app.yaml` or `app.py` in it.
"""

from __future__ import annotations

import codecs
import enum
import logging
import os
import re
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

from rolecall.app import importing
from rolecall.app.conversion import (
    BYTES_LIMIT,
    Document,
    app_of,
    dump,
    is_form,
    is_numbers,
    is_packed,
    leaves,
    read,
    shown,
    tree_of,
)
from rolecall.app.saved_objects import pack_small_object
from rolecall.app.spec import App, KeyPath, SourceMap, with_source
from rolecall.app.values import (
    ReferenceWithDefault,
    find_references,
    find_value,
    is_referenced,
    list_parameters,
    plain,
    separate_own_parameters,
)
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.exports import public_path
from rolecall.core.file_formats import warn_of_other_format
from rolecall.core.files import write_whole

logger = logging.getLogger(__name__)

INCLUDES_LIMIT = 10  # how deep one file may include another
_KEY_TYPES = frozenset({str, bool, int, float, type(None)})

Marker = Callable[[Any], dict[str, Any]]


def load(path: str | os.PathLike[str]) -> App:
    """Read an application from a YAML file, or from the variable `app` of a Python file.

    For a directory, its `app.yaml` or `app.py` is read. The classes that the file names are not imported until
    `validate`.

    Raises:
        ConfigError: the file is not a valid application; the message names the file, line and key.
    """
    found = find_application_file(Path(path))
    if found.suffix.lower() == ".py":
        return _from_python(found)
    added: set[str] = set()
    document = _read(found, (), added)
    app = app_of(document.tree, SourceMap(str(found), document.locations, str(found.resolve().parent)))
    if added:
        _warn_of_unused(app, added, find_references(document.tree))
    return app


def _warn_of_unused(app: App, added: set[str], references: set[str]) -> None:
    """Warn of each of the `added` parameters that no reference names, alone or with its group."""
    names = list(list_parameters(app.parameters))
    used = [name for name in names if is_referenced(name, references)]
    for name in names:
        if name in added and name not in used:
            where = app.source.where(("parameters", *name.split(".")))
            hint = nearest(name, used) or " If it is a builder's keyword, give it to the builder and save again."
            logger.warning("%s: nothing refers to this parameter, so it has no effect.%s", where, hint)


def find_application_file(path: Path) -> Path:
    """Return the file that a path means: itself, or the application in a directory."""
    names = ("app.yaml", "app.yml", "app.py")
    if path.is_dir():
        files = sorted((file for file in path.iterdir() if file.name.lower() in names), reverse=True)
        inside = [file for name in names for file in files if file.name.lower() == name and file.is_file()]
        if not inside:
            raise ConfigError(str(path), f"this directory has no application in it ({', '.join(names)})")
        return inside[0]
    if path.exists() and not path.is_file():
        raise ConfigError(str(path), "this is not a file", hint="Name an app.yaml, or a Python file that defines `app`")
    if not path.is_file():
        raise ConfigError(str(path), "there is no such file", hint=_nearest_file(path))
    if path.suffix.lower() not in (".yaml", ".yml", ".json", ".py"):
        raise ConfigError(str(path), f"found a {path.suffix or 'nameless'} file, expected .yaml or .py")
    return path


def _nearest_file(path: Path) -> str:
    return nearest(path.name, sorted(os.listdir(path.parent)) if path.parent.is_dir() else ())


# ---------------------------------------------------------------------------------------------------------------- YAML


def _read(path: Path, including: tuple[Path, ...], added: set[str]) -> Document:
    """Return a file's tree, merged over those of the files it includes; `including` are the files above it.

    `added` collects the parameters that a file adds to those it includes, or to an application included before it.
    """
    try:
        if path.stat().st_size > BYTES_LIMIT:
            raise ConfigError(str(path), f"the file is larger than {BYTES_LIMIT:,} bytes")
        text = _decode(path.read_bytes(), path)
    except OSError as error:
        raise ConfigError(str(path), f"the file cannot be read: {error}") from error
    tree, locations = read(text, str(path))
    if not isinstance(tree, dict):
        raise ConfigError(str(path), f"found {shown(tree)}, expected a mapping with the key 'name'")
    source, include = SourceMap(str(path), locations), tree.pop("include", None)
    names = [] if include is None else [include] if isinstance(include, str) else include
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise source.error(("include",), f"found {shown(include)}, expected a list of files")
    below, undone = Document({}, {}), list[tuple[KeyPath, Any, str]]()
    for index, name in enumerate(names):
        key: KeyPath = ("include", index) if isinstance(include, list) else ("include",)
        circle = (*including, path.resolve())
        included = _read(_included(path.parent / name, key, source, circle), circle, added)
        if "roles" in below.tree:
            added |= _find_parameters(included.tree) - _find_parameters(below.tree)
        undone += _find_undone(below, included, path.parent / name)
        below = _over(below, included)
    if names:
        added |= _find_parameters(tree) - _find_parameters(below.tree)
    whole = _over(below, Document(tree, locations))
    for key, value, problem in undone:
        if key not in locations and find_value(whole.tree, key) != value:
            logger.warning("%s. Set it in %s.", problem, path.name)
    return whole


def _find_parameters(tree: dict[str, Any]) -> set[str]:
    return set(list_parameters(found)) if isinstance(found := tree.get("parameters"), dict) else set()


def _decode(content: bytes, path: Path) -> str:
    """Return the text of a file in UTF-8, or in UTF-16 with a byte order mark, as PowerShell writes it."""
    encoding = "utf-16" if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    try:
        return content.decode(encoding)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        problem = f"the file cannot be read: line {line} is not valid {error.encoding.upper()}"
        raise ConfigError(str(path), problem, hint="Save the file with the encoding UTF-8") from error


def _included(target: Path, key: KeyPath, source: SourceMap, including: tuple[Path, ...]) -> Path:
    """Return a file that is to be included; raise `ConfigError` if it is missing, or includes never end."""
    if not target.is_file():
        raise source.error(key, f"there is no file {target}", _nearest_file(target))
    if target.resolve() in including:
        circle = (*including[including.index(target.resolve()) :], target.resolve())
        names = " -> ".join(file.name for file in circle)
        raise source.error(key, f"the files include each other in a cycle: {names}")
    if len(including) > INCLUDES_LIMIT:
        raise source.error(key, f"the files include each other more than {INCLUDES_LIMIT} deep")
    return target


def _find_undone(below: Document, above: Document, file: Path) -> Iterator[tuple[KeyPath, Any, str]]:
    """Yield each setting that `file` overwrites by including an earlier base again: its key, value and description."""
    resolve = cache(os.path.realpath)
    bases = {resolve(place.file) for place in below.locations.values()} - {resolve(file)}
    for key, place in above.locations.items():
        is_repeated = resolve(place.file) in bases and not isinstance(find_value(above.tree, key), dict)
        if is_repeated and key in below.locations and resolve(below.locations[key].file) != resolve(place.file):
            where = SourceMap(str(file), below.locations).where(key)
            yield (
                key,
                find_value(below.tree, key),
                f"{where}: it is undone by {place.file}, which {file.name} includes again",
            )


def _over(below: Document, above: Document) -> Document:
    for key in above.locations:
        # A reference to a dropped parameter is an error anyway.
        is_section = key and key[0] != "parameters" and (len(key) == 1 or key[-1] in ("options", "elements"))
        is_emptied = is_section and find_value(above.tree, key) is None
        if is_emptied and isinstance(dropped := find_value(below.tree, key), dict) and dropped:
            where = SourceMap("", above.locations).where(key)
            logger.warning("%s: it is empty, which drops the included settings. To keep them, remove it.", where)
    return Document(merged(below.tree, above.tree, ()), {**below.locations, **above.locations})


def merged(below: Any, above: Any, path: KeyPath = ()) -> Any:
    """Return `above` merged over `below`: mappings key by key, anything else replaced.

    Where a role or an element (`path` is its key path) names another class, factory or value than below, the options
    below are dropped: they were not meant for it.
    """
    if not isinstance(below, dict) or not isinstance(above, dict) or is_form(below) or is_form(above):
        return above
    if _is_specification(path) and (
        "value" in above or any(key in above and above[key] != below.get(key) for key in ("class", "factory"))
    ):
        below = {key: item for key, item in below.items() if key not in ("class", "factory", "value", "options")}
    return {**below, **{key: merged(below.get(key), item, (*path, key)) for key, item in above.items()}}


def _is_specification(path: KeyPath) -> bool:
    """Return whether a role, preset or element is at a path; elsewhere `class` is a name like others."""
    depth = {"roles": 3, "presets": 2}.get(str(path[0]), 0) if path else 0
    return depth > 0 and (len(path) == depth or (len(path) == depth + 2 and path[depth] == "elements"))


# -------------------------------------------------------------------------------------------------------------- Python


def _from_python(path: Path) -> App:
    try:
        names = vars(importing.module_at(path))
    except importing.NotFound as error:
        raise ConfigError(str(path), error.problem) from error.__cause__
    app = names.get("app")
    if isinstance(app, App):
        made_before = "source" in app.__dict__
        return app if made_before else with_source(app, SourceMap(str(path), directory=str(path.resolve().parent)))
    other = next((name for name, value in names.items() if isinstance(value, App)), None)
    hint = "Write `app = rc.App(...)`" if other is None else f"It has {other!r}: write `app = {other}`"
    problem = "it has no variable 'app'" if app is None else f"`app` is {shown(app)}, expected an rc.App"
    raise ConfigError(str(path), problem, hint=hint)


# ------------------------------------------------------------------------------------------------------------- writing


def save(app: App, path: str | os.PathLike[str]) -> None:
    """Write an application to a YAML file, atomically.

    Objectives, transforms and rolecall's own objects are written if they consist of plain settings. Other Python
    objects are replaced by a marker such as `{$live: "list of ArrayDataset"}`, and running the file reports that the
    object must be passed from Python.
    """
    text, path = _render(app), Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    warn_of_other_format(path, "YAML", ".yaml", ".yml")
    write_whole(path, [text.encode()])


def is_saved_as(app: App, content: bytes) -> bool:
    """Return whether `save` writes this for an application, or did so when it had a marker for every object."""
    return content == _render(app).encode() or content == dump(_with_public_paths(written(app))).encode()


def list_live_kinds(content: bytes) -> list[str]:
    """Return the kinds of the objects for which a saved application has only a marker."""
    found = re.findall(rb"""\$live["']?: *["']?([^"'}\r\n]{1,100})""", content)
    return sorted({kind.decode(errors="replace") for kind in found})


def _render(app: App) -> str:
    tables: dict[int, list[Any] | None] = {}

    def mark(value: Any) -> dict[str, Any]:
        if id(value) not in tables:
            tables[id(value)] = pack_small_object(value)
        return _live(value) if tables[id(value)] is None else {"$object": tables[id(value)]}

    return dump(_with_public_paths(written(app, mark)))


def _with_public_paths(tree: Any, path: KeyPath = ()) -> Any:
    """Return an application's tree with rolecall's objects under their public paths, which later releases keep."""
    if isinstance(tree, dict):
        rename = public_path if path == ("presets",) else lambda key: key
        return {rename(key): _with_public_paths(item, (*path, key)) for key, item in tree.items()}
    if isinstance(tree, list):
        return tree if is_numbers(tree) else [_with_public_paths(item, path) for item in tree]
    is_reference = path[-1] in ("class", "factory", "initialize", "extensions") and _is_specification(path[:-1])
    return public_path(tree) if isinstance(tree, str) and (is_reference or path[-1] == "$import") else tree


def _live(value: Any) -> dict[str, Any]:
    """Return the marker that takes the place of a live object in a file."""
    if isinstance(value, (list, tuple)) and value:
        return {"$live": f"{type(value).__name__} of {type(value[0]).__name__}"}
    if callable(value) and hasattr(value, "__qualname__"):
        return {"$live": f"{'class' if isinstance(value, type) else 'function'} {value.__qualname__}"}
    return {"$live": type(value).__name__}


def written(app: App, marker: Marker = _live) -> dict[str, Any]:
    """Return an application as the tree of its file, each live object replaced by its `marker`."""
    tree = tree_of(app) if app.is_expanded else separate_own_parameters(tree_of(app))
    for _, value in () if app.is_expanded else leaves(tree.get("roles", {}), ()):
        if isinstance(value, ReferenceWithDefault) and value[2:-1] not in tree.get("parameters", {}):
            tree["parameters"] = {**tree.get("parameters", {}), value[2:-1]: value.default}  # a file has no defaults
    for spec in (
        *(spec for roles in tree.get("roles", {}).values() for spec in roles.values()),
        *tree.get("presets", {}).values(),
    ):
        _name_references(spec, marker)
        for element in spec.get("elements", {}).values():
            _name_references(element, marker)
    if "presets" in tree:
        tree["presets"] = {str(importing.reference(key) or key): spec for key, spec in tree["presets"].items()}
    return {key: _written(part, marker) for key, part in tree.items()}


def _name_references(spec: dict[str, Any], marker: Marker) -> None:
    """Replace classes and callables in a role or an element by their names."""

    def name(value: Any) -> Any:
        return value if isinstance(value, str) else importing.reference(value) or marker(value)

    spec.update({key: name(spec[key]) for key in ("class", "factory", "initialize") if key in spec})
    if "extensions" in spec:
        spec["extensions"] = list(map(name, spec["extensions"]))
    if "value" in spec and not _is_data(spec["value"]):
        spec["value"] = marker(spec["value"])


def _written(value: Any, marker: Marker) -> Any:
    """Return a value as plain data, each object without a written form replaced by its marker."""
    value = plain(value)
    if isinstance(value, dict):
        if is_packed(value):
            return value
        keys = [*map(_plain_key, value)]
        if not {*map(type, keys)} <= _KEY_TYPES:  # such as a tuple, which would come back as text
            return marker(value)
        return {key: _written(item, marker) for key, item in zip(keys, value.values(), strict=True)}
    if isinstance(value, list) and not _is_data(value):
        return [_written(item, marker) for item in value]
    return value if _is_data(value) else marker(value)


def _plain_key(key: Any) -> Any:
    found = key.value if isinstance(key, enum.Enum) else plain(key)
    return found if found == key else key


def _is_data(value: Any) -> bool:
    """Return whether a file gives the very same value back."""
    if type(value) is dict:
        return all(map(_is_data, (*value, *value.values())))
    if type(value) is list:
        return {*map(type, value)} <= {str, int, float, bool} or all(map(_is_data, value))  # there may be many
    return value is None or type(value) in (str, bool, int, float)
