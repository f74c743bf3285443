"""Large populations: nodes that differ only in their names are expanded when they are asked for."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from itertools import groupby
from typing import Final, Generic, TypeVar

from rolecall.app.spec import App, RoleSpec, Topology, with_fields

V = TypeVar("V")

LARGE: Final = 1_000
"""An application with more nodes than this is expanded on demand."""


class OnDemand(Mapping[str, V], Generic[V]):
    """A mapping with the keys of another, whose values are computed when they are read.

    With `samples`, only the values of the keys that stand for themselves are kept, so that memory does not grow.
    """

    def __init__(
        self, keys: Mapping[str, object], compute: Callable[[str], V], samples: Mapping[str, str] | None = None
    ) -> None:
        self._keys = keys
        self._compute = compute
        self._samples = samples or {}
        self._values: dict[str, V] = {}

    def __getitem__(self, key: str) -> V:
        if key in self._values:
            return self._values[key]
        if key not in self._keys:
            raise KeyError(key)
        value = self._compute(key)
        if self._samples.get(key, key) == key:
            self._values[key] = value
        return value

    def __contains__(self, key: object) -> bool:
        return key in self._keys

    def __iter__(self) -> Iterator[str]:
        return iter(self._keys)

    def __len__(self) -> int:
        return len(self._keys)

    def __repr__(self) -> str:
        return f"<{len(self):,} nodes>"


class Population(OnDemand[Mapping[str, RoleSpec]]):
    """The roles of each node of a large application.

    Attributes:
        samples: for each node, the first node whose roles are equal but for `$ordinal`, `$node`, `$role` and the
            objects of a `$cycle`. Checking that one checks them all.
        origin: the application before it was expanded, with the parameters that were used; None if that would
            expand to other roles.
        template: an application whose `nodes` and `roles` expand to these without parameters or presets; None if
            some values differ from node to node in other ways than by `$ordinal`, `$node` and `$role`.
    """

    def __init__(
        self,
        samples: Mapping[str, str],
        compute: Callable[[str], Mapping[str, RoleSpec]],
        origin: App | None,
        template: App | None = None,
    ) -> None:
        super().__init__(samples, compute, samples)
        self.template = template
        self.origin = origin
        self.samples = samples

    @cached_property
    def groups(self) -> dict[str, list[str]]:
        """The nodes that each sample stands for, itself first."""
        groups: dict[str, list[str]] = {}
        for sample, nodes in groupby(self.samples, self.samples.__getitem__):
            groups.setdefault(sample, []).extend(nodes)
        return groups


def samples_of(app: App) -> Mapping[str, str]:
    """Return, for each node that has roles, the node that stands for it in checks: in a small application, itself."""
    return app.roles.samples if isinstance(app.roles, Population) else {node: node for node in app.roles}


def groups_of(app: App) -> Mapping[str, list[str]]:
    """Return the nodes that each of the nodes of `samples_of` stands for, itself first."""
    return app.roles.groups if isinstance(app.roles, Population) else {node: [node] for node in app.roles}


def sample_roles(app: App) -> dict[str, Mapping[str, RoleSpec]]:
    """Return the roles of the nodes that stand for all others."""
    return {node: app.roles[node] for node in (app.roles.groups if isinstance(app.roles, Population) else app.roles)}


class RolesByName(Mapping[str, str]):
    """For the id of each role, in the order of the nodes, that of the role which stands for it; nothing is listed."""

    def __init__(self, app: App) -> None:
        self._samples, self._roles = samples_of(app), sample_roles(app)

    def __getitem__(self, role: str) -> str:
        node, _, name = role.partition("/")
        if name not in self._roles[self._samples[node]]:
            raise KeyError(role)
        return f"{self._samples[node]}/{name}"

    def __iter__(self) -> Iterator[str]:
        roles = self._roles
        return (f"{node}/{name}" for node, sample in self._samples.items() for name in roles[sample])

    def __len__(self) -> int:
        return sum(len(self._roles[sample]) for sample in self._samples.values())

    def list_on(self, node: str) -> list[str]:
        """Return the roles of a node."""
        return [f"{node}/{name}" for name in self._roles[self._samples[node]]] if node in self._samples else []


def fold_population(app: App) -> App:
    """Return an expanded application with the ranges and patterns of its template, if it has one; else itself.

    `unfold_population` is the opposite.
    """
    if not isinstance(app.roles, Population) or (template := app.roles.template) is None:
        return app
    return with_fields(app, nodes=template.nodes, roles=template.roles)


def compact(app: App) -> App:
    """Return an application that expands to the given one, and lists no large population node by node."""
    if not isinstance(app.roles, Population) or (origin := app.roles.origin) is None:
        return app
    targets = (target for of in app.relationships.values() for target in of.values())
    if any(isinstance(target, Topology) and target.topology.startswith("file(") for target in targets):
        return app  # only the expanded application has the absolute path
    unexpanded = ("parameters", "nodes", "roles", "relationships", "presets", "start", "is_expanded")
    return with_fields(origin, **{name: getattr(app, name) for name in app.__struct_fields__ if name not in unexpanded})
