"""Large populations: nodes that differ only in their names are expanded when they are asked for."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final, Generic, TypeVar

from rolecall.app.spec import App, RoleSpec, Topology, with_fields

V = TypeVar("V")

LARGE: Final = 1_000
"""An application with more nodes than this is expanded on demand."""


class OnDemand(Mapping[str, V], Generic[V]):
    """A mapping with the keys of another, whose values are computed when they are first read."""

    def __init__(self, keys: Mapping[str, object], compute: Callable[[str], V]) -> None:
        self._keys = keys
        self._compute = compute
        self._values: dict[str, V] = {}

    def __getitem__(self, key: str) -> V:
        if key not in self._values:
            if key not in self._keys:
                raise KeyError(key)
            self._values[key] = self._compute(key)
        return self._values[key]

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
        origin: the application before it was expanded, with the parameters that were used.
        template: an application whose `nodes` and `roles` expand to these without parameters or presets; None if
            some values differ from node to node in other ways than by `$ordinal`, `$node` and `$role`.
    """

    def __init__(
        self,
        samples: Mapping[str, str],
        compute: Callable[[str], Mapping[str, RoleSpec]],
        origin: App,
        template: App | None = None,
    ) -> None:
        super().__init__(samples, compute)
        self.template = template
        self.origin = origin
        self.samples = samples


def samples_of(app: App) -> Mapping[str, str]:
    """Return, for each node that has roles, the node that stands for it in checks: in a small application, itself."""
    return app.roles.samples if isinstance(app.roles, Population) else {node: node for node in app.roles}


def sample_roles(app: App) -> dict[str, Mapping[str, RoleSpec]]:
    """Return the roles of the nodes that stand for all others."""
    return {node: app.roles[node] for node in dict.fromkeys(samples_of(app).values())}


def fold_population(app: App) -> App:
    """Return an expanded application with the ranges and patterns of its template, if it has one; else itself.

    `unfold_population` is the opposite.
    """
    if not isinstance(app.roles, Population) or (template := app.roles.template) is None:
        return app
    return with_fields(app, nodes=template.nodes, roles=template.roles)


def compact(app: App) -> App:
    """Return an application that expands to the given one, and lists no large population node by node."""
    if not isinstance(app.roles, Population):
        return app
    targets = (target for of in app.relationships.values() for target in of.values())
    if any(isinstance(target, Topology) and target.topology.startswith("file(") for target in targets):
        return app  # only the expanded application has the absolute path
    located = {"import_from": app.import_from, "containers": app.containers, "limits": app.limits}
    return with_fields(app.roles.origin, seed=app.seed, heartbeat_timeout_s=app.heartbeat_timeout_s, **located)
