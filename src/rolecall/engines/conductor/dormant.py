"""Which nodes of a run in one process stay closed until they are needed, and what their roles leave at the end."""

from __future__ import annotations

import copy
from collections.abc import Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from itertools import repeat
from operator import add, attrgetter

from msgspec import UNSET

from rolecall.app.population import groups_of
from rolecall.app.structure import calls
from rolecall.core.declarations import declarations
from rolecall.core.ids import RoleId, select
from rolecall.core.randomness import is_packaged
from rolecall.core.role import Role
from rolecall.engines.conductor.run_state import RunResult, RunState
from rolecall.engines.node.reports import DeclaredState, TypedValue
from rolecall.engines.node.saved_states import read_snapshot
from rolecall.runtime.hosting.constructors import CONSTRUCTORS, may_construct_late
from rolecall.runtime.hosting.run_cache import ClosedRole


def dormant_nodes(run: RunState, *, closes_resumed: bool = False) -> dict[str, tuple[str, ...]]:
    """Return the nodes that need not be opened at the start, with the names of their roles.

    All their roles may be dormant, none is started by a call or resumed, and an earlier node has roles of their kinds.
    With `closes_resumed`, resumed roles are put into `run.cache.closed` where possible, and their nodes stay dormant.
    """
    found: dict[str, tuple[str, ...]] = {}
    opened: set[tuple[Hashable, ...]] = set()
    specs = run.app.nodes
    has_late = any(join != "start" for join in set(map(attrgetter("join"), specs.values())))
    for sample, nodes in groups_of(run.app).items():
        hostings = run.deployed.hostings[sample]
        first = [node for node in nodes if specs[node].join == "start"] if has_late else nodes
        may_wait = (each.may_be_dormant and may_construct_late(each.role_class, each.options) for each in hostings)
        if first and all(may_wait):
            kind = tuple(hosting.kind for hosting in hostings)
            found |= dict.fromkeys(first if kind in opened else first[1:], tuple(each.id.name for each in hostings))
            opened.add(kind)
    for call in calls(run.app):
        found.pop(RoleId(call.role).home, None)
    if run.checkpoints is not None and (resumed := run.checkpoints.resumed) is not None:
        closed = {}
        for role, saved in resumed.roles.items():
            if closes_resumed and role.home in found and (each := _restore_closed(run, role, saved)) is not None:
                closed[role] = each
            else:
                found.pop(role.home, None)
        run.cache.closed |= {role: each for role, each in closed.items() if role.home in found}
        run.checkpoints.release(run.cache.closed)
    return found


def _restore_closed(run: RunState, role: RoleId, saved: TypedValue) -> ClosedRole | None:
    """Return a role with its saved state; None if its node has to be opened, which also reports any error."""
    hosting = run.deployed.find(role)
    if hosting is None or not all(is_packaged(getattr(hosting.role_class, name)) for name in CONSTRUCTORS):
        return None
    try:
        snapshot = read_snapshot(saved, role, hosting.role_class)
        made = hosting.role_class(**hosting.options)
    except Exception:
        return None
    if snapshot.elements is not None or snapshot.extra is not None or snapshot.attributes:
        return None
    if (declared := declarations(hosting.role_class).state) is not None:
        declared.write(made, copy.deepcopy(snapshot.state))
    return ClosedRole(made, snapshot.draws or None, None)


def add_initial_states(run: RunState, dormant: Mapping[str, Iterable[str]], result: RunResult) -> None:
    """Add to a result the states of the roles of dormant nodes: those that they start with, or had when closed."""
    for sample, alike in groups_of(run.app).items():
        nodes = list(filter(dormant.__contains__, alike))
        for hosting in run.deployed.hostings[sample] if nodes else ():
            if (initial := _find_initial(hosting.role_class)) is not None:
                suffix = f"/{hosting.id.name}"
                _add_state(run, list(map(RoleId, map(add, nodes, repeat(suffix)))), initial, result)
    for role, state in _list_changed(run.cache.closed):
        result.digests.pop(role, None)
        _add_state(run, [role], state, result)


def _add_state(run: RunState, roles: list[RoleId], state: DeclaredState, result: RunResult) -> None:
    if digests := state.summary().digests:
        result.digests |= dict.fromkeys(roles, digests)
    for pattern in run.states:
        result.states |= dict.fromkeys(roles if pattern == "*/*" else select(pattern, roles), state.value)


def take_closed_snapshots(run: RunState) -> dict[RoleId, TypedValue]:
    """Return the snapshots of the roles of nodes that are dormant again, except of those that are as they started."""
    new = {role: closed for role, closed in run.cache.closed.items() if closed.saved is UNSET}
    changed = {role for role, _ in _list_changed(new)}
    earlier = () if run.checkpoints is None else run.checkpoints.roles  # or their earlier states would be carried over
    for role, closed in new.items():
        if role in changed or closed.draws or role in earlier:
            closed.save(role, TypedValue.encoded)
        else:
            closed.saved = None
    return {role: closed.saved for role, closed in run.cache.closed.items() if closed.saved is not None}


def _find_initial(role_class: type[Role]) -> DeclaredState | None:
    declared = declarations(role_class).state
    if declared is None:
        return None
    return DeclaredState(declared.read(object.__new__(role_class)), declared.type, has_main=False)


def _list_changed(closed: Mapping[RoleId, ClosedRole]) -> Iterator[tuple[RoleId, DeclaredState]]:
    """Yield the roles whose states differ from those that they start with."""
    find_initial = cache(_find_initial)
    for role, each in closed.items():
        made = type(each.role)
        if (declared := declarations(made).state) is None:
            continue
        state, initial = declared.read(each.role), find_initial(made)
        with suppress(Exception):  # such as of arrays, which have no truth value
            if initial is not None and state == initial.value:
                continue
        yield role, DeclaredState(state, declared.type, has_main=False)
