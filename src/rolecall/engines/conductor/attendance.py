"""Which nodes a run needs to start, and which may join later."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from rolecall.app.structure import calls, first_nodes
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.node.models import round_of
from rolecall.runtime.hosting.elements import built
from rolecall.runtime.hosting.pinning import is_pinned
from rolecall.runtime.hosting.snapshot import snapshot_type
from rolecall.runtime.hosting.waits import list_some

WAIT_S: Final = 30.0
_MINIMUMS: Final = {"secure": "min_clients", "client_minimum": "clients"}
"""The elements that need a least number of sites in a round, and their attributes that say how many."""


class StartRule:
    """When a run starts without all of its nodes; only `standing` nodes, which somebody else starts, may be absent.

    Raises:
        ConfigError: the run's `min_nodes` cannot be reached, or would have no effect.
    """

    def __init__(self, run: RunState, standing: Collection[str]) -> None:
        self._run = run
        self.wait_s = WAIT_S if run.wait_for_nodes_s is None else run.wait_for_nodes_s
        self.named = first_nodes(run.app)
        self.patterns = [each for node, each in run.admission.patterns.items() if run.app.nodes[node].join == "start"]
        self._has_data = any(is_pinned(each.role_class) for each in run.deployed.samples())
        self._least = run.min_nodes or len(self.named) + bool(self.patterns)
        reasons = {n: self._why_required(n) if n in standing else "the run starts it itself" for n in self.named}
        self._required = [node for node, why in reasons.items() if why or run.min_nodes is None]
        if not self.patterns and self._least > len(self.named):
            problem = f"it is {self._least}, and the application starts with {len(self.named)} nodes"
            raise ConfigError("min_nodes", problem, hint=f"Give at most {len(self.named)}")
        if not self.patterns and self._least < len(self._required) == len(self.named):
            problem = f"{run.app.name} needs all of its nodes, such as {self.named[-1]}: {reasons[self.named[-1]]}"
            raise ConfigError("min_nodes", problem, hint="Remove it, or use an architecture such as fedavg or dpsgd")
        most = math.inf if self.patterns else sum(map(self._is_site, self.named))
        self._least_sites = min(most, self._count_needed_sites())

    def describe_lack(self, present: Collection[str]) -> str:
        """Return what the run still needs in order to start, or an empty string."""
        named = set(self.named)
        counted = [node for node in present if node in named or node in self._run.admission.admitted]
        if missing := [node for node in self._required if node not in present]:
            return f"it cannot start without {list_some(missing)}"
        if len(counted) < self._least:
            return f"{len(counted)} of at least {self._least} have joined"
        if (sites := sum(map(self._is_site, counted))) < self._least_sites:
            return f"a round needs {self._least_sites} sites, and {sites} have joined"
        return ""

    def _is_site(self, node: str) -> bool:
        return not self._has_data or any(is_pinned(each.role_class) for each in self._run.deployed.hostings[node])

    def _why_required(self, node: str) -> str:
        run = self._run
        roles = [each.id for each in run.deployed.hostings[node]]
        central = {run.app.model, *(call.role for call in calls(run.app))}
        for role in roles:
            if role in central:
                return f"{role} runs the application or holds its model"
            if not run.tolerates(role):
                return f"the run fails without {role} (on_failure)"
            if role in run.lockstep_mains and not can_catch_up(run, role):
                return f"{role} cannot catch up with its peers"
        return "it serves the nodes that hold data" if roles and not self._is_site(node) else ""

    def _count_needed_sites(self) -> int:
        needed: list[object] = [1]
        for role in {each.role_class: each for each in self._run.deployed.samples()}.values():
            slots = _MINIMUMS.keys() & role.elements.keys()
            needed += [getattr(built(role.elements[slot], 0), _MINIMUMS[slot], None) for slot in slots]
            needed.append(role.options.get("quorum"))  # a float is a fraction of those that are there
        return max(count for count in needed if isinstance(count, int))


def can_catch_up(run: RunState, role: RoleId) -> bool:
    """Return whether a role in lockstep skips to the round of its peers when it joins late."""
    return bool(getattr(run.roles[role].role_class, "skips_rounds", False))


def find_lagging_roles(run: RunState) -> set[RoleId]:
    """Return the roles whose peers were ahead of them, in lockstep, in the checkpoint that the run resumes from."""
    if run.checkpoints is None or (resumed := run.checkpoints.resumed) is None:
        return set()
    rounds = {role: 0 for role in run.lockstep_mains if can_catch_up(run, role)}
    for role in rounds.keys() & resumed.roles.keys():
        saved, kind = resumed.roles[role], snapshot_type(run.roles[role].role_class)
        kept = saved.reference
        rounds[role] = (round_of(saved.of_type(kind, f"{role}: state").state) if kept is None else kept.round) or 0
    common = min(resumed.round, max(rounds.values(), default=0))
    started = {RoleId(call.role).home for call in calls(run.app)}
    return {role for role, round in rounds.items() if round < common and role.home not in started}
