"""The roles' part in `secure=` and `privacy=`: extensions of the coordinator, the trainers and the selector."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from contextlib import suppress
from itertools import product
from typing import Any, ClassVar, Final, cast

import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures.base.building.needs import check_combination, find_needs, list_update_parts
from rolecall.architectures.base.encoding import EncodedResult
from rolecall.architectures.base.host import is_newcomer, merging, record_release, warn_once
from rolecall.architectures.base.privacy.secure_sum import SecureReply, SecureSummation, SecureTraining
from rolecall.architectures.base.privacy.site_rules import find_violation
from rolecall.architectures.base.privacy.spending import BudgetSpent, PrivacySpender
from rolecall.architectures.base.rounds.coordinators import Collected, Coordinator
from rolecall.architectures.base.rounds.selectors import ClientSelector, RandomSelector
from rolecall.architectures.base.tolerance import Sent, answered, ask_optional, overrides
from rolecall.architectures.base.training.releasing import declares_result
from rolecall.architectures.base.training.trainers import Learner, LocalTester
from rolecall.architectures.base.transforming import keeps_state
from rolecall.core.declarations import name_without_extensions
from rolecall.core.errors import CallerError, ConfigError, list_some
from rolecall.core.privacy_account import NoisyRounds, PrivacyRelease
from rolecall.core.randomness import is_packaged
from rolecall.core.signatures import Signature
from rolecall.core.site_policy import SitePolicy, get_site_policy
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, Update, mean_metrics
from rolecall.learn.merging import Weighting, validate_updates
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.privacy import CentralDP, ClientSampling, LocalDP, SecureSum, clip_change
from rolecall.learn.privacy.accounting import UNSAMPLED, PrivacyLedger, compute_epsilon, load_accounting
from rolecall.learn.privacy.changes import (
    AVERAGED,
    apply_noisy_change,
    compute_change,
    freeze_buffers,
    list_counters,
    list_fixed_buffers,
)
from rolecall.learn.privacy.keystream import KeyStream
from rolecall.learn.privacy.summands import SummandFormat, UpdateSum

UNCLIPPED: Final = "unclipped"
"""The metric in which a client with `LocalDP` says, with noise, whether its change was within the bound."""
_NOTABLE_EXPOSURE: Final = 2.0**-20
_ROUNDING: Final = 1e-9
_PLANNED_ROUNDS: Final = 100
"""The most rounds among which the risk of a small sample is divided; `rounds` may only stand for "until stopped"."""


class SecretSampling(rc.Extension, ClientSelector):
    """Extends a selector: with `CentralDP`, a `RandomSelector` uses the operating system's random number generator.

    Sampling amplifies privacy only if it is secret, and the run's seed is not. Other selectors are unaffected.
    """

    secure: SecureSum | None = rc.element(optional=True)
    privacy: CentralDP | LocalDP | None = rc.element(optional=True)
    _last_sampling: ClientSampling | None = None
    """That of the last `select`, which is the one to charge: a subclass's `count` may change with each call."""
    _kept_in_moves = ("_last_sampling",)

    @rc.service
    async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
        check_combination(selector=self, secure=self.secure, privacy=self.privacy)
        self._last_sampling = None
        sampling = self._last_sampling = await self.describe_sampling(clients)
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
        if self._last_sampling is not None and self._last_sampling.population == len(clients):
            return self._last_sampling
        own = cast(RandomSelector, self)
        is_whole = self.privacy.sampling == "fixed" or overrides(self, RandomSelector, ["count"])
        expected = min(len(clients), own.count(clients)) if is_whole else own.fraction * len(clients)
        return ClientSampling(self.privacy.sampling, len(clients), float(expected))


class ClippingState(msgspec.Struct, omit_defaults=True):
    """The adaptive clipping bound; None before its first change. `most_clients` is counted for `noise_cohort`."""

    bound: float | None = None
    most_clients: int = 0
    first_bound: float | None = None
    """The `clip` from which the bound was adapted, if known. A resumed run with another one starts from that."""

    def get_bound(self, privacy: CentralDP | LocalDP) -> float:
        """Return the bound of the current round."""
        is_adapted = privacy.quantile is not None and self.first_bound in (None, privacy.clip)
        return self.bound if is_adapted and self.bound is not None else privacy.clip


