"""The agents' part in restarting roles: it reports safe points, ends roles, and hosts them again."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any, Final

import anyio
import anyio.to_thread
import msgspec

from rolecall.app.portable import received
from rolecall.app.resolution import one_more
from rolecall.app.spec import App
from rolecall.app.structure import calls
from rolecall.core.channels import service
from rolecall.core.errors import RoleLost
from rolecall.core.ids import RoleId
from rolecall.core.records import Status
from rolecall.engines.node.reports import DeployRequest, HostedRole, TypedValue
from rolecall.engines.node.saving import SavingAgent
from rolecall.runtime.hosting.context import Target
from rolecall.runtime.hosting.pinning import is_pinned
from rolecall.runtime.hosting.role_host import RoleInstance, RoleSnapshot

CANCEL_S: Final = 1.0
"""How long the threads of a role that is ended may take to notice, before nobody waits for them any more."""


class RoutineTimes(msgspec.Struct, frozen=True):
    """The seconds since a routine passed its last safe point, and those of its longest round."""

    idle_s: float
    longest_s: float


class _Progress(msgspec.Struct):
    instance: Any
    passed_s: float
    longest_s: float = 0.0
    rounds: int = 0

    def end_round(self) -> None:
        now_s = anyio.current_time()
        self.longest_s = max(self.longest_s, now_s - self.passed_s)
        self.passed_s = now_s


class RestartingAgent(SavingAgent):
    """Lets the conductor take snapshots between rounds, and restart roles from them."""

    def __init__(self, app: App | None = None) -> None:
        super().__init__(app)
        self._progress: dict[str, _Progress] = {}
        """By routine, such as `server/coordinator.run`."""
        self._given_up: list[RoleInstance] = []
        """Roles whose end the conductor has judged already, with main routines that have yet to end."""
        self._snapshot_every: int | None = None

    @abstractmethod
    async def _request_snapshots(self, routine: str, rounds: int) -> None:
        """Return when the conductor has the snapshots; `rounds` have been begun since the last checkpoint."""

    # ------------------------------------------------------------------------------------------ safe points

    def _follow_routines(self, request: DeployRequest) -> None:
        self._snapshot_every = request.snapshot_every
        self._node.on_safe_point = self._reach_safe_point

    def _forget_run(self) -> None:
        super()._forget_run()
        self._progress.clear()
        self._given_up.clear()
        self._node.on_safe_point = None

    async def _reach_safe_point(self, instance: Any, routine: str) -> None:
        progress = self._progress.get(routine)
        if progress is None or progress.instance is not instance:
            is_main = routine == f"{instance.id}.main"
            if not is_main and all(call.call != routine for call in calls(self._require_app())):
                return
            progress = self._progress[routine] = _Progress(instance, anyio.current_time())
            instance.check_fast_forward(routine)
        progress.end_round()
        if self._snapshot_every is not None and progress.rounds % self._snapshot_every == 0:
            gate = self._node.gate
            try:
                await self._request_snapshots(routine, 0 if gate is None else gate.begun.get(routine, 0))
            except RoleLost:  # the conductor has given this node up, and may restart the role elsewhere
                await anyio.sleep_forever()
        progress.rounds += 1

    def _main_ended(self, instance: RoleInstance, error: Exception | None) -> None:
        if instance in self._given_up:
            self._given_up.remove(instance)
            return
        if (progress := self._progress.get(f"{instance.id}.main")) is not None:
            progress.end_round()
        super()._main_ended(instance, error)

    @service(allow="manager", concurrent=True)
    async def routine_times(self) -> dict[str, RoutineTimes]:
        """Return the times of the routines that have passed a safe point; one that is held there is not idle."""
        now_s, gate = anyio.current_time(), self._node.gate
        for routine, progress in self._progress.items():
            if progress.instance.status is not Status.READY or (gate is not None and routine in gate.waiting):
                progress.passed_s = now_s
        return {name: RoutineTimes(now_s - each.passed_s, each.longest_s) for name, each in self._progress.items()}

    @service(allow="manager")
    async def continue_counting(self, routine: str, rounds: int, limit: int) -> None:
        """Let a restarted routine, which has begun so many rounds since the last checkpoint, wait for the next."""
        if self._node.gate is not None:
            self._node.gate.begun[routine] = rounds
            self._node.gate.hold_at(limit)

    # ------------------------------------------------------------------------------------------ restarting

    @service(allow="manager")
    async def pinned_roles(self) -> list[RoleId]:
        """Return the roles that are tied to this node."""
        return [instance.id for instance in self._roles if is_pinned(instance.role)]

    @service(allow="manager", concurrent=True)
    async def end_role(self, role: RoleId, why: str) -> None:
        """End a role that has failed or hangs, if it is still here; return when the conductor has heard of its end."""
        for instance in [instance for instance in self._roles if instance.id == role]:
            if instance.main_goes_on:
                self._given_up.append(instance)
            instance.mark_lost(why, RoleLost)
            self._node.loop.call_later(CANCEL_S, instance.abandon_threads)
        await self._all_reported()

    @service(allow="manager", concurrent=True)
    async def host_again(
        self, role: RoleId, written: dict[str, Any] | None, relationships: dict[str, Target]
    ) -> HostedRole:
        """Host a role that has ended, here or elsewhere, under its old id; `start_again` starts it.

        `written` is its specification as plain data, unless this node's part of the application has it.
        """
        app = self._require_app()
        if written is None:
            spec = app.roles[role.home][role.name]
        else:
            tree = {"name": app.name, "expanded": True, "roles": {role.home: {role.name: written}}}
            spec = received(tree).roles[role.home][role.name]
        self._audit("restart", role=role)
        if written is not None:
            await self._admit(app, role, spec)
        hosting, _ = await anyio.to_thread.run_sync(one_more, app, role, spec)
        if self.links is not None:  # word of its end may still be on its way
            self.links.network.unbind(role, RoleLost(role, "it is being restarted", "none"))
        self._node.relate_all(self._node.local_name(role), relationships)
        self._specs = {**(self._specs or {}), role: spec}
        self._failed.pop(role, None)
        return HostedRole(role, self._node.host(hosting).has_main)

    @service(allow="manager", concurrent=True)
    async def start_again(self, roles: list[RoleId]) -> None:
        """Set up roles that are hosted again, side by side; raise what the `setup()` of one raises."""
        errors: list[Exception] = []

        async def start(instance: RoleInstance) -> None:
            try:
                await instance.start()
            except Exception as error:  # raised below: a task group would wrap it
                errors.append(error)

        async with anyio.create_task_group() as tasks:
            for role in roles:
                tasks.start_soon(start, self._instance(role))
        for error in errors:
            raise error
        await self._heard()

    @service(allow="manager", concurrent=True)
    async def roll_back(self, saved: dict[RoleId, TypedValue | None]) -> None:
        """Take living roles back to their snapshots; one without a snapshot becomes as it started."""
        for instance in self._roles:
            if instance.id in saved and saved[instance.id] is None and not instance.is_dormant:
                declared = instance.declared.state
                state = None if declared is None else declared.read(object.__new__(type(instance.role)))
                await instance.roll_back(RoleSnapshot(state=state, extra=None))
        living = {instance.id for instance in self._roles}
        await self.restore_roles({role: value for role, value in saved.items() if value is not None and role in living})
