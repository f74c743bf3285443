"""A coordinator's privacy account: it chooses each round's noise, records the round, and keeps the budget."""

from __future__ import annotations

import dataclasses
import math
from typing import TypeVar

from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.host import record_release
from rolecall.core.errors import ConfigError
from rolecall.core.privacy_account import ClientSampling, NoisyRounds, PrivacyRelease
from rolecall.learn.privacy import CentralDP, LocalDP
from rolecall.learn.privacy.accounting import UNSAMPLED, PrivacyLedger, compute_epsilon, normalize_sampling
from rolecall.learn.privacy.budget import calibrate_noise, recalibrate_noise

Privacy = TypeVar("Privacy", bound=CentralDP | LocalDP)


class BudgetSpent(Exception):
    """Ends a round that would exceed the privacy budget, before any client is called."""


class PrivacySpender(rc.Role):
    """Base of coordinators that charge their rounds to the privacy ledger."""

    rounds: int
    ledger: PrivacyLedger = PrivacyLedger()
    _noise_plan: tuple[object, float] = (None, 0.0)
    """The settings for which the noise was last chosen, and its multiplier."""

    async def _charge_round(self, privacy: Privacy, release: PrivacyRelease, most_clients: int = 0) -> Privacy:
        """Record a round with its noise, and return the settings that add this noise; raises `BudgetSpent`."""
        applied, release, planned = await self._plan_round(privacy, release, most_clients)
        if not await self._is_affordable(privacy, planned):
            if not self.ledger.list_spent(privacy):
                problem = f"one round with noise_multiplier={planned.noise_multiplier:g} exceeds the budget"
                raise ConfigError("privacy", problem, hint="Raise epsilon, or omit noise_multiplier to calibrate it")
            self.log(**await self._compute_epsilons(privacy))  # the ledger may be ahead of a checkpoint's metrics
            self._stop_after(release.round - 1, privacy)
            raise BudgetSpent
        calibrated = {"noise_multiplier": planned.noise_multiplier} if privacy.noise_multiplier is None else {}
        await self._spend(privacy, release, **calibrated)
        if release.round < self.rounds and not await self._is_affordable(privacy, planned):
            self._stop_after(release.round, privacy)  # now, so that this round is tested as the last one
        return applied

    async def _plan_round(
        self, privacy: Privacy, release: PrivacyRelease, most_clients: int
    ) -> tuple[Privacy, PrivacyRelease, NoisyRounds]:
        """Return the settings and the release with their noise, and the round as the budget counts it."""
        sampling = release.sampling or UNSAMPLED
        if isinstance(privacy, CentralDP):
            sampling = privacy.simulate_sampling(sampling, most_clients)
        planned = NoisyRounds(sampling, await self._plan_noise(privacy, release, sampling))
        return (*_apply_noise(privacy, release, planned), planned)

    async def _plan_noise(
        self, privacy: CentralDP | LocalDP, release: PrivacyRelease, sampling: ClientSampling
    ) -> float:
        if privacy.epsilon is None:
            return privacy.get_noise()
        budget, noise = (privacy.epsilon, privacy.delta), privacy.noise_multiplier
        plan = normalize_sampling(sampling if sampling.expected else ClientSampling(sampling.kind, 1, 1))
        if self._noise_plan[0] != (settings := (privacy, plan, self.rounds)):
            if noise is None:
                noise = await self.compute(calibrate_noise, *budget, plan, self.rounds, cost=0)
            await self._read_ledger(*_apply_noise(privacy, release, NoisyRounds(sampling, noise)))
            # Local noise stays as it is: a client that missed a change could exceed the budget in a repeated round.
            if privacy.noise_multiplier is None and isinstance(privacy, CentralDP):
                remaining = NoisyRounds(plan, noise, max(1, self.rounds - release.round + 1))
                spent = self.ledger.list_spent(privacy)
                # Nearer to twice a given `count_noise`, the noise on the sum grows without bound.
                most = math.sqrt(3) * (privacy.count_noise or math.inf)
                noise = await self.compute(recalibrate_noise, *budget, remaining, spent, most, cost=0)
            self._noise_plan = settings, float(noise)
        return self._noise_plan[1]

    async def _read_ledger(self, privacy: CentralDP | LocalDP, planned: PrivacyRelease) -> None:
        """Fetch the totals without recording `planned`, whose settings only serve to charge lost rounds."""
        query = structs.replace(planned, count=0)
        self.ledger = PrivacyLedger(await record_release(self, query, int(privacy.lost_rounds)))

    async def _is_affordable(self, privacy: CentralDP | LocalDP, planned: NoisyRounds) -> bool:
        if privacy.epsilon is None:
            return True
        rounds = [*self.ledger.list_spent(privacy), planned]
        return await self.compute(compute_epsilon, rounds, privacy.delta, cost=0) <= privacy.epsilon

    def _stop_after(self, round: int, privacy: CentralDP | LocalDP) -> None:
        text = "stopping after round %d of %d: another would exceed the budget of %sepsilon=%g. %s"
        hint = "Raise it to continue training"
        if not all(each.noise_multiplier for each in self.ledger.list_spent(privacy)):
            hint = "Earlier rounds had no noise or another mechanism, which no budget can cover; remove epsilon="
        self.logger.warning(text, round, self.rounds, "simulated " * privacy.is_simulated, privacy.epsilon, hint)
        self.log(round=round, stopped_early=True)
        self.rounds = round

    async def _spend(self, privacy: CentralDP | LocalDP, release: PrivacyRelease, **metrics: float) -> None:
        """Record a round and log its epsilon before any client is called, so that no crash can hide it."""
        self.ledger = PrivacyLedger(await record_release(self, release, int(privacy.lost_rounds)))
        self.log(round=release.round, **await self._compute_epsilons(privacy), clip=release.clip or 0.0, **metrics)

    async def _compute_epsilons(self, privacy: CentralDP | LocalDP) -> dict[str, float]:
        found = {"epsilon": await self.compute(self.ledger.compute_epsilon, privacy, 1, cost=0)}
        if privacy.is_simulated:
            spent = self.ledger.list_spent(privacy)
            found["simulated_epsilon"] = await self.compute(compute_epsilon, spent, privacy.delta, cost=0)
        return found


def _apply_noise(privacy: Privacy, release: PrivacyRelease, planned: NoisyRounds) -> tuple[Privacy, PrivacyRelease]:
    """Return the settings and the release with the noise that is really added; less than a simulated cohort's."""
    if privacy.noise_multiplier is None:
        privacy = dataclasses.replace(privacy, noise_multiplier=planned.noise_multiplier)
    if privacy.is_simulated and release.sampling is not None:
        scale = (release.sampling.expected or 1) / planned.sampling.expected
        count_noise = privacy.count_noise and privacy.count_noise * scale
        privacy = dataclasses.replace(privacy, noise_multiplier=privacy.get_noise() * scale, count_noise=count_noise)
        release = structs.replace(release, simulated=planned)
    return privacy, structs.replace(release, noise_multiplier=privacy.get_noise())
