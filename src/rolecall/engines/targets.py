"""The rule that says to which nodes "reassign", the planner and `drain` may move a role."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from rolecall.app.population import sample_roles
from rolecall.app.spec import App, ElementSpec
from rolecall.core.call_text import means_none
from rolecall.core.ids import RoleId, matches
from rolecall.runtime.hosting.pinning import is_pinned

if TYPE_CHECKING:
    from rolecall.app.resolution import Deployment

_PROTECTIONS: Final = ("privacy", "secure")


class TargetRule:
    """Which nodes may receive a role automatically, and on which it would defeat `privacy` or `secure`.

    `placed` has the roles that are on each node now.
    """

    def __init__(self, deployed: Deployment, placed: Mapping[str, Iterable[RoleId]] | None = None) -> None:
        self._deployed = deployed
        self._app = deployed.app
        self._placed = {} if placed is None else placed
        self.offload_targets: Sequence[str] | None = None
        """The `targets` of automatic offloading, if they are restricted."""
        self.offload_pinned: Sequence[str] = ()
        self.private: set[str] = set()
        """The nodes that run with `--private`."""

    def why_excluded(self, role: RoleId, node: str, *, for_planner: bool = False) -> str:
        """Return why a node must not receive a role, or an empty string.

        The `targets` of the recovery settings and those of offloading each stand in for the other.
        """
        if node != role.home and not self.private.isdisjoint((node, role.home)):
            return "no role moves from or to a private node"
        own, other = self._app.recovery.target_patterns, self.offload_targets
        if for_planner:
            own, other = other, own
        if (patterns := other if own is None else own) is not None and not _matches_any(patterns, node):
            return "the node is not among the targets"
        return self.why_exposed(role, node)

    def why_exposed(self, role: RoleId, node: str) -> str:
        """Return why a role on a node would reveal protected updates, or an empty string.

        A node that `targets` names is trusted; "*" names none.
        """
        patterns = (*(self._app.recovery.target_patterns or ()), *(self.offload_targets or ()))
        if node == role.home or _matches_any((pattern for pattern in patterns if pattern != "*"), node):
            return ""
        is_trusted, has_data = self._is_trusted(role), self._has_data(role)
        if not (is_trusted or has_data):
            return ""
        own = (RoleId.of(node, name) for name in self._app.roles.get(node, {}))
        others = [other for other in (*own, *self._placed.get(node, ())) if other.home != role.home]
        if is_trusted and any(map(self._has_data, others)):
            return "the role is trusted with private updates, and the node has training data"
        if has_data and any(map(self._is_trusted, others)):
            return "the role has training data, and the node hosts a role that must not see its updates"
        return ""

    def is_held(self, role: RoleId) -> bool:
        """Return whether the settings of offloading pin a role."""
        return _matches_any(self.offload_pinned, role)

    def _is_trusted(self, role: RoleId) -> bool:
        """Return whether a role of its home has `privacy` or `secure`: an aggregator gets updates without either."""
        specs = self._app.roles.get(role.home, {}).values()
        return any(_is_enabled(spec.elements.get(name)) for spec in specs for name in _PROTECTIONS)

    def _has_data(self, role: RoleId) -> bool:
        hosting = self._deployed.find(role)
        return hosting is not None and is_pinned(hosting.role_class)


def has_protection(app: App, name: str) -> bool:
    """Return whether a role of an application has `secure` or `privacy`, as named."""
    specs = (spec for roles in sample_roles(app).values() for spec in roles.values())
    return any(_is_enabled(spec.elements.get(name)) for spec in specs)


def _matches_any(patterns: Iterable[str], name: str) -> bool:
    return any(matches(pattern, name) for pattern in patterns)


def _is_enabled(element: ElementSpec | None) -> bool:
    """Return whether an element is set; builders write both, and give "none" to the one that is off."""
    return element is not None and element.value is not None and not means_none(element.options.get("given", True))
