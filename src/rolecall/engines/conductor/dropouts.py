"""Lets a run start without the sites that fail during its first deployment."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping

from rolecall.core.errors import list_some
from rolecall.core.records import DEPLOYMENT
from rolecall.engines.conductor.membership import Membership
from rolecall.engines.conductor.run_state import RunState, not_deployed


class Dropouts:
    """Treats failed sites as absent, as far as the run's `StartRule` allows. Without a rule, it excuses nothing.

    Each step of the deployment passes its failures to `excuse`. `undo` removes the roles of a node.
    """

    def __init__(self, run: RunState, members: Membership, undo: Callable[[str], Awaitable[None]]) -> None:
        self._run, self._members, self._undo = run, members, undo
        self._present: set[str] = set()
        self._errors: dict[str, Exception] = {}

    def __contains__(self, node: str) -> bool:
        return node in self._errors

    def begin(self, present: Iterable[str]) -> None:
        """Note the nodes that the run starts with."""
        if self._members.rule is not None:
            self._present = set(present)

    def is_optional(self, node: str) -> bool:
        """Return whether the run may start without a node that it is deploying to."""
        return node in self._present and self._members.rule is not None and not self._members.rule.requires(node)

    def note_loss(self, node: str, error: Exception) -> None:
        """Drop a lost node. If it returns during the deployment, it joins as a late one."""
        if self.is_optional(node):
            self._errors.setdefault(node, error)

    async def excuse(self, failures: Mapping[str, Exception]) -> dict[str, Exception]:
        """Drop the optional nodes among some that have failed, and return the errors of the others.

        Raises the error of the last dropped node if too few remain.
        """
        new = [node for node in sorted(failures) if self.is_optional(node) and node not in self]
        for node in new:
            self._errors[node] = failures[node]
            self._members.nodes.pop(node, None)  # its link stays, or it would return at once and fail again
            self._run.log("error", node, self.describe_failure(node, failures[node]))
        for node in new:
            await self._undo(node)
        rule = self._members.rule
        if self._errors and rule is not None and (lack := rule.describe_lack(self._present - self._errors.keys())):
            self._run.log("error", DEPLOYMENT, f"too few nodes remain without {list_some(list(self._errors))}: {lack}")
            node, error = next(reversed(self._errors.items()))
            raise not_deployed(node, error) from error
        return {node: error for node, error in failures.items() if node not in self}

    def describe_failure(self, node: str, error: Exception) -> str:
        """Return the line of the log for a node that could not join, at the start or later."""
        hint = "" if node in self._members.lost else "\nIf the fault is the site's, correct it and restart the node."
        return f"could not join: {error}{hint}"

    async def finish(self) -> None:
        """End the deployment; return when all nodes know which roles are gone."""
        await self.excuse({})
        if self._errors:
            text = f"starting without {list_some(list(self._errors))}, which may join later"
            self._run.log("warning", DEPLOYMENT, text)
            # Announcements arrive in order, so after an empty one no round selects a dropped site.
            if remaining := self._present & self._members.nodes.keys():
                await self._members.connections.announce(min(remaining), [])
        self._present = set()
