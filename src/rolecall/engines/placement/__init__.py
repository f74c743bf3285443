"""Automatic offloading: a resource monitor on each node, a planner, and its policies."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rolecall.core.exports import lazy_exports

if TYPE_CHECKING:
    from rolecall.engines.placement.cluster import ClusterLoad, PlannedMove
    from rolecall.engines.placement.loads import NodeLoad, RoleLoad
    from rolecall.engines.placement.policies import LeastLoaded, OffloadPolicy, ShortestRound, Thresholds
    from rolecall.engines.placement.settings import Offloading
else:
    __getattr__ = lazy_exports(
        __name__,
        {
            "rolecall.engines.placement.cluster": ("ClusterLoad", "PlannedMove"),
            "rolecall.engines.placement.loads": ("NodeLoad", "RoleLoad"),
            "rolecall.engines.placement.policies": ("LeastLoaded", "OffloadPolicy", "ShortestRound", "Thresholds"),
            "rolecall.engines.placement.settings": ("Offloading",),
        },
    )

__all__ = (
    "ClusterLoad",
    "LeastLoaded",
    "NodeLoad",
    "OffloadPolicy",
    "Offloading",
    "PlannedMove",
    "RoleLoad",
    "ShortestRound",
    "Thresholds",
)
