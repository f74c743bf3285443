"""FedAT, federated learning with asynchronous tiers (Chai et al. 2021, algorithm 2).

The clients are split into M tiers by their measured latency, tier 1 the fastest. Each tier runs synchronous rounds of
federated averaging with a proximal term, at its own pace. When tier m ends a round, its mean becomes `w_m`, its count
`T_m` rises by one, and the global model becomes `w = sum_m T_(M+1-m) / T * w_m`. The counts are reversed, so the slow
tiers, which report least often, get the largest weights. All `w_m` start as the initial model.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Unpack

import anyio
import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building import options
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import SERVERS
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.rounds.selectors import draw_members
from rolecall.architectures.base.server.combining import MergingServer
from rolecall.architectures.base.server.worker import Job, Push
from rolecall.architectures.base.tolerance import has_own_hook
from rolecall.core.groups import count_share
from rolecall.core.ids import natural_key
from rolecall.core.options import with_default
from rolecall.core.running_mean import RunningMean
from rolecall.core.tensors import Tensors
from rolecall.learn import Rule, Update
from rolecall.learn.merging import count_needed_updates
from rolecall.learn.model import NO_TENSORS

__all__ = ("FedATServer", "Tier", "app")


class Tier(msgspec.Struct):
    """A group of clients with similar latency, the mean model of their last round, and their round count."""

    members: list[rc.RoleId]
    model: Tensors
    updates: int = 0
    is_outdated: bool = False
    """Whether the global model has moved on without the tier, which then has no weight until it ends a round."""


class TierState(msgspec.Struct):
    """The measured latency of each client, the tiers from the fastest to the slowest, and how many were asked for."""

    latencies_s: dict[rc.RoleId, float] = {}
    tiers: list[Tier] = []
    requested: int = 0


@dataclass
class _TierRound:
    waiting: set[rc.RoleId]
    expected: int
    mean: RunningMean = field(default_factory=RunningMean)
    updates: dict[rc.RoleId, Update] = field(default_factory=dict[rc.RoleId, Update])  # only a rule needs their models


class FedATServer(MergingServer, takes="rounds quorum deadline_s tiers fraction"):
    """Times one job of each client, forms the tiers, and then runs the rounds of all tiers concurrently.

    The timed jobs are discarded on both sides. A client that joins later is timed too, and enters the fastest tier that
    has a client at least as slow. A tier without active clients has no weight, since its model would never change.
    Each client's tier (from 1) is logged as `tier` with `client` and `latency_s`, each tier's round as `merged_tier`.
    """

    builder_rule: Rule | None = rc.element(optional=True)
    tiering = rc.State(TierState)
    receives = "model"

    tiers: int = rc.option(5, "M, the number of tiers; with fewer clients, each is a tier", minimum=1)
    fraction: float = with_default(options.FRACTION, 1.0, "the fraction of a tier's clients that train in its rounds")

    @rc.task(resumable=True)
    async def run(self) -> None:
        self._timed_since_s: dict[rc.RoleId, float] = {}
        self._open: dict[int, _TierRound] = {}
        clients = max(len(self.tiering.latencies_s), len(self.trainers))
        saved = self.tiering.requested or len(self.tiering.tiers)
        fit_rule = all(self._fits_rule(len(tier.members)) for tier in self.tiering.tiers)
        if min(saved, clients) != min(self.tiers, clients) or not fit_rule:
            self.tiering = TierState()  # the run has resumed with other settings
        self.tiering.requested = self.tiers
        await super().run()
        self._warn_of_silent_tiers()

    def candidates(self) -> Iterator[rc.RoleId]:
        timed = self.tiering.latencies_s
        # Search the idle clients only if there is one to find. An override may have held one back.
        may_hold_back = type(self).may_start is not FedATServer.may_start or has_own_hook(type(self), "candidates")
        timing = 0 if may_hold_back else len(self._timed_since_s)
        has_untimed = len(self.progress.clocks) > len(timed) + timing
        for client in [client for client in self.clocks.idle if client not in timed] if has_untimed else ():
            self._timed_since_s[client] = anyio.current_time()
            yield client
        if may_hold_back:
            selected_before = {client for current in self._open.values() for client in current.waiting}
            yield from [client for client in self.clocks.idle if client in selected_before]
        for number, tier in enumerate(self.tiering.tiers):
            if number not in self._open and (active := [client for client in tier.members if client in self.clocks]):
                rng = self.rng(f"tier {number + 1}", tier.updates)
                selected = draw_members(rng, active, count_share(self.fraction, len(active)))
                self._open[number] = _TierRound(set(selected), count_share(self.fraction, len(tier.members)))
                yield from selected

    def assign(self, worker: rc.RoleId) -> Job:
        return Job(is_probe=worker in self._timed_since_s)

    async def _send_jobs(self, jobs: dict[rc.RoleId, Job]) -> None:
        timed = {who: msgspec.structs.replace(jobs[who], is_probe=True) for who in jobs if who in self._timed_since_s}
        await super()._send_jobs(jobs | timed)  # also if an override of `assign` has made its own jobs

    async def on_update(self, worker: rc.RoleId, update: Push, staleness: int) -> None:
        if worker in self._timed_since_s:
            self._record_latency(worker, anyio.current_time() - self._timed_since_s.pop(worker))
            return
        current = next(current for current in self._open.values() if worker in current.waiting)
        if self.builder_rule is None:
            await merging(self, self.params, current.mean.add, update.values, update.samples)
        kept = NO_TENSORS if self.builder_rule is None else update.values
        current.updates[worker] = Update(kept, update.samples, update.loss)
        current.waiting.remove(worker)

    def on_exclude(self, worker: rc.RoleId) -> None:
        self._timed_since_s.pop(worker, None)
        for current in self._open.values():
            current.waiting.discard(worker)

    async def after_job(self) -> None:
        if not self.tiering.tiers:
            self.jobs_done = 0  # the timed jobs belong to no round
            if self.tiering.latencies_s and not self._timed_since_s:
                self._form_tiers()
        for number in [number for number, current in self._open.items() if not current.waiting]:
            if (ended := self._open.pop(number)).updates:
                await self._merge_tier(number, ended)

    async def _merge_tier(self, number: int, ended: _TierRound) -> None:
        tier, updates = self.tiering.tiers[number], [ended.updates[who] for who in sorted(ended.updates)]
        if self.builder_rule is None:
            tier.model = await merging(self, self.params, ended.mean.result)
        elif model := await self._apply_rule(self.builder_rule, updates, ended.expected):
            tier.model = model
        else:  # it may never have enough clients again, and its old model would hold back the other tiers
            tier.is_outdated |= any(self._is_active(each) for each in self.tiering.tiers if each is not tier)
            return
        tier.updates += 1
        for each in self.tiering.tiers:
            each.is_outdated = each is not tier and not self._is_active(each)
        active = [each for each in self.tiering.tiers if not each.is_outdated]
        weights = [each.updates for each in reversed(active)]
        combined = await merging(self, self.params, Tensors.mean, [each.model for each in active], weights)
        samples = sum(update.samples for update in updates)
        self.progress.optimizer = await self._move_to(combined, samples, self.progress.optimizer)
        self.log(round=self.state.round + 1, merged_tier=number + 1)

    def _count_model_updates(self, round: int) -> int:
        # The slowest tier has the largest weight, and until its first round the fastest has none.
        return min((tier.updates for tier in self.tiering.tiers if self._is_active(tier)), default=0)

    def count_combined(self, workers: int) -> int:
        return count_share(self.fraction, max(1, workers // self.tiers))

    def _admits_within_rounds(self) -> bool:
        return self.fraction < 1

    def _is_active(self, tier: Tier) -> bool:
        present = (who in self.clocks and who not in self.progress.excluded for who in tier.members)
        return not tier.is_outdated and any(present)

    def _warn_of_silent_tiers(self) -> None:
        tiers = enumerate(self.tiering.tiers, 1)
        if silent := [f"tier {number}" for number, tier in tiers if not tier.updates and self._is_active(tier)]:
            text = "%s finished no round, so the model is still mostly or wholly the initial one. %s."
            self.logger.warning(text, ", ".join(silent), "Give more rounds or fewer tiers, or a deadline_s")

    def _fits_rule(self, members: int) -> bool:
        rule = self.builder_rule
        return rule is None or count_share(self.fraction, members) >= count_needed_updates(rule)

    def _form_tiers(self) -> None:
        latencies_s = self.tiering.latencies_s
        ranked = sorted(latencies_s, key=lambda client: (latencies_s[client], natural_key(client)))
        tiers = most = min(self.tiers, len(ranked))
        while tiers > 1 and not self._fits_rule(len(ranked) // tiers):
            tiers -= 1
        if tiers < most:
            text = "%d clients are too few for %d tiers with this rule, so they form %d."
            self.logger.warning(text, len(ranked), most, tiers)
        for number, ranks in enumerate(np.array_split(np.arange(len(ranked)), tiers)):
            self.tiering.tiers.append(Tier([], self.params))
            for rank in ranks:
                self._place(ranked[int(rank)], number)

    def _record_latency(self, client: rc.RoleId, latency_s: float) -> None:
        latencies_s = self.tiering.latencies_s
        latencies_s[client] = latency_s
        if tiers := self.tiering.tiers:
            limits_s = [max(latencies_s[member] for member in tier.members) for tier in tiers[:-1]]
            self._place(client, sum(latency_s > limit_s for limit_s in limits_s))

    def _place(self, client: rc.RoleId, number: int) -> None:
        self.tiering.tiers[number].members.append(client)
        self.log(client=client, tier=number + 1, latency_s=self.tiering.latencies_s[client])


FEDAT = SERVERS.variant(
    "fedat",
    coordinator=FedATServer,
    defaults={"rounds": 30, "mu": 0.4, "upload": "polyline(4)", "download": "polyline(4)"},
    fixed={"pushes": "model"},
    refuses={"rule": None},
)


@FEDAT.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedAT]) -> rc.App:
    """Build an application from a model and data, as `fedavg.app` does. A round is as many updates as clients.

    `mu` is the paper's lambda. With `upload=None` and `download=None`, exact values are sent.
    """
    return FEDAT.build(model, data, given)
