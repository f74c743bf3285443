"""Application files as text, as trees and as structs.

- `read` and `dump`: YAML 1.2 as dicts, lists and scalars, with the line of every key. No tag can make a Python object,
  and size, depth and aliases are limited.
- `app_of` and `tree_of`: such a tree as the structs of `spec`, and back. One walk over the types of the structs checks
  the whole tree; an error names file, line and key, the value, what is expected, and the nearest valid name. Texts that
  refer to a parameter pass until `expand` has replaced them.
"""

from __future__ import annotations

import io
import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

import msgspec
import numpy as np
from msgspec import NODEFAULT, Struct
from ruamel.yaml import YAML
from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode
from ruamel.yaml.representer import SafeRepresenter

from rolecall.app import spec
from rolecall.app.population import Population
from rolecall.app.spec import App, KeyPath, SourceLocation, SourceMap, dotted, with_source
from rolecall.core.errors import ConfigError, nearest

BYTES_LIMIT = 64 * 2**20
YAML_LIMIT = 2 * 2**20  # characters; the parser reads about 50,000 a second
JSON_FROM = 2**18  # a longer text that is JSON goes to the JSON parser, which is fast but knows no line numbers
DEPTH_LIMIT = 40
ALIASED_LIMIT = 100_000  # values that aliases repeat: ten lines can stand for a billion

_TAG = "tag:yaml.org,2002:"
_EXPANDED = re.compile(r"^expanded: true\r?$", re.MULTILINE)
_COMMENT = re.compile(r"(^|\s)#")
_ODD_SPACE = re.compile("(^ *|:)[\xa0\u202f]", re.MULTILINE)
_LINE_ENDS = re.compile("[\r\x85\u2028\u2029\ufeff]")


class Document(NamedTuple):
    """The content of a YAML text, and the location of every key and item in it."""

    tree: Any
    locations: dict[KeyPath, SourceLocation]


class _Constructor(SafeConstructor):
    """Reads dates and `=` as text."""


class _Representer(SafeRepresenter):
    """Writes no aliases, and escapes the line ends that readers of YAML fold into spaces."""

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def text(self, data: str) -> Any:
        needs_quotes = _LINE_ENDS.search(data) or data.startswith((":", "?"))  # ruamel cannot read its own {:0: x}
        return self.represent_scalar(_TAG + "str", data, style='"' if needs_quotes else None)

    def mapping(self, data: dict[Any, Any]) -> Any:
        return self.represent_mapping(_TAG + "map", data, flow_style=is_packed(data) or None)


for _kind in ("timestamp", "value"):
    _Constructor.add_constructor(_TAG + _kind, SafeConstructor.construct_yaml_str)
_Representer.add_representer(str, _Representer.text)
_Representer.add_representer(dict, _Representer.mapping)


class _Yaml(YAML):
    """YAML 1.2 of plain values."""

    def __init__(self) -> None:
        super().__init__(typ="safe", pure=True)
        self.Constructor, self.Representer = _Constructor, _Representer
        self.sort_base_mapping_type_on_output = False  # type: ignore[assignment]
        self.default_flow_style, self.width = None, 110

    def official_plug_ins(self) -> list[str]:
        """Return none, instead of searching the file system for them each time."""
        return []


def read(text: str, source: str) -> Document:
    """Return the content of a YAML text; `source` names it in messages.

    Raises:
        ConfigError: it is not YAML, is too large or too deep, has a key twice, or uses a tag.
    """
    if len(text) > BYTES_LIMIT:
        raise ConfigError(source, f"it has {len(text):,} characters, more than the {BYTES_LIMIT:,} allowed")
    if len(text) > JSON_FROM and (tree := _read_json(text, source)) is not None:
        return Document(tree, {})
    if len(text) > YAML_LIMIT and not _EXPANDED.search(text):  # run directories of any size must open
        problem = f"it has {len(text):,} characters, and reading more than {YAML_LIMIT:,} as YAML takes minutes"
        raise ConfigError(source, problem, hint="Keep data in separate files, or write the application as JSON")
    yaml = _Yaml()
    try:
        node = yaml.compose(text)
        if node is None:
            return Document(None, {})
        locations = _Locations(source)
        locations.add(node, ())
        return Document(yaml.constructor.construct_document(node), locations.found)
    except RecursionError:
        raise ConfigError(source, f"it is nested more than {DEPTH_LIMIT} deep") from None
    except (YAMLError, ValueError) as error:  # ValueError: a number of thousands of digits, or `!!int x`
        raise _unreadable(source, error, text) from None


