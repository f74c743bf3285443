"""The agents' part in what a run keeps: the states of roles at its end, and checkpoints while it goes on."""

from __future__ import annotations

import copy
from abc import abstractmethod
from typing import Any

import anyio
import anyio.to_thread
import msgspec

from rolecall.app.importing import ImportPolicy
from rolecall.app.spec import App
from rolecall.app.structure import calls
from rolecall.core.channels import service
from rolecall.core.ids import RoleId
from rolecall.core.records import Status
from rolecall.core.tensors import Tensors
from rolecall.engines.node.best import BestModel, BestModels, BestRound
from rolecall.engines.node.models import HeldModel, StateSummary, whole_model
from rolecall.engines.node.moving import MovingAgent
from rolecall.engines.node.reports import (
    DeclaredState,
    DeployRequest,
    Legend,
    Reported,
    RoleState,
    RoutineWaits,
    TypedValue,
)
from rolecall.runtime.hosting.role_host import RoleInstance, snapshot_type
from rolecall.runtime.hosting.rounds import RoundGate
from rolecall.wire.serialization.devices import restoring_devices


class SavingAgent(MovingAgent):
    """Hands the states of its roles to the conductor, and holds their routines while it takes a checkpoint."""

    _policy: ImportPolicy

    def __init__(self, app: App | None = None) -> None:
        super().__init__(app)
        self._failed: dict[RoleId, DeclaredState] = {}
        """The last states of roles whose main routine has failed."""
        self._best_models = BestModels()

    @property
    def _roles(self) -> list[RoleInstance]:
        return [instance for instance in self._node.instances if instance is not self._runtime]

    @abstractmethod
    def report(self, record: Reported) -> None:
        """Report a record to the conductor."""

    @abstractmethod
    async def _all_reported(self) -> None:
        """Wait until the conductor has all records."""

    def handed_over(self, value: Any, hint: Any, where: str) -> TypedValue:
        """Return a value for the conductor: encoded, unless that is in this process."""
        return TypedValue.encoded(value, hint, where)

    # ------------------------------------------------------------------------------------------ at the end

    def _main_ended(self, instance: RoleInstance, error: Exception | None) -> None:
        if error is not None and (state := DeclaredState.of(instance)) is not None:
            self._failed[instance.id] = state
        super()._main_ended(instance, error)

    @service(allow="manager")
    async def summarize_states(self, with_failed: bool) -> dict[RoleId, RoleState]:
        """Summarize the state and the weights of each role; `with_failed`, also of those whose routine has failed."""
        found = {role: await state.summarize() for role, state in self._states(with_failed).items()}
        for instance in self._roles:
            if instance.declared.elements and (hashes := await instance.elements.hash_changed_weights()):
                state = found.get(instance.id) or RoleState(False, StateSummary.of(None), [], has_state=False)
                found[instance.id] = msgspec.structs.replace(state, digests=[*state.digests, *hashes])
        return found

    @service(allow="manager")
    async def states(self, roles: list[RoleId]) -> dict[RoleId, TypedValue]:
        """Return the declared states of some roles."""
        found = self._states(with_failed=True)
        return {
            role: self.handed_over(copy.deepcopy(found[role].value), found[role].type, f"{role}: state")
            for role in roles
            if role in found
        }

    @service(allow="manager")
    async def whole_model(self, role: RoleId, held: HeldModel | None = None) -> Tensors | None:
        """Return the model of a role, or an earlier one, with its frozen and personal layers; None if it has none."""
        order = sorted(self._roles, key=lambda instance: instance.id != role)
        elements = [vars(i.role).get(name) for i in order for name in i.declared.elements]
        held = held or HeldModel.of(self._states(with_failed=True)[role].value)
        return None if held is None else await anyio.to_thread.run_sync(whole_model, held, elements)

    @service(allow="manager")
    async def legend(self, role: RoleId) -> Legend | None:
        """Return how the data of a role number their features and classes; None while the role is dormant."""
        from rolecall.learn.data.classes import find_legend  # runs without data need no numpy

        instance = self._instance(role)
        if instance.is_dormant:
            return None
        return find_legend(vars(instance.role).get("data" if "data" in instance.declared.elements else "test_data"))

    @service(allow="manager")
    async def best_rounds(self, is_between_rounds: bool) -> dict[RoleId, BestRound]:
        """Return the best tested round of each role that has logged a score here."""
        return self._best_models.rounds(is_between_rounds=is_between_rounds)

    @service(allow="manager")
    async def best_model(self, role: RoleId) -> BestModel:
        """Return the model of the best tested round of a role."""
        return self._best_models.model_of(role)

    def _states(self, with_failed: bool) -> dict[RoleId, DeclaredState]:
        living = {i.id: state for i in self._roles if (state := DeclaredState.of(i)) is not None}
        return {**self._failed, **living} if with_failed else living

    # ------------------------------------------------------------------------------------------ checkpoints

    def _keep_rounds(self, app: App, request: DeployRequest) -> None:
        """Let the routines of an application wait for a checkpoint after some rounds, where the run takes any."""
        started = frozenset(call.call for call in calls(app))
        limit = request.hold_at
        self._node.cache.takes_snapshots = limit is not None or request.snapshot_every is not None
        self._best_models = BestModels({call.role for call in calls(app)} | ({app.model} if app.model else set()))
        self._node.round_watcher = self._best_models
        self._node.gate = None if limit is None else RoundGate(started, limit, self._waits, request.is_asynchronous)

    def _forget_run(self) -> None:
        """Release the models of a run that has ended."""
        self._failed.clear()
        self._best_models = BestModels()
        self._node.round_watcher = None

    def _waits(self, routine: str, rounds: int) -> None:
        self.report(RoutineWaits(routine, rounds))

    @service(allow="manager")
    async def hold_at(self, rounds: int) -> dict[str, int]:
        """Let routines wait after so many rounds since the last checkpoint; return how many each has begun."""
        if self._node.gate is None:
            return {}
        self._node.gate.hold_at(rounds)
        return dict(self._node.gate.begun)

    @service(allow="manager")
    async def end_pauses(self) -> None:
        """Resume all paused roles, so that the routines of a stopped run reach its last checkpoint."""
        for instance in self._roles:
            instance.end_pause()

    @service(allow="manager")
    async def go_on(self, rounds: int, after_round: int | None = None) -> None:
        """Let all routines go on together, for so many rounds."""
        if self._node.gate is not None:
            self._node.gate.go_on(rounds, after_round)

    @service(allow="manager", concurrent=True)
    async def snapshots(self, roles: list[RoleId] | None = None) -> dict[RoleId, TypedValue]:
        """Return the snapshots of some roles or of all, except empty ones, once the conductor has all records."""
        found: dict[RoleId, TypedValue] = {}
        for instance in self._roles:
            if roles is not None and instance.id not in roles:
                continue
            # Such a role is as it would start, or has yet to be restored from the checkpoint that this would replace.
            is_new = instance.is_dormant or instance.status is Status.DECLARED
            if is_new and instance.hosting.snapshot is None:
                continue
            snapshot = instance.snapshot()
            if snapshot.state is not None or snapshot.extra is not None or snapshot.draws or snapshot.elements:
                made_of = snapshot_type(type(instance.role))
                found[instance.id] = TypedValue.encoded(snapshot, made_of, f"{instance.id}: state")
        await self._all_reported()
        return found

    @service(allow="manager")
    async def restore_roles(self, saved: dict[RoleId, TypedValue]) -> None:
        """Give roles their snapshots: for their start, or at once if they have been started and are idle."""
        for role, value in saved.items():
            instance = self._instance(role)
            with restoring_devices():
                snapshot = value.of_type(snapshot_type(type(instance.role)), f"{role}: state")
            if self._policy.strict and snapshot.elements is not None:
                await self._admit_names(role, snapshot.elements.names)
            instance.hosting = msgspec.structs.replace(instance.hosting, snapshot=snapshot)
            if instance.status is not Status.DECLARED:
                await instance.roll_back(snapshot)