class NoiseState(ClippingState, omit_defaults=True):
    """A trainer's clipping bound, the noise multiplier that it was sent for a round, and the budget it has used."""

    round_noise: tuple[int, float] | None = None
    cost: float = 0.0
    """The sum of `noise_multiplier**-2` over the updates that it has sent under a budget."""


class NoisyUpdate(Update, frozen=True, omit_defaults=True):
    """An update with `LocalDP`, and the noise that its client has added."""

    noise_multiplier: float = 0.0


class PrivateTraining(rc.Extension, Learner):
    """Extends a trainer: with `LocalDP`, clips its change and adds noise, and reports no loss or metrics."""

    privacy: CentralDP | LocalDP | None = rc.element(optional=True)
    clipping = rc.State(NoiseState)
    _calibrated: LocalDP | None = None

    @rc.service
    async def set_noise(self, round: int, multiplier: float, bound: float | None = None) -> None:
        """Set the noise multiplier of a round, unless the trainer's own settings have one, and its adaptive bound."""
        if bound is not None:
            await self.set_clipping_bound(bound)
        self.clipping.round_noise = round, multiplier

    @rc.service
    async def set_clipping_bound(self, bound: float) -> None:
        """Set the adaptive clipping bound. The noise is proportional to it, so the guarantee holds for any bound."""
        self.clipping.bound = bound

    def _name_protection(self) -> str | None:
        return "privacy" if isinstance(self.privacy, LocalDP) else super()._name_protection()

    def _find_site_violation(self, policy: SitePolicy) -> str | None:
        secure = self.secure if isinstance(self, SecureTraining) else None
        return find_violation(policy, self, secure, self._calibrated or self.privacy)

    def _get_calibrated(self, round: int) -> LocalDP | None:
        if not isinstance(privacy := self.privacy, LocalDP):
            return None
        sent, has_noise = self.clipping.round_noise, privacy.noise_multiplier is not None
        has_lost_bound = self.clipping.bound is None and is_newcomer(self)
        if has_noise and (privacy.quantile is None or (sent is None and not has_lost_bound)):
            return None  # a user's coordinator may send a bound without a round, or none at all
        if sent is None or sent[0] != round:
            missing = "clipping bound" if has_noise else "noise multiplier"
            raise CallerError(f"{self.id} has not received the {missing} of round {round}, and sends no update.")
        return None if has_noise else dataclasses.replace(privacy, noise_multiplier=sent[1])

    async def _release(self, result: Sent, params: Tensors, round: int, *, is_masked: bool = False) -> Sent:
        result = await super()._release(result, params, round, is_masked=is_masked)
        self._calibrated = self._get_calibrated(round)
        get_site_policy().check_role(self, self.id)  # a restored state may have replaced its elements
        if not isinstance(privacy := self._calibrated or self.privacy, LocalDP):
            return result
        if not isinstance(result, Update):
            raise ConfigError("privacy", f"{self.id} would send a gradient without noise", hint="Return an update")
        await self._charge_update(privacy)
        return cast(Sent, await merging(self, params, self._privatize, privacy, result, params, round))

    async def _charge_update(self, privacy: LocalDP) -> None:
        """Refuse an update beyond the trainer's own budget, which may be lower than the coordinator's."""
        if privacy.epsilon is None:
            return
        await self.compute(load_accounting, cost=0)  # only the import is slow; no other call may run during the rest
        noise = privacy.get_noise()
        cost = self.clipping.cost + (noise**-2 if noise else math.inf)
        if compute_epsilon([NoisyRounds(UNSAMPLED, cost**-0.5)], privacy.delta) <= privacy.epsilon + _ROUNDING:
            self.clipping.cost = cost
            return
        problem = f"an update with the noise multiplier {noise:g} would exceed its own budget"
        raise CallerError(f"{self.id}: {problem} of epsilon={privacy.epsilon:g}. Give all roles the same `privacy`.")

    def _privatize(self, privacy: LocalDP, update: Update, params: Tensors, round: int) -> Update:
        bound = self.clipping.get_bound(privacy)
        change = compute_change(validate_updates({self.id: update}, params)[self.id].params, freeze_buffers(params))
        vote = privacy.add_noise(change, clip_change(change, bound), bound, 1, str(self.id), round)
        metrics = {} if privacy.quantile is None else {UNCLIPPED: 0.5 + vote}
        return NoisyUpdate(apply_noisy_change(params, change), 1, None, metrics, noise_multiplier=privacy.get_noise())

    async def report(
        self, round: int, samples: int, loss: float | None, began_s: float, metrics: Mapping[str, float] | None = None
    ) -> None:
        if isinstance(self.privacy, LocalDP):
            await super().report(round, samples, None, began_s)
        else:
            await super().report(round, samples, loss, began_s, metrics)


