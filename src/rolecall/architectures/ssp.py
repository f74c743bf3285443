"""Stale synchronous parallel, SSP (Ho et al. 2013): no worker gets more than a few steps ahead of the slowest.

A worker with clock c may start only if `c - min(clocks) <= staleness`, so its model has every gradient of the clocks up
to `c - staleness - 1`, and its own. With n workers, each gradient moves the model by `lr / n * g`.
"""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures.base.building.old_settings import ServerSettings
from rolecall.architectures.base.building.ranges import check_count
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import parameter_server_app
from rolecall.architectures.base.server.clocks import Clocks
from rolecall.architectures.base.server.gradients import GradientServer
from rolecall.learn import DEFAULT_BATCH_SIZE, LearningRate

__all__ = ("StaleSynchronousServer", "app")


class StaleSynchronousServer(GradientServer):
    """Lets a worker start while it is at most `staleness` jobs ahead of the slowest; 0 is a barrier at every step."""

    def __init__(
        self,
        rounds: int,
        staleness: int = 0,
        lr: LearningRate = 0.1,
        quorum: int | float = 0.5,
        deadline_s: float | None = None,
    ) -> None:
        super().__init__(rounds, lr, quorum, deadline_s)
        check_count(type(self).__name__, 0, staleness=staleness)
        self.staleness = staleness

    def may_start(self, worker: rc.RoleId, clocks: Clocks) -> bool:
        return clocks[worker] - clocks.slowest <= self.staleness


def app(
    model: AnyModel,
    data: AnyData,
    *,
    staleness: int = 3,
    batch_size: int = DEFAULT_BATCH_SIZE,
    shards: int = 1,
    **common: Unpack[ServerSettings],
) -> rc.App:
    """Build an application for `rc.run` from a model and data; options as for `ps.app`.

    `staleness` is how many steps a worker may be ahead of the slowest when it starts the next; 0 gives `ps`.
    """
    check_count("ssp", 0, staleness=staleness)
    return parameter_server_app(
        "ssp",
        StaleSynchronousServer,
        model,
        data,
        common,
        server_options={"staleness": staleness},
        pushes="gradient",
        batch_size=batch_size,
        shards=shards,
    )
