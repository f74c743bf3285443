"""Client-level differential privacy: clipping, Gaussian noise, and a clipping bound that follows a quantile."""

from __future__ import annotations

import math
from dataclasses import KW_ONLY, dataclass
from typing import ClassVar, Final, Literal

import numpy as np
import numpy.typing as npt

from rolecall.core.errors import ConfigError
from rolecall.core.options import check_integer, check_number, require
from rolecall.core.privacy_account import ClientSampling
from rolecall.learn.privacy.keystream import KeyStream

_CHUNK: Final = 1 << 16
_DEFAULT_NOISE: Final = float("1")
"""A distinct object, so that the default is recognized when `dataclasses.replace` passes it on with an epsilon."""


@dataclass(frozen=True)
class GaussianPrivacy:
    """The settings that `CentralDP` and `LocalDP` share.

    Args:
        noise_multiplier: the standard deviation of the noise, divided by the clipping bound. With 0, updates are only
            clipped, and epsilon is infinite. By default it is calibrated to `epsilon`, or 1 without that.
        epsilon: the privacy budget. The run stops before a round that would exceed it.
        clip: the bound on the Euclidean norm of a client's change to the model; with `quantile`, its first value.
        delta: the delta for which epsilon is reported. Choose it below one over the number of clients.
        quantile: adapt the bound so that this fraction of the changes is not clipped (Andrew et al. 2021).
        clip_lr: the step size of that adaptation.
        count_noise: the standard deviation of the noise on the count of unclipped changes. By default a twentieth of
            the expected clients of a round, and at least `noise_multiplier`.
        lost_rounds: rounds that the privacy ledger lacks, for example because its file was lost. Each run that is
            given them adds them to the account permanently.
        noise_seed: makes noise and sampling reproducible, for experiments. Anyone who knows it can remove the noise.
    """

    noise_multiplier: float | None = None
    _: KW_ONLY
    clip: float = 0.1
    delta: float = 1e-5
    quantile: float | None = None
    clip_lr: float = 0.2
    count_noise: float | None = None
    lost_rounds: int = 0
    noise_seed: int | None = None
    epsilon: float | None = None

    def __post_init__(self) -> None:
        if self.epsilon is not None:
            check_number(self, "epsilon", self.epsilon, above=0)
        if self.noise_multiplier is None or self.noise_multiplier is _DEFAULT_NOISE:
            object.__setattr__(self, "noise_multiplier", _DEFAULT_NOISE if self.epsilon is None else None)
        given = self.noise_multiplier
        noise = 0.0 if given is None else check_number(self, "noise_multiplier", given, minimum=0)
        check_number(self, "clip", self.clip, above=0)
        check_number(self, "clip_lr", self.clip_lr, above=0, maximum=10)
        check_number(self, "delta", self.delta, above=0, below=1)
        check_integer(self, "lost_rounds", self.lost_rounds, 0)
        if self.noise_seed is not None:
            check_integer(self, "noise_seed", self.noise_seed)
        if self.quantile is not None:
            check_number(self, "quantile", self.quantile, above=0, below=1)
        elif self.count_noise is not None or self.clip_lr != GaussianPrivacy.clip_lr:
            problem = "clip_lr and count_noise have no effect with a fixed bound"
            raise ConfigError(type(self).__name__, problem, hint="Give quantile=0.5 for adaptive clipping")
        if self.count_noise is not None:
            hint = f"It must be above noise_multiplier / 2 = {noise / 2:g}, or the count uses up the whole budget"
            check_number(self, "count_noise", self.count_noise, hint, above=noise / 2)

    def get_noise(self) -> float:
        """Return the noise multiplier; raise `ConfigError` if it has yet to be calibrated."""
        if self.noise_multiplier is None:
            problem = "its noise is calibrated to epsilon only in a run"
            raise ConfigError(type(self).__name__, problem, hint="Give noise_multiplier to add noise yourself")
        return float(self.noise_multiplier)

    @property
    def is_simulated(self) -> bool:
        """Whether `epsilon` and `noise_multiplier` are those of a larger cohort than the real one."""
        return getattr(self, "noise_cohort", None) is not None

    def split_noise(self, clients: float) -> tuple[float, float]:
        """Return the noise multiplier of a sum of `clients` changes, and the deviation of the noise on their count.

        Together they cost as much privacy as `noise_multiplier` does with a fixed bound.
        """
        noise = self.get_noise()
        if self.quantile is None or noise == 0:
            return noise, self.count_noise or 0.0
        count_noise = self.count_noise or max(clients / 20, noise)
        return (noise**-2 - (2 * count_noise) ** -2) ** -0.5, count_noise

    def add_noise(
        self, total: npt.NDArray[np.float64], votes: float, bound: float, clients: float, *context: str | int
    ) -> float:
        """Add noise to a sum of clipped changes, in place, and return the sum of their votes with noise.

        `context`, such as the role and the round, selects the noise if there is a `noise_seed`.
        """
        multiplier, count_noise = self.split_noise(clients)
        stream = KeyStream.from_seed(self.noise_seed, "noise", *context)
        for start in range(0, total.size, _CHUNK):
            chunk = total[start : start + _CHUNK]
            chunk += multiplier * bound * stream.normal(chunk.size)
        return 0.0 if self.quantile is None else votes + count_noise * float(stream.normal(1)[0])

    def adapt_bound(self, bound: float, mean_vote: float) -> float:
        """Return the bound of the next round, given the noisy mean of the votes that `clip_change` returned."""
        if self.quantile is None:
            return bound
        # The limit is symmetric about the quantile. Otherwise the noise would push the bound in one direction.
        limit = max(self.quantile, 1 - self.quantile)
        adapted = bound * math.exp(-self.clip_lr * min(limit, max(-limit, 0.5 + mean_vote - self.quantile)))
        return max(adapted, min(bound, 1e-12))  # it could never grow again from 0

    @property
    def neutral_vote(self) -> float:
        """The vote that leaves the bound as it is, which a client that fails is taken to cast."""
        return 0.0 if self.quantile is None else self.quantile - 0.5

    def is_bound_stable(self, vote_noise: float) -> bool:
        """Return whether the bound mostly stays within a factor of e of its target, with this noise on the mean vote.

        Far from the target, its logarithm is a random walk with a drift. Its mean distance is the variance of a step
        divided by twice the drift.
        """
        if self.quantile is None:
            return True
        pull = min(self.quantile, 1 - self.quantile)
        return self.clip_lr * vote_noise * min(vote_noise, 1.25 * (1 - pull)) <= 2 * pull


