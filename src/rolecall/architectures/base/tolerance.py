"""Rounds that go on without the members that fail, and the hooks of a round."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Generator, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from inspect import getattr_static
from typing import Any, Final, TypeVar, cast

import rolecall as rc
from rolecall.architectures.base.building.needs import Need, check_combination, find_needs, list_update_parts
from rolecall.architectures.base.deferred import DeferredWork
from rolecall.architectures.base.host import (
    awaiting_return,
    collapse_warning,
    explain_silence,
    merging,
    record_wait,
    warn_once,
)
from rolecall.architectures.base.transforming import has_transforms, mark_applied, require_transformed, transform_result
from rolecall.core.caching import cache_in_class
from rolecall.core.channels import Unbound
from rolecall.core.declarations import is_packaged_class
from rolecall.core.deprecation import load_adapter
from rolecall.core.endpoints import GroupCall
from rolecall.core.error_summary import summarize_for_others
from rolecall.core.errors import summary_of, traceback_of
from rolecall.core.groups import Late, Within
from rolecall.core.randomness import is_packaged
from rolecall.core.running_mean import RunningMean
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, PlanStep, Rule, Update, WeightedMean
from rolecall.learn.merging import (
    InvalidUpdate,
    adapt_rule,
    count_needed_updates,
    count_tolerated,
    split_updates,
    update_fault,
)
from rolecall.learn.metrics import Measured, mean_metrics, metrics_spread, odd_metrics
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.privacy import SecureSumFailed

WARNINGS = 10
RETURN_WAIT_S: Final = 60.0
"""How long a role with a quorum of 0 waits for a member to return when all are lost."""
UPDATE_HOOKS: Final[Mapping[str, Need]] = {
    **dict.fromkeys(("usable", "fault"), "single_updates"),
    **dict.fromkeys(("answers", "log_means", "name_odd_metrics"), "all_replies"),
}
"""The methods of `Tolerant` that receive updates. A role that overrides one gets them whole, and all at once."""
T = TypeVar("T")
Member = TypeVar("Member")
Answer = TypeVar("Answer")
Sent = TypeVar("Sent", Update, Gradient)


class Tolerant(rc.Role):
    """Base class of roles that call other roles in each round and tolerate their failures.

    A member fails in a round if it raises an error, is lost, replies too late, or sends an update that cannot be
    averaged. It is excluded from that round only.

    Attributes:
        quorum: how many of the called members must succeed, as for `Group.within`: a count, or a float for a fraction.
            With fewer, `QuorumMissed` is raised and names each failure. With 0, a round without updates is skipped.
        deadline_s: how long a round waits for its members; None for no limit.
    """

    quorum: int | float = 0.5
    deadline_s: float | None = None
    _odd_metrics: frozenset[str] = frozenset()  # not in `_warned`, where they would silence failures
    _warned: frozenset[tuple[rc.RoleId, str]] = frozenset()
    _first_with: Mapping[str, rc.RoleId] = {}
    """The member whose warning has explained each mistake."""
    _last_called = 0
    _last_late: frozenset[rc.RoleId] = frozenset()
    _empty_rounds = 0
    _was_patient = False

    def patient(self, members: rc.Group[Member]) -> rc.Group[Member]:
        """Return the members with the quorum and the deadline of a round."""
        self._was_patient = True
        return members.within(quorum=self.quorum, deadline_s=self.deadline_s)

    def waiting_for(
        self, missing: Callable[[], Iterable[rc.RoleId]], round: int | None, what: str
    ) -> AbstractContextManager[None]:
        """Record a wait other than a group call, so that the log and `status` can name the `missing` members."""
        return record_wait(self, missing, round, what)

    async def prepare_download(self, params: Tensors, round: int) -> Tensors:
        """Return the model that a round starts from; with a download codec, as the members will decode it."""
        return params

    def call_round(
        self,
        members: rc.Group[Any],
        channel: Unbound[Any, ..., Sent],
        params: Tensors,
        round: int,
        extra: Mapping[rc.RoleId, Tensors | PlanStep] | None = None,
    ) -> GroupCall[Sent]:
        """Call `channel(params, round)` of the members, with the quorum, the deadline and the codecs of a round.

        `extra` holds a third argument for each member.
        """
        self._warn_of_own_limits(members)
        if extra is None:
            return self.patient(members).call(channel, params, round)
        return self.patient(members).call_each(lambda who: channel.bind(params, round, extra[who]))

    def _warn_of_own_limits(self, members: rc.Group[Any]) -> None:
        given = members._within  # pyright: ignore[reportPrivateUsage]
        if given != Within() and given != self.patient(members)._within:  # pyright: ignore[reportPrivateUsage]
            warn_once(self, None, "`call_round` replaces what `within` has set. Override `patient` to set limits.")

    async def answers(self, call: Awaitable[rc.Replies[Answer]], round: int) -> rc.Replies[Answer]:
        """Return the replies to a round's call; if there are too few, report the members that failed and raise."""
        try:
            replies: Mapping[rc.RoleId, Answer] = await call
        except rc.errors.QuorumMissed as missed:
            if not missed.failures:
                hint = "Fewer were selected or are left. Lower quorum=, or select more; a Poisson sample varies in size"
                where = f"{self.id}: round {round}"
                raise rc.errors.QuorumMissed(where, missed.needed, missed.answered, {}, hint=hint) from None
            # The error that is raised explains these mistakes, so they need no warning as well.
            mistakes = {who: each for who, each in missed.failures.items() if isinstance(each, rc.errors.CallerError)}
            self._warned |= {(who, type(each).__name__) for who, each in mistakes.items()}
            self.leave_out(missed.failures, round)
            raise
        # An override of `ask` may return any mapping.
        return replies if isinstance(replies, rc.Replies) else rc.Replies[Answer](dict(replies), {}, {})  # pyright: ignore[reportUnnecessaryIsInstance]

    async def usable(self, call: Awaitable[rc.Replies[Sent]], like: Tensors, round: int) -> dict[rc.RoleId, Sent]:
        """Return the replies that can be averaged with `like`; report the members that failed, and their number.

        Raises:
            QuorumMissed: fewer replies are valid than the quorum needs.
        """
        replies = await self.answers(call, round)
        received = {who: await self._receive_result(who, sent, like, round) for who, sent in replies.items()}
        good, invalid = await self.compute(split_updates, received, like, cost=0)
        has_misfits = invalid or any(isinstance(each, rc.errors.CallerError) for each in replies.failures.values())
        if has_misfits and (who := (await self._find_merging_needs()).get("other_shapes")):
            # The builder checks this too, but `rc.replace` and a run's overrides come after it.
            check_combination(aggregator={"other_shapes": who}, **list_update_parts(self))
            good, invalid = await self.compute(_split_by_own_shapes, received, like, cost=0)
        problems = {who: self.fault(sent, like) for who, sent in good.items()}
        invalid |= {who: InvalidUpdate(who, problem) for who, problem in problems.items() if problem is not None}
        good = {who: sent for who, sent in good.items() if who not in invalid}
        await self._close_collection(good, {**replies.failures, **invalid}, round)
        return good

    async def _receive_result(self, who: rc.RoleId, sent: Sent, like: Tensors, round: int) -> Sent:
        """Return a member's decoded result as it is validated and combined: after the transforms `on_server`."""
        if has_transforms(self, "on_server") and await merging(self, like, update_fault, sent, like) is None:
            return await transform_result(self, "on_server", sent, like, round, who)
        return sent

    async def _find_merging_needs(self) -> dict[str, str]:
        return find_needs(self)

    def _require_server_transforms(self) -> None:
        """Raise `ConfigError` after a round whose updates were collected by an override, without the transforms."""
        require_transformed(self, "on_server", reset=True)

    async def average_updates(
        self, call: GroupCall[Update], like: Tensors, round: int, rule: WeightedMean
    ) -> tuple[Update, dict[rc.RoleId, Update]]:
        """Add each valid update to a running mean and release it; report failures as `usable` does.

        Returns:
            The mean as one update of all samples, and each member's update without its tensors.

        Raises:
            QuorumMissed: fewer updates are valid than the quorum needs.
        """
        mean = RunningMean()

        def add(update: Update) -> Update:
            mean.add(update.params, rule.weight(update))
            return Update(NO_TENSORS, update.samples, update.loss, update.metrics)

        params, good = await self._fold(call, like, round, add, mean.result)
        means = mean_metrics(good.values())
        return Update(params, sum(update.samples for update in good.values()), means.pop("loss", None), means), good

    async def average_gradients(
        self, call: GroupCall[Gradient], like: Tensors, round: int, *, equal: bool = False
    ) -> tuple[Gradient, dict[rc.RoleId, Gradient]]:
        """Like `average_updates`, for gradients; they are weighted by samples, or equally if `equal` is set."""
        values, buffers = RunningMean(), RunningMean()

        def add(gradient: Gradient) -> Gradient:
            weight = 1 if equal else gradient.samples
            values.add(gradient.values, weight)
            buffers.add(gradient.buffers, weight)
            return Gradient(NO_TENSORS, gradient.samples, gradient.loss)

        means, good = await self._fold(call, like, round, add, lambda: (values.result(), buffers.result()))
        samples = sum(gradient.samples for gradient in good.values())
        return Gradient(means[0], samples, mean_metrics(good.values()).get("loss"), means[1]), good

    async def _fold(
        self, call: GroupCall[Sent], like: Tensors, round: int, add: Callable[[Sent], Sent], finish: Callable[[], T]
    ) -> tuple[T, dict[rc.RoleId, Sent]]:
        """Pass each valid reply to `add`; return the result of `finish`, and what `add` has kept of each reply."""
        good: dict[rc.RoleId, Sent] = {}
        invalid: dict[rc.RoleId, InvalidUpdate] = {}

        def add_if_valid(who: rc.RoleId, sent: Sent) -> None:
            valid, refused = split_updates({who: sent}, like)
            invalid.update(refused)
            if valid:
                good[who] = add(valid[who])

        async def receive(who: rc.RoleId, sent: Sent) -> None:
            await merging(self, like, add_if_valid, who, await self._receive_result(who, sent, like, round))

        replies = await self.answers(call.fold(receive), round)
        result = await self.compute(lambda: finish() if good else None, cost=0)
        await self._close_collection(good, {**replies.failures, **invalid}, round)  # raises if none is good
        return cast(T, result), good

    async def _close_collection(
        self, good: Mapping[rc.RoleId, Sent], failures: dict[rc.RoleId, Exception], round: int
    ) -> None:
        mark_applied(self, "on_server")  # also if no update has arrived
        self._close_round(good, failures, round)
        if failures:
            await load_adapter("services:fail_if_aggregator_says")(self, failures)

    def _close_round(self, good: Mapping[rc.RoleId, Sent], failures: dict[rc.RoleId, Exception], round: int) -> None:
        """Report the members that failed; raise `QuorumMissed` if too few are left."""
        self.leave_out(failures, round)
        self.log(round=round, failures=len(failures))
        self._last_called = len(good) + len(failures)
        self._last_late = frozenset(who for who in failures if isinstance(failures[who], rc.errors.DeadlineExceeded))
        needed = max(1, Within(quorum=self.quorum).least(self._last_called))
        if len(good) < needed:
            cause = next(iter(failures.values()), None)
            raise rc.errors.QuorumMissed(f"{self.id}: round {round}", needed, len(good), failures) from cause
        self.name_odd_metrics(good, round)

    @contextmanager
    def _skipping_empty_round(self, round: int) -> Generator[None]:
        """With a quorum of 0, leave the block without an error if the round has too few updates to merge."""
        try:
            yield
        except (rc.errors.QuorumMissed, SecureSumFailed) as missed:
            if not self._may_skip_rounds():
                raise
            self._report_empty_round(round, summary_of(missed))

    def _may_skip_rounds(self) -> bool:
        return not self.quorum

    def _report_empty_round(self, round: int, why: str) -> None:
        self._empty_rounds += 1
        self.log(round=round, skipped=True)
        level = logging.WARNING if self._empty_rounds <= WARNINGS else logging.INFO
        self.logger.log(level, "round %d is skipped, since quorum is 0: %s", round, why)

    async def _await_member(self, members: rc.Group[Any], round: int) -> None:
        """Wait for a member of an empty group to return or join; raise `QuorumMissed` if none does in time."""
        with awaiting_return(self, RETURN_WAIT_S) as wait:
            await members.wait(1)
        if not wait.cancelled_caught:
            return
        where = f"{self.id}: round {round}, after waiting {RETURN_WAIT_S:g} s for a client"
        raise rc.errors.QuorumMissed(where, 1, 0, {}, hint="Bring the clients back, and resume the run")

    async def _prepare_testers(self, round: int) -> Collection[rc.RoleId]:
        """Give the clients what they need to test a round, besides the model; return those that have missed it."""
        return ()

    def _count_model_updates(self, round: int) -> int:
        """Return a number that changes when training has updated the tested model."""
        return round - self._empty_rounds

    def fault(self, sent: Any, like: Tensors) -> str | None:
        """Return why a reply with valid tensors cannot be merged, such as an invalid `extra`, or None if it can."""
        return None

    async def averageable(self, models: Mapping[rc.RoleId, Tensors], like: Tensors, round: int) -> list[rc.RoleId]:
        """Return the members whose models can be averaged with `like`; report the others."""
        if invalid := await merging(self, like, _find_invalid, models, like):
            self.leave_out(invalid, round)
        return [who for who in models if who not in invalid]

    def log_means(self, round: int, prefix: str, measured: Iterable[Measured], **more: float) -> None:
        """Log each metric's mean over all samples and its spread, such as `train_loss` and `train_loss_std`."""
        items = list(measured)
        means = {f"{prefix}_{name}": mean for name, mean in mean_metrics(items).items()}
        spread = {f"{prefix}_{name}_std": deviation for name, deviation in metrics_spread(items).items()}
        self.log(**{**means, **spread, **more, "round": round})

    def name_odd_metrics(self, measured: Mapping[rc.RoleId, Measured], round: int) -> None:
        """Warn, once each, about members' metrics that are infinite or NaN and therefore excluded from the means."""
        for who, item in measured.items():
            for name, value in odd_metrics(item).items():
                if name not in self._odd_metrics and len(self._odd_metrics) < WARNINGS:
                    self.logger.warning("%s: its metric %r is %s in round %d; not averaged", who, name, value, round)
                    self._odd_metrics |= {name}

    def leave_out(self, failures: Mapping[rc.RoleId, BaseException], round: int) -> None:
        """Report members that failed in a round, each with the metrics `left_out` and `why`.

        Each failure is also logged. The first of each error type includes its traceback, and the first ten that differ
        in member or type are warnings.
        """
        for who, error in failures.items():
            kind = type(error).__name__
            self.log(round=round, left_out=who, why=summarize_for_others(error))
            known, new = {told_kind for _, told_kind in self._warned}, (who, kind) not in self._warned
            trace = "" if isinstance(error, rc.errors.RolecallError) or kind in known else _trace(error)
            if isinstance(error, rc.errors.DeadlineExceeded):
                trace = f" ({explain_silence(self, who)})"
            level = logging.WARNING if new and len(self._warned) < WARNINGS else logging.INFO
            text = summary_of(error)
            if level == logging.WARNING and isinstance(error, rc.errors.RoleLost):  # all its neighbours notice that
                level = collapse_warning(self, text)
            if level == logging.WARNING and isinstance(error, rc.errors.CallerError):
                self._first_with = {text: who, **self._first_with}
                text = text if self._first_with[text] == who else f"the same {kind} as {self._first_with[text]}"
            self.logger.log(level, "%s failed in round %d: %s%s", who, round, text, trace)
            self._warned |= {(who, kind)}
        if failures:
            load_adapter("services:fail_if_set")(self, failures)


