"""The values that an application file computes: parameters, which are the same everywhere, and values of each node.

- `${rounds}`, `${data.dataset}`: a parameter, with its type; inside a longer text it is written out.
- `$ordinal`: the index (from 0) of the node among those its key matched; `$count`: their number.
- `$node`, `$role`, `$seed`: the node's name, the role's id, the application's seed.
- `part-$ordinal.npz`: any of these inside a text; `$$` is a dollar sign.
- `{$random: {uniform: [0.5, 2.0]}}`: a real number; `loguniform`: all orders of magnitude equally likely.
- `{$random: {integers: [1, 10]}}`: a whole number, ends included; `{$random: {choice: [sgd, adam]}}`: one of a list.
- `{$range: {from: 1, to: 9, step: 2}}`: 1 for the first node, 3 for the next, and so on; `to` may be left out.
- `{$cycle: [a, b]}`, `{$cycle: {from: 1, to: 4}}`: one for each node in order, and from the start again.
- `{$import: "torch.nn:ReLU"}`: a Python object by name, imported when the role is built.

A random value depends on the seed, the role (or node) and the key alone, not on other values or their order.
"""

from __future__ import annotations

import enum
import math
import os
import random
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from rolecall.app import importing
from rolecall.app.conversion import is_form, is_numbers, is_packed, is_quoted, leaves, read_value, shown
from rolecall.app.spec import KeyPath, SourceMap, dotted
from rolecall.core.call_text import means_none
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.randomness import seed_for

# ---------------------------------------------------------------------------------------------------------- parameters

VALUES_LIMIT = 1_000_000  # values that references repeat: ten lines can stand for a billion
CHARACTERS_LIMIT = 64 * 2**20  # the same for the texts among them
CHAIN_LIMIT = 100  # parameters that each refer to the next

_REFERENCE = re.compile(r"\$\$|\$\{([^{}]*)\}")


def overridden(parameters: Mapping[str, Any], overrides: Iterable[str]) -> dict[str, Any]:
    """Return the parameters with overrides such as `data.dataset=digits`, whose values are YAML, or plain text.

    Raises:
        ConfigError: an override is malformed, names no parameter, or is of another kind than the parameter.
    """
    tree: dict[str, Any] = _copied(parameters)
    for text in overrides:
        name, equals, value = text.partition("=")
        if not equals or not name.strip():
            raise ConfigError(f"--set {text}", f"found {text!r}, expected NAME=VALUE", hint=_listed(tree))
        name, value, where = name.strip(), value.strip(), f"--set {text}"
        is_verbatim = _is_text(tree, name) and not is_quoted(value) and not value.startswith(("{", "["))
        _assign(tree, name, value if is_verbatim else read_value(value, where), value, where)
    return tree


def _is_text(tree: Any, name: str) -> bool:
    """Return whether the default of a parameter is text, and not a reference to another."""
    value = find_value(tree, name.split("."))
    return isinstance(value, str) and "${" not in value


def find_value(tree: Any, path: Iterable[object]) -> Any:
    """Return the value at a path of mappings, or None."""
    for key in path:
        tree = tree.get(key) if isinstance(tree, dict) else None
    return tree


def _copied(value: Any) -> Any:
    return {key: _copied(item) for key, item in value.items()} if isinstance(value, dict) else value


def _assign(tree: dict[str, Any], name: str, value: Any, text: str, where: str) -> None:
    """Set a parameter, or those of a group; `text` is the value as it was written."""
    *groups, last = name.split(".")
    level: Any = tree
    for key in groups:
        level = level.get(key) if isinstance(level, dict) else None
    if not isinstance(level, dict) or last not in level:
        problem, hint = _missing(tree, name)
        raise ConfigError(where, problem, hint=hint)
    old = level[last]
    if not isinstance(old, dict) or is_form(old):
        level[last] = _fitting(old, value, text, where)
    elif isinstance(value, dict):
        for key, item in value.items():
            _assign(tree, f"{name}.{key}", item, str(item), where)
    else:
        raise ConfigError(where, f"found {shown(value)}, but this is a group of parameters", hint=_listed(tree))


