"""Nodes that an application names by a pattern, such as `site-*`, and that are known only when they join.

The pattern expands to one *template* node, which never joins. It is checked, saved and serialized like any other node,
and each node that is admitted gets a copy of its roles.
"""

from __future__ import annotations

import re
from typing import Any, Final

from msgspec import structs

from rolecall.app.conversion import is_numbers, is_packed, leaves, tree_of
from rolecall.app.population import Population
from rolecall.app.spec import App, ElementSpec, KeyPath, RoleSpec
from rolecall.core.errors import InvalidName
from rolecall.core.ids import RoleId

MOST_ADMITTED: Final = 1_000
"""The most nodes that the patterns of one run admit."""
_ANY: Final = "ANY_NODE"
_NUMBERED: Final = ("$ordinal", "$count", "$cycle", "$range", "$random")


def name_template(pattern: str) -> str:
    """Return the name of the template of a pattern, which the pattern matches; raise `InvalidName` if it has none."""
    try:
        return RoleId.of(pattern.replace("*", _ANY), "role").home
    except InvalidName:
        raise InvalidName(f"{pattern!r} cannot name nodes: use letters, digits, '_', '-', '.' and '*'") from None


def list_templates(app: App) -> dict[str, str]:
    """Return the pattern of each template of an expanded application."""
    if isinstance(app.roles, Population):  # it has none, and too many nodes to look at
        return {}
    return {name: node.pattern for name, node in app.nodes.items() if node.pattern is not None}


def require_unnumbered(app: App, key: str, pattern: str) -> None:
    """Raise `ConfigError` if the roles under a key have values that the nodes of a pattern cannot get."""
    start: KeyPath = ("roles", key)
    for path, value in leaves(tree_of(app.roles[key]), start):
        words = [*path, *(re.findall(r"\$(?:\$|\w+)", value) if isinstance(value, str) else ())]
        is_literal = path[3:6:2] == ("elements", "value")
        if not is_literal and (word := next((word for word in words if word in _NUMBERED), None)):
            problem = f"{word} needs a list of the nodes, and those of {pattern!r} are known only when they join"
            raise app.source.error(path, problem, "List their names, or let each site read its own data by name")


def copy_for_node(value: Any, template: str, node: str) -> Any:
    """Return a template's roles, as specs or plain data, with a node's name where `$node` or `$role` was written."""
    if isinstance(value, str):
        return value.replace(template, node) if template in value else value
    if isinstance(value, RoleSpec | ElementSpec):
        names = ("options", "elements") if isinstance(value, RoleSpec) else ("options", "save", "restore")
        return structs.replace(value, **{name: copy_for_node(getattr(value, name), template, node) for name in names})
    if type(value) is dict and not is_packed(value):
        return {key: copy_for_node(item, template, node) for key, item in value.items()}
    if type(value) is list and not is_numbers(value):
        return [copy_for_node(item, template, node) for item in value]
    return value
