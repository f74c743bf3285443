"""Which nodes of a run in one process stay closed until they are needed, and what their roles leave at the end."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from types import FunctionType

from rolecall.app.population import sample_roles, samples_of
from rolecall.app.structure import calls
from rolecall.core.declarations import declarations
from rolecall.core.ids import RoleId, select
from rolecall.core.randomness import is_packaged
from rolecall.core.role import Role, State
from rolecall.engines.conductor.run_state import RunResult, RunState
from rolecall.engines.node.reports import DeclaredState

_CONSTRUCTORS = frozenset(("__init__", "__post_init__"))


def dormant_nodes(run: RunState) -> dict[str, tuple[str, ...]]:
    """Return the nodes that need not be opened at the start, with the names of their roles.

    All their roles may be dormant, none is started by a call or resumed, and an earlier node has roles of their kinds.
    """
    resumed = run.checkpoints.resumed if run.checkpoints is not None else None
    needed = {RoleId(call.role).home for call in calls(run.app)}
    needed.update(role.home for role in (resumed.roles if resumed is not None else ()))
    kinds = {}
    for node in sample_roles(run.app):
        hostings = run.deployed.hostings[node]
        if all(hosting.may_be_dormant and not _may_set_state(hosting.role_class) for hosting in hostings):
            kinds[node] = tuple(hosting.id.name for hosting in hostings), tuple(hosting.kind for hosting in hostings)
    numbers = {kind: number for number, (_, kind) in enumerate(kinds.values())}
    numbered = {node: (names, numbers[kind]) for node, (names, kind) in kinds.items()}
    found: dict[str, tuple[str, ...]] = {}
    opened: set[int] = set()
    nodes = run.app.nodes
    for node, sample in samples_of(run.app).items():
        if sample in numbered and nodes[node].join == "start":
            names, kind = numbered[sample]
            if kind in opened and node not in needed:
                found[node] = names
            opened.add(kind)
    return found


@lru_cache(maxsize=64)
def _may_set_state(role_class: type[Role]) -> bool:
    """Return whether a constructor of the user's names the role's state, or a method that may write it.

    The state of such a role is known only once it has been constructed.
    """
    own = [base for base in role_class.__mro__ if not is_packaged(base)]
    constructors = (vars(base).get(name) for base in own for name in _CONSTRUCTORS)
    names = {name for each in constructors for name in getattr(getattr(each, "__code__", None), "co_names", ())}
    members = (getattr(role_class, name, None) for name in names - _CONSTRUCTORS)
    return any(isinstance(member, State | FunctionType) for member in members)


def add_initial_states(run: RunState, dormant: Mapping[str, Iterable[str]], result: RunResult) -> None:
    """Add to a result the states of the roles of nodes that were never opened: those that they start with."""
    samples = samples_of(run.app)
    by_sample: dict[str, list[str]] = {}
    for node in dormant:
        by_sample.setdefault(samples[node], []).append(node)
    for sample, nodes in by_sample.items():
        for hosting in run.deployed.hostings[sample]:
            declared = declarations(hosting.role_class).state
            if declared is None:
                continue
            state = DeclaredState(declared.read(object.__new__(hosting.role_class)), declared.type, has_main=False)
            roles = [RoleId(f"{node}/{hosting.id.name}") for node in nodes]
            if digests := state.summary().digests:
                result.digests |= dict.fromkeys(roles, digests)
            for pattern in run.states:
                result.states |= dict.fromkeys(roles if pattern == "*/*" else select(pattern, roles), state.value)
