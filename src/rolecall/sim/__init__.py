"""Simulation: virtual time, a modelled network, faults by seed, and exact replay."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rolecall.core.exports import lazy_exports

if TYPE_CHECKING:
    from rolecall.sim.faults.schedule import At, Churn, RandomFaults, Schedule, churn, draw
    from rolecall.sim.models.devices import DeviceProfile, OutOfMemory, Throttle
    from rolecall.sim.models.network import AccessLine, LinkModel, NetworkModel
    from rolecall.sim.models.profiles import device_for, network_for
else:
    __getattr__ = lazy_exports(
        __name__,
        {
            "rolecall.sim.faults.schedule": ("At", "Churn", "RandomFaults", "Schedule", "churn", "draw"),
            "rolecall.sim.models.devices": ("DeviceProfile", "OutOfMemory", "Throttle"),
            "rolecall.sim.models.network": ("AccessLine", "LinkModel", "NetworkModel"),
            "rolecall.sim.models.profiles": ("device_for", "network_for"),
        },
    )

__all__ = (
    "AccessLine",
    "At",
    "Churn",
    "DeviceProfile",
    "LinkModel",
    "NetworkModel",
    "OutOfMemory",
    "RandomFaults",
    "Schedule",
    "Throttle",
    "churn",
    "device_for",
    "draw",
    "network_for",
)
