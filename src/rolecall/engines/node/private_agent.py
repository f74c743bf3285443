"""The agent of `rolecall node --private`: it applies `private_rules`, and keeps its roles' states on the machine."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any

import anyio
import anyio.to_thread
from msgspec.structs import replace

from rolecall.app.resolution import Deployment
from rolecall.app.spec import App, RoleSpec
from rolecall.app.structure import calls
from rolecall.core.annotations import signature_of
from rolecall.core.channels import Channel, service
from rolecall.core.context import CURRENT, caller
from rolecall.core.data_layout import DataLayout
from rolecall.core.disclosure import disclose
from rolecall.core.errors import ConfigError, NotAllowed
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric
from rolecall.core.site_policy import get_site_policy
from rolecall.core.tensors import Tensors
from rolecall.engines.node.best import BestRound
from rolecall.engines.node.models import HeldModel, StateSummary, memory_of, params_of, round_of, with_tied_names
from rolecall.engines.node.private_rules import filter_record, refuse, require_command, require_service, withhold_reason
from rolecall.engines.node.private_store import PrivateStore, SiteSnapshot
from rolecall.engines.node.reports import DeployRequest, KeepRequest, Reported, RoleState, SnapshotReference, TypedValue
from rolecall.engines.node.saved_states import require_same_states
from rolecall.engines.node.site_agent import SiteAgent
from rolecall.learn.frozen import compute_checksums, compute_frozen_checksums, find_differences, require_still_trained
from rolecall.learn.model import NO_TENSORS, personal
from rolecall.runtime.hosting.node import RoleInfo
from rolecall.runtime.hosting.role_host import RoleInstance
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.remote.requests import RemoteAnswer


class PrivateAgent(SiteAgent):
    """Manages a private node. Errors are withheld by `to_wire`, and commands at its address by `ControlService`."""

    _store: PrivateStore
    _frozen: dict[RoleId, dict[str, int]]
    """The checksums of each model's frozen weights, once they have been computed or restored."""
    _run_name = ""
    _round: int | None = None
    """The last round that a role has logged; the state of a client has none."""

    @cached_property
    def _disk(self) -> anyio.CapacityLimiter:
        return anyio.CapacityLimiter(1)

    # ------------------------------------------------------------------------------------------ what leaves

    def _guard_handler(self, channel: Channel[Any, Any], handler: Callable[..., Any]) -> Callable[..., Any]:
        signature = signature_of(handler)

        def guarded(*args: Any, **kwargs: Any) -> Any:
            # The operator's commands are made by this role itself.
            if caller() != self.id or isinstance(getattr(CURRENT.get(), "answer", None), RemoteAnswer):
                try:
                    require_service(self._node.name, channel.name, signature.bind(*args, **kwargs).arguments)
                except NotAllowed as error:
                    self._audit("deny", why=str(error))
                    raise
            return handler(*args, **kwargs)

        return guarded

    def _host_roles(self, deployed: Deployment, request: DeployRequest) -> None:
        for call in calls(deployed.app):  # they are made in the node's name, and their results are sent
            if RoleId(call.role).name == NATIVE:
                require_command(self._node.name, self.id, call.channel)
        self._store, self._frozen = PrivateStore(self._policy.files, self._node.name, deployed.app.name), {}
        self._run_name, self._round = request.run_name, None
        super()._host_roles(deployed, request)

    async def _admit(self, app: App, role: RoleId, spec: RoleSpec) -> None:
        if role.home != self._node.name:  # it could never leave again, and neither could its model
            raise refuse(self._node.name, f"to take over {role}")
        await super()._admit(app, role, spec)

    def report(self, record: Reported) -> None:
        if isinstance(record, Metric) and isinstance(round := record.values.get("round"), int):
            self._round = round
        if (allowed := filter_record(record)) is not None:
            super().report(allowed)

    def _ended_infos(self) -> list[RoleInfo]:
        return [replace(info, why=withhold_reason(info.why)) for info in super()._ended_infos()]

    def _estimate_sizes(self, instances: list[RoleInstance]) -> dict[RoleId, int]:
        return {instance.id: 0 for instance in instances}  # a role's size would tell its number of samples

    # ------------------------------------------------------------------------------------------ snapshots

    async def _take_snapshots(
        self, roles: list[RoleId] | None, request: KeepRequest | None
    ) -> dict[RoleId, TypedValue]:
        if not (found := self._states.take_snapshots(roles)):
            return {}
        if request is None:
            raise refuse(self._node.name, "to send snapshots")
        states = {role: self._instance(role).state_value() for role in found}
        summaries = {role: (StateSummary.of(state), round_of(state)) for role, state in states.items()}
        best, round = self._states.best.list_models(), self._round
        for role in states:
            if role not in self._frozen and (held := HeldModel.among(states, role)) is not None:
                own = personal(held.params, held.memory)
                whole = await self._states.whole_model(role, held) or own
                self._frozen[role] = await anyio.to_thread.run_sync(compute_frozen_checksums, whole, own)
        snapshot = SiteSnapshot(found, best, dict(self._frozen), round)
        key = await anyio.to_thread.run_sync(self._store.write, snapshot, request, limiter=self._disk)
        return {role: TypedValue(kept=SnapshotReference(self._node.name, key, *summaries[role])) for role in found}

    async def _fetch_snapshot(self, role: RoleId, value: TypedValue) -> TypedValue:
        if value.reference is None:
            return value
        found = await anyio.to_thread.run_sync(self._store.read, value.reference.key, role, limiter=self._disk)
        try:
            require_same_states([(role, type(self._instance(role).role), found.roles[role])], None)
        except ConfigError as error:  # it names fields
            raise disclose(error) from None
        self._states.best.restore(found.best)
        self._frozen |= found.frozen
        self._round = found.round
        return found.roles[role]

    @service(allow="manager", concurrent=True)
    async def set_up(self) -> dict[str, list[DataLayout]]:
        """Set the roles up, and compare their frozen weights with those of their snapshots."""
        layouts = await super().set_up()
        states = {role: state.value for role, state in self._states.declared(with_failed=False).items()}
        for role, state in states.items():
            if self._instance(role).was_saved:
                await self._check_layers(role, state)
            if role in self._frozen and (held := HeldModel.among(states, role)) is not None:
                self._frozen[role] = held.drop_personal(self._frozen[role])
            if self._frozen.get(role) and (whole := await self._states.whole_model(role, None)) is not None:
                now = await anyio.to_thread.run_sync(compute_checksums, whole, self._frozen[role])
                if names := find_differences(self._frozen[role], now):
                    problem = f"{role} was trained with other frozen weights, such as {names[0]!r}"
                    raise disclose(ConfigError("resume", problem, hint="Use the base model and the seed of that run"))
        return layouts

    async def _check_layers(self, role: RoleId, state: object) -> None:
        saved = personal(params_of(state) or NO_TENSORS, memory_of(state))
        try:
            made = self._instance(role).role
            await anyio.to_thread.run_sync(require_still_trained, vars(made).get("model"), saved, role, type(made))
        except ConfigError as error:  # it names a layer
            raise disclose(error) from None

    # ------------------------------------------------------------------------------------------ the end

    @service(allow="manager")
    async def summarize_states(self, with_failed: bool) -> dict[RoleId, RoleState]:
        """Write the final models, which the conductor cannot collect, and summarize the states."""
        if models := await self._collect_models(with_failed):
            rounds = (round_of(state.value) for state in self._states.declared(with_failed).values())
            origin = self._run_name, max(filter(None, rounds), default=self._round), with_failed
            await anyio.to_thread.run_sync(self._store.write_models, models, *origin, limiter=self._disk)
        # A hash would confirm a guess at an update without its masks or noise.
        has_digests = not get_site_policy().requires_protection
        return {
            role: replace(state, is_private=True, tied_names={}, digests=state.digests if has_digests else [])
            for role, state in (await self._states.summarize(with_failed)).items()
        }

    @service(allow="manager")
    async def best_rounds(self, is_between_rounds: bool) -> dict[RoleId, BestRound]:
        """Return none, so that the conductor asks for no best model."""
        return {}

    async def _collect_models(self, with_failed: bool) -> dict[str, Tensors]:
        states, models = self._states, dict[str, Tensors]()
        values = {role: state.value for role, state in states.declared(with_failed).items()}
        for role, value in values.items():
            if (held := HeldModel.among(values, role)) is not None:
                models[role.name] = await states.whole_model(role, held) or held.params
            elif layers := personal(Tensors({}), memory_of(value)):
                models[f"{role.name}.personal"] = with_tied_names(layers, states.list_tied_names())
        for role in states.best.rounds(is_between_rounds=True):
            if (held := states.best.model_of(role).model) is not None:
                models[f"{role.name}.best"] = await states.whole_model(role, held) or held.params
        return models
