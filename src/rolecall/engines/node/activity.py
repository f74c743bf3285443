"""The agents' part in finding hung roles: it says whether anything on its node is still at work."""

from __future__ import annotations

import anyio
import msgspec

from rolecall.core.ids import RoleId
from rolecall.core.records import Status
from rolecall.engines.node.restarting import RoutineProgress
from rolecall.engines.node.saving import list_roles
from rolecall.runtime.hosting.activity import ActivityProbe, is_main_passive, is_occupied, is_passive
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import RoleInstance
from rolecall.runtime.hosting.waits import RoleWait, WaitKind, name_work

_HELD = (Status.STARTING, Status.PAUSING, Status.PAUSED)


class NodeActivity(msgspec.Struct, frozen=True):
    """What the roles of a node are doing.

    Attributes:
        is_busy: whether one computes, or waits for something that will come.
        steps: a number that grows with each safe point and each computation.
        held: the roles that wait for a checkpoint.
        waits: whom roles wait for.
        handling: the roles that are handling a call, and whether each is occupied with more than waiting for messages.
        idle_s: the time since the last safe point of each routine and call that has passed one.
        calls: the calls that each role is handling, and whether each only waits for other tasks.
        waiting: what each routine and call waits for. The last three are only given under `hung_after_s`.
    """

    is_busy: bool
    steps: int
    held: list[RoleId]
    waits: list[RoleWait]
    handling: dict[RoleId, bool]
    idle_s: dict[str, float] = {}
    calls: dict[RoleId, dict[str, bool]] = {}
    waiting: dict[str, WaitKind] = {}


def read_activity(
    node: Node, probe: ActivityProbe, conductor: RoleId, progress: RoutineProgress, least_s: float
) -> NodeActivity:
    """Return what the roles of a node are doing."""
    roles = list_roles(node)
    is_busy = probe.is_any_busy(roles, least_s) or any(instance.status in _HELD for instance in roles)
    is_busy = is_busy or bool(node.waits.excused) or node.waits.has_deadline_after(anyio.current_time() + least_s)
    if not is_busy and (network := node.network) is not None:  # a model may take minutes on a slow line
        peers = [role for role in network.roles if role != conductor]
        is_busy = network.transfer_s(peers) > anyio.current_time() - least_s
    held = [RoleId(routine.rpartition(".")[0]) for routine in (() if node.gate is None else node.gate.waiting)]
    handling = {instance.id: is_occupied(instance) for instance in roles if instance.running}
    activity = NodeActivity(is_busy, node.computations + progress.rounds, held, node.waits.current(), handling)
    if not node.watches_waits:
        return activity
    calls = {instance.id: _list_calls(instance) for instance in roles if instance.running}
    passive = {call for each in calls.values() for call, waits in each.items() if waits}
    passive |= {f"{each.id}.main" for each in roles if each.has_main and is_main_passive(each)}
    waiting = node.waits.list_waiting(passive)
    return msgspec.structs.replace(activity, idle_s=progress.measure_idle(), calls=calls, waiting=waiting)


def _list_calls(instance: RoleInstance) -> dict[str, bool]:
    workers = [worker for mailbox in instance.mailboxes.values() for worker in mailbox.workers]
    return {
        name_work(instance.id, each.current): is_passive(each.task) for each in workers if each.current and each.task
    }
