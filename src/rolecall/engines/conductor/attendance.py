"""Which nodes a run needs to start, and which may join later."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import Final

from rolecall.app.structure import calls, first_nodes
from rolecall.core.declarations import declarations
from rolecall.core.errors import ConfigError, list_some
from rolecall.core.groups import count_share
from rolecall.core.ids import RoleId
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.node.models import StateSummary
from rolecall.engines.node.saved_states import read_snapshot
from rolecall.runtime.hosting.elements import built
from rolecall.runtime.hosting.pinning import is_pinned
from rolecall.runtime.hosting.role_host import ResolvedRole

WAIT_S: Final = 30.0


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
        self._required = dict.fromkeys(node for node, why in reasons.items() if why or run.min_nodes is None)
        if not self.patterns and self._least > len(self.named):
            problem = f"it is {self._least}, and the application starts with {len(self.named)} nodes"
            raise ConfigError("min_nodes", problem, hint=f"Give at most {len(self.named)}")
        if not self.patterns and self._least < len(self._required) == len(self.named):
            problem = f"{run.app.name} needs all of its nodes, such as {self.named[-1]}: {reasons[self.named[-1]]}"
            raise ConfigError("min_nodes", problem, hint="Remove it, or use an architecture such as fedavg or dpsgd")
        self._most_sites = math.inf if self.patterns else sum(map(self._is_site, self.named))
        roles = {each.role_class: each for each in run.deployed.samples()}.values()
        secure = _read_counts(roles, "secure", "min_clients")
        quorums = [each for role in roles if isinstance(each := role.options.get("quorum"), int)]  # not the fractions
        fractions = [each for role in roles if isinstance(each := role.options.get("fraction"), float) and each > 0]
        self._is_secure, self._fraction = bool(secure), min([1.0, *fractions])
        needed = map(self._count_sites_to_select, [1, *secure, *quorums])
        self._least_sites = max([*needed, *_read_counts(roles, "client_minimum", "clients")])

    def requires(self, node: str) -> bool:
        """Return whether the run cannot start without a node, however many others there are."""
        return node in self._required

    def describe_lack(self, present: Collection[str]) -> str:
        """Return what the run still needs in order to start, or an empty string."""
        named = set(self.named)
        counted = [node for node in present if node in named or node in self._run.admission.admitted]
        if missing := [node for node in self._required if node not in present]:
            return f"it cannot start without {list_some(missing)}"
        if len(counted) < self._least:
            return f"{len(counted)} of at least {self._least} have joined"
        sites = list(filter(self._is_site, counted))
        needs = {"a round": self._least_sites}
        for site in sorted(sites) if self._is_secure else ():
            least = self._run.min_secure_sums.get(site, 0)
            needs[f"--min-secure-sum {least} at {site}"] = self._count_sites_to_select(least)
        what = max(needs, key=needs.__getitem__)
        if len(sites) < min(needs[what], self._most_sites):
            return f"{what} needs {needs[what]} sites, and {len(sites)} have joined"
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

    def _count_sites_to_select(self, count: int) -> int:
        """Return the fewest sites of which a round selects so many. Selectors round halves up."""
        if count <= 1:
            return 1
        sites = int((count - 0.5) / self._fraction)
        return sites if count_share(self._fraction, sites) >= count else sites + 1


def _read_counts(roles: Iterable[ResolvedRole], element: str, attribute: str) -> list[int]:
    found = (getattr(built(role.elements[element], 0), attribute, None) for role in roles if element in role.elements)
    return [count for count in found if isinstance(count, int)]


def can_catch_up(run: RunState, role: RoleId) -> bool:
    """Return whether a role skips to the round of its peers when it joins late."""
    kind = run.roles[role].role_class
    if not getattr(kind, "skips_rounds", False):
        return False
    sources = declarations(kind).relationships["peer_replicas"]
    return not sources.optional or sources.name in run.deployed.relationships[role.home][role.name]


def find_lagging_roles(run: RunState) -> set[RoleId]:
    """Return the peers that must catch up at a resume: those that are behind in lockstep, absent, or cut off."""
    if run.checkpoints is None or (resumed := run.checkpoints.resumed) is None:
        return set()
    lockstep = {role for role in run.lockstep_mains if can_catch_up(run, role)}
    asynchronous = {role for role in run.asynchronous_roles if can_catch_up(run, role)}
    rounds, cut_off = dict.fromkeys(lockstep, 0), set[RoleId]()
    for role in (lockstep | asynchronous) & resumed.roles.keys():
        saved, kind = resumed.roles[role], run.roles[role].role_class
        kept = saved.reference
        summary = StateSummary.of(read_snapshot(saved, role, kind).state) if kept is None else kept.model
        if role in lockstep:
            rounds[role] = (summary.round if kept is None else kept.round) or 0
        if summary.is_cut_off:
            cut_off.add(role)
    common = min(resumed.round, max(rounds.values(), default=0))
    behind = {role for role, round in rounds.items() if round < common}
    if present := asynchronous.intersection(resumed.roles).difference(resumed.absent):
        behind |= asynchronous - present
    if (lockstep | asynchronous) - behind - cut_off:  # else they are the ones who have stayed
        behind |= cut_off
    started = {RoleId(call.role).home for call in calls(run.app)}
    return {role for role in behind if role.home not in started}
