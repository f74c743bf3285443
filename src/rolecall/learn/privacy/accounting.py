"""The privacy that a run has spent, by the Rényi accountant of `dp-accounting`."""

from __future__ import annotations

import functools
import logging
import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from rolecall.core.imports import require_package
from rolecall.core.privacy_account import ClientSampling, NoisyRounds, Spending, require_one_relation
from rolecall.learn.privacy.mechanisms import CentralDP, LocalDP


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
            return compute_epsilon([NoisyRounds(ClientSampling("known", 1, 1), cost**-0.5)], privacy.delta)
        return compute_epsilon(self.spending.central, privacy.delta)


def compute_epsilon(rounds: Iterable[NoisyRounds], delta: float) -> float:
    """Return the epsilon of these rounds together.

    With Poisson sampling, it is for adding or removing one client's data. Otherwise it is for replacing them, which
    changes a sum by up to twice the clipping bound.

    Raises:
        ConfigError: some rounds have Poisson sampling, and others do not.
        MissingDependency: `dp-accounting` is not installed.
    """
    items = [item for item in rounds if item.count]
    if not items:
        return 0.0
    require_one_relation([item.sampling for item in items])
    divergences = sum(item.count * _compute_divergences(item.sampling, item.noise_multiplier) for item in items)
    rdp = load_accounting().rdp
    return float(rdp.compute_epsilon(rdp.RdpAccountant().orders, divergences, delta)[0])


def load_accounting() -> Any:
    """Return the module `dp_accounting`; raise `MissingDependency` if it is not installed."""
    with require_package("dp_accounting", needed_for="Differential privacy", extra="privacy"):
        import dp_accounting
    return dp_accounting


@functools.lru_cache(maxsize=256)
def _compute_divergences(sampling: ClientSampling, noise_multiplier: float) -> npt.NDArray[np.float64]:
    """Return the Rényi divergences of one round, which add up over rounds."""
    accounting = load_accounting()
    relation = accounting.NeighboringRelation.REPLACE_ONE
    event = accounting.GaussianDpEvent(noise_multiplier / 2)
    if noise_multiplier == 0:
        event = accounting.NonPrivateDpEvent()
    elif sampling.kind == "poisson":
        relation = accounting.NeighboringRelation.ADD_OR_REMOVE_ONE
        rate = sampling.expected / max(1, sampling.population)
        event = accounting.PoissonSampledDpEvent(rate, accounting.GaussianDpEvent(noise_multiplier))
    events = [event]
    if noise_multiplier and sampling.kind == "fixed" and sampling.expected < sampling.population:
        # Sampling never costs privacy, but its bound is the looser one for large samples.
        events.append(accounting.SampledWithoutReplacementDpEvent(sampling.population, int(sampling.expected), event))
    with _without_warnings():
        bounds = [accounting.rdp.RdpAccountant(neighboring_relation=relation).compose(each).rdp for each in events]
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