def read_value(text: str, source: str) -> Any:
    """Return a value typed on the command line: YAML, except that `#` in unquoted text starts no comment."""
    value = read(text, source).tree
    is_cut = isinstance(value, str | None) and not is_quoted(text) and _COMMENT.search(text)
    return text.strip() if is_cut else value


def is_quoted(text: str) -> bool:
    """Return whether a text is enclosed in quotation marks."""
    text = text.strip()
    return len(text) > 1 and text[0] == text[-1] and text[0] in "'\""


def _read_json(text: str, source: str) -> Any:
    """Return the content of a text, or None if it is not JSON; the limits are those of YAML."""

    def mapping(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        found = dict(pairs)
        if len(found) < len(pairs):
            [(key, _)] = Counter(key for key, _ in pairs).most_common(1)
            raise ConfigError(source, f"the key {key!r} appears twice in one mapping")
        return found

    try:
        tree = json.loads(text, object_pairs_hook=mapping)
    except ValueError, RecursionError:
        return None
    level = [tree]
    for _ in range(DEPTH_LIMIT + 1):
        inner = (one.values() if isinstance(one, dict) else one for one in level if isinstance(one, dict | list))
        level = [item for items in inner for item in items]
    if level:
        raise ConfigError(source, f"it is nested more than {DEPTH_LIMIT} deep")
    return tree


def dump(tree: Any) -> str:
    """Return a tree of dicts, lists and scalars as YAML, keys in their order; a large one as JSON, which is YAML."""
    with suppress(TypeError, ValueError):
        text = json.dumps(tree, allow_nan=False)
        if len(text) > JSON_FROM and json.loads(text) == tree:  # JSON has only text as keys
            return text + "\n"
    written = io.StringIO()
    _Yaml().dump(tree, written)
    return written.getvalue()


class _Locations:
    """The locations of keys and items, and the limits on depth and aliases."""

    def __init__(self, source: str) -> None:
        self.source, self.found = source, dict[KeyPath, SourceLocation]()
        self._seen, self._aliased = set[int](), 0

    def add(self, node: Node, path: KeyPath) -> None:
        """Add the parts of a node."""
        self._aliased += id(node) in self._seen
        self._seen.add(id(node))
        if self._aliased > ALIASED_LIMIT:
            raise self._error(node, path, f"aliases repeat more than {ALIASED_LIMIT:,} values")
        if len(path) > DEPTH_LIMIT:
            raise self._error(node, path, f"it is nested more than {DEPTH_LIMIT} deep, or contains itself by an alias")
        if isinstance(node, SequenceNode):
            for index, item in enumerate(node.value):
                self._part(item, item, (*path, index))
        elif isinstance(node, MappingNode):
            for key, item in node.value:
                if not isinstance(key, ScalarNode):
                    raise self._error(key, path, "a key must be text or a number, not a collection")
                whole = key.tag == _TAG + "int" and key.value.isdigit()
                inner = (*path, int(key.value) if whole else key.value)
                if inner in self.found:
                    line = self.found[inner].line
                    raise self._error(key, path, f"the key {key.value!r} appears twice, first in line {line}")
                self._part(key, item, inner)

    def _part(self, start: Node, node: Node, path: KeyPath) -> None:
        self.found[path] = SourceLocation(self.source, start.start_mark.line + 1)
        self.add(node, path)

    def _error(self, node: Node, path: KeyPath, problem: str) -> ConfigError:
        where = f"{self.source}:{node.start_mark.line + 1}"
        return ConfigError(f"{where}: {dotted(path)}" if path else where, problem)


def _unreadable(source: str, error: Exception, text: str) -> ConfigError:
    """Return an error of ruamel.yaml with its line, in the words of this package."""
    problem, hint, mark = str(error).partition("\n")[0], "", None
    if isinstance(error, MarkedYAMLError):
        problem, mark = error.problem or problem, error.problem_mark or error.context_mark
    if "tag" in problem:
        problem = f"there is no tag {problem.rpartition(' ')[2].replace(_TAG, '!!')}"
        hint = "Write plain YAML: tags cannot create Python objects"
        if "include" in problem:
            hint = "Files are included by the key `include: [other.yaml]` at the top"
    elif "'\\t'" in problem:
        hint = "Indent with spaces; YAML allows no tabs"
    elif (space := _ODD_SPACE.search(text)) is not None:
        line = text.count("\n", 0, space.start()) + 1
        hint = f"Line {line} has a no-break space, as text copied from a web page does; replace it with a plain space"
    elif "'`'" in problem:
        hint = "Remove the lines with ``` around text that was copied from Markdown"
    elif "mapping values are not allowed" in problem:
        hint = "Quote text that contains a colon, and check the indentation"
    elif "another document" in problem:
        problem = "there is a second document after `---`"
    where = f"{source}:{mark.line + 1}" if mark else source
    return ConfigError(where, f"invalid YAML: {problem}", hint=hint)


# -------------------------------------------------------------------------------------------------------------- structs

_STRUCTS = {
    spec.App: "an application",
    spec.NodeSpec: "a node",
    spec.RoleSpec: "a role",
    spec.ElementSpec: "an element",
    spec.Preset: "a preset",
    spec.Topology: "a topology",
    spec.Alias: "an alias",
    spec.Later: "roles that join later",
    spec.Call: "a call",
    spec.StopAfter: "a time",
    spec.LinkSpec: "a path between nodes",
    spec.Limits: "the limits",
    spec.Containers: "the containers",
    spec.PodSettings: "the settings of a pod",
    spec.Recovery: "the recovery settings",
}
_DEPRECATED = ("host", "shape")
_MARKERS = frozenset(("$import", "$object", "$live"))  # each stands for an object
_SCALARS = {str: "text", int: "an integer", float: "a number", bool: "true or false"}


@cache
def _fields(type_: Any) -> tuple[msgspec.structs.FieldInfo, ...]:
    return msgspec.structs.fields(type_)  # which resolves the annotations each time


def app_of(tree: Any, source: SourceMap) -> App:
    """Return the application that a tree stands for; raise `ConfigError` where it does not fit."""
    return with_source(_convert(tree, App, (), source), source)


def tree_of(value: Any) -> Any:
    """Return an application, or a part of one, as dicts and lists under the keys of the file; other objects stay."""
    kind: Any = type(value)
    if kind in _STRUCTS:
        found = {}
        for field in _fields(kind):
            content = getattr(value, field.name)
            if not _is_default(field, content):
                found[field.encode_name] = content if field.name == "value" else tree_of(content)
        return found
    if isinstance(value, dict | Population):
        return {key: tree_of(content) for key, content in value.items()}
    if kind in (list, tuple) and not is_numbers(value):  # a named tuple is an object of the user's
        return [tree_of(content) for content in value]
    return value


def _is_default(field: msgspec.structs.FieldInfo, value: Any) -> bool:
    if field.default_factory is not NODEFAULT:
        kinds = (dict, list, spec.Limits, spec.Containers, spec.PodSettings, spec.Recovery)
        return isinstance(value, kinds) and value == field.default_factory()
    return value is field.default or (type(value) is type(field.default) and value == field.default)


def is_form(value: Any) -> bool:
    """Return whether a value is one such as `{$random: ...}`, which stands for another."""
    return isinstance(value, dict) and any(isinstance(key, str) and key.startswith("$") for key in value)


def is_packed(value: Any) -> bool:
    """Return whether a value is an object as `rolecall.app.portable` encodes it."""
    return isinstance(value, dict) and set(value) == {"$object"}


def is_numbers(value: Any) -> bool:
    """Return whether a value is a list of plain numbers, which may be long: nothing in it has to be looked at."""
    return type(value) is list and {*map(type, value)} <= {int, float, bool}


def leaves(value: Any, path: KeyPath) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the parts of a tree that stand for one value each, with their key paths."""
    if isinstance(value, dict) and not (len(value) == 1 and value.keys() <= _MARKERS):
        for key, item in value.items():
            yield from leaves(item, (*path, key))
    elif isinstance(value, list) and not is_numbers(value):
        for index, item in enumerate(value):
            yield from leaves(item, (*path, index))
    else:
        yield path, value


def shown(value: Any) -> str:
    """Return a value as error messages show it."""
    if value is None:
        return "nothing"
    if isinstance(value, dict):
        keys = ", ".join(map(str, list(value)[:4]))
        return f"a mapping ({keys}{', ...' if len(value) > 4 else ''})" if value else "an empty mapping"
    if isinstance(value, (list, tuple)):
        return f"a list of {len(value)}" if value else "an empty list"
    if isinstance(value, (str, int, float)):
        text = repr(value)
        return text if len(text) <= 60 else f"{text[:57]}..."
    if isinstance(value, type):
        return f"the class {value.__qualname__}"
    return f"an object of type {type(value).__qualname__}"


# ------------------------------------------------------------------------------------------------------ tree to structs


def _convert(value: Any, type_: Any, path: KeyPath, source: SourceMap, expected: str = "") -> Any:
    """Return a value as a type of `spec`; `expected` describes the type in messages."""
    if isinstance(value, str) and "${" in value:
        return value
    origin, arguments = get_origin(type_), get_args(type_)
    if origin is Annotated:
        if arguments[0] is Any:
            return _reference(value, path, source, *arguments[1:])
        return _convert(value, arguments[0], path, source, arguments[1])
    if type_ is Any:
        _refuse_live(value, path, source)
        return value
    if type_ in _STRUCTS:
        return _struct(value, type_, path, source)
    if origin is Mapping:
        found = _mapping(value, path, source, expected or "a mapping from names to values")
        return {key: _convert(item, arguments[1], (*path, key), source) for key, item in found.items()}
    if origin in (Sequence, list):  # a single item may stand for a list of one
        items = value if isinstance(value, (list, tuple)) else [value]
        return [_convert(item, arguments[0], (*path, index), source) for index, item in enumerate(items)]
    if origin is Union:
        return _one_of(value, arguments, path, source, expected)
    if origin is Literal:
        if isinstance(value, str) and value in arguments:
            return value
        expected = expected or " or ".join(map(repr, arguments))
        raise source.error(path, f"found {shown(value)}, expected {expected}", nearest(str(value), arguments))
    try:
        return msgspec.convert(value.item() if isinstance(value, np.generic) else value, type_)
    except msgspec.ValidationError:
        raise source.error(path, f"found {shown(value)}, expected {expected or _SCALARS[type_]}") from None


def _one_of(value: Any, types_: Sequence[Any], path: KeyPath, source: SourceMap, expected: str) -> Any:
    """Convert to the type of a union that a value is meant for, by whether it is a mapping, a list or neither."""
    if value is None and type(None) in types_:
        return None
    structs = {_fields(type_)[0].encode_name: type_ for type_ in types_ if type_ in _STRUCTS}
    if isinstance(value, dict) and structs:
        for key, type_ in structs.items():
            if key in value:
                return _struct(value, type_, path, source)
        raise source.error(path, f"found {shown(value)}, expected {expected}", nearest(next(iter(value), ""), structs))
    others = [type_ for type_ in types_ if type_ is not type(None) and type_ not in structs.values()]
    lists = [type_ for type_ in others if get_origin(type_) is list]
    chosen = lists if lists and isinstance(value, (list, tuple)) else others
    return _convert(value, chosen[0], path, source, expected)


def _mapping(value: Any, path: KeyPath, source: SourceMap, expected: str) -> dict[str, Any]:
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise source.error(path, f"found {shown(value)}, expected {expected}")
    for key in value:
        if not isinstance(key, str) or not key:
            raise source.error(path, f"the key {key!r} is not text", f'Write "{key}"' if key else "Give it a name")
    return value if isinstance(value, dict) else dict(value)


def _struct(value: Any, type_: type[Struct], path: KeyPath, source: SourceMap) -> Any:
    what = _STRUCTS[type_]
    if type_ in (spec.RoleSpec, spec.ElementSpec) and callable(value):
        hint = f"Wrap it: rc.{type_.__name__}({getattr(value, '__name__', '...')})"
        raise source.error(path, f"found {shown(value)}, expected {what}", hint)
    found, fields = _mapping(value, path, source, what), {field.encode_name: field for field in _fields(type_)}
    for key in found:
        if key not in fields:
            known = [name for name in fields if name not in _DEPRECATED] + (["include"] if type_ is App else [])
            hint = f"{nearest(key, known)} Available: {', '.join(known)}"
            raise source.error((*path, key), f"unknown key {key!r} in {what}", hint)
    for key, field in fields.items():
        if field.required and key not in found:
            raise source.error(path, f"the key {key!r} is missing in {what}", f"Write `{key}: ...`")
    return type_(
        **{fields[key].name: _convert(item, fields[key].type, (*path, key), source) for key, item in found.items()}
    )


def _reference(value: Any, path: KeyPath, source: SourceMap, expected: str, hint: str) -> Any:
    """Return a class or callable, or its name."""
    _refuse_live(value, path, source)
    if is_packed(value) or callable(value) or (isinstance(value, str) and value.strip()):
        return value
    raise source.error(path, f"found {shown(value)}, expected {expected}", hint)


def _refuse_live(value: Any, path: KeyPath, source: SourceMap) -> None:
    """Raise for a marker that `save` has written in the place of an object."""
    for inner, item in leaves(value, path):
        if isinstance(item, dict) and "$live" in item:
            problem = f"in the application that the file was written from, this was a live object ({item['$live']})"
            hint = "Pass the object from Python: build the application with `rc.App` and run it with `rc.run`"
            raise source.error(inner, problem, hint)
