"""FedAsync, asynchronous federated optimization (Xie, Koyejo and Gupta 2019).

Clients train at their own pace, with the term `mu / 2 * ||w - w_start||^2` (the paper's rho) in their loss. The server
merges each model as it arrives: `w = (1 - a) w + a w_k`, where `a = mixing * s(staleness)` and the staleness is the
number of versions by which the server's model has advanced since the client received it.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import Unpack, get_args

import rolecall as rc
from rolecall import learn
from rolecall.architectures import keywords
from rolecall.architectures.base.building.useless_options import warn_of_no_effect
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import SERVERS
from rolecall.architectures.base.host import merging, warn_once
from rolecall.architectures.base.server.combining import MergingServer
from rolecall.architectures.base.server.worker import Push
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn.merging import DISCOUNT_A, DISCOUNT_B, Discount

__all__ = ("DiscountingServer", "FedAsyncServer", "app")

DISCOUNTING_OPTIONS = "rounds quorum deadline_s discount discount_a discount_b max_staleness concurrency"


class DiscountingServer(MergingServer, takes=f"{DISCOUNTING_OPTIONS} fraction"):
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

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.concurrency is not None and self._given_fraction != 1:
            raise ConfigError(type(self).__name__, "concurrency= overrides fraction=", hint="Give only one of them")

    async def _prepare(self) -> None:
        await super()._prepare()
        self._pushed_samples: dict[rc.RoleId, int] = {}
        if self.discount_b != DISCOUNT_B and self.discount != "hinge":
            reason = f"discount is {self.discount!r}"
            warn_of_no_effect(self, f"discount_b={self.discount_b}", reason, "Give discount='hinge'")
        if self.discount_a != DISCOUNT_A and self.discount == "constant":
            warn_of_no_effect(self, f"discount_a={self.discount_a}", "discount is 'constant'", "Give another discount")
        if self.concurrency is not None and self.concurrency > len(self.trainers):
            reason = f"there are only {len(self.trainers)} clients"
            warn_of_no_effect(self, f"concurrency={self.concurrency}", reason, "Lower it, or add clients")

    def _limit_busy_workers(self) -> int | None:
        return self.concurrency or super()._limit_busy_workers()

    async def round(self, round: int, params: Tensors) -> Tensors:
        params = await super().round(round, params)
        sizes, jobs = self._pushed_samples, self.progress.clocks
        sizes |= {worker: update.samples for worker, update in self._measured}
        least = max(sizes.values(), default=0) / 20
        if tiny := [worker for worker, size in sizes.items() if size < least]:
            worker, total = max(tiny, key=jobs.__getitem__), sum(jobs.values())
            if jobs[worker] >= 3 * (1 + fmean(jobs[other] for other, size in sizes.items() if size >= least)):
                text = "%s has %d samples, but has done %d of %d jobs, so it may dominate the model. %s."
                cure = "Set concurrency= well below the number of clients or, in fedbuff, distinct=True"
                warn_once(self, None, text, worker, sizes[worker], jobs[worker], total, cure)
        return params

    def weigh(self, worker: rc.RoleId, staleness: int) -> float:
        """Return the discount of an update; 0 for one that is too stale, which is logged as the metric `dropped`."""
        if self.max_staleness is not None and staleness > self.max_staleness:
            self.log(round=self.state.round + 1, dropped=worker)
            return 0.0
        return learn.discount(staleness, self.discount, a=self.discount_a, b=self.discount_b)


class FedAsyncServer(DiscountingServer, takes=f"{DISCOUNTING_OPTIONS} mixing halve_at fraction"):
    """Merges each model as it arrives, with the weight `mixing`, which is halved at each version in `halve_at`."""

    receives = "model"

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
            mixed = await merging(self, self.params, Tensors.mean, [self.params, update.values], [1 - weight, weight])
            self.progress.optimizer = await self._move_to(mixed, update.samples, self.progress.optimizer)


FEDASYNC = SERVERS.variant(
    "fedasync",
    coordinator=FedAsyncServer,
    defaults={"rounds": 30, "mu": 0.005},
    fixed={"pushes": "model"},
    on_request=["fraction"],
)


@FEDASYNC.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedAsync]) -> rc.App:
    """Build an application from a model and data, as `fedavg.app` does. A round is as many updates as clients."""
    return FEDASYNC.build(model, data, given)
