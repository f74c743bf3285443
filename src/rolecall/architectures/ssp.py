"""Stale synchronous parallel, SSP (Ho et al. 2013): no worker gets more than a few steps ahead of the slowest.

A worker with clock c may start only if `c - min(clocks) <= staleness`, so its model has every gradient of the clocks up
to `c - staleness - 1`, and its own. With n workers, each gradient moves the model by `lr / n * g`.
"""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import GRADIENT_SERVERS
from rolecall.architectures.base.host import warn_once
from rolecall.architectures.base.server.clocks import Clocks
from rolecall.architectures.base.server.gradients import BarrierServer
from rolecall.architectures.base.server.parameter_server import Arrival
from rolecall.architectures.base.server.worker import Push
from rolecall.architectures.base.tolerance import is_packaged_role
from rolecall.architectures.base.transforming import forget_state, has_transforms, keeps_state

__all__ = ("StaleSynchronousServer", "app")


class StaleSynchronousServer(BarrierServer, takes="rounds staleness lr quorum deadline_s fraction"):
    """Lets a worker start while it is at most `staleness` jobs ahead of the slowest; 0 is a barrier at every step."""

    staleness: int = rc.option(0, "how many steps a worker may be ahead of the slowest; 0 gives `ps`", minimum=0)

    def may_start(self, worker: rc.RoleId, clocks: Clocks) -> bool:
        return self.jobs_done == 0 if self._selects_for_steps() else clocks[worker] - clocks.slowest <= self.staleness

    async def _prepare(self) -> None:
        await super()._prepare()
        self._early: dict[rc.RoleId, Arrival] = {}
        clocks, excluded = self.progress.clocks, self.progress.excluded
        active = [clock for who, clock in clocks.items() if who in self.trainers and who not in excluded]
        widest = self.staleness + 1 if self.staleness else 0  # between two rounds
        if active and max(active) - min(active) > widest and not self._selects_for_steps():
            clocks |= dict.fromkeys(clocks, max(active))  # saved with a looser bound; else the slowest would run alone

    def _has_barrier(self) -> bool:
        return self.staleness == 0

    async def _take_transformed(self) -> tuple[rc.RoleId, Push | Exception]:
        """At a barrier, pass gradients to transforms with state in the order of the workers' names."""
        if not (has_transforms(self, "on_server") and self._has_barrier()):
            return await super()._take_transformed()
        if not is_packaged_role(self):  # a subclass may prefer the fastest workers
            if keeps_state(self, "on_server"):
                warn_once(self, None, "in a subclass, the state of `on_server` depends on the order of arrival.")
            return await super()._take_transformed()
        if not self._early and not keeps_state(self, "on_server"):
            arrival = await self._take_validated()
            result = await self._transform_received(arrival)
            if not keeps_state(self, "on_server") or arrival.worker == min(self.clocks.busy):
                return arrival.worker, result
            forget_state(self, "on_server")  # only this call has shown that the order matters
            self._early[arrival.worker] = arrival
        first = min(self.clocks.busy)
        while first not in self._early:
            arrival = await self._take_validated()
            if isinstance(arrival.result, Exception):  # at once, since it may cost the quorum
                return arrival.worker, arrival.result
            self._early[arrival.worker] = arrival
        return first, await self._transform_received(self._early.pop(first))


SSP = GRADIENT_SERVERS.variant("ssp", coordinator=StaleSynchronousServer, defaults={"staleness": 3})


@SSP.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.SSP]) -> rc.App:
    """Build an application from a model and data, as `ps.app` does."""
    return SSP.build(model, data, given)
