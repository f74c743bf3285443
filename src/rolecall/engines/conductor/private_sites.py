"""How the conductor does without the states of private nodes: it has references to their snapshots, and no models."""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from typing import Any

from rolecall.core.ids import RoleId
from rolecall.engines.conductor.model_role import find_model_role
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.models import StateSummary
from rolecall.engines.node.reports import KeepRequest, Purpose, TypedValue, list_keys
from rolecall.engines.recovery.migration import RolePlaces

_Snapshots = tuple[dict[str, dict[RoleId, TypedValue]], dict[str, Exception]]


async def collect_snapshots(
    run: RunState,
    places: RolePlaces,
    call: Callable[..., Coroutine[Any, Any, _Snapshots]],
    purpose: Purpose,
    nodes: Collection[str] | None = None,
    held: Iterable[TypedValue | None] = (),
) -> _Snapshots:
    """Return the snapshots of some nodes or of all, and the errors; `held` are earlier ones that are still needed."""
    keep = None
    if places.targets.private:
        needed = list_keys(held) | (set() if run.checkpoints is None else run.checkpoints.list_site_keys())
        keep = KeepRequest(places.run_id, purpose, sorted(needed))
    return await call(Agent.snapshots, None, keep, purpose == "restart", nodes=nodes)


def choose_model_role(
    run: RunState, states: Mapping[RoleId, StateSummary], private: Collection[RoleId]
) -> RoleId | None:
    """Return the role that holds the model; of peers, one that is not private if there is any."""
    holder = find_model_role(run, states)
    if holder is None or holder not in private:
        return holder
    peers = {role: state for role, state in states.items() if role.name == holder.name and role not in private}
    if (peer := find_model_role(run, peers)) is not None:
        return peer
    text = f"{holder} holds the model on a private node, so the run returns none. The node saves it in its --save-dir"
    run.warn_once("model", text)
    return holder