def require_updates(rule: Rule, count: int, server: str) -> None:
    """Raise `ConfigError` for a rule that needs more than the `count` updates in a step of a server."""
    if count < (needed := count_needed_updates(rule)):
        problem = f"{type(rule).__name__} needs {needed} updates, and {server} combines {count}"
        raise rc.errors.ConfigError("rule", problem, hint="Combine more clients at a time, or choose another rule")


def choose_rule(role: rc.Role, rule: Rule, count: int, expected: int) -> Rule:
    """Return the rule for `count` of `expected` updates; raise `QuorumMissed` if more are missing than it tolerates."""
    needed, name = count_needed_updates(rule), type(rule).__name__
    if not 0 < count < expected or expected < needed:
        return rule
    hint = "Select more clients for each round or step"
    if (adapted := adapt_rule(rule, count, expected)) is None:
        where = f"{role.id}: {name} does not tolerate {expected - count} failed clients"
        raise rc.errors.QuorumMissed(where, needed, count, {}, hint=f"{hint}, or set quorum=0 to skip it")
    if (now := count_tolerated(adapted, count)) < (before := count_tolerated(rule, expected)):
        text = "%s got %d of %d updates, which lowers the faulty ones that it tolerates from %d to %s. %s."
        warn_once(role, now, text, name, count, expected, before, now or "none", hint)
    return adapted