@dataclass(frozen=True, kw_only=True)
class CentralDP(GaussianPrivacy):
    """DP-FedAvg (McMahan et al. 2018): a trusted server adds noise to the sum of the clipped changes.

    It takes the arguments of `GaussianPrivacy`, and:

    Args:
        sampling: with "poisson", each client takes part with probability `fraction`; with "fixed", each round has the
            same number of clients, which gives a larger epsilon for the same noise.
        noise_cohort: for experiments, add only as much noise to the mean as a round of this many clients would get.
            `epsilon` then limits the metric `simulated_epsilon`, which is no guarantee for this run.
        population: the number of clients from which that cohort would be sampled; by default, the most that the run
            has had at a time.
    """

    hides: ClassVar[tuple[str, ...]] = ("all_updates", "client_reports", "sample_weights", "other_shapes")

    sampling: Literal["poisson", "fixed"] = "poisson"
    noise_cohort: int | None = None
    population: int | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "sampling", self.sampling, self.sampling in ("poisson", "fixed"), "Give 'poisson' or 'fixed'")
        if self.noise_cohort is not None:
            check_integer(self, "noise_cohort", self.noise_cohort, 1)
        if self.population is not None:
            require(self, "population", self.population, self.is_simulated, "It has no effect without noise_cohort")
            check_integer(self, "population", self.population, self.noise_cohort or 1)

    def simulate_sampling(self, real: ClientSampling, most_clients: int = 0) -> ClientSampling:
        """Return the sampling of `noise_cohort`, or the real one without it, given the most clients so far."""
        if (cohort := self.noise_cohort) is None:
            return real
        population = int(self.population or max(real.population, most_clients))
        require(self, "noise_cohort", cohort, real.kind != "known", "It needs random sampling; remove selector=")
        hint = f"It must be at least the {real.expected:g} clients of a round"
        require(self, "noise_cohort", cohort, cohort >= round(real.expected, 6), hint)
        hint = f"The run has only {population} clients; give the number to simulate as population="
        require(self, "noise_cohort", cohort, cohort <= population, hint)
        return ClientSampling(real.kind, population, float(cohort))


@dataclass(frozen=True)
class LocalDP(GaussianPrivacy):
    """Each client clips its change and adds noise before sending it, so it need not trust the server.

    It takes the arguments of `GaussianPrivacy`.
    """

    hides: ClassVar[tuple[str, ...]] = ("own_calls", "client_reports", "sample_weights", "other_shapes")


def clip_change(change: npt.NDArray[np.float64], bound: float) -> float:
    """Scale a vector down to a Euclidean norm of at most `bound`, in place.

    Returns:
        Its vote for adaptive clipping: 1/2 if it was within the bound, otherwise -1/2. Centred votes halve the
        influence of one client on their sum.
    """
    norm = math.sqrt(np.einsum("i,i->", change, change))  # not BLAS, whose rounding depends on its threads
    if norm <= bound:
        return 0.5
    if math.isfinite(norm):
        change *= bound / norm
    else:
        change[:] = 0
    return -0.5
