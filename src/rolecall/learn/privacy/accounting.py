"""The privacy that a run has spent, by the accountants of `dp-accounting`."""

from __future__ import annotations

import functools
import itertools
import logging
import math
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from rolecall.core.imports import require_package
from rolecall.core.privacy_account import ClientSampling, NoisyRounds, Spending, require_one_relation
from rolecall.learn.privacy.mechanisms import CentralDP, LocalDP

UNSAMPLED: Final = ClientSampling("known", 1, 1)

# Beyond these limits, privacy loss distributions (PLDs) suffer from rounding or get too large.
_PLD_MIN_DELTA: Final = 1e-10
_PLD_MIN_NOISE: Final = 0.2
_PLD_MAX_ROUNDS: Final = 100_000
_PLD_MAX_EPSILON: Final = 500
_PLD_MAX_POINTS: Final = 20_000
_PLD_STRIDE: Final = 16
_RDP_STRIDE: Final = 8


class PrivacyLedger(NamedTuple):
    """The totals of a privacy account as of a coordinator's latest round; the type of `PrivateRounds.ledger`.

    It records nothing and is in no snapshot. The conductor's `Ledger` records the releases, and adds them up in a
    `PrivacyAccount`. `spending` is None until the coordinator begins a round, also after a restart or a resume.
    """

    spending: Spending | None = None

    def compute_epsilon(self, privacy: CentralDP | LocalDP, rounds: int) -> float:
        """Return the epsilon of the most exposed client; infinity if there were `rounds`, and no totals are known."""
        if self.spending is None:
            return math.inf if rounds else 0.0
        if not self.spending.is_bounded:
            return math.inf
        if cost := self.spending.local_cost:
            return compute_epsilon([NoisyRounds(UNSAMPLED, cost**-0.5)], privacy.delta)
        return compute_epsilon(self.spending.central, privacy.delta)

    def list_spent(self, privacy: CentralDP | LocalDP) -> list[NoisyRounds]:
        """Return the rounds that count against the budget of `privacy`; one without noise if nothing bounds them."""
        spending, is_local = self.spending, isinstance(privacy, LocalDP)
        if spending is None or not spending.is_bounded or (spending.central if is_local else spending.local_cost):
            return [NoisyRounds(UNSAMPLED, 0.0)]
        if spending.local_cost:
            return [NoisyRounds(UNSAMPLED, spending.local_cost**-0.5)]
        return spending.simulated if privacy.is_simulated and spending.simulated else spending.central


def compute_epsilon(rounds: Iterable[NoisyRounds], delta: float) -> float:
    """Return the epsilon of these rounds together.

    With Poisson sampling, it is for adding or removing one client's data. Otherwise it is for replacing them, which
    changes a sum by up to twice the clipping bound. It is exact without sampling, and an upper bound with it: from the
    privacy loss distribution for Poisson samples, and from Rényi divergences for samples of a fixed size.

    Raises:
        ConfigError: some rounds have Poisson sampling, and others do not.
        MissingDependency: `dp-accounting` is not installed.
    """
    counts = Counter[tuple[ClientSampling, float]]()
    for item in rounds:
        counts[normalize_sampling(item.sampling), item.noise_multiplier] += item.count
    items = [NoisyRounds(*settings, count) for settings, count in counts.items() if count]
    if not all(item.noise_multiplier for item in items):
        return math.inf
    require_one_relation([item.sampling for item in items])
    items = [item for item in items if item.sampling.expected]
    return _compute_tightest_epsilon(tuple(items), float(delta)) if items else 0.0


def normalize_sampling(sampling: ClientSampling) -> ClientSampling:
    """Return one value for all samplings that cost the same; for Poisson samples, `expected` becomes the rate."""
    if sampling.kind == "poisson":
        return ClientSampling("poisson", 1, float(f"{sampling.expected / max(1, sampling.population):.12g}"))
    return sampling if sampling.kind == "fixed" and sampling.expected < sampling.population else UNSAMPLED


@functools.lru_cache(maxsize=4096)
def _compute_tightest_epsilon(items: tuple[NoisyRounds, ...], delta: float) -> float:
    accounting, is_poisson = load_accounting(), items[0].sampling.kind == "poisson"
    noise = sum(item.count * item.noise_multiplier**-2 for item in items) ** -0.5
    with np.errstate(all="ignore"):
        unsampled = float(accounting.get_epsilon_gaussian(noise if is_poisson else noise / 2, delta))
    if all(item.sampling.expected >= item.sampling.population for item in items):
        return unsampled
    if is_poisson and (epsilon := _compute_pld_epsilon(items, delta)) <= _PLD_MAX_EPSILON:
        return min(unsampled, epsilon)
    return min(unsampled, _compute_rdp_epsilon(items, delta))


