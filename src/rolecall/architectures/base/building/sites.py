"""The names that a builder's `clients=` gives to the nodes that hold data."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

from msgspec import structs

import rolecall as rc
from rolecall.app.name_patterns import MOST_ADMITTED, name_template
from rolecall.app.spec import with_fields
from rolecall.core.errors import ConfigError, InvalidName
from rolecall.core.ids import expand_range, is_pattern, join_names, matches

_HINT: Final = 'Give a number, a list of names such as ["north", "south"], or a pattern such as "site-*"'
_LISTING_ELEMENTS: Final = ("changing_graph", "planned_peers")
"""The packaged elements that list all peers, and take their `names`."""


@dataclass(frozen=True)
class SiteNames:
    """The nodes that a `pattern` stands for. `names` is empty if they are known only when they join.

    Architectures number their nodes, as in `client[1-3]`, and `rename` puts the sites in their places.
    """

    pattern: str
    names: tuple[str, ...] = ()

    @classmethod
    def read(cls, keyword: str, given: object) -> SiteNames | None:
        """Return the sites that a keyword names, or None if it gives their number."""
        try:
            if isinstance(given, str) and "$" not in given and not given.isdecimal():
                if not is_pattern(given):
                    raise ConfigError(keyword, f"found the text {given!r}", hint=_HINT)
                if "*" in given:
                    name_template(given)
                    return cls(given)
                given = expand_range(given)
            if isinstance(given, set | frozenset | Mapping):
                raise ConfigError(keyword, "the names need the order of the data", hint="Give them as a list")
            if isinstance(given, str) or not isinstance(given, Sequence):
                return None
            items = tuple(cast("Sequence[object]", given))
            names = tuple(item for item in items if isinstance(item, str))
            if not names or len(names) < len(items):
                raise ConfigError(keyword, f"found {list(items)!r:.80}", hint=_HINT)
            for name, count in Counter(names).items():
                rc.RoleId.of(name, "trainer")
                if count > 1:
                    raise ConfigError(keyword, f"{name!r} is listed {count} times", hint="Give each site its own name")
        except InvalidName as error:
            raise ConfigError(keyword, str(error), hint=_HINT) from None
        return cls(join_names(names), names)

    @property
    def count(self) -> int:
        """The number of sites, or the most that may join."""
        return len(self.names) or MOST_ADMITTED

    def require_distinct(self, app: rc.App, *others: str) -> None:
        """Raise `ConfigError` if a site could be mistaken for one of the architecture's own nodes."""
        for other in others:
            own = [] if "*" in other else expand_range(other)
            both = (name for name in (*self.names, *own) if matches(other, name) and matches(self.pattern, name))
            if (name := next(both, None)) is not None:
                problem = f"a site cannot be named {name!r}, since {app.name} uses {other!r} for its own nodes"
                raise ConfigError("clients", problem, hint="Choose another name, or a narrower pattern")

    def rename_target(self, target: str, prefix: str) -> str | None:
        """Return a node, role or pattern with sites in place of the numbered nodes; None if it is about others."""
        node, slash, role = target.partition("/")
        if (found := re.fullmatch(rf"{re.escape(prefix)}(?:\*|(\d+)|\[(\d+)-(\d+)\])", node)) is None:
            return None
        one, low, high = found.groups()
        some = self.names[int(low) - 1 : int(high)] if low else ()
        return (self.names[int(one) - 1] if one else join_names(some) if some else self.pattern) + slash + role

    def rename(self, app: rc.App, prefix: str) -> rc.App:
        """Return an application with the sites in place of the nodes that are named `prefix` and a number."""

        def rename(value: Any) -> Any:
            if isinstance(value, rc.Topology):
                return structs.replace(value, of=rename(value.of))
            if isinstance(value, list):
                return [rename(item) for item in cast("list[object]", value)]
            if not isinstance(value, str):
                return value
            renamed, node = self.rename_target(value, prefix), value.partition("/")[0]
            if renamed is None and node != "*":
                self.require_distinct(app, node)
            return renamed or value

        related: dict[str, dict[str, Any]] = {}
        for key, targets in app.relationships.items():
            related.setdefault(rename(key), {}).update({name: rename(each) for name, each in targets.items()})
        return with_fields(
            app,
            nodes={rename(key): node for key, node in app.nodes.items()},
            roles={rename(key): {n: self._with_names(r) for n, r in of.items()} for key, of in app.roles.items()},
            relationships=related,
            start=rename(app.start),
            model=rename(app.model),
        )

    def _with_names(self, role: rc.RoleSpec) -> rc.RoleSpec:
        listing = {
            slot: structs.replace(element, options={**element.options, "names": list(self.names)})
            for slot, element in role.elements.items()
            if slot in _LISTING_ELEMENTS and element.options.get("count") == "$count"
        }
        return structs.replace(role, elements={**role.elements, **listing})
