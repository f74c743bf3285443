"""The planner: asks a policy after each sample, enforces the constraints, and moves the roles."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

import anyio
import msgspec

from rolecall.app.containers import settings_for
from rolecall.app.spec import App
from rolecall.app.structure import device_of
from rolecall.core.errors import summary_of, traceback_of
from rolecall.core.ids import RoleId, select
from rolecall.core.records import Metric, MetricValue
from rolecall.engines.handle import ControlHandle, OnControl
from rolecall.engines.placement.cluster import ClusterLoad, PlannedMove
from rolecall.engines.placement.loads import NodeLoad, RoleLoad
from rolecall.engines.placement.monitor import UNLIMITED_SPEED
from rolecall.engines.placement.policies import OffloadPolicy
from rolecall.engines.placement.sampling import LoadSampler, LoadSink, log, open_sink
from rolecall.engines.placement.settings import Offloading, read_offloading
from rolecall.runtime.hosting.event_loop import is_virtual_time

if TYPE_CHECKING:
    from anyio.abc import TaskGroup

RETURN_COOLDOWNS: Final = 10
"""A role avoids a node that it has left, or failed to reach, for this many cool-downs."""
_REPORTS_MAX: Final = 1000
_OPENED_TARGETS: Final = 16
"""How many of the dormant nodes that a pattern of `targets` matches are opened."""


def add_placement(
    on_control: OnControl | None,
    app: App,
    offload: Offloading | OffloadPolicy | str | None,
    monitor: str | os.PathLike[str] | Callable[[NodeLoad], object] | None,
) -> OnControl | None:
    """Return an `on_control` that also starts the monitor and the planner, if either is asked for.

    Raises:
        ConfigError: the settings are invalid, or do not fit the expanded application.
    """
    settings, sink = read_offloading(offload, app), open_sink(monitor)
    if settings is None and sink is None:
        return on_control

    def begin(handle: ControlHandle) -> None:
        worker = LoadSampler(handle, sink, None, 0.0) if settings is None else PlacementPlanner(handle, settings, sink)
        handle.tasks.append(worker.run)
        if on_control is not None:
            on_control(handle)

    return begin


class PlacementPlanner:
    """Offloads the roles of one run. A failed move or a failing policy is logged, and the run continues."""

    def __init__(self, handle: ControlHandle, settings: Offloading, sink: LoadSink | None) -> None:
        assert handle.app is not None
        assert handle.places is not None
        assert handle.targets is not None
        self._targets = handle.targets
        self._targets.offload_targets = None if settings.targets == ("*",) else settings.targets
        self._targets.offload_pinned = settings.pinned
        self._handle = handle
        self._app = handle.app
        self._places = handle.places
        self._settings = settings
        self._sampler = LoadSampler(handle, sink, settings.interval_s, settings.policy.window_s)
        self._attempts = Counter[RoleId]()
        self._rests_until_s: dict[RoleId, float] = {}
        self._avoids_until_s: dict[tuple[RoleId, str], float] = {}
        self._reported: set[str] = set()
        self._in_progress = 0
        self._has_failed = False

    async def run(self) -> None:
        """Sample and plan until cancelled."""
        self._settings.policy.reset()
        for pattern in self._targets.offload_targets or ():  # only open nodes are sampled, and so can be chosen
            for node in select(pattern, self._handle.dormant)[:_OPENED_TARGETS]:
                self._places.open_dormant(node)
        async with anyio.create_task_group() as moves:
            await self._sampler.run(partial(self._plan, moves))

    def _plan(self, moves: TaskGroup) -> None:
        if self._in_progress or self._has_failed or self._handle.stop.is_set():
            return
        policy, cluster = self._settings.policy, self._describe_cluster()
        accepted: list[tuple[PlannedMove, str]] = []
        try:
            for move in policy.plan(cluster) if cluster.nodes else ():
                if why := cluster.why_refused(move):
                    self._report(f"refused to move {move.role} to {move.to}: {why}")
                else:
                    accepted.append((move, cluster.reserve(move)))
        except Exception as error:
            self._has_failed = True
            problem = f"the policy {type(policy).__name__} failed, so offloading is off: {summary_of(error)}"
            log(self._handle, "error", f"{problem}\n{traceback_of(error).rstrip()}")
            return
        for move, source in accepted:
            role = RoleId(move.role)
            if self._settings.dry_run:
                log(self._handle, "warning", f"dry run: would move {role} from {source} to {move.to}: {move.reason}")
                self._record(role, would_move_to=move.to, reason=str(move.reason))
                self._begin_cooldown(role, avoided=source)
            else:
                self._in_progress += 1
                moves.start_soon(self._move, role, source, move.to, str(move.reason), name=f"offload {role}")

    async def _move(self, role: RoleId, source: str, to: str, reason: str) -> None:
        log(self._handle, "warning", f"moving {role} from {source} to {to}: {reason}")
        self._handle.audit("move", who="placement", role=role, to=to, why=reason)
        try:
            moved = await self._places.move(role, to, source, self._settings.timeout_s)
        except Exception as error:
            log(self._handle, "warning", f"could not move {role} to {to}: {summary_of(error)}")
            self._begin_cooldown(role, avoided=to)
        else:
            log(self._handle, "info", f"moved {role} to {to}; it was paused for {moved.pause_s:.3f} s")
            self._record(role, moved_from=source, moved_to=to, reason=reason, pause_s=moved.pause_s)
            self._begin_cooldown(role, avoided=source)
            self._places.drained.discard(source)  # it may receive roles again once it has recovered
            self._sampler.restart(source)
            self._sampler.restart(to)
        finally:
            self._in_progress -= 1

    def _begin_cooldown(self, role: RoleId, avoided: str) -> None:
        cooldown_s = self._settings.cooldown_s * 2 ** min(self._attempts[role], 16)
        self._attempts[role] += 1
        self._rests_until_s[role] = self._handle.time_s + cooldown_s
        self._avoids_until_s[role, avoided] = self._handle.time_s + RETURN_COOLDOWNS * cooldown_s

    def _record(self, role: RoleId, **values: MetricValue) -> None:
        for observer in self._handle.observers:
            observer(Metric(self._handle.time_s, role, values))

    def _report(self, text: str) -> None:
        if text not in self._reported and len(self._reported) < _REPORTS_MAX:
            self._reported.add(text)
            log(self._handle, "warning", text)

    # ------------------------------------------------------------------------------------------ the policy's view

    def _describe_cluster(self) -> ClusterLoad:
        means = (history.mean(self._settings.policy.window_s) for history in self._sampler.histories.values())
        nodes = [
            msgspec.structs.replace(load, roles=tuple(map(self._pin, load.roles))) for load in means if load is not None
        ]
        unstarted = [name for name in self._places.later if name not in self._places.roles]
        spares = [self._describe_spare(name, nodes) for name in unstarted if nodes and not self._app.roles.get(name)]
        return ClusterLoad(nodes, spares, why_excluded=self._why_excluded, report=self._report)

    def _pin(self, load: RoleLoad) -> RoleLoad:
        if self._targets.is_held(load.role):
            return msgspec.structs.replace(load, pinned="it is pinned")
        if self._handle.time_s < self._rests_until_s.get(load.role, 0.0):
            return msgspec.structs.replace(load, pinned=load.pinned or "it is cooling down")
        return load

    def _why_excluded(self, role: RoleId, node: str) -> str:
        if why := self._targets.why_excluded(role, node, for_planner=True):
            return why
        if node in self._places.drained:
            return "the node has been drained"
        if self._handle.time_s < self._avoids_until_s.get((role, node), 0.0):
            return "the role has recently left that node, or failed to reach it"
        return ""

    def _describe_spare(self, name: str, running: list[NodeLoad]) -> NodeLoad:
        """Return the load that a node is expected to have once it is started."""
        spare = partial(NodeLoad, time_s=self._handle.time_s, node=name, process=f"spare {name}", started=False)
        if is_virtual_time():
            if (device := device_of(self._app, name)) is None:
                return spare(speed=UNLIMITED_SPEED)
            profile = device.profile
            memory = profile.memory_bytes
            return spare(cores=profile.cores, speed=profile.flops_per_s, free_bytes=memory, total_bytes=memory)
        # It gets the limits for containers, and is assumed to need as much memory as the smallest running node.
        like = max(running, key=lambda node: node.total_bytes or 0)
        cores = max(1.0, *(node.cores for node in running))  # a starved container's limit says nothing about it
        free_bytes, total_bytes = like.free_bytes, like.total_bytes
        if self._places.later[name] in (None, "containers", "swarm", "kubernetes"):
            limits = settings_for(self._app.containers, name)
            cores = limits.cpus or cores
            if limits.memory_mb is not None:
                total_bytes = limits.memory_mb << 20
                free_bytes = total_bytes
        if free_bytes is not None:
            free_bytes = max(free_bytes - min(node.memory_bytes for node in running), 0)
        return spare(
            cores=cores,
            slowdown=max(1 / cores, 1.0),
            free_bytes=free_bytes,
            total_bytes=total_bytes,
            machine=like.machine,
        )
