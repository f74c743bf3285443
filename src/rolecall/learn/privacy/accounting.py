"""The privacy that a run has spent, by the Rényi accountant of `dp-accounting`."""

from __future__ import annotations

import functools
import logging
import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, ClassVar, Literal

import msgspec
import numpy as np
import numpy.typing as npt

from rolecall.core.errors import ConfigError
from rolecall.core.imports import require_package
from rolecall.core.records import Metric
from rolecall.learn.privacy.mechanisms import CentralDP, LocalDP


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


class PrivacyLedger(msgspec.Struct):
    """What a run has spent; it is role state, so a resumed run continues the account, also with other noise.

    For `LocalDP`, `local_costs` has each client's sum of `noise_multiplier**-2` over the rounds it was selected for:
    Gaussian mechanisms compose to one with that sum.

    Attributes:
        lost, local_lost_cost: of the rounds that a crashed run made after its last checkpoint.
        unsaved_rounds: how many of those its directory shows; None once they and `lost_rounds` are in the account.
        rewound_rounds: counted rounds that a resume from an earlier checkpoint has discarded.
        restarted_rounds: rounds that restarts have lost, until they are in the account.
    """

    is_account: ClassVar[bool] = True
    central: list[NoisyRounds] = []
    lost: list[NoisyRounds] = []
    local_rounds: int = 0
    local_costs: dict[str, float] = {}
    local_lost_cost: float = 0.0
    local_last_cost: float = 0.0
    unsaved_rounds: int | None = 0
    rewound_rounds: int = 0
    restarted_rounds: int = 0

    def resume(self, rewound_rounds: int, later_metrics: Iterable[Metric]) -> None:
        """Continue the account from a checkpoint so many rounds before its own, after which the metrics were logged."""
        self.rewound_rounds += rewound_rounds
        self.unsaved_rounds = (self.unsaved_rounds or 0) + sum("epsilon" in metric.values for metric in later_metrics)

    def charge(self, rounds: int) -> None:
        """Count rounds that a restart has lost, in addition to those of a resume."""
        self.restarted_rounds += rounds

    def add_central_round(self, privacy: CentralDP, sampling: ClientSampling) -> None:
        """Count a round, however many clients were selected or failed."""
        new = NoisyRounds(sampling, privacy.noise_multiplier)
        last = self.central[-1] if self.central else new
        if lost := self._take_lost_rounds(privacy):  # they had the settings of the checkpoint, or the present ones
            densest = max(last.sampling, sampling, key=lambda each: each.expected / max(1, each.population))
            self.lost.append(NoisyRounds(densest, min(last.noise_multiplier, new.noise_multiplier), lost))
        if self.central and (last.sampling, last.noise_multiplier) == (sampling, new.noise_multiplier):
            new = msgspec.structs.replace(new, count=self.central.pop().count + 1)
        self.central.append(new)

    def add_local_round(self, privacy: LocalDP, clients: Iterable[str]) -> None:
        """Count a round for each selected client: one that seems to have failed may have sent its update."""
        if privacy.noise_multiplier:
            cost = privacy.noise_multiplier**-2
            self.local_lost_cost += self._take_lost_rounds(privacy) * max(cost, self.local_last_cost)
            self.local_last_cost = cost
            self.local_rounds += 1
            for client in map(str, clients):
                self.local_costs[client] = self.local_costs.get(client, 0.0) + cost

    def _take_lost_rounds(self, privacy: CentralDP | LocalDP) -> int:
        """Return the lost rounds in the first round after a start, resume or restart, and 0 in later ones."""
        count = 0 if self.unsaved_rounds is None else max(self.unsaved_rounds, privacy.lost_rounds)
        count += self.restarted_rounds
        self.unsaved_rounds = None
        self.restarted_rounds = 0
        return count

    def compute_epsilon(self, privacy: CentralDP | LocalDP, rounds: int) -> float:
        """Return the epsilon of the most exposed client; infinity if some of the rounds lacked this kind of privacy."""
        rounds += self.rewound_rounds
        if isinstance(privacy, CentralDP):
            if sum(item.count for item in self.central) < rounds:
                return math.inf
            return compute_epsilon([*self.central, *self.lost], privacy.delta)
        if self.local_rounds < rounds or not privacy.noise_multiplier:
            return math.inf
        cost = max(self.local_costs.values(), default=0.0) + self.local_lost_cost
        return compute_epsilon([NoisyRounds(ClientSampling("known", 1, 1), cost**-0.5)], privacy.delta) if cost else 0.0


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
    if len({item.sampling.kind == "poisson" for item in items}) > 1:
        problem = "rounds with Poisson sampling cannot be accounted together with other rounds"
        raise ConfigError("privacy", problem, hint="Resume with the same sampling and selector as before")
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
    elif sampling.kind == "fixed" and sampling.expected < sampling.population:
        event = accounting.SampledWithoutReplacementDpEvent(sampling.population, int(sampling.expected), event)
    with _without_warnings():
        return np.asarray(accounting.rdp.RdpAccountant(neighboring_relation=relation).compose(event).rdp)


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