def without_waiting(group: rc.Group[Member], late: Late = "ignore") -> rc.Group[Member]:
    """Return the group for calls that are sent and run to their end, while the caller continues."""
    return group.within(quorum=0, deadline_s=0.001, late=late)  # a deadline must be positive


def regroup(group: rc.Group[Member], ids: Iterable[rc.RoleId]) -> rc.Group[Member]:
    """Return a group of the same class of roles with these members, which its relationship need not name."""
    return group._with(tuple(ids))  # pyright: ignore[reportPrivateUsage]


async def ask_optional(call: Callable[[], Awaitable[T]]) -> T | None:
    """Return the answer to a call, or None if the called role is of a class that has no such channel."""
    try:
        return await call()
    except rc.errors.NotAChannel:
        return None


def overrides(role: rc.Role, base: type[rc.Role], names: Iterable[str]) -> bool:
    """Return whether a role, or one of its extensions, replaces any of these methods of a base class."""
    return any(getattr_static(role, name) is not getattr_static(base, name) for name in names)


@cache_in_class
def has_own_hook(role_class: type[rc.Role], *names: str) -> bool:
    """Return whether a class of the user's defines one of these methods for a role."""
    return any(name in vars(base) for base in role_class.__mro__ if not is_packaged(base) for name in names)


