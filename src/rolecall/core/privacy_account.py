"""What a differentially private run releases, and the totals from which its epsilon is computed."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import Annotated, Final, Literal

import msgspec

from rolecall.core.errors import ConfigError

EPSILON_METRICS: Final = ("epsilon", "simulated_epsilon")


def is_epsilon_correction(values: Mapping[str, object]) -> bool:
    """Return whether a metric has only epsilons: the totals after a repeated round, or of a ledger that is ahead."""
    return "epsilon" in values and all(name in EPSILON_METRICS for name in values)


class ClientSampling(msgspec.Struct, frozen=True):
    """How the clients of a round were selected from a `population`, and how many were `expected`.

    "poisson" and "fixed" are secret random samples, which amplify privacy; "known" is any other selection.
    """

    kind: Literal["poisson", "fixed", "known"]
    population: int
    expected: float


class NoisyRounds(msgspec.Struct, frozen=True):
    """A number of rounds with the same sampling and noise."""

    sampling: ClientSampling
    noise_multiplier: float
    count: int = 1


class PrivacyRelease(msgspec.Struct, frozen=True, omit_defaults=True):
    """A round whose results a role is about to reveal, or `count` rounds with the same settings.

    Attributes:
        mechanism: "none" for a round without privacy; "unknown" for lost rounds, until they are charged.
        sampling: with "central". The selected clients are secret, and are not recorded.
        clients: with "local", the clients that are asked for an update; None stands for all.
        count: 0 only asks for the totals, and is not recorded.
        simulated: with `noise_cohort`, the sampling and the noise that are simulated. The other fields are real.
    """

    role: str
    round: int
    mechanism: Literal["central", "local", "none", "unknown"]
    noise_multiplier: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    clip: float | None = None
    sampling: ClientSampling | None = None
    clients: list[str] | None = None
    count: Annotated[int, msgspec.Meta(ge=0)] = 1
    simulated: NoisyRounds | None = None


class Spending(msgspec.Struct, frozen=True, omit_defaults=True):
    """The totals of an account.

    Attributes:
        local_cost: the largest sum of `noise_multiplier**-2` over one client's updates. Gaussian mechanisms compose
            to one with that sum.
        is_bounded: False if some rounds had no privacy, or another mechanism than the rest.
        has_private_rounds: whether any round had privacy, so that an epsilon has been reported.
        simulated: `central` with the simulated settings of the rounds that have them; empty if none has.
    """

    central: list[NoisyRounds]
    local_cost: float
    is_bounded: bool
    has_private_rounds: bool
    simulated: list[NoisyRounds] = []


class PrivacyAccount:
    """Adds up the releases of one role; `round` is the highest among them."""

    def __init__(self) -> None:
        self.round = 0
        self._last: dict[str, PrivacyRelease] = {}
        self._central = Counter[tuple[ClientSampling, float]]()
        self._simulated = Counter[tuple[ClientSampling, float]]()
        self._client_costs: dict[str, float] = {}
        self._highest_cost = 0.0
        self._common_cost = 0.0

    def add(self, release: PrivacyRelease) -> None:
        """Count a release."""
        self.round = max(self.round, release.round)
        self._last[release.mechanism] = release
        if release.sampling is not None:
            self._central[release.sampling, release.noise_multiplier] += release.count
            simulated = release.simulated or NoisyRounds(release.sampling, release.noise_multiplier)
            self._simulated[simulated.sampling, simulated.noise_multiplier] += release.count
        elif release.mechanism == "local":
            cost = release.count * release.noise_multiplier**-2 if release.noise_multiplier else math.inf
            if release.clients is None:
                self._common_cost += cost
            for client in release.clients or ():
                total = self._client_costs[client] = self._client_costs.get(client, 0.0) + cost
                self._highest_cost = max(self._highest_cost, total)

    def require_composable(self, release: PrivacyRelease) -> None:
        """Raise `ConfigError` if no epsilon could be computed for the account with this release."""
        if release.sampling is not None and self._last.keys() == {"central"}:
            require_one_relation([release.sampling, *(sampling for sampling, _ in self._central)])

    def estimate_lost(self, count: int, present: PrivacyRelease) -> PrivacyRelease:
        """Return lost rounds with the costlier of their possible settings: the last recorded, or the present ones."""
        last = self._last.get(present.mechanism, present)
        samplings = filter(None, (last.sampling, present.sampling))
        densest = max(samplings, key=lambda each: each.expected / max(1, each.population), default=None)
        noise_multiplier = min(last.noise_multiplier, present.noise_multiplier)
        lost = PrivacyRelease(present.role, 0, present.mechanism, noise_multiplier, sampling=densest, count=count)
        return msgspec.structs.replace(lost, simulated=min(last, present, key=lambda it: it.noise_multiplier).simulated)

    def summarize(self) -> Spending:
        """Return the totals so far."""
        central = [NoisyRounds(*settings, count) for settings, count in self._central.items()]
        is_bounded = len(self._last) <= 1 and "none" not in self._last
        simulated = [NoisyRounds(*settings, count) for settings, count in self._simulated.items()]
        local_cost, is_private = self._highest_cost + self._common_cost, bool(self._last.keys() - {"none"})
        return Spending(central, local_cost, is_bounded, is_private, [] if simulated == central else simulated)


def require_one_relation(samplings: list[ClientSampling]) -> None:
    """Raise `ConfigError` if only some samples are Poisson: their epsilon is for other neighbouring data."""
    if len({sampling.kind == "poisson" for sampling in samplings}) > 1:
        problem = "rounds with Poisson sampling cannot be accounted together with other rounds"
        hint = "Resume with the same sampling and selector as before, or start again without resume"
        raise ConfigError("privacy", problem, hint=hint)
