"""Models of devices: the time of a computation, and the limits of memory and disk."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import anyio.lowlevel
import msgspec

from rolecall.core.anyio_internals import run_inline
from rolecall.core.context import Batches, Flops
from rolecall.core.errors import ConfigError, RolecallError
from rolecall.core.ids import RoleId
from rolecall.core.scalars import convert_numbers
from rolecall.runtime.messaging.tracing import COMPUTE_TIMES
from rolecall.wire import size_bytes

if TYPE_CHECKING:
    from rolecall.sim.loop.loop import VirtualLoop


class Disk:
    """The disk of a node, which survives its crashes. It is unlimited until `limit` is called."""

    __slots__ = ("_full_at", "written_bytes")

    def __init__(self) -> None:
        self.written_bytes = 0
        """Total of all writes."""
        self._full_at: int | None = None

    def limit(self, free_bytes: int | None) -> None:
        """Limit the free space; None removes the limit."""
        self._full_at = None if free_bytes is None else self.written_bytes + free_bytes

    def charge(self, size_bytes: int) -> None:
        """Account for a write; raise `OSError` if the disk is full."""
        if self._full_at is not None and self.written_bytes + size_bytes > self._full_at:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.written_bytes += size_bytes


# ------------------------------------------------------------------------------------------------------------- devices

SAMPLE_FLOPS: Final = 6e6
"""Cost of a sample for a role without a model."""
SAMPLE_OVERHEAD_FLOPS: Final = SAMPLE_FLOPS - 20_224
"""Cost of a sample beside its model's operations: reading it, and the framework. The digits' `MLP` adds the rest."""
STEP_FLOPS: Final = 16 * SAMPLE_OVERHEAD_FLOPS
"""The part of a batch's overhead that does not grow with it: half, in a batch of 32."""
FLOPS_PER_PARAMETER: Final = 6
"""Operations of a model that cannot be counted, for each value and sample: 2 forward and 4 backward."""
DEFAULT_COST: Final = 32.0
"""Cost in samples of a computation that states none: one batch."""


