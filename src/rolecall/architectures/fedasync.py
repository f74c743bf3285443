"""FedAsync, asynchronous federated optimization (Xie, Koyejo and Gupta 2019).

Clients train at their own pace, with the term `mu / 2 * ||w - w_start||^2` (the paper's rho) in their loss. The server
merges each model as it arrives: `w = (1 - a) w + a w_k`, where `a = mixing * s(staleness)` and the staleness is the
number of versions by which the server's model has advanced since the client received it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Unpack, get_args

import rolecall as rc
from rolecall import learn
from rolecall.architectures import keywords
from rolecall.architectures.base.building.ranges import warn_of_no_effect
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import SERVERS
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.server.parameter_server import ParameterServer
from rolecall.architectures.base.server.worker import Push
from rolecall.core.tensors import Tensors
from rolecall.learn.merging import DISCOUNT_A, DISCOUNT_B, Discount

__all__ = ("DiscountingServer", "FedAsyncServer", "app")


class DiscountingServer(ParameterServer):
    """Base class of servers that keep up to `concurrency` clients training, and discount stale updates."""

    discount: str = rc.option(
        "polynomial", "the function of the staleness; see `rolecall.learn.discount`", choices=get_args(Discount)
    )
    discount_a: float = rc.option(DISCOUNT_A, "its argument `a`", minimum=0)
    discount_b: int = rc.option(DISCOUNT_B, "its argument `b`", minimum=0)
    max_staleness: int | None = rc.option(None, "updates that are staler than this are dropped", minimum=0)
    concurrency: int | None = rc.option(
        None, "how many randomly chosen clients train at a time; all by default", minimum=1
    )

    async def _prepare(self) -> None:
        await super()._prepare()
        if self.discount_b != DISCOUNT_B and self.discount != "hinge":
            reason = f"discount is {self.discount!r}"
            warn_of_no_effect(self, f"discount_b={self.discount_b}", reason, "Give discount='hinge'")
        if self.discount_a != DISCOUNT_A and self.discount == "constant":
            warn_of_no_effect(self, f"discount_a={self.discount_a}", "discount is 'constant'", "Give another discount")
        if self.concurrency is not None and self.concurrency > len(self.trainers):
            reason = f"there are only {len(self.trainers)} clients"
            warn_of_no_effect(self, f"concurrency={self.concurrency}", reason, "Lower it, or add clients")

    def candidates(self) -> Iterator[rc.RoleId]:
        if self.concurrency is None:
            yield from super().candidates()
            return
        clients = self.trainers.ids  # unlike the order of the idle ones, theirs is the same after a resume
        for index in self.rng(f"select {self.jobs_done}", self.state.round).permutation(len(clients)):
            if len(self.clocks.busy) >= self.concurrency:
                return
            yield clients[index]

    def weigh(self, worker: rc.RoleId, staleness: int) -> float:
        """Return the discount of an update; 0 for one that is too stale, which is logged as the metric `dropped`."""
        if self.max_staleness is not None and staleness > self.max_staleness:
            self.log(round=self.state.round + 1, dropped=worker)
            return 0.0
        return learn.discount(staleness, self.discount, a=self.discount_a, b=self.discount_b)


class FedAsyncServer(DiscountingServer):
    """Merges each model as it arrives, with the weight `mixing`, which is halved at each version in `halve_at`."""

    mixing: float = rc.option(0.6, "the weight of a model that is not stale, the paper's alpha", above=0, maximum=1)
    halve_at: Sequence[int] = rc.option((), "the model versions at which that weight is halved", minimum=1)

    async def _prepare(self) -> None:
        await super()._prepare()
        updates = self.rounds * len(self.trainers)
        if late := [version for version in self.halve_at if version >= updates]:
            reason = f"the run has only {updates} updates"
            warn_of_no_effect(self, f"halve_at={late}", reason, "Give earlier versions, or raise rounds")

    async def on_update(self, worker: rc.RoleId, update: Push, staleness: int) -> None:
        halvings = sum(self.version >= version for version in self.halve_at)
        if weight := self.mixing * 0.5**halvings * self.weigh(worker, staleness):
            models = [self.params, update.values]
            self.set_model(await merging(self, self.params, Tensors.mean, models, [1 - weight, weight]))


FEDASYNC = SERVERS.variant(
    "fedasync",
    coordinator=FedAsyncServer,
    defaults={"rounds": 30, "mu": 0.005},
    fixed={"pushes": "model"},
    refuses={"fraction": "clients are not selected for a round. Give concurrency=, the number that train at a time"},
)


@FEDASYNC.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedAsync]) -> rc.App:
    """Build an application from a model and data, as `fedavg.app` does. A round is as many updates as clients."""
    return FEDASYNC.build(model, data, given)
