"""Adds the nodes that an application's name patterns admit to its deployment."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, cast

from msgspec import structs

from rolecall.app.name_patterns import MOST_ADMITTED, copy_for_node, list_templates
from rolecall.app.resolution import Deployment, deployment
from rolecall.app.spec import with_fields
from rolecall.core.errors import InvalidName
from rolecall.core.ids import RoleId, matches
from rolecall.wire.transport.identity import ADMINISTRATORS


class PatternAdmission:
    """The patterns of a deployment, by their templates, and the nodes that they have admitted.

    If there are patterns, `deployed` is a copy of the given deployment, which grows in place.
    """

    def __init__(self, deployed: Deployment) -> None:
        app = deployed.app
        self.patterns = list_templates(app)
        self.admitted: set[str] = set()
        if self.patterns:
            app = with_fields(app, nodes=dict(app.nodes), roles=dict(app.roles))
            deployed = Deployment(app, dict(deployed.hostings), dict(deployed.relationships))
            self.admitted = {name for name, node in app.nodes.items() if node.join == "later" and self._match(name)}
        self.deployed = deployed

    def admit(self, node: str) -> str | None:
        """Add a new node if a pattern matches its name; return its template, or None if it was not added."""
        app = self.deployed.app
        if node in app.nodes or len(self.admitted) >= MOST_ADMITTED or (template := self._match(node)) is None:
            return None
        self.admitted.add(node)
        cast("dict[str, Any]", app.nodes)[node] = structs.replace(app.nodes[template], pattern=None, join="later")
        if template in app.roles:
            cast("dict[str, Any]", app.roles)[node] = copy_for_node(app.roles[template], template, node)
        added = deployment(app, [node])
        cast("dict[str, Any]", self.deployed.hostings).update(added.hostings)
        cast("dict[str, Any]", self.deployed.relationships).update(added.relationships)
        return template

    def _match(self, node: str) -> str | None:
        if node in ADMINISTRATORS or node in self.patterns:
            return None
        try:
            RoleId.of(node, "role")
        except InvalidName:
            return None
        return next((template for template, pattern in self.patterns.items() if matches(pattern, node)), None)


def admit_saved(deployed: Deployment, roles: Iterable[RoleId]) -> Deployment:
    """Return a deployment with the nodes that its patterns had admitted when these roles were saved."""
    admission = PatternAdmission(deployed)
    for role in roles:
        admission.admit(role.home)
    return admission.deployed
