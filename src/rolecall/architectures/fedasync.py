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
from rolecall.architectures.base.building.parameters import check_ranges
from rolecall.architectures.base.building.ranges import check_at_least, warn_of_no_effect
from rolecall.architectures.base.building.workloads import AnyData, AnyModel
from rolecall.architectures.base.server.family import ServerSettings, choose_job_length, parameter_server_app
from rolecall.architectures.base.server.parameter_server import ParameterServer
from rolecall.architectures.base.server.worker import Push
from rolecall.architectures.base.tolerance import merging
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE
from rolecall.learn.merging import DISCOUNT_A, DISCOUNT_B, Discount

__all__ = ("DiscountingServer", "FedAsyncServer", "app")


class DiscountingServer(ParameterServer):
    """Base class of servers that keep up to `concurrency` clients training, and discount stale updates.

    Args:
        discount: the function s of the staleness: "constant", "polynomial" or "hinge"; see `rolecall.learn.discount`.
        discount_a, discount_b: its arguments `a` and `b`.
        max_staleness: updates that are staler than this are dropped; None for no limit.
        concurrency: how many clients train at a time, sampled at random from the idle ones; None for all.
    """

    def __init__(
        self,
        rounds: int,
        quorum: int | float = 0.5,
        deadline_s: float | None = None,
        discount: str = "polynomial",
        discount_a: float = DISCOUNT_A,
        discount_b: int = DISCOUNT_B,
        max_staleness: int | None = None,
        concurrency: int | None = None,
    ) -> None:
        super().__init__(rounds, quorum, deadline_s)
        check_staleness(type(self).__name__, discount, discount_a, discount_b, max_staleness, concurrency)
        self.discount = discount
        self.discount_a = discount_a
        self.discount_b = discount_b
        self.max_staleness = max_staleness
        self.concurrency = concurrency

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


def check_staleness(
    who: str, discount: str, discount_a: float, discount_b: int, max_staleness: int | None, concurrency: int | None
) -> dict[str, object]:
    """Return these options of `DiscountingServer` by name; raise `ConfigError` for an invalid one."""
    if discount not in (known := get_args(Discount)):
        raise ConfigError(who, f"discount is {discount!r}", hint=f"Give one of {', '.join(known)}")
    check_at_least(who, 0, discount_a=discount_a, discount_b=discount_b, max_staleness=max_staleness)
    check_at_least(who, 1, concurrency=concurrency)
    return {
        "discount": discount,
        "discount_a": discount_a,
        "discount_b": discount_b,
        "max_staleness": max_staleness,
        "concurrency": concurrency,
    }


def refuse_fraction(who: str, common: ServerSettings) -> None:
    """Raise `ConfigError` for the option with which synchronous architectures select clients."""
    if "fraction" in common:
        hint = "Give concurrency=, the number of clients that train at a time"
        raise ConfigError(who, "fraction has no effect, since clients are not selected for a round", hint=hint)


class FedAsyncServer(DiscountingServer):
    """Merges each model as it arrives, with the weight `mixing`, which is halved at each version in `halve_at`."""

    def __init__(
        self,
        rounds: int,
        quorum: int | float = 0.5,
        deadline_s: float | None = None,
        discount: str = "polynomial",
        discount_a: float = DISCOUNT_A,
        discount_b: int = DISCOUNT_B,
        max_staleness: int | None = None,
        concurrency: int | None = None,
        mixing: float = 0.6,
        halve_at: Sequence[int] = (),
    ) -> None:
        super().__init__(rounds, quorum, deadline_s, discount, discount_a, discount_b, max_staleness, concurrency)
        check_ranges(self, mixing=mixing)
        self.mixing = mixing
        self.halve_at = halve_at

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


def app(
    model: AnyModel,
    data: AnyData,
    *,
    mixing: float = 0.6,
    halve_at: Sequence[int] = (),
    discount: str = "polynomial",
    discount_a: float = DISCOUNT_A,
    discount_b: int = DISCOUNT_B,
    max_staleness: int | None = None,
    concurrency: int | None = None,
    mu: float = 0.005,
    epochs: int = 1,
    local_steps: int | None = None,
    batch_size: int = DEFAULT_BATCH_SIZE,
    keep_optimizer: bool = False,
    **common: Unpack[ServerSettings],
) -> rc.App:
    """Build an application for `rc.run` from a model and data. A round is as many updates as there are clients.

    Args:
        model, data, epochs, batch_size, keep_optimizer, common: as for `fedavg.app`.
        local_steps: the number of batches in a client's job, instead of `epochs`.
        mixing: the weight of a model that is not stale, the paper's alpha.
        halve_at: the model versions at which that weight is halved.
        discount, discount_a, discount_b, max_staleness, concurrency: see `DiscountingServer`.
        mu: the weight of the proximal term in the clients' loss.
    """
    refuse_fraction("fedasync", common)
    staleness = check_staleness("fedasync", discount, discount_a, discount_b, max_staleness, concurrency)
    for version in halve_at:
        check_at_least("fedasync", 1, halve_at=version)
    server = {"mixing": mixing, "halve_at": list(halve_at), **staleness}
    return parameter_server_app(
        "fedasync",
        FedAsyncServer,
        model,
        data,
        common,
        server_options=server,
        worker_options={
            "mu": mu,
            **choose_job_length("fedasync", epochs, local_steps),
            "keep_optimizer": keep_optimizer,
        },
        pushes="model",
        batch_size=batch_size,
        defaults={"rounds": 30},
    )