def _fitting(old: Any, new: Any, text: str, where: str) -> Any:
    """Return the new value of a parameter; raise `ConfigError` if it is of another kind than the old one."""
    if isinstance(old, str) and not isinstance(new, (dict, list)) and "${" not in old:
        return new if isinstance(new, str) else text
    if isinstance(new, (dict, str)) and "$" in str(new):
        return new
    if type(old) in (int, float) and means_none(text):
        return None  # the declaration of the option that refers to it decides whether that is allowed
    for kind, expected in ((bool, "true or false"), ((int, float), "a number"), (list, "a list")):
        if isinstance(old, kind):
            if isinstance(new, kind) and isinstance(new, bool) == isinstance(old, bool):
                return new
            raise ConfigError(where, f"found {shown(new)}, expected {expected}, like the default {old!r}")
    return new


def list_parameters(tree: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the dotted names of all parameters."""
    for key, value in tree.items():
        if isinstance(value, dict) and value and not is_form(value):
            yield from list_parameters(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}"


def _listed(tree: Mapping[str, Any]) -> str:
    names = ", ".join(list_parameters(tree))
    return f" The parameters are: {names}" if names else " The application has no parameters"


def _missing(tree: Mapping[str, Any], name: str) -> tuple[str, str]:
    """Return the problem and the hint for a name that is no parameter."""
    if name in ValueScope.__struct_fields__:
        return f"there is no parameter {name!r}", f"Write ${name} for the built-in value"
    return f"there is no parameter {name!r}", nearest(name, list_parameters(tree)) + _listed(tree)


def find_references(tree: Any) -> set[str]:
    """Return the dotted names of the parameters, or groups of them, that the keys and texts of a tree refer to."""
    if isinstance(tree, str):
        return {name.strip() for name in _REFERENCE.findall(tree) if name}
    if not isinstance(tree, dict | list) or is_numbers(tree) or is_packed(tree):
        return set()
    parts = (*tree, *tree.values()) if isinstance(tree, dict) else tree
    return {name for part in parts for name in find_references(part)}


def is_referenced(name: str, references: Iterable[str]) -> bool:
    """Return whether one of some references names a parameter, alone or with its group."""
    return any(f"{name}.".startswith(f"{each}.") for each in references)


class ReferenceWithDefault(str):
    """`${name}`, as a builder writes it: it stands for `default` in an application that has no such parameter."""

    default: Any

    @classmethod
    def to(cls, name: str, default: Any) -> ReferenceWithDefault:
        """Return a reference to a parameter."""
        reference = cls(f"${{{name}}}")
        reference.default = default
        return reference


def separate_own_parameters(tree: dict[str, Any]) -> dict[str, Any]:
    """Return an application's tree without a builder's references to parameters that the user has redefined.

    Such a parameter has another value than the builder gave it, and the user's own texts refer to it. In earlier
    releases, builders had only the parameter `rounds`, so that programs may use any other name for themselves.
    """
    parameters = tree.get("parameters", {})
    changed = {
        value[2:-1]
        for _, value in leaves(tree.get("roles", {}), ())
        if isinstance(value, ReferenceWithDefault) and value != "${rounds}"
        if plain(parameters.get(value[2:-1], value.default)) != value.default
    }
    if not changed:
        return tree
    texts = (part for path, value in leaves(tree, ()) for part in (*path, value) if type(part) is str)
    own = changed & {name.strip().partition(".")[0] for text in texts for name in _REFERENCE.findall(text)}

    def detach(value: Any) -> Any:
        if isinstance(value, ReferenceWithDefault):
            return value.default if value[2:-1] in own else value
        if type(value) is not dict:
            return value
        found = {key: detach(item) for key, item in value.items()}
        return value if all(found[key] is value[key] for key in value) else found  # other code may hold the dict

    return {**tree, "roles": detach(tree["roles"])}


class Substitution:
    """Replaces references to parameters, which may refer to each other.

    `origins` maps the key paths that change, as `nodes.client[1-${n}]` does, to those that were written.
    """

    def __init__(self, parameters: Mapping[str, Any], source: SourceMap) -> None:
        self.origins: dict[KeyPath, KeyPath] = {}
        self.used: set[str] = set()
        """The parameters and groups that references have named."""
        self._parameters, self._source = parameters, source
        self._open: list[str] = []  # parameters that are being replaced, each inside the one before
        self._values = 0
        self._characters = 0

    def of(self, value: Any, path: KeyPath) -> Any:
        """Return a value with the references in its keys and texts replaced.

        Other objects stay, and so does a list or dict without references, and the value of an element: it may be one
        that other code holds too.
        """
        if path[-3::2] == ("elements", "value") and (path[0], len(path)) in (("roles", 6), ("presets", 5)):
            return value
        if self._open:
            self._count(value)
        if isinstance(value, str):
            return self._text(value, path)
        if isinstance(value, dict):
            pairs = [(self._key(key, path), self.of(item, (*path, key))) for key, item in value.items()]
            if all(new is key and item is value[key] for key, (new, item) in zip(value, pairs, strict=True)):
                return value
            if len(dict(pairs)) < len(pairs):
                twice = next(key for index, (key, _) in enumerate(pairs) if key in dict(pairs[:index]))
                raise self._source.error(
                    (*path, twice), f"the key {twice!r} appears twice once parameters are filled in"
                )
            return dict(pairs)
        if type(value) is list and not is_numbers(value):
            items = [self.of(item, (*path, index)) for index, item in enumerate(value)]
            return value if all(new is old for new, old in zip(items, value, strict=True)) else items
        return value

    def _count(self, value: Any) -> None:
        """Count a value that a reference repeats; raise `ConfigError` beyond the limits."""
        self._values += 1 + (len(value) // 10 if isinstance(value, list) else 0)  # lists of numbers are not walked
        self._characters += len(value) if isinstance(value, str) else 0
        if self._values > VALUES_LIMIT or self._characters > CHARACTERS_LIMIT:
            what = f"{VALUES_LIMIT:,} values" if self._values > VALUES_LIMIT else f"{CHARACTERS_LIMIT:,} characters"
            path = ("parameters", *self._open[0].split("."))
            raise self._source.error(path, f"references to parameters repeat more than {what}", "Nest fewer of them")

    def _key(self, key: Any, path: KeyPath) -> Any:
        if not isinstance(key, str) or "${" not in key:
            return key
        replaced = str(self._text(key, (*path, key)))
        self.origins[*path, replaced] = (*path, key)
        return replaced

    def _text(self, text: str, path: KeyPath) -> Any:
        if "${" not in text:
            return text
        if isinstance(text, ReferenceWithDefault) and text[2:-1] not in self._parameters:
            return text.default
        whole = _REFERENCE.fullmatch(text)
        if whole and whole[1] is not None:
            return self._parameter(whole[1].strip(), path)
        return _REFERENCE.sub(lambda found: self._inside(found, path), text)

    def _inside(self, found: re.Match[str], path: KeyPath) -> str:
        if found[1] is None:
            return "$$"  # stays escaped: `resolved` reads the text next
        value = self._parameter(found[1].strip(), path)
        if isinstance(value, (dict, list)) or value is None:
            raise self._source.error(path, f"{found[0]} is {shown(value)} and cannot be used inside a string")
        return ("true" if value else "false") if isinstance(value, bool) else str(value)

    def _parameter(self, name: str, path: KeyPath) -> Any:
        if name in self._open:
            chain = " -> ".join((*self._open[self._open.index(name) :], name))
            raise self._source.error(path, f"the parameters refer to each other in a cycle: {chain}")
        if len(self._open) >= CHAIN_LIMIT:
            raise self._source.error(path, f"the parameters refer to each other more than {CHAIN_LIMIT} deep")
        value: Any = self._parameters
        for key in name.split("."):
            if not isinstance(value, dict) or key not in value:
                raise self._source.error(path, *_missing(self._parameters, name))
            value = value[key]
        self.used.add(name)
        self._open.append(name)
        try:
            return self.of(value, ("parameters", *name.split(".")))
        finally:
            self._open.pop()


# ----------------------------------------------------------------------------------------------------- values of a node

_NAME = re.compile(r"\$(\$|[A-Za-z_]\w*)")


class ValueScope(msgspec.Struct, frozen=True):
    """The role or node that values are resolved for: what `$ordinal` and the like stand for."""

    ordinal: int
    count: int
    node: str
    role: str
    seed: int


def resolved(value: Any, scope: ValueScope, path: KeyPath, source: SourceMap, key: KeyPath = ()) -> Any:
    """Return a value as it is for one node or role.

    `path` is where it is written, for messages; `key` is its place within the role, which seeds random values.
    Tuples become lists, scalars of numpy become numbers, and what can be imported becomes `{$import: name}`,
    so that a run gets what a run from the file would get. Other objects stay as they are.
    """
    if isinstance(value, str):
        return _text(value, scope, path, source)
    if is_form(value):
        return _form(value, scope, path, source, key)
    if isinstance(value, dict):
        return {name: resolved(item, scope, (*path, name), source, (*key, str(name))) for name, item in value.items()}
    if type(value) in (list, tuple) and not is_numbers(value):
        return [resolved(item, scope, (*path, i), source, (*key, i)) for i, item in enumerate(value)]
    return plain(value)


def plain(value: Any) -> Any:
    """Return an object of Python in the form that a file can hold, where it has one, and otherwise itself."""
    if value is None or isinstance(value, (dict, enum.Enum)):
        return value
    if type(value).__module__ == "numpy" and getattr(value, "shape", None) == () and hasattr(value, "item"):
        return value.item()
    for kind in (bool, int, float):
        if isinstance(value, kind):
            return kind(value)
    if isinstance(value, str):
        return str.__str__(value)  # a `RoleId` is text like any other
    if type(value) is tuple:
        return list(value)
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    name = importing.reference(value) if callable(value) else None
    return {"$import": name} if name else value


def _text(text: str, scope: ValueScope, path: KeyPath, source: SourceMap) -> Any:
    names = scope.__struct_fields__

    def value_of(found: re.Match[str]) -> Any:
        if found[1] == "$":
            return "$"
        if found[1] not in names:
            hint = nearest(found[1], names) + f" Available: ${', $'.join(names)}; write $$ for a dollar sign"
            raise source.error(path, f"${found[1]} is not a built-in value", hint)
        return getattr(scope, found[1])

    whole = _NAME.fullmatch(text)
    return value_of(whole) if whole else _NAME.sub(lambda found: str(value_of(found)), text)


def _form(value: dict[Any, Any], scope: ValueScope, path: KeyPath, source: SourceMap, key: KeyPath) -> Any:
    name = next(name for name in value if isinstance(name, str) and name.startswith("$"))
    if len(value) > 1:
        raise source.error(path, f"{name} is combined with other keys: {shown(value)}", "Make it the only key")
    content, path = value[name], (*path, name)
    match name:
        case "$random":
            return _random(content, scope, path, source, key)
        case "$range":
            start, step, length = _steps(content, path, source)
            if length is not None and scope.ordinal >= length:
                hint = "Make it longer, or use $cycle"
                raise source.error(path, f"it has {length} values, for {scope.count} nodes", hint)
            return start + scope.ordinal * step
        case "$cycle":
            return _cycle(content, scope, path, source, key)
        case "$object":
            return value
        case "$import":
            if isinstance(content, str):
                return value
            raise source.error(path, f"found {shown(content)}, expected 'module:name'")
    known = ("$random", "$range", "$cycle", "$import")
    raise source.error(path, f"there is no value {name}", f"{nearest(name, known)} Available: {', '.join(known)}")


def _random(value: Any, scope: ValueScope, path: KeyPath, source: SourceMap, key: KeyPath) -> Any:
    kinds = ("uniform", "loguniform", "integers", "choice")
    kind = next(iter(value), "") if isinstance(value, dict) else value
    if not isinstance(value, dict) or len(value) != 1 or kind not in kinds:
        expected = ", ".join(f"{{{name}: ...}}" for name in kinds)
        raise source.error(path, f"found {shown(value)}, expected one of {expected}", nearest(str(kind), kinds))
    bounds, path = value[kind], (*path, kind)
    if not isinstance(bounds, list) or not bounds:
        raise source.error(path, f"found {shown(bounds)}, expected a list")
    rng = random.Random(seed_for(scope.seed, "value", scope.role, dotted(key)))
    if kind == "choice":
        return resolved(bounds[rng.randrange(len(bounds))], scope, path, source, (*key, "$random"))
    low, high = _bounds(bounds, path, source, whole=kind == "integers")
    if kind == "integers":
        return rng.randint(low, high)
    share = rng.random()
    if kind == "uniform":
        drawn = low * (1 - share) + high * share
    elif low > 0:
        drawn = math.exp(math.log(low) * (1 - share) + math.log(high) * share)
    else:
        raise source.error(path, f"found {bounds!r}, expected bounds above 0")
    return float(min(max(low, drawn), high))  # rounding may step over a bound by a hair


def _bounds(value: list[Any], path: KeyPath, source: SourceMap, *, whole: bool) -> tuple[Any, Any]:
    if len(value) != 2 or not all(_is_number(item, whole=whole) for item in value):
        what = "two integers" if whole else "two finite numbers"
        raise source.error(path, f"found {value!r}, expected [low, high], {what}")
    if value[0] > value[1]:
        hint = f"Write [{value[1]}, {value[0]}]"
        raise source.error(path, f"found {value!r}, expected the lower bound first", hint)
    return value[0], value[1]


def _is_number(value: Any, *, whole: bool = False) -> bool:
    kinds = int if whole else (int, float)
    return isinstance(value, kinds) and not isinstance(value, bool) and -math.inf < value < math.inf


def _cycle(value: Any, scope: ValueScope, path: KeyPath, source: SourceMap, key: KeyPath) -> Any:
    if isinstance(value, dict):
        start, step, length = _steps(value, path, source)
        if length is None:
            raise source.error(path, "the key 'to' is missing", "Write {from: 1, to: 4}")
        return start + scope.ordinal % length * step
    if not isinstance(value, list) or not value:
        raise source.error(path, f"found {shown(value)}, expected a list or {{from: ..., to: ...}}")
    index = scope.ordinal % len(value)
    return resolved(value[index], scope, (*path, index), source, (*key, "$cycle"))


def _steps(value: Any, path: KeyPath, source: SourceMap) -> tuple[Any, Any, int | None]:
    """Return first value, step and length (None for no end) of a range."""
    known = ("from", "to", "step")
    if not isinstance(value, dict) or "from" not in value:
        raise source.error(path, f"found {shown(value)}, expected {{from: ..., to: ..., step: ...}}")
    for name, number in value.items():
        if name not in known:
            hint = f"{nearest(str(name), known)} Available: from, to, step"
            raise source.error((*path, name), f"unknown key {name!r}", hint)
        if not _is_number(number):
            raise source.error((*path, name), f"found {shown(number)}, expected a number")
    start, step = value["from"], value.get("step", 1)
    if "to" not in value:
        return start, step, None
    if step == 0 or (value["to"] - start) / step < 0:
        raise source.error(path, f"from {start} it never reaches {value['to']} in steps of {step}")
    return start, step, math.floor((value["to"] - start) / step + 1e-9) + 1
