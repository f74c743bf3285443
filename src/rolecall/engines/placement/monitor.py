"""The resource monitor of a node. It measures nothing until it is first asked."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import anyio
import anyio.to_thread

from rolecall.app.node_role import NodeRole
from rolecall.core.channels import service
from rolecall.core.ids import RoleId
from rolecall.core.records import Status
from rolecall.engines.placement.usage import HostUsage, NodeUsage, RoleUsage
from rolecall.runtime.hosting.node import MANAGER
from rolecall.runtime.hosting.pinning import is_pinned
from rolecall.runtime.hosting.waits import RoleWait
from rolecall.wire import size_bytes

if TYPE_CHECKING:
    from rolecall.runtime.hosting.computing import ComputeBackend
    from rolecall.runtime.hosting.role_host import RoleInstance
    from rolecall.sim.models.devices import Device

UNLIMITED_SPEED: Final = 1e18
"""The speed of a simulated node without a device, whose computations take no time."""


class MeteredComputing:
    """Wraps the compute backend of a node, and adds up the time that each role spends in it.

    Computations count while they run, because one on a starved node may outlast many readings. In a simulation, the
    counters of the device are derived from them.
    """

    def __init__(self, backend: ComputeBackend, device: Device | None) -> None:
        self._backend = backend
        self.device = device
        self.computing_s: dict[RoleId, float] = {}
        self.cpu_s = 0.0
        self.stalled_s = 0.0
        self._running = Counter[RoleId]()
        self._counted_until_s = anyio.current_time()

    async def run(self, role: RoleId, function: Callable[..., Any], args: tuple[Any, ...], cost: float | None) -> Any:
        """See `ComputeBackend`."""
        self.advance()
        self._running[role] += 1
        try:
            return await self._backend.run(role, function, args, cost)
        finally:
            self.advance()
            self._running[role] -= 1
            if not self._running[role]:
                del self._running[role]

    async def load(self, role: RoleId, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        """See `ComputeBackend`."""
        return await self._backend.load(role, function, args)

    async def save(self, role: RoleId, function: Callable[..., None], args: tuple[Any, ...]) -> None:
        """See `ComputeBackend`."""
        await self._backend.save(role, function, args)

    @property
    def slowdown(self) -> float:
        """The factor by which faults and throttling prolong computations on the simulated device."""
        return 1.0 if self.device is None else self.device.slow * self.device.throttled

    def advance(self) -> None:
        """Bring the counters up to the present."""
        now_s = anyio.current_time()
        passed_s = max(now_s - self._counted_until_s, 0.0)
        self._counted_until_s = now_s
        for role, count in self._running.items():
            self.computing_s[role] = self.computing_s.get(role, 0.0) + count * passed_s
        if self.device is not None:
            busy_s = min(self._running.total(), self.device.profile.cores) * passed_s
            used_s = busy_s / max(self.slowdown, 1.0)
            self.cpu_s += used_s
            self.stalled_s += busy_s - used_s


class MonitoredNode(NodeRole):
    """A node that reports its resource usage, and whom its roles are waiting for."""

    _element_bytes: dict[RoleId, int] | None = None

    @service(allow=MANAGER, concurrent=True)
    async def usage(self) -> NodeUsage:
        """Return the cumulative CPU and memory counters of the node and its roles."""
        node = self._node
        engine_backend = node._computing  # `node.computing` may be wrapped, as it is for a trace
        if not isinstance(node.computing, MeteredComputing):
            node.computing = MeteredComputing(node.computing, getattr(engine_backend, "device", None))
        metered = node.computing
        metered.advance()
        instances = [instance for instance in node.instances if instance is not node.native]
        sizes = self._estimate_sizes(instances)
        roles = [
            RoleUsage(instance.id, metered.computing_s.get(instance.id, 0.0), sizes[instance.id], _why_pinned(instance))
            for instance in instances
        ]
        if hasattr(engine_backend, "device"):  # a simulated node
            host = _model_usage(node.name, metered, sum(sizes.values()))
        else:
            host = await anyio.to_thread.run_sync(_read_process_usage)
        return NodeUsage(node.name, node.incarnation, host, roles)

    @service(allow=MANAGER, concurrent=True)
    async def waits(self) -> list[RoleWait]:
        """Return whom the roles of the node are waiting for, the longest wait first."""
        return self._node.waits.current()

    def _estimate_sizes(self, instances: list[RoleInstance]) -> dict[RoleId, int]:
        """Return the size of each role: its state now, and its elements as they were when they were first measured."""
        known = self._element_bytes or {}
        self._element_bytes = {
            instance.id: known[instance.id] if instance.id in known else _estimate_elements(instance)
            for instance in instances
            if instance.status is Status.READY and not instance.is_dormant
        }
        sizes = dict.fromkeys((instance.id for instance in instances), 0)
        for instance in instances:
            if instance.id in self._element_bytes:
                sizes[instance.id] = self._element_bytes[instance.id] + size_bytes(instance.state_value())
        return sizes


def _read_process_usage() -> HostUsage:
    from rolecall.engines.placement.process_meter import read_process_usage  # most runs never need psutil

    return read_process_usage()


def _model_usage(name: str, metered: MeteredComputing, memory_bytes: int) -> HostUsage:
    profile = None if metered.device is None else metered.device.profile
    total_bytes = None if profile is None else profile.memory_bytes
    return HostUsage(
        machine=name,
        process=name,
        clock_s=anyio.current_time(),
        cpu_s=metered.cpu_s,
        stalled_s=metered.stalled_s,
        cores=1 if profile is None else profile.cores,
        memory_bytes=memory_bytes,
        free_bytes=None if total_bytes is None else max(total_bytes - memory_bytes, 0),
        total_bytes=total_bytes,
        speed=UNLIMITED_SPEED if profile is None else profile.flops_per_s,
        slowdown=metered.slowdown,
    )


def _why_pinned(instance: RoleInstance) -> str:
    """Return why a role cannot be moved automatically, or an empty string."""
    if is_pinned(instance.role):
        return "it is tied to its data" if instance.hosting.role_class.movable else "its class has movable = False"
    return "" if instance.status is Status.READY else f"it is {instance.status.value}"


def _estimate_elements(instance: RoleInstance) -> int:
    loaded = vars(instance.role)
    return sum(_estimate_bytes(loaded[name]) for name in instance.declared.elements if name in loaded)


def _estimate_bytes(element: Any) -> int:
    """Return the approximate size of a model's parameters, of a dataset's arrays, or of plain data."""
    parts = [element, *getattr(element, "__dict__", {}).values()]
    for part in parts:
        if hasattr(type(part), "named_buffers"):  # a torch module, possibly in a wrapper; measured without a copy
            return sum(tensor.numel() * tensor.element_size() for tensor in (*part.parameters(), *part.buffers()))
    return sum(map(size_bytes, parts))
