"""The rule that says to which nodes "reassign" and the planner may move a role."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from rolecall.app.spec import ElementSpec
from rolecall.core.ids import RoleId, matches
from rolecall.runtime.hosting.pinning import is_pinned

if TYPE_CHECKING:
    from rolecall.app.resolution import Deployment

_PROTECTIONS: Final = ("privacy", "secure")


class TargetRule:
    """Which nodes may receive a role automatically. A move by hand is not restricted."""

    def __init__(self, deployed: Deployment) -> None:
        self._deployed = deployed
        self._app = deployed.app
        self.offload_targets: Sequence[str] | None = None
        """The `targets` of automatic offloading, if they are restricted."""
        self.offload_pinned: Sequence[str] = ()

    def why_excluded(self, role: RoleId, node: str, *, for_planner: bool = False) -> str:
        """Return why a node must not receive a role, or an empty string.

        The `targets` of the recovery settings and those of offloading each stand in for the other.
        """
        own, other = self._app.recovery.target_patterns, self.offload_targets
        if for_planner:
            own, other = other, own
        if (patterns := other if own is None else own) is not None:
            return "" if _matches_any(patterns, node) else "the node is not among the targets"
        if node != role.home and self._is_trusted(role) and self._has_data(node):
            return "the role is trusted with the updates of others, and the node has training data"
        return ""

    def is_held(self, role: RoleId) -> bool:
        """Return whether the settings of offloading pin a role."""
        return _matches_any(self.offload_pinned, role)

    def _is_trusted(self, role: RoleId) -> bool:
        """Return whether a role of its home has `privacy` or `secure`: an aggregator gets updates without either."""
        specs = self._app.roles.get(role.home, {}).values()
        return any(_is_enabled(spec.elements.get(name)) for spec in specs for name in _PROTECTIONS)

    def _has_data(self, node: str) -> bool:
        return any(is_pinned(hosting.role_class) for hosting in self._deployed.hostings.get(node, ()))


def _matches_any(patterns: Iterable[str], name: str) -> bool:
    return any(matches(pattern, name) for pattern in patterns)


def _is_enabled(element: ElementSpec | None) -> bool:
    """Return whether an element is set; builders write both, and give "none" to the one that is off."""
    return (
        element is not None and element.value is not None and element.options.get("given", True) not in (None, "none")
    )