def _compute_rdp_epsilon(items: tuple[NoisyRounds, ...], delta: float) -> float:
    """Return the epsilon at the best Rényi order. Every order gives an upper bound, and high ones are slow."""
    rdp, best = load_accounting().rdp, math.inf
    for _, group in itertools.groupby(rdp.RdpAccountant().orders, lambda order: order // _RDP_STRIDE):
        orders = tuple(group)
        total = sum(item.count * _compute_divergences(item.sampling, item.noise_multiplier, orders) for item in items)
        if (epsilon := float(rdp.compute_epsilon(orders, total, delta)[0])) > best:
            break
        best = epsilon
    return best


def _compute_pld_epsilon(items: tuple[NoisyRounds, ...], delta: float) -> float:
    """Return the epsilon of rounds with Poisson samples; infinity beyond the limits of this accountant."""
    rounds = [(item.sampling.expected, item.noise_multiplier, item.count) for item in items]
    if delta < _PLD_MIN_DELTA or any(noise < _PLD_MIN_NOISE or count > _PLD_MAX_ROUNDS for _, noise, count in rounds):
        return math.inf
    # Any grid gives an upper bound. One that just resolves the loss of a round is much faster than the default.
    deviation = min(rate * math.sqrt(math.expm1(noise**-2)) for rate, noise, _ in rounds)
    largest = max(math.log1p(rate * math.expm1(10 / noise + noise**-2 / 2)) for rate, noise, _ in rounds)
    step = max(min(deviation / 8, 0.01), largest / _PLD_MAX_POINTS, 1e-6)
    total = functools.reduce(lambda a, b: a.compose(b), (_compose_pld(step, *each) for each in rounds))
    with np.errstate(all="ignore"):
        return float(total.get_epsilon_for_delta(delta))


@functools.lru_cache(maxsize=2 * _PLD_STRIDE)
def _compose_pld(step: float, rate: float, noise: float, count: int) -> Any:
    """Return the pessimistic PLD of equal rounds; most extend that of the round before by one convolution."""
    if count == 1:
        make = load_accounting().pld.privacy_loss_distribution.from_gaussian_mechanism
        return make(noise, sampling_prob=rate, value_discretization_interval=step)
    one = _compose_pld(step, rate, noise, 1)
    return _compose_pld(step, rate, noise, count - 1).compose(one) if count % _PLD_STRIDE else one.self_compose(count)


def load_accounting() -> Any:
    """Return the module `dp_accounting`; raise `MissingDependency` if it is not installed."""
    with require_package("dp_accounting", needed_for="Differential privacy", extra="privacy"):
        import dp_accounting
    return dp_accounting


@functools.lru_cache(maxsize=65_536)  # each round reads those of all earlier sizes of the population
def _compute_divergences(
    sampling: ClientSampling, noise_multiplier: float, orders: tuple[float, ...]
) -> npt.NDArray[np.float64]:
    """Return the Rényi divergences of one round, which add up over rounds."""
    accounting = load_accounting()
    relation = accounting.NeighboringRelation.REPLACE_ONE
    event = accounting.GaussianDpEvent(noise_multiplier / 2)
    if sampling.kind == "poisson":
        relation = accounting.NeighboringRelation.ADD_OR_REMOVE_ONE
        rate = sampling.expected / max(1, sampling.population)
        event = accounting.PoissonSampledDpEvent(rate, accounting.GaussianDpEvent(noise_multiplier))
    events = [event]
    if sampling.kind == "fixed":
        # Sampling never costs privacy, but its bound is the looser one for large samples.
        events.append(accounting.SampledWithoutReplacementDpEvent(sampling.population, int(sampling.expected), event))
    with _without_warnings():
        bounds = [accounting.rdp.RdpAccountant(orders, relation).compose(each).rdp for each in events]
    return np.asarray(np.min(bounds, axis=0))


@contextmanager
def _without_warnings() -> Iterator[None]:
    """Hide the accountant's warnings about orders that it skips, which leave its bound valid."""
    logger, handler = logging.getLogger("absl"), logging.NullHandler()
    level = logger.level
    logger.setLevel(logging.ERROR)
    logging.root.addHandler(handler)  # without any, absl configures the root logger
    try:
        yield
    finally:
        logging.root.removeHandler(handler)
        logger.setLevel(level)