class PrivateRounds(rc.Extension, SecureSummation, Coordinator, PrivacySpender):
    """Extends a coordinator: runs its rounds with a secure sum, with differential privacy, or with both."""

    secure: SecureSum | None = rc.element(optional=True)
    privacy: CentralDP | LocalDP | None = rc.element(optional=True)
    sampler: SecretSampling = rc.one("selector")
    private_trainers: rc.Group[PrivateTraining] = rc.many("trainers")
    clipping = rc.State(ClippingState)
    keeps_privacy_account: ClassVar[bool] = True
    _local_noise = 0.0
    _mean_vote: float | None = None
    _population: list[rc.RoleId] = []
    _protected_rounds = 0
    _asked: set[rc.RoleId] | None = None
    """While the mechanism collects a round, the clients that have been asked for their update."""
    _secret_sample: set[rc.RoleId] | None = None
    """The clients of the round, if its epsilon relies on the others' absence."""
    _has_warned = False
    _has_recorded_no_privacy = False

    @rc.task(resumable=True)
    async def run(self) -> None:
        is_due = self.state.round < self.rounds
        with suppress(BudgetSpent):
            await super().run()
        if is_due and not self._protected_rounds:
            self._refuse_bypass()
        if self.privacy is not None and self.state.round and not is_due:
            await self._report_account(self.privacy)

    async def _report_account(self, privacy: CentralDP | LocalDP) -> None:
        """Log epsilon in a resumed run without a round: the ledger and the settings may be newer than its metrics."""
        release, clients = PrivacyRelease(str(self.id), 0, "local"), list(self.clients)
        if isinstance(privacy, CentralDP):
            known = ClientSampling("known", len(clients), len(clients))
            sampling = await self.sampler.describe_sampling(clients) or known
            release = PrivacyRelease(str(self.id), 0, "central", sampling=sampling)
        applied, release, _ = await self._plan_round(privacy, release, self.clipping.most_clients)
        await self._read_ledger(applied, release)
        self.log(**await self._compute_epsilons(privacy))

    async def _run_round(self, round: int, params: Tensors) -> Tensors:
        """Run a round; fail unless it has passed the mechanism, whatever overrides there are."""
        check_combination(coordinator=self, **list_update_parts(self))
        before = self._protected_rounds
        params = await super()._run_round(round, params)
        if self._protected_rounds == before:
            self._refuse_bypass()
        if self.privacy is not None:
            bound, vote, self._mean_vote = float(self.clipping.get_bound(self.privacy)), self._mean_vote, None
            self.clipping.bound = bound if vote is None else self.privacy.adapt_bound(bound, vote)
            self.clipping.first_bound = float(self.privacy.clip)
        return params

    def _check_call(self, who: rc.RoleId, channel: Signature) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        """Refuse to ask a client for an update that the mechanism would not get, or has not been charged for."""
        is_update = declares_result(channel, Update, Gradient, EncodedResult)
        if (is_update or channel.promised_item is SecureReply) and who in self.clients:
            if self._asked is None or (who in self._asked and not isinstance(self.privacy, CentralDP)):
                self._refuse_bypass()
            elif self._secret_sample is not None and who not in self._secret_sample:
                problem = f"an override calls {who}, which was not selected, but epsilon assumes a random sample"
                raise ConfigError("privacy", problem, hint="Choose the clients in a selector= of your own")
            else:
                self._asked.add(who)

    def _refuse_bypass(self) -> None:
        if word := "privacy" if self.privacy else "secure" if self.secure else None:
            problem = f"{name_without_extensions(type(self))} runs a round in its own way, which {word}= cannot protect"
            hint = f"Call super().round(), use transforms= or an aggregator with `needs = ()`, or remove {word}="
            raise ConfigError(word, problem, hint=hint)

    async def round(self, round: int, params: Tensors) -> Tensors:
        if self.privacy and not self._has_warned:
            self._has_warned = True
            self._name_fixed_buffers(params)
            if isinstance(self.privacy, CentralDP):
                self._name_joint_hooks()
        return await super().round(round, params)

    def _count_needed_clients(self, live: int) -> int:
        if not isinstance(self.privacy, CentralDP) or not 0 < live < self._most_clients / 2:
            return super()._count_needed_clients(live)
        text = "%d of %d clients are left. The noise in the model grows as they get fewer; min_clients sets a limit"
        warn_once(self, None, text, live, self._most_clients)
        return math.ceil(self._most_clients / 2)

    async def _select(self, round: int) -> list[rc.RoleId]:
        if isinstance(self.privacy, CentralDP):
            self._population = list(self.clients)  # as the selector gets them; some may have left when it answers
            if not self._population:  # it would pass for an empty sample, and add noise alone
                hint = "All clients are lost. To wait for them, give quorum=0, or min_clients_wait_s with min_clients"
                raise rc.errors.QuorumMissed(f"{self.id}: round {round}", 1, 0, {}, hint=hint)
        return await super()._select(round)

    async def select_testers(self) -> rc.Group[LocalTester]:
        """Extend a `ClientTester`: warn when clients are first asked for their scores."""
        testers: rc.Group[LocalTester] = await cast(Any, super()).select_testers()
        if testers and not self.masks_scores and (self.secure or isinstance(self.privacy, LocalDP)):
            text = "clients report scores on held-out data without masks or noise (manual: Threat model)"
            warn_once(self, None, text)
        return testers

    def _check_vote_noise(self, privacy: CentralDP | LocalDP, vote_noise: float) -> None:
        if not privacy.is_bound_stable(vote_noise):
            text = "the noise of %.2g on the fraction of unclipped changes makes the clipping bound wander far from"
            hint = "Lower clip_lr, choose a quantile nearer to 0.5, or select more clients"
            warn_once(self, None, f"{text} quantile=%g. {hint}", vote_noise, privacy.quantile)

    def _name_fixed_buffers(self, params: Tensors) -> None:
        if fixed := list_fixed_buffers(params.spec) + list_counters(params):
            names = list_some(fixed, 3)
            hint = "Ignore this for constants; otherwise see 'BatchNorm and other buffers' in the manual"
            self.logger.warning("with privacy=, these buffers are not updated by training: %s. %s", names, hint)
        for name in getattr(self.model, "_frozen_norms", ())[:1]:
            hint = "To keep them, give exchange= only the layers to train"
            self.logger.warning("with privacy=, the statistics of the frozen layer %r get noise. %s.", name, hint)

    def _name_joint_hooks(self) -> None:
        """Warn of overrides through which one client could change the sum by more than the clipping bound."""
        text = "%s overrides `%s`, so epsilon holds only if it treats each client independently of the others. %s."
        for base, hook in product(type(self).__mro__, ("ask", "answers", "usable")):
            if hook in vars(base) and not is_packaged(base):
                self.logger.warning(text, base.__name__, hook, "To reject an update by its values, override `fault`")

    async def _collect(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> Collected[Update]:
        self._protected_rounds += 1
        self._asked, self._secret_sample = set(), None
        try:
            if isinstance(self.privacy, CentralDP):
                return await self._collect_with_central_noise(self.privacy, chosen, round, params)
            if self.privacy is None:
                await self._record_no_privacy(round)
            else:
                await self._prepare_local_noise(self.privacy, chosen, round)
            if self.secure is None:
                return await super()._collect(chosen, round, params)
            return await self._collect_masked_mean(self.secure, self._drop_departed(chosen), round, params)
        finally:
            self._asked = None

    async def _record_no_privacy(self, round: int) -> None:
        if not self._has_recorded_no_privacy:  # one such round makes epsilon infinite
            self.ledger = PrivacyLedger(await record_release(self, PrivacyRelease(str(self.id), round, "none"), 0))
            self._has_recorded_no_privacy = True
        if self.ledger.spending is not None and self.ledger.spending.has_private_rounds:
            self.log(round=round, epsilon=math.inf)  # or the last finite one would seem to hold for this model

    async def _collect_masked_mean(
        self, secure: SecureSum, chosen: list[rc.RoleId], round: int, params: Tensors
    ) -> Collected[Update]:
        weighting = await self._get_weighting("secure")
        total = await self._sum_masked(secure, weighting, None, chosen, round, params)
        self._mean_vote = _read_vote(total.metrics)
        mean = await merging(self, params, total.compute_mean, params)
        loss = total.metrics.get("loss", 1.0 if weighting == "loss" else None)  # one too large for the sum is omitted
        return Collected({self.id: Update(mean, total.samples, loss)}, None)

    async def _prepare_local_noise(self, privacy: LocalDP, chosen: list[rc.RoleId], round: int) -> None:
        bound, is_calibrated = float(self.clipping.get_bound(privacy)), privacy.noise_multiplier is None
        names = list(map(str, chosen))  # one that seems to have failed may have sent its update
        release = PrivacyRelease(str(self.id), round, "local", clip=bound, clients=names)
        privacy = await self._charge_round(privacy, release)
        self._local_noise = privacy.get_noise()
        if is_adaptive := privacy.quantile is not None:
            self._check_vote_noise(privacy, privacy.split_noise(1)[1] / math.sqrt(max(1, len(chosen))))
        if is_calibrated or is_adaptive:
            told = self.private_trainers.only(self._drop_departed(chosen))
            told = told.within(quorum=0, deadline_s=self.deadline_s, late="ignore")  # a late client still needs them
            adapted = bound if is_adaptive else None
            await answered(self, told.call(PrivateTraining.set_noise, round, self._local_noise, adapted))

    async def _receive_result(self, who: rc.RoleId, sent: Sent, like: Tensors, round: int) -> Sent:
        await self._check_noise({who: getattr(sent, "noise_multiplier", 0.0)}, round)
        sent = await super()._receive_result(who, sent, like, round)
        if isinstance(self.privacy, CentralDP) and keeps_state(self, "on_server"):
            problem = "a transform keeps state in `on_server`, through which one client could exceed the clipping bound"
            raise ConfigError("privacy", problem, hint="Keep state in `on_client` or `on_result` instead")
        return sent

    async def _check_noise(self, added: Mapping[rc.RoleId, float], round: int) -> None:
        """Charge what clients with less noise than the round was charged for have revealed, and end the run."""
        if not isinstance(privacy := self.privacy, LocalDP) or not added:
            return
        who = min(added, key=added.__getitem__)
        if (noise := added[who]) < self._local_noise:
            names = [str(each) for each in added if added[each] < self._local_noise]
            bound = float(self.clipping.get_bound(privacy))
            await self._spend(privacy, PrivacyRelease(str(self.id), round, "local", noise, bound, clients=names))
            problem = f"{who} has added noise with the multiplier {noise:g}, not {self._local_noise:g}"
            raise ConfigError("privacy", problem, hint="Give the coordinator and all trainers the same `privacy`")

    def _close_round(self, good: Mapping[rc.RoleId, Sent], failures: dict[rc.RoleId, Exception], round: int) -> None:
        super()._close_round(good, failures, round)
        self._mean_vote = _read_vote(mean_metrics(good.values()))

    async def _collect_with_central_noise(
        self, privacy: CentralDP, chosen: list[rc.RoleId], round: int, params: Tensors
    ) -> Collected[Update]:
        """Return the noisy mean of DP-FedAvg. The divisor is fixed, so a failed client counts as one without change."""
        bound = float(self.clipping.get_bound(privacy))
        sampling = await self._describe_sampling(privacy, chosen)
        if sampling.kind != "known" and sampling.expected < sampling.population:
            self._secret_sample = set(chosen)
        release = PrivacyRelease(str(self.id), round, "central", clip=bound, sampling=sampling)
        if privacy.is_simulated:
            self.clipping.most_clients = max(self.clipping.most_clients, sampling.population)
        privacy = await self._charge_round(privacy, release, self.clipping.most_clients)
        if await self._get_weighting("privacy") == "loss":
            raise ConfigError("privacy", "weights by loss depend on private data", hint="Remove rule=")
        expected = sampling.expected or 1
        if expected < 1:
            text = "only %.2g clients are selected on average, so many rounds add noise alone. Raise fraction"
            warn_once(self, None, text, expected)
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
        return Collected({self.id: Update(mean, 1)}, None)

    def _may_skip_rounds(self) -> bool:
        # With central noise, one client would then decide whether the others count.
        return super()._may_skip_rounds() and not isinstance(self.privacy, CentralDP)

    def _may_repeat_round(self, round: int) -> bool:
        # Two sums of the same updates expose a client by their difference. With central noise, one client would
        # decide whether a sample counts, which the accounting does not cover.
        return self._revealed_round != round and not isinstance(self.privacy, CentralDP)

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
            if chosen and find_needs(self):
                sent = await self.usable(self.ask(chosen, round, params), params, round)
                await self.compute(lambda: [add(update) for update in sent.values()])
            elif chosen:
                _, sent = await self._fold(self._call_trainers(chosen, round, params), params, round, add, lambda: None)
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
        count = max(1, len(chosen))
        format = SummandFormat(secure.fit_fixed_point(bound, count), count, weighting, bound)
        total = await self.sum_securely(chosen, round, params, secure, format)
        if secure.neighbours is not None and (risk := secure.compute_exposure(count)) > _NOTABLE_EXPOSURE:
            text = "with neighbours=%d, the corrupt clients can unmask another with a probability of up to %.2g a round"
            warn_once(self, None, f"{text}. Raise `neighbours` or `threshold`, or omit both", secure.neighbours, risk)
        if not format.is_resolved(total, params):
            text = "in round %d, the changes are zero or lost in rounding to the secure sum's step of %.2g"
            warn_once(self, None, f"{text}. Lower `step`, or raise `bits`", round, format.fixed_point.step)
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
        if weighting is None:
            problem = "the rule or aggregator needs each client's update, and gets only their sum"
            raise ConfigError(option, problem, hint="Remove rule= and aggregator=, or use LocalDP alone")
        return weighting


def _read_vote(metrics: Mapping[str, float]) -> float | None:
    """Return the mean vote in the mean metrics of clients with `LocalDP`; None if no client has voted."""
    return metrics[UNCLIPPED] - 0.5 if UNCLIPPED in metrics else None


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
    sample = f"a Poisson sample of the {count} clients that are present"
    problem = f"with probability {chance:.2g}, {sample} has fewer than the {least} of a secure sum"
    other = "give CentralDP(..., sampling='fixed'), whose epsilon is much larger"
    hint = f"Raise `fraction` to {enough:g}, and further if clients may be lost, or {other}"
    raise ConfigError("privacy", problem, hint=hint)


def _compute_small_sample_chance(count: int, rate: float, least: int) -> float:
    if rate >= 1:
        return 0.0
    logs = (
        math.log(math.comb(count, size)) + size * math.log(rate) + (count - size) * math.log1p(-rate)
        for size in range(1, min(least, count + 1))
    )
    return sum(map(math.exp, logs))