class Throttle(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """CPU throttling by credits, as in a hot phone or a burstable virtual machine.

    A core runs at full speed while it has credit, and at the fraction `baseline` of it otherwise. It spends one second
    of credit per second of work, and always earns `baseline` per second, up to `burst_s`, which is its initial credit.
    """

    burst_s: float
    baseline: float

    def __post_init__(self) -> None:
        convert_numbers(self)
        if not (self.burst_s >= 0 and 0 < self.baseline < 1):
            given = f"burst_s={self.burst_s:g}, baseline={self.baseline:g}"
            raise ConfigError("Throttle", given, hint="Give burst_s of 0 or more, and a baseline between 0 and 1")


class DeviceProfile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The hardware of a device; `flops_per_s` are the sustained operations per second of each core."""

    flops_per_s: float
    cores: int = 1
    memory_bytes: int | None = None
    throttle: Throttle | None = None

    def __post_init__(self) -> None:
        convert_numbers(self)
        if not (self.flops_per_s > 0 and self.cores >= 1 and (self.memory_bytes is None or self.memory_bytes > 0)):
            raise ConfigError("DeviceProfile", f"{self!r} is not a valid device", hint="Give numbers above 0")

    def work_s(self, cost: float | None) -> float:
        """Return the time of a computation on one core at full speed."""
        if cost is None:
            cost = DEFAULT_COST
        flops = cost if isinstance(cost, Flops) else _convert_cost(cost, SAMPLE_FLOPS)
        return max(float(flops), 0.0) / self.flops_per_s


class OutOfMemory(RolecallError):
    """Raised when the memory of a modelled device is full."""

    def __init__(self, where: str, wanted: int, held: int, memory: int) -> None:
        super().__init__(
            f"{where}: {wanted:,} bytes do not fit into the memory of its device, which has {memory:,} bytes and "
            f"holds {held:,} already. Give the node a device with more memory, or load less."
        )


class Core:
    """One core of a device, with its throttling credit."""

    __slots__ = ("_as_of_s", "_credit_s", "_throttle")

    def __init__(self, throttle: Throttle | None) -> None:
        self._throttle = throttle
        self._credit_s = throttle.burst_s if throttle is not None else 0.0
        self._as_of_s = 0.0

    def takes_s(self, work_s: float, now_s: float) -> float:
        """Return the time of work that begins now and would take `work_s` at full speed."""
        throttle = self._throttle
        if throttle is None:
            return work_s
        earned_s = max(now_s - self._as_of_s, 0.0) * throttle.baseline
        self._credit_s, self._as_of_s = min(self._credit_s + earned_s, throttle.burst_s), now_s
        fast_s = min(work_s, self._credit_s / (1 - throttle.baseline))
        return fast_s + (work_s - fast_s) / throttle.baseline

    def worked(self, now_s: float) -> None:
        """Charge the credit for work that began at the last `takes_s` and ends now, finished or cancelled."""
        if self._throttle is not None:
            spent_s = (now_s - self._as_of_s) * (1 - self._throttle.baseline)
            self._credit_s, self._as_of_s = max(self._credit_s - spent_s, 0.0), now_s


class Device:
    """One device: its cores, the queue for them, and its memory."""

    __slots__ = ("_free", "_waiting", "claimed_bytes", "profile", "slow", "throttled")

    def __init__(self, profile: DeviceProfile) -> None:
        self.profile = profile
        self.slow = 1.0
        """Factor on the time of new computations."""
        self.throttled = 1.0
        """Factor by which throttling has prolonged the latest computation."""
        self.claimed_bytes = 0
        """Memory in use."""
        self._free = [Core(profile.throttle) for _ in range(profile.cores)]
        self._waiting: list[asyncio.Future[Core]] = []  # a deque would double the size of a device

    async def core(self) -> Core:
        """Wait in turn for a core; give it back with `release`."""
        if self._free:
            return self._free.pop()  # the one used last, or work in several calls would never use up a credit
        waiter: asyncio.Future[Core] = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        try:
            return await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                self.release(waiter.result())
            elif waiter in self._waiting:  # `release` drops those that are cancelled
                self._waiting.remove(waiter)
            raise

    def release(self, core: Core) -> None:
        """Give a core back."""
        while self._waiting:
            waiter = self._waiting.pop(0)
            if not waiter.done():
                waiter.set_result(core)
                return
        self._free.append(core)

    def claim(self, where: str, wanted: int) -> None:
        """Allocate memory for an element of the role `where`; raise `OutOfMemory` if there is not enough."""
        memory = self.profile.memory_bytes
        if memory is not None and self.claimed_bytes + wanted > memory:
            raise OutOfMemory(where, wanted, self.claimed_bytes, memory)
        self.claimed_bytes += wanted


class ModelledComputing:
    """Runs the computations of a node's roles in virtual time; without a device they take none.

    A function runs at the end of its modelled time: if it is cancelled before, it never ran. What a sample costs
    follows the element `model` of the role, which `find_role` returns.
    """

    __slots__ = ("_disk", "_find_role", "_loop", "_node", "_sample_flops", "device")

    def __init__(
        self,
        device: Device | None,
        loop: VirtualLoop,
        node: str,
        disk: Disk | None = None,
        find_role: Callable[[RoleId], object] = lambda role: None,
    ) -> None:
        self.device, self._loop, self._node, self._disk = device, loop, node, disk or Disk()
        self._find_role = find_role
        self._sample_flops: dict[RoleId, float] = {}

    async def run(self, role: RoleId, function: Callable[..., Any], args: tuple[Any, ...], cost: float | None) -> Any:
        """Wait for a core and for the modelled time, then run the function."""
        if self.device is None:
            await anyio.lowlevel.checkpoint()
            return run_inline(partial(function, *args))
        if not isinstance(cost, Flops) and cost != 0:
            cost = _convert_cost(DEFAULT_COST if cost is None else cost, self._cost_of_sample(role, function, args))
        core = await self.device.core()
        began_s = self._loop.now_s()
        try:
            await self._work(self.device, core, cost)
            return run_inline(partial(function, *args))
        finally:
            self.device.release(core)
            if (times := COMPUTE_TIMES.get()) is not None:
                times += (began_s, self._loop.now_s())

    def _cost_of_sample(self, role: RoleId, function: Callable[..., Any], args: tuple[Any, ...]) -> float:
        """Return the operations of one sample, which are counted when the role first computes with data."""
        if role in self._sample_flops:
            return self._sample_flops[role]
        holder = self._find_role(role)
        model = getattr(holder, "model", None)
        if not callable(getattr(model, "parameters", None)):
            return SAMPLE_FLOPS
        given = (*getattr(getattr(function, "__wrapped__", function), "args", ()), *args)
        candidates = (getattr(holder, "data", None), *given, getattr(holder, "test_data", None))
        data = next((each for each in candidates if _is_dataset(each)), None)
        flops = SAMPLE_OVERHEAD_FLOPS + run_inline(partial(_count_flops, model, data))
        if data is not None or not hasattr(model, "count_flops"):
            self._sample_flops[role] = flops
        return flops

    async def _work(self, device: Device, core: Core, cost: float | None) -> None:
        begin_s = self._loop.now_s()
        work_s = device.profile.work_s(cost) * device.slow
        took_s = core.takes_s(work_s, begin_s)
        if work_s > 0:
            device.throttled = took_s / work_s
        over: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        timer = self._loop.at(begin_s + took_s, self._node, _end, over)
        try:
            await over
        finally:
            timer.cancel()
            core.worked(self._loop.now_s())

    async def load(self, role: RoleId, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        """Run the function in no time; its result takes memory, if its size is known."""
        made = run_inline(partial(function, *args))
        if self.device is not None:
            self.device.claim(str(role), _footprint(made))
        return made

    async def save(self, role: RoleId, function: Callable[..., None], args: tuple[Any, ...]) -> None:
        """Run the function in no time; raise `OSError` if the disk is full."""
        self._disk.charge(_footprint(args[-1]) if args else 0)
        run_inline(partial(function, *args))


def _convert_cost(samples: float, sample_flops: float) -> Flops:
    """Return the operations of some samples; `sample_flops` includes a sample's share of a step in a batch of 32."""
    if samples and isinstance(samples, Batches):
        sample_flops += STEP_FLOPS * (1 / samples.size - 1 / DEFAULT_COST)
    return Flops(samples * sample_flops)


def _is_dataset(value: object) -> bool:
    return hasattr(value, "__len__") and (hasattr(type(value), "x") or "x" in getattr(value, "__dict__", ()))


def _count_flops(model: Any, data: Any) -> float:
    """Return the operations of a model for one sample, or an estimate from its size."""
    counted: float | None = model.count_flops(data) if data is not None and hasattr(model, "count_flops") else None
    if counted is not None:
        return counted
    values = model.parameters()
    if isinstance(values, Iterator):  # of a bare torch module
        return FLOPS_PER_PARAMETER * float(sum(each.numel() for each in values))
    return FLOPS_PER_PARAMETER * float(getattr(values, "size", 0))


def _end(over: asyncio.Future[None]) -> None:
    if not over.done():
        over.set_result(None)


def _footprint(value: Any) -> int:
    """Return the approximate size of an element: of an array, or of a model's parameters."""
    parameters = getattr(value, "parameters", None)
    return size_bytes(parameters() if callable(parameters) else value)
