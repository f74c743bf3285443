"""Simulation: virtual time, a modelled network, faults by seed, and exact replay."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rolecall.core.exports import lazy_exports

if TYPE_CHECKING:
    from rolecall.sim.faults.faults import Crash, Cut, DiskFull, Heal, Isolate, Partition, Pause, Restart, Skew, Slow
    from rolecall.sim.faults.schedule import At, Churn, RandomFaults, Schedule, Timed, churn, draw
    from rolecall.sim.loop.tasks import Endless, NotSimulated, Stuck
    from rolecall.sim.models.devices import DeviceProfile, OutOfMemory, Throttle
    from rolecall.sim.models.network import AccessLine, LinkModel, NetworkModel
    from rolecall.sim.models.profiles import device_for, network_for
else:
    __getattr__ = lazy_exports(
        __name__,
        {
            "rolecall.sim.faults.faults": (
                "Crash",
                "Cut",
                "DiskFull",
                "Heal",
                "Isolate",
                "Partition",
                "Pause",
                "Restart",
                "Skew",
                "Slow",
            ),
            "rolecall.sim.loop.tasks": ("Endless", "NotSimulated", "Stuck"),
            "rolecall.sim.faults.schedule": ("At", "Churn", "RandomFaults", "Schedule", "Timed", "churn", "draw"),
            "rolecall.sim.models.devices": ("DeviceProfile", "OutOfMemory", "Throttle"),
            "rolecall.sim.models.network": ("AccessLine", "LinkModel", "NetworkModel"),
            "rolecall.sim.models.profiles": ("device_for", "network_for"),
        },
    )

__all__ = (
    "AccessLine",
    "At",
    "Churn",
    "Crash",
    "Cut",
    "DeviceProfile",
    "DiskFull",
    "Endless",
    "Heal",
    "Isolate",
    "LinkModel",
    "NetworkModel",
    "NotSimulated",
    "OutOfMemory",
    "Partition",
    "Pause",
    "RandomFaults",
    "Restart",
    "Schedule",
    "Skew",
    "Slow",
    "Stuck",
    "Throttle",
    "Timed",
    "churn",
    "device_for",
    "draw",
    "network_for",
)
