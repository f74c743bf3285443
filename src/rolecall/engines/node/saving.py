"""The agents' part in what a run keeps: the states of roles at its end, and checkpoints while it goes on."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import anyio
import anyio.to_thread
import msgspec

from rolecall.app.main_metric import read_main_metric
from rolecall.app.spec import App
from rolecall.app.structure import calls
from rolecall.core.ids import RoleId
from rolecall.core.records import Status
from rolecall.core.site_policy import get_site_policy
from rolecall.core.tensors import Tensors
from rolecall.engines.node.best import BestModels
from rolecall.engines.node.models import HeldModel, StateSummary, whole_model
from rolecall.engines.node.reports import DeclaredState, DeployRequest, RoleState, TypedValue
from rolecall.engines.node.task_steps import TaskSteps
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import RoleInstance, snapshot_type
from rolecall.runtime.hosting.rounds import RoundGate


def list_roles(node: Node) -> list[RoleInstance]:
    """Return the roles of a node without its agent."""
    return [instance for instance in node.instances if instance is not node.native]


class RoleStates:
    """Reads the states, models and snapshots of the roles of a node.

    Attributes:
        failed: the last states of roles whose main routine has failed.
        best: the best tested model of each role in this run.
        steps: the safe points of the resumable tasks that roles have called.
    """

    __slots__ = ("_node", "best", "failed", "steps")

    def __init__(self, node: Node) -> None:
        self._node = node
        self.failed: dict[RoleId, DeclaredState] = {}
        self.best, self.steps = BestModels(), TaskSteps()

    def begin_run(self, app: App, request: DeployRequest, on_wait: Callable[[str, int], None]) -> None:
        """Let the routines of an application wait for a checkpoint after some rounds, where the run takes any."""
        started = frozenset(call.call for call in calls(app))
        limit = request.hold_at
        self._node.cache.takes_snapshots = limit is not None or request.snapshot_every is not None
        self._node.cache.checks_held_out = request.checks_held_out
        self.best = BestModels(
            {call.role for call in calls(app)} | ({app.model} if app.model else set()),
            read_main_metric(app),
            only_named=app.model is not None and not get_site_policy().is_private,  # a private node saves its own
        )
        self._node.round_watcher = self.best
        self._node.gate = None if limit is None else RoundGate(started, limit, on_wait, request.is_asynchronous)

    def forget_run(self) -> None:
        """Release the models of a run that has ended."""
        self.failed.clear()
        self.best = BestModels()
        self._node.round_watcher = None

    def declared(self, with_failed: bool) -> dict[RoleId, DeclaredState]:
        """Return the declared state of each role that has one."""
        living = {i.id: state for i in list_roles(self._node) if (state := DeclaredState.of(i)) is not None}
        return {**self.failed, **living} if with_failed else living

    async def summarize(self, with_failed: bool) -> dict[RoleId, RoleState]:
        """Summarize the state and the weights of each role."""
        found = {role: await state.summarize() for role, state in self.declared(with_failed).items()}
        for instance in list_roles(self._node):
            if not with_failed:
                instance.warn_of_waiting(is_final=True)
            if instance.declared.elements and (hashes := await instance.elements.hash_changed_weights()):
                state = found.get(instance.id) or RoleState(False, StateSummary.of(None), [], has_state=False)
                found[instance.id] = msgspec.structs.replace(state, digests=[*state.digests, *hashes])
        if ties := self.list_tied_names():
            holders = [role for role, state in found.items() if state.model.has_params]
            found |= {role: msgspec.structs.replace(found[role], tied_names=ties) for role in holders}
        return found

    def list_tied_names(self) -> dict[str, str]:
        """Return the first name for each further name of a tied weight in the models of this node."""
        elements = (vars(i.role).get(name) for i in list_roles(self._node) for name in i.declared.elements)
        models: list[Any] = [each for each in elements if hasattr(type(each), "_tied_names")]
        return {name: first for model in models for name, first in model._tied_names.items()}

    async def whole_model(self, role: RoleId, held: HeldModel | None) -> Tensors | None:
        """Return the model of a role, or an earlier one, with its frozen and personal layers; None if it has none."""
        order = sorted(list_roles(self._node), key=lambda instance: instance.id != role)
        elements = [vars(i.role).get(name) for i in order for name in i.declared.elements]
        held = held or HeldModel.among({who: each.value for who, each in self.declared(with_failed=True).items()}, role)
        return None if held is None else await anyio.to_thread.run_sync(whole_model, held, elements)

    def note_snapshots(self) -> None:
        """Note that the roles are being saved for a rollback, which compares their inboxes with what they hold now."""
        for instance in list_roles(self._node):
            instance.note_snapshot()

    def take_snapshots(self, roles: list[RoleId] | None) -> dict[RoleId, TypedValue]:
        """Return the encoded snapshots of some roles or of all, except of those that never had anything to save."""
        found: dict[RoleId, TypedValue] = {}
        for instance in list_roles(self._node):
            if roles is not None and instance.id not in roles:
                continue
            # Such a role is as it would start, or has yet to be restored from the checkpoint that this would replace.
            is_new = (instance.is_dormant and not instance.is_reopened) or instance.status is Status.DECLARED
            is_arriving = instance.arrived and instance.status is Status.STARTING  # its elements are not restored yet
            if is_arriving or (is_new and instance.hosting.snapshot is None):
                continue
            snapshot = self.steps.take(instance)
            instance.warn_of_waiting(is_final=False)
            has_state = snapshot.state is not None or snapshot.extra is not None
            if has_state or snapshot.draws or snapshot.elements or snapshot.attributes:
                instance.was_saved = True
            if instance.was_saved:
                made_of = snapshot_type(type(instance.role))
                found[instance.id] = TypedValue.encoded(snapshot, made_of, f"{instance.id}: state")
        return found
