"""Codecs and sharing methods written as text, such as `ef(topk(0.1, values=half))`. Nothing is evaluated."""

from __future__ import annotations

import ast
import importlib
import re
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from rolecall.core.errors import ConfigError, RolecallError, nearest, summary_of
from rolecall.core.import_guard import check_import

Makers: TypeAlias = Mapping[str, Callable[..., Any]]

_LONGEST = 2_000
# A quoted string, or the colon of `module:Class`, which Python's parser reads with a dot.
_COLON = re.compile(r"""("(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*')|(?<=\w):(?=[^\W\d])""")
_METHODS = (("encode", "decode"), ("share", "merge"), ("penalty", "on_end"), ("on_client", "on_server"))


def build(text: str, kind: str, makers: Makers, arguments: Makers, protocol: type | None = None) -> Any:
    """Return the object that a text describes; raise `ConfigError`.

    Args:
        text: a name, or a call whose arguments are literals, words and further calls.
        kind: what it is, for errors.
        makers: the names that it may begin with, besides `module:Class`.
        arguments: the names that stand for objects in arguments; any other word there is a string.
        protocol: what a `module:Class` at the beginning must implement, if it is not one of the usual parts.
    """
    where = f"{kind} {text[:100]!r}"
    try:
        return _call(_parse(text), makers, arguments, protocol)
    except ConfigError as error:
        raise ConfigError(where, str(error)) from error
    except RolecallError:
        raise
    except (SyntaxError, RecursionError, MemoryError) as error:
        cut = ". In a list, quote each item that contains a comma" if text.count("(") > text.count(")") else ""
        raise ConfigError(where, "it is not a name or a call", hint=f"Write it like topk(0.1){cut}") from error
    except (ValueError, TypeError) as error:
        raise ConfigError(where, str(error)) from error


def imported_names(text: str) -> list[str]:
    """Return the `module:Class` names that building a text imports, for the import policy of a node."""
    try:
        nodes = list(ast.walk(_parse(text)))
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return []
    inner = [node.value for node in nodes if isinstance(node, ast.Attribute)]
    return [_import_name(node) for node in nodes if isinstance(node, ast.Attribute) and node not in inner]


def _parse(text: str) -> ast.expr:
    if len(text) > _LONGEST:
        raise ValueError(f"it has {len(text):,} characters, at most {_LONGEST:,} are allowed")
    tree = ast.parse(_COLON.sub(lambda found: found[1] or ".", text.strip()), mode="eval")
    return tree.body


def _import_name(node: ast.Attribute) -> str:
    return f"{ast.unparse(node.value)}:{node.attr}"


def _call(node: ast.expr, makers: Makers, arguments: Makers, protocol: type | None = None) -> Any:
    call = node if isinstance(node, ast.Call) else ast.Call(node, [], [])
    if isinstance(call.func, ast.Attribute):
        make = _import_class(_import_name(call.func), protocol)
    elif (name := ast.unparse(call.func)) in makers:
        make = makers[name]
    else:
        known = f"Choose one of {', '.join(makers)}; write your own as module:Class"
        raise ValueError(f"{name[:100]!r} is unknown.{nearest(name.lower(), makers)} {known}")
    keywords = {str(keyword.arg): _argument(keyword.value, arguments) for keyword in call.keywords}
    if len(keywords) < len(call.keywords):
        raise ValueError("an argument is given twice")
    return make(*(_argument(argument, arguments) for argument in call.args), **keywords)


def _argument(node: ast.expr, arguments: Makers) -> Any:
    if isinstance(node, ast.Name) and node.id not in arguments:
        return {"true": True, "false": False}.get(node.id, node.id)
    if isinstance(node, ast.Name | ast.Attribute | ast.Call):
        return _call(node, arguments, arguments)
    try:
        return ast.literal_eval(node)
    except ValueError:
        raise ValueError(f"{ast.unparse(node)[:100]} is not a number, a word, a list or a call") from None


def _import_class(name: str, protocol: type | None) -> Callable[..., Any]:
    """Return a class of the protocol, or else of codecs, sharing methods, objectives or transforms; never another."""
    check_import(name)
    module, _, attribute = name.partition(":")
    try:
        loaded = importlib.import_module(module)
    except Exception as error:
        raise ValueError(f"importing {module} failed: {summary_of(error)}") from error
    if not hasattr(loaded, attribute):
        raise ValueError(f"{module} has no {attribute}.{nearest(attribute, vars(loaded))}")
    found: object = getattr(loaded, attribute)
    if protocol is not None:
        if not isinstance(found, type) or not issubclass(found, protocol):
            raise ValueError(f"{name} is not a class that implements rolecall.learn.{protocol.__name__}")
    elif not isinstance(found, type) or not any(all(hasattr(found, one) for one in pair) for pair in _METHODS):
        methods = "the methods encode and decode, or share and merge"
        raise ValueError(f"{name} is not a class with {methods}, or a subclass of Objective or Transform")
    return found
