"""The rule that says which role holds the model of a run.

`History.final`, `History.best` and the saved model files all come from that role:

1. the role that the application names under `model`;
2. else the role that the application starts, if it has parameters;
3. else the role whose state has `params`, or the first of several peers that have them;
4. else the same among the roles with any tensors in their state.

If different kinds of roles fit equally well, the kind with the fewest members is taken, with a warning. Of peers
that have split into groups, the first of the largest group is taken, by the field `reachable_peers` of their states.
A peer that was cut off from the others, or that is behind them in lockstep, is taken only if there is no other.
So is one that lacks the others' personal layers, such as the center of EASGD.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from rolecall.app.structure import calls
from rolecall.core.declarations import declarations
from rolecall.core.ids import RoleId
from rolecall.core.role import CombinedStates
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.node.models import StateSummary


def find_model_role(run: RunState, states: Mapping[RoleId, StateSummary]) -> RoleId | None:
    """Return the role that holds the model, given the states that can be reached; None if there is no model (yet)."""
    role = _infer(run, states) if run.app.model is None else RoleId(run.app.model)
    if role is None or role not in states or not states[role].has_params:
        return None
    if states[role].is_ambiguous:
        run.warn_once(
            "model",
            f"the state of {role} has several sets of tensors, and the first is taken as the model of the run. "
            "Name the field that holds the model `params`",
        )
    return role


def predict_model_role(run: RunState) -> RoleId | None:
    """Return the role that will hold the model if none is lost, judging by the declared states alone."""
    if run.app.model is not None:
        return RoleId(run.app.model)
    started = list(started_roles(run))
    if holders := [role for role in started if _declares_params(run, role)]:
        return holders[0]
    named = [role for role in run.roles if _declares_params(run, role)]
    return _choose_rarest(named) if named else None


def _choose_rarest(roles: list[RoleId]) -> RoleId:
    sizes = Counter(role.name for role in roles)
    return min(roles, key=lambda role: (sizes[role.name], role))


def started_roles(run: RunState) -> dict[RoleId, None]:
    """Return the roles that the application starts with a call, in order."""
    return dict.fromkeys(RoleId(call.role) for call in calls(run.app))


def _infer(run: RunState, states: Mapping[RoleId, StateSummary]) -> RoleId | None:
    holders = [role for role, state in states.items() if state.has_params]
    named = [role for role in holders if states[role].declares_params]
    started = [role for role in started_roles(run) if role in holders or _declares_params(run, role)]
    mains = run.lockstep_mains
    if started:
        role = started[0]
        is_clear = len(started) == 1 and _declares_params(run, role)
        rivals = [] if is_clear else [*started, *named]
    elif not named and mains.isdisjoint(holders) and any(_declares_params(run, role) for role in mains):
        return None  # the first round has not ended; what others hold is not the model
    else:
        rivals = named or holders
        if not rivals:
            return None
        role = _choose_rarest(rivals)
        peers = _exclude_stragglers(run, [peer for peer in rivals if peer.name == role.name], states)
        peers = [peer for peer in peers if states[peer].has_personal_layers] or peers
        role = _prefer_largest_group(run, min(peers), {peer: states[peer] for peer in peers})
    rival = min((other for other in rivals if not _are_peers(run, role, other)), default=None)
    if rival is not None and role in holders:
        run.warn_once(
            "model",
            f"both {role} and {rival} hold parameters, and those of {role} are taken as the model of the run. "
            f'Name the right role in the application: model="{role}"',
        )
    return role


def _exclude_stragglers(run: RunState, peers: list[RoleId], states: Mapping[RoleId, StateSummary]) -> list[RoleId]:
    cut_off = {role.home for role, state in states.items() if state.is_cut_off}  # another role may hold its model
    connected = [peer for peer in peers if peer.home not in cut_off] or peers
    if len(connected) < len(peers):
        run.warn_once(
            "model",
            f"{min(set(peers).difference(connected))} has lost contact with other peers, and lacks their last rounds. "
            "The run returns the model of a peer that stayed connected",
        )
    newest = max(states[peer].round for peer in connected)

    def is_behind(peer: RoleId) -> bool:
        return states[peer].round < newest and peer in run.roles and run.roles[peer].role_class.lockstep

    return [peer for peer in connected if not is_behind(peer)]


def _prefer_largest_group(run: RunState, first: RoleId, peers: Mapping[RoleId, StateSummary]) -> RoleId:
    sizes = {peer: state.reachable_peers for peer, state in peers.items() if state.reachable_peers}
    if first not in sizes:
        return first
    role = min(sizes, key=lambda peer: (-sizes[peer], peer))
    apart = min(sizes, key=lambda peer: (sizes[peer], peer))
    if sizes[apart] < len(sizes):
        run.warn_once(
            "model",
            f"{apart} has lost contact with other peers and trained on without them. The model of the run is that of "
            f"{role}, whose group is the largest. Raise heartbeat_timeout_s if nodes may pause for long",
        )
    return role


def _state_type(run: RunState, role: RoleId) -> Any:
    hosted = run.roles.get(role)
    declared = None if hosted is None else declarations(hosted.role_class).state
    return None if declared is None else declared.type


def _declares_params(run: RunState, role: RoleId) -> bool:
    """Return whether the class of a role has a field `params` in its state; the role itself may be lost."""
    state = _state_type(run, role)
    if state is None:
        return False
    parts = [state, *getattr(state, "__annotations__", {}).values()]  # several states are the fields of one
    return any("params" in getattr(part, "__struct_fields__", ()) for part in parts)


def _are_peers(run: RunState, one: RoleId, other: RoleId) -> bool:
    """Return whether two roles are of one class, or of one name and with related states."""
    if one not in run.roles or other not in run.roles:  # assigned while the application ran
        return one.name == other.name
    if run.roles[one].role_class is run.roles[other].role_class:
        return True
    first, second = (_own_state_type(_state_type(run, role)) for role in (one, other))
    return one.name == other.name and (issubclass(first, second) or issubclass(second, first))


def _own_state_type(state: Any) -> Any:
    """Return the type of the part `state` of several states, since each combined class has its own type for all."""
    return state.__annotations__.get("state", state) if issubclass(state, CombinedStates) else state
