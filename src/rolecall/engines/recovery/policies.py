"""The rules that say which failure policy holds for a role."""

from __future__ import annotations

from functools import cached_property
from typing import Final

from rolecall.app.resolution import Deployment
from rolecall.core.ids import RoleId
from rolecall.core.role import RESTARTING, Role

RESIGNING: Final = ("resign", "continue")


class FailurePolicies:
    """Looks up policies: that of the role's specification, else of the application, else of the role's class.

    A role's "continue" only says that the run can do without it, as builders write it. So it does not hide an
    application's "rerun" or "reassign", and holds once these have reached their limit.
    """

    def __init__(self, deployed: Deployment) -> None:
        self._deployed, self._app = deployed, deployed.app

    @cached_property
    def any_restarts(self) -> bool:
        """Whether any role is restarted when it fails."""
        return any(self.restarts(hosting.id) for hosting in self._deployed.samples())

    def of(self, role: RoleId) -> str:
        """Return the policy of a role of the application."""
        own, general = self._own(role), self._app.on_failure
        if own == "continue" and general in RESTARTING:
            return general
        return own or general or self._of_class(role)

    def restarts(self, role: RoleId) -> bool:
        """Return whether a role is restarted; one that was assigned during the run is known to its node alone."""
        return role.name in self._app.roles.get(role.home, {}) and self.of(role) in RESTARTING

    def restarts_any_of(self, node: str) -> bool:
        """Return whether a role that the application has on a node is restarted."""
        return any(self.restarts(RoleId.of(node, name)) for name in self._app.roles.get(node, {}))

    def tolerates(self, role: RoleId, assigned: str | None = None) -> bool:
        """Return whether the run continues without a role that is not restarted, or not any more.

        `assigned` is the policy in the specification of a role that was assigned during the run.
        """
        at_limit = self._app.recovery.at_limit
        if at_limit is not None and self.restarts(role):
            return at_limit == "resign"
        policies = (assigned or self._own(role), self._app.on_failure, self._of_class(role))
        return next((policy for policy in policies if policy and policy not in RESTARTING), "fail") in RESIGNING

    def tolerates_failed_setup(self, role: RoleId) -> bool:
        """Return whether the run starts without a role whose setup has failed.

        The default of the role's class does not count: nothing is lost yet, and the configuration may be wrong.
        """
        return (self._own(role) or self._app.on_failure) in RESIGNING

    def _own(self, role: RoleId) -> str | None:
        spec = self._app.roles.get(role.home, {}).get(role.name)
        return None if spec is None else spec.on_failure

    def _of_class(self, role: RoleId) -> str:
        hosting = self._deployed.find(role)
        return (Role if hosting is None else hosting.role_class).on_failure
