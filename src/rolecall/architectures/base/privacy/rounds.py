"""The roles' part in `secure=` and `privacy=`: extensions of the coordinator, the trainers and the selector."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, ClassVar, Final, cast

import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures.base.host import merging, record_release
from rolecall.architectures.base.privacy.secure_sum import SecureSummation
from rolecall.architectures.base.rounds.coordinators import Coordinator
from rolecall.architectures.base.rounds.selectors import ClientSelector, LossSelector, RandomSelector
from rolecall.architectures.base.tolerance import UPDATE_HOOKS, Sent, answered, ask_optional, overrides
from rolecall.architectures.base.training.trainers import Learner, LocalTester
from rolecall.core.errors import ConfigError, summary_of
from rolecall.core.privacy_account import PrivacyRelease
from rolecall.core.tensors import Tensors
from rolecall.learn import Update, mean_metrics
from rolecall.learn.merging import Weighting, validate_updates
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.privacy import CentralDP, ClientSampling, LocalDP, SecureSum, SecureSumFailed, clip_change
from rolecall.learn.privacy.accounting import PrivacyLedger
from rolecall.learn.privacy.changes import (
    AVERAGED,
    apply_noisy_change,
    compute_change,
    freeze_buffers,
    list_fixed_buffers,
)
from rolecall.learn.privacy.keystream import KeyStream
from rolecall.learn.privacy.summands import SummandFormat, UpdateSum

UNCLIPPED: Final = "unclipped"
"""The metric in which a client with `LocalDP` says, with noise, whether its change was within the bound."""
_NOTABLE_EXPOSURE: Final = 2.0**-20
_PLANNED_ROUNDS: Final = 100
"""The most rounds among which the risk of a small sample is divided; `rounds` may only stand for "until stopped"."""


class SecretSampling(rc.Extension, ClientSelector):
    """Extends a selector: with `CentralDP`, a `RandomSelector` uses the operating system's random number generator.

    Sampling amplifies privacy only if it is secret, and the run's seed is not. Other selectors are unaffected.
    """

    secure: SecureSum | None = rc.element(optional=True)
    privacy: CentralDP | LocalDP | None = rc.element(optional=True)

    @rc.service
    async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
        check_selector(type(self), self.secure, self.privacy)
        sampling = await self.describe_sampling(clients)
        if sampling is None or self.privacy is None:
            return await super().select(round, clients)  # type: ignore[safe-super]
        draws = KeyStream.from_seed(self.privacy.noise_seed, "select", round).uniform(len(clients))
        if sampling.kind == "poisson":
            return [clients[at] for at in np.flatnonzero(draws * len(clients) < sampling.expected).tolist()]
        return [clients[at] for at in sorted(np.argsort(draws)[: int(sampling.expected)].tolist())]

    @rc.service
    async def describe_sampling(self, clients: list[rc.RoleId]) -> ClientSampling | None:
        """Return how `select` samples from these clients; None if that is not a secret random sample."""
        selecting = [base for base in type(self).__mro__ if "select" in vars(base)]
        if not isinstance(self.privacy, CentralDP) or selecting[:2] != [SecretSampling, RandomSelector]:
            return None
        own = cast(RandomSelector, self)
        expected = own.fraction * len(clients) if self.privacy.sampling == "poisson" else own.count(clients)
        return ClientSampling(self.privacy.sampling, len(clients), float(expected))


class ClippingState(msgspec.Struct):
    """The adaptive clipping bound; None before its first change."""

    bound: float | None = None

    def get_bound(self, privacy: CentralDP | LocalDP) -> float:
        """Return the bound of the current round."""
        return privacy.clip if privacy.quantile is None or self.bound is None else self.bound


class PrivateTraining(rc.Extension, Learner):
    """Extends a trainer: with `LocalDP`, clips its change and adds noise, and reports no loss or metrics."""

    privacy: CentralDP | LocalDP | None = rc.element(optional=True)
    clipping = rc.State(ClippingState)

    @rc.service
    async def set_clipping_bound(self, bound: float) -> None:
        """Set the adaptive clipping bound. The noise is proportional to it, so the guarantee holds for any bound."""
        self.clipping.bound = bound

    @rc.task
    async def train(self, params: Tensors, round: int) -> Update:
        update = await super().train(params, round)  # type: ignore[safe-super]
        if not isinstance(self.privacy, LocalDP):
            return update
        return await merging(self, params, self._privatize, self.privacy, update, params, round)

    def _privatize(self, privacy: LocalDP, update: Update, params: Tensors, round: int) -> Update:
        bound = self.clipping.get_bound(privacy)
        change = compute_change(validate_updates({self.id: update}, params)[self.id].params, freeze_buffers(params))
        vote = privacy.add_noise(change, clip_change(change, bound), bound, 1, str(self.id), round)
        metrics = {} if privacy.quantile is None else {UNCLIPPED: 0.5 + vote}
        return Update(apply_noisy_change(params, change), 1, None, metrics)

    async def report(
        self, round: int, samples: int, loss: float | None, began_s: float, metrics: Mapping[str, float] | None = None
    ) -> None:
        if isinstance(self.privacy, LocalDP):
            await super().report(round, samples, None, began_s)
        else:
            await super().report(round, samples, loss, began_s, metrics)


class PrivateRounds(rc.Extension, SecureSummation, Coordinator):
    """Extends a coordinator: runs its rounds with a secure sum, with differential privacy, or with both."""

    secure: SecureSum | None = rc.element(optional=True)
    privacy: CentralDP | LocalDP | None = rc.element(optional=True)
    sampler: SecretSampling = rc.one("selector")
    private_trainers: rc.Group[PrivateTraining] = rc.many("trainers")
    clipping = rc.State(ClippingState)
    keeps_privacy_account: ClassVar[bool] = True
    ledger = PrivacyLedger()
    _mean_vote: float | None = None
    _population: list[rc.RoleId] = []
    _has_named_buffers = False
    _has_recorded_no_privacy = False
    _given_warnings: frozenset[str] = frozenset()

    async def round(self, round: int, params: Tensors) -> Tensors:
        if self.privacy and not self._has_named_buffers:
            self._has_named_buffers = True
            self._name_fixed_buffers(params)
        if isinstance(self.privacy, CentralDP):
            self._population = list(self.clients)  # as the selector gets them; some may have left when it answers
        return await super().round(round, params)

    async def select_testers(self) -> rc.Group[LocalTester]:
        """Extend a `ClientTester`: warn when clients are first asked for their scores."""
        testers: rc.Group[LocalTester] = await cast(Any, super()).select_testers()
        if testers and (self.secure or isinstance(self.privacy, LocalDP)):
            self._warn_first("clients report scores on held-out data without masks or noise (manual: Privacy)")
        return testers

    def _warn_first(self, text: str, *values: object) -> None:
        """Log a warning, unless one with this text was logged before."""
        if text not in self._given_warnings:
            self._given_warnings |= {text}
            self.logger.warning(text, *values)

    def _check_vote_noise(self, privacy: CentralDP | LocalDP, vote_noise: float) -> None:
        if not privacy.is_bound_stable(vote_noise):
            text = "the noise of %.2g on the fraction of unclipped changes makes the clipping bound wander far from"
            hint = "Lower clip_lr, choose a quantile nearer to 0.5, or select more clients"
            self._warn_first(f"{text} quantile=%g. {hint}", vote_noise, privacy.quantile)

    def _name_fixed_buffers(self, params: Tensors) -> None:
        if fixed := list_fixed_buffers(params.spec):
            names = ", ".join(fixed[:3]) + (f" and {len(fixed) - 3} more" if len(fixed) > 3 else "")
            self.logger.warning("with privacy=, these buffers are not updated by training: %s", names)

    async def _train_round(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> Tensors:
        privacy = self.privacy
        if privacy is None:
            if not self._has_recorded_no_privacy:  # one such round makes epsilon infinite
                self.ledger = PrivacyLedger(await record_release(self, PrivacyRelease(str(self.id), round, "none"), 0))
                self._has_recorded_no_privacy = True
            if self.ledger.spending is not None and self.ledger.spending.has_private_rounds:
                self.log(round=round, epsilon=math.inf)  # or the last finite one would seem to hold for this model
            return await self._average_round(chosen, round, params)
        noise, bound = float(privacy.noise_multiplier), float(self.clipping.get_bound(privacy))
        if isinstance(privacy, CentralDP):
            sampling = await self._describe_sampling(privacy, chosen)
            await self._spend(privacy, PrivacyRelease(str(self.id), round, "central", noise, bound, sampling))
            params = await self._central_round(privacy, bound, sampling.expected or 1, chosen, round, params)
        else:
            clients = list(map(str, chosen))  # one that seems to have failed may have sent its update
            await self._spend(privacy, PrivacyRelease(str(self.id), round, "local", noise, bound, clients=clients))
            params = await self._local_round(privacy, bound, chosen, round, params)
        vote, self._mean_vote = self._mean_vote, None
        self.clipping.bound = bound if vote is None else privacy.adapt_bound(bound, vote)
        return params

    async def _spend(self, privacy: CentralDP | LocalDP, release: PrivacyRelease) -> None:
        """Record a round and log its epsilon before any client is called, so that no crash can hide it."""
        self.ledger = PrivacyLedger(await record_release(self, release, int(privacy.lost_rounds)))
        epsilon = await self.compute(self.ledger.compute_epsilon, privacy, release.round, cost=0)
        self.log(round=release.round, epsilon=epsilon, clip=release.clip or 0.0)

    async def _average_round(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> Tensors:
        """Run a round without noise at the server."""
        if self.secure is None:
            return await super()._train_round(chosen, round, params)
        weighting = await self._get_weighting("secure")
        try:
            total = await self._sum_masked(self.secure, weighting, None, chosen, round, params)
        except (rc.errors.QuorumMissed, SecureSumFailed) as error:
            if self.quorum:
                raise
            self._report_empty_round(round, summary_of(error))
            return params
        self._mean_vote = _read_vote(total.metrics)
        mean = await merging(self, params, total.compute_mean, params)
        loss = total.metrics.get("loss", 1.0 if weighting == "loss" else None)  # one too large for the sum is omitted
        return await self.merged({self.id: Update(mean, total.samples, loss)}, params)

    async def _local_round(
        self, privacy: LocalDP, bound: float, chosen: list[rc.RoleId], round: int, params: Tensors
    ) -> Tensors:
        self._require_own_methods("privacy", "ask")  # another call than `train` would return updates without noise
        if privacy.quantile is not None:
            self._check_vote_noise(privacy, privacy.split_noise(1)[1] / math.sqrt(max(1, len(chosen))))
            clients = self.private_trainers.only(self._drop_departed(chosen))
            patient = clients.within(quorum=0, deadline_s=self.deadline_s)
            await answered(self, patient.call(PrivateTraining.set_clipping_bound, bound))
        return await self._average_round(self._drop_departed(chosen), round, params)

    def _close_round(self, good: Mapping[rc.RoleId, Sent], failures: dict[rc.RoleId, Exception], round: int) -> None:
        super()._close_round(good, failures, round)
        self._mean_vote = _read_vote(mean_metrics(good.values()))

    async def _central_round(
        self, privacy: CentralDP, bound: float, expected: float, chosen: list[rc.RoleId], round: int, params: Tensors
    ) -> Tensors:
        """Run a round of DP-FedAvg. The divisor is fixed, so a client that fails counts as one without a change."""
        if await self._get_weighting("privacy") == "loss":
            raise ConfigError("privacy", "weights by loss depend on private data", hint="Remove rule=")
        self._check_vote_noise(privacy, privacy.split_noise(expected)[1] / expected)
        selected, chosen = len(chosen), self._drop_departed(chosen)
        if self.secure is not None and chosen:
            total = await self._sum_masked(self.secure, "equal", bound, chosen, round, params)
            change, votes, voters = total.change, total.votes, total.clients
        else:
            change, votes, voters = await self._sum_clipped(bound, chosen, round, params)
        votes += (selected - voters) * privacy.neutral_vote

        def add_noise() -> tuple[Tensors, float]:
            noisy_votes = privacy.add_noise(change, votes, bound, expected, str(self.id), round)
            return apply_noisy_change(params, change / expected), noisy_votes / expected

        mean, self._mean_vote = await merging(self, params, add_noise)
        return await self.merged({self.id: Update(mean, 1)}, params)

    async def _sum_clipped(
        self, bound: float, chosen: list[rc.RoleId], round: int, params: Tensors
    ) -> tuple[np.ndarray[Any, Any], float, int]:
        """Return the sums of the clipped changes and of their votes, and their number; no client can skip clipping."""
        origin = freeze_buffers(params)
        total = np.zeros(sum(entry.size for entry in origin.spec if entry.part in AVERAGED))
        votes: list[float] = []

        def add(update: Update) -> Update:
            change = compute_change(update.params, origin)
            votes.append(clip_change(change, bound))
            np.add(total, change, out=total)
            return Update(NO_TENSORS, update.samples, update.loss, update.metrics)

        sent: dict[rc.RoleId, Update] = {}
        try:
            if chosen and overrides(self, Coordinator, ("ask", *UPDATE_HOOKS)):
                sent = await self.usable(self.ask(chosen, round, params), params, round)
                await self.compute(lambda: [add(update) for update in sent.values()])
            elif chosen:
                call = self.call_round(self.trainers.only(chosen), Learner.train, params, round)
                _, sent = await self._fold(call, params, round, add, lambda: None)
        except rc.errors.QuorumMissed:
            if self.quorum:
                raise
        self.log_means(round, "train", sent.values(), clients=len(sent))
        return total, sum(votes), len(votes)

    async def _sum_masked(
        self,
        secure: SecureSum,
        weighting: Weighting,
        bound: float | None,
        chosen: list[rc.RoleId],
        round: int,
        params: Tensors,
    ) -> UpdateSum:
        self._require_own_methods("secure", "ask", "usable", "fault")
        refuse_codecs(getattr(self, "upload_codec", None), getattr(self, "download_codec", None))
        count = max(1, len(chosen))
        format = SummandFormat(secure.fit_fixed_point(bound, count), count, weighting, bound)
        total = await self.sum_securely(chosen, round, params, secure, format)
        if secure.neighbours is not None and (risk := secure.compute_exposure(count)) > _NOTABLE_EXPOSURE:
            text = "with neighbours=%d, the corrupt clients can unmask another with a probability of up to %.2g a round"
            self._warn_first(f"{text}. Raise `neighbours` or `threshold`, or omit both", secure.neighbours, risk)
        if not format.is_resolved(total):
            text = "in round %d, the changes are zero or lost in rounding to the secure sum's step of %.2g"
            self._warn_first(f"{text}. Lower `step`, or raise `bits`", round, format.fixed_point.step)
        means = {f"train_{name}": mean for name, mean in total.metrics.items()}
        self.log(**means, clients=total.clients, trained=total.trained, round=round)
        return total

    async def _describe_sampling(self, privacy: CentralDP, chosen: list[rc.RoleId]) -> ClientSampling:
        sampling = await self.sampler.describe_sampling(self._population)
        if sampling is None:
            return ClientSampling("known", len(self._population), len(chosen))
        if self.secure is not None and sampling.kind == "poisson":
            accepted = privacy.delta / min(self.rounds, _PLANNED_ROUNDS) / 1000
            _require_large_samples(sampling, self.secure.min_clients, accepted)
        return sampling

    async def _get_weighting(self, option: str) -> Weighting:
        weighting = await ask_optional(lambda: self.aggregator.streamed_weighting())
        if weighting is None or overrides(self, Coordinator, ("merged",)):
            problem = "the rule or aggregator needs each client's update, and gets only their sum"
            raise ConfigError(option, problem, hint="Remove rule= and aggregator=, or use LocalDP alone")
        return weighting

    def _require_own_methods(self, option: str, *names: str) -> None:
        for name in names:
            if overrides(self, Coordinator, (name,)):
                problem = f"{type(self).__name__} overrides `{name}`, which handles the clients' individual updates"
                raise ConfigError(option, problem, hint=f"Use the packaged coordinator, or remove {option}=")


def _read_vote(metrics: Mapping[str, float]) -> float | None:
    """Return the mean vote in the mean metrics of clients with `LocalDP`; None if no client has voted."""
    return metrics[UNCLIPPED] - 0.5 if UNCLIPPED in metrics else None


def check_selector(selector: type[rc.Role], secure: SecureSum | None, privacy: CentralDP | LocalDP | None) -> None:
    """Raise `ConfigError` for a selector that reads what secure aggregation or differential privacy hides."""
    if (secure or privacy) and issubclass(selector, LossSelector):
        problem = "LossSelector selects by each client's loss, which is private"
        raise ConfigError("secure" if secure else "privacy", problem, hint="Choose another selector")


def refuse_codecs(upload: object, download: object) -> None:
    """Raise `ConfigError` if there is a codec beside a secure sum."""
    if upload is not None:
        problem = "masks cancel only in dense vectors of integers, which an upload codec would not keep"
        raise ConfigError("secure", problem, hint="Remove upload=; bits=32 halves uploads, in a smaller range")
    if download is not None:
        raise ConfigError("secure", "a secure round sends the model uncompressed", hint="Remove download=")


def _require_large_samples(sampling: ClientSampling, least: int, accepted: float) -> None:
    """Raise `ConfigError` if a Poisson sample is too small for a secure sum more often than `accepted`.

    Such a round cannot be skipped: one client would then decide whether the others count.
    """
    count = sampling.population
    rate = sampling.expected / max(1, count)
    if (chance := _compute_small_sample_chance(count, rate, least)) <= accepted:
        return
    enough = rate
    while _compute_small_sample_chance(count, enough, least) > accepted:
        enough = min(1.0, float(f"{enough * 1.1:.2g}"))
    problem = f"with probability {chance:.2g}, a Poisson sample has fewer than the {least} clients of a secure sum"
    hint = f"Raise `fraction` to {enough:g}, or give CentralDP(..., sampling='fixed'), whose epsilon is much larger"
    raise ConfigError("privacy", problem, hint=hint)


def _compute_small_sample_chance(count: int, rate: float, least: int) -> float:
    if rate >= 1:
        return 0.0
    logs = (
        math.log(math.comb(count, size)) + size * math.log(rate) + (count - size) * math.log1p(-rate)
        for size in range(1, min(least, count + 1))
    )
    return sum(map(math.exp, logs))