def is_packaged_role(role: rc.Role) -> bool:
    """Return whether neither the class of a role nor any of its extensions is the user's."""
    return is_packaged_class(type(role))


def _split_by_own_shapes(
    updates: Mapping[rc.RoleId, Sent], like: Tensors
) -> tuple[dict[rc.RoleId, Sent], dict[rc.RoleId, InvalidUpdate]]:
    """Like `split_updates`, but an update may have any names and shapes."""
    good, invalid = dict[rc.RoleId, Sent](), dict[rc.RoleId, InvalidUpdate]()
    for who, sent in updates.items():
        own = getattr(sent, "params", None)
        valid, refused = split_updates({who: sent}, own if isinstance(own, Tensors) else like)
        good, invalid = good | valid, invalid | refused
    return good, invalid


def _find_invalid(models: Mapping[rc.RoleId, Any], like: Tensors) -> dict[rc.RoleId, InvalidUpdate]:
    """Return why some models cannot be averaged with `like`; only unusual ones get the slower, complete check."""
    unusual = {
        who: Update(params, 1, 0.0)
        for who, params in models.items()
        if not (isinstance(params, Tensors) and params.spec == like.spec and params.isfinite())
    }
    return split_updates(unusual, like)[1] if unusual else {}


async def answered(role: rc.Role, call: Awaitable[rc.Replies[Answer]]) -> rc.Replies[Answer]:
    """Return the replies to a call of `role` that goes well without any; log who failed."""
    replies = await call
    for who, error in replies.failures.items():
        role.logger.info("continuing without a reply from %s: %s", who, summary_of(error))
    return replies


def _trace(error: BaseException) -> str:
    """Return the traceback of an error; one from another node has it in its notes."""
    text = "\n".join(getattr(error, "__notes__", ())) if error.__traceback__ is None else traceback_of(error)
    return f"\n{text}".rstrip()


# -------------------------------------------------------------------------------------------------------------- hooks


class RoundHooks(Tolerant):
    """A role with rounds: calls a hook after each round, which extensions override and chain with `super()`."""

    _deferred: DeferredWork | None = None
    _selected: Sequence[rc.RoleId] = ()
    """The members selected for the last round, if the role selects any."""

    async def after_round(self, round: int, params: Tensors) -> None: ...

    def _forget_stop(self, state: Any) -> None:
        """Drop the count of early stopping in a run without it, or a later run would stop by outdated tests."""
        if getattr(state, "stopping", None) is not None and not hasattr(self, "early_stopping"):
            state.stopping = None

    def personal(self, params: Tensors) -> Tensors:
        """Return the model to test: `params` with the role's personal layers, if it has any."""
        return params
