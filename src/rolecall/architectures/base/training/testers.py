"""Roles beside the training: testers, monitors, and an attacker that reads along."""

from __future__ import annotations

import copy
import math
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, Final, cast

import anyio
import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures.base.building import options
from rolecall.architectures.base.host import warn_once
from rolecall.architectures.base.tolerance import RoundHooks, answered
from rolecall.architectures.base.training.trainers import GradientTrainer, LocalTester, TrainingReport, Worker
from rolecall.core.errors import CallerError, ConfigError, DeadlineExceeded
from rolecall.core.groups import Within
from rolecall.core.options import check_values
from rolecall.core.protocols import conforms
from rolecall.core.scores import HELD_OUT, TESTED_SAMPLES, add_prefixed
from rolecall.core.site_policy import get_site_policy
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn import ArrayDataset, Dataset, Gradient, Parametric, Scorable, Score, label_histogram, test_set
from rolecall.learn.data.dataset import class_labels
from rolecall.learn.data.items import AnyDataset
from rolecall.learn.metrics import get_summable_metrics, metrics_fault, numbers, odd_metrics, pool_metrics
from rolecall.learn.model import computation
from rolecall.learn.privacy.changes import find_running_statistics

_RUN_METRICS: Final = frozenset({"round", "epsilon", "clients", "failures", "trained"})
"""What a run logs itself; a score of such a name gets a trailing underscore."""


class PeriodicTests(RoundHooks):
    """Base class of testers that run only every few rounds."""

    test_interval: int | None = rc.element(optional=True)
    """The number of rounds from one test to the next; the last round is always tested."""

    def is_test_due(self, round: int) -> bool:
        """Return whether the model of a round (counted from 1) is tested."""
        return not self.test_interval or round % self.test_interval == 0 or round == getattr(self, "rounds", None)


def make_test_interval(test_every: int) -> int:
    """Return the element `test_interval` of a tester."""
    check_values("test_interval", options.TEST_EVERY, test_every=test_every)
    return test_every


class _TestArrays(ArrayDataset):
    """Unlike its base, it takes the attribute `test_sets`."""


def make_test_sets(names: Sequence[str], datasets: Sequence[str | AnyDataset]) -> Dataset:
    """Return the element `test_data` for several datasets: the first, with all of them by name as its `test_sets`."""
    loaded = {name: test_set(dataset) for name, dataset in zip(names, datasets, strict=True)}
    first: Any = copy.copy(loaded[names[0]])
    if isinstance(first, ArrayDataset):
        first, plain = _TestArrays(first.x, first.y, first.classes, users=first.users, name=first.name), first
        first.legend = plain.legend
    first.test_sets = loaded
    return cast(Dataset, first)


class Tester(PeriodicTests):
    """Extends a role with rounds: tests the model of each round on the role's own test data.

    Each of several test sets gets metrics of its own, such as `NAME_accuracy`; `accuracy` is that of the first.

    If nothing can depend on the result, a coordinator starts its next round while the test runs.
    """

    model: Scorable = rc.element()
    test_data: Dataset = rc.element()

    async def after_round(self, round: int, params: Tensors) -> None:
        """Log accuracy, loss and any other metrics of the round."""
        if not self.is_test_due(round):
            await super().after_round(round, params)
            return
        own = self.personal(params)
        if own is params and getattr(self.model, "has_personal_layers", False):
            hint = "Give the architecture the TorchModel itself, and no test data: each client then holds out its own"
            raise ConfigError(
                f"{self.id}: test_data", "the model has personal layers, which only clients have", hint=hint
            )
        deferred = self._deferred if self._may_defer_test() else None
        if deferred is not None and deferred.defer(partial(self._test_earlier_round, round, own)):
            return
        self.log(**await self._test_model(round, own))
        await super().after_round(round, params)

    def _may_defer_test(self) -> bool:
        hooks = [base for base in type(self).__mro__ if "after_round" in vars(base)]
        return hooks == [Tester, RoundHooks] and not getattr(self.model, "has_own_test", True)

    async def _test_earlier_round(self, round: int, params: Tensors) -> None:
        values = await self._test_model(round, params)
        self.tested_params = params  # the role's state may be that of the next round already
        self.log(**values)
        del self.tested_params

    async def _test_model(self, round: int, params: Tensors) -> dict[str, float]:
        """Return the metrics of a round's model on all test sets."""
        score = await self.compute(self.model.evaluate, params, self.test_data)
        if math.isnan(score.loss):
            self._name_negative_variance(params)
        if not any(map(math.isfinite, numbers(score).values())):
            text = "the test of round %d has no finite score, so it cannot be the best. %s."
            warn_once(self, "no score", text, round, "Look for NaN in the test data, or lower lr=")
        own = {f"{name}_" if name in _RUN_METRICS else name: value for name, value in score.metrics.items()}
        values = {**own, "round": round, **numbers(msgspec.structs.replace(score, metrics=own))}
        test_sets: Mapping[str, Dataset] = getattr(self.test_data, "test_sets", {})
        for number, (prefix, data) in enumerate(test_sets.items()):
            score = await self.compute(self.model.evaluate, params, data) if number else score
            add_prefixed(values, prefix, numbers(score))
        return values

    def _name_negative_variance(self, params: Tensors) -> None:
        for name in find_running_statistics(params.spec):
            if name in params and (params.select({name: name}).flat < 0).any():
                text = "the test loss is NaN, since %r is negative. In a rule or an aggregator, extrapolate only %s."
                warn_once(self, None, text, name, 'params.only("trained")')


class ClientTester(PeriodicTests):
    """Extends a coordinator: the clients test the global model on held-out data; the mean is weighted by samples.

    The quorum and deadline of the coordinator's rounds apply. Clients that fail are excluded, as are clients that have
    only one sample and therefore hold nothing out.
    """

    testers: rc.Group[LocalTester] = rc.many("trainers")
    test_limits: Within | None = rc.element(optional=True)
    """A quorum and deadline for tests that override those of the coordinator; see `limit_tests`."""
    _late_testers: frozenset[rc.RoleId] = frozenset()
    """The clients whose last test has missed the deadline."""
    _had_mean: Sequence[str] = ()
    _kept_in_snapshots: ClassVar[tuple[str, ...]] = ("_had_mean",)

    async def select_testers(self) -> rc.Group[LocalTester]:
        """Return the clients that are asked to test."""
        return self.testers

    def _get_limits(self, testers: rc.Group[LocalTester]) -> Within:
        limits = self.test_limits or Within(quorum=self.quorum, deadline_s=self.deadline_s)
        quorum = limits.quorum
        if isinstance(quorum, int) and len(testers) < len(self.testers):
            quorum = min(quorum, len(testers))  # the number was chosen with all clients in mind
        return Within(quorum=quorum, deadline_s=limits.deadline_s)

    async def after_round(self, round: int, params: Tensors) -> None:
        """Test the model of a round on the clients, if a test is due."""
        if self.is_test_due(round):
            await self.test_on_clients(round, params)
        await super().after_round(round, params)

    async def test_on_clients(self, round: int, params: Tensors) -> None:
        """Log the round's mean metrics, such as `client_accuracy`, their spread, and the pooled metrics."""
        testers = await self.select_testers()
        if self.testers and not testers:
            return
        if unready := {who for who in await self._prepare_testers(round) if who in testers}:
            testers = testers.only(who for who in testers if who not in unready)
            if not testers:
                self.log(round=round, test_failures=len(unready))
                return
        if is_masked := getattr(self, "masks_scores", False):  # see `SecureSummation`
            scores, failures = await cast(Any, self).sum_scores_securely(
                testers.ids, round, params, self._get_limits(testers)
            )
        else:
            scores, failures = await self._collect_scores(testers, round, params)
        failures += len(unready)
        if scores:
            self._warn_of_untrained_clients(len(testers))
            counts = {"test_failures": failures, TESTED_SAMPLES: sum(score.samples for score in scores)}
            lost = self._find_lost_metrics(scores, round)
            self.log_means(round, "client", scores, **await self._pool(scores, round), **counts, **lost)
        elif failures:
            self.log(round=round, test_failures=failures)
        elif testers and not is_masked and not isinstance(self, Tester):  # a secure sum gives its own reason
            warn_once(self, "untested", "round %d is not tested: no client has held-out samples. Give test=.", round)

    def _warn_of_untrained_clients(self, tested: int) -> None:
        model, rounds = getattr(self, "model", None), getattr(self, "rounds", None) or math.inf
        is_personal = getattr(model, "has_personal_layers", False) or getattr(self, "_keeps_initial_model", False)
        if is_personal and 0 < len(self._selected) * rounds < tested / 2:
            text = "most clients never train in %d rounds, so the mean score is mostly that of initial weights. %s."
            warn_once(self, None, text, rounds, "Raise fraction or rounds")

    def _find_lost_metrics(self, scores: list[Score], round: int) -> dict[str, float]:
        """Return the metrics that no longer have a mean, as after a divergence; the last one would seem current."""
        totals: dict[str, float] = {}
        finite: set[str] = set()
        measured = ({"accuracy": score.accuracy} | numbers(score) for score in scores if score.labels != 0)
        for name, value in (pair for values in measured for pair in values.items()):
            totals[name] = totals.get(name, 0) + value
            if math.isfinite(value):
                finite.add(name)
        self._had_mean = sorted({*self._had_mean, *finite})
        lost = [name for name in totals if name not in finite and (name in self._had_mean or math.isinf(totals[name]))]
        if "loss" in lost:
            warn_once(self, None, "no client has a finite loss in the test of round %d. Lower lr=.", round)
        return {f"client_{name}": totals[name] for name in lost}

    async def _pool(self, scores: list[Score], round: int) -> dict[str, float]:
        if not get_summable_metrics(model := getattr(self, "model", None)):
            return {}
        pooled, problems = await self.compute(pool_metrics, model, scores, cost=0)
        for name, problem in problems.items():
            warn_once(self, name, "round %d has no pooled_%s: %s", round, name, problem)
        return pooled

    async def _collect_scores(
        self, testers: rc.Group[LocalTester], round: int, params: Tensors
    ) -> tuple[list[Score], int]:
        """Return the valid scores, and the number of clients that failed."""
        limits = self._get_limits(testers)
        testers = testers.within(quorum=limits.quorum, deadline_s=limits.deadline_s)
        replies = await self.answers(testers.call(LocalTester.evaluate, params, round), round)
        late = {who for who, error in replies.failures.items() if isinstance(error, DeadlineExceeded)}
        self._late_testers = self._late_testers.difference(replies).union(late)
        tested = {who: score for who, score in replies.items() if score.samples}
        has_loss = any(math.isfinite(score.loss) for score in tested.values())  # some models measure none
        scores, odd = dict[rc.RoleId, Score](), dict[rc.RoleId, CallerError]()
        for who, score in tested.items():
            if has_loss and score.labels == 0:  # all are ignored, which is no failure
                continue
            if has_loss and not math.isfinite(score.loss):
                odd[who] = CallerError(f"its loss is {score.loss}")
            elif (problem := metrics_fault(score.metrics)) is not None:
                odd[who] = CallerError(problem)
            else:
                scores[who] = score
        self.leave_out({**replies.failures, **odd}, round)
        if scores:
            self.name_odd_metrics(scores, round)
        return list(scores.values()), len(replies.failures) + len(odd)


class LeafTester(ClientTester):
    """A `ClientTester` for a tree: the relationship `leaves` names the clients, and `trainers` the nodes below."""

    testers: rc.Group[LocalTester] = rc.many("leaves")


class ClientValidator(ClientTester):
    """A `ClientTester` used with a server's `Tester`: it asks only the clients that have held-out data, if any."""

    _holds_out: Mapping[rc.RoleId, bool] = {}

    async def select_testers(self) -> rc.Group[LocalTester]:
        await self._ask_who_holds_out(self.testers)
        return self.testers.only(who for who in self.testers if self._holds_out.get(who))

    async def _ask_who_holds_out(self, clients: Iterable[rc.RoleId]) -> None:
        if unknown := [who for who in clients if who not in self._holds_out and who in self.testers]:
            deadline_s = self.test_limits.deadline_s if self.test_limits else self.deadline_s
            asked = self.testers.only(unknown).within(quorum=0, deadline_s=deadline_s)
            self._holds_out = {**self._holds_out, **await answered(self, asked.call(LocalTester.has_held_out))}


class OnDemandValidator(ClientValidator):
    """A `ClientValidator` for data that clients load on their first call.

    It asks only the first client and those that train, until one of them has held-out data; from then on it asks all.
    """

    _asks_all = False
    _kept_in_snapshots = ("_asks_all",)

    async def select_testers(self) -> rc.Group[LocalTester]:
        first = () if self._holds_out else self.testers.ids[:1]
        # One that has just missed the deadline might take another.
        await self._ask_who_holds_out(who for who in (*first, *self._selected) if who not in self._last_late)
        self._asks_all = self._asks_all or any(self._holds_out.values())
        return await super().select_testers() if self._asks_all else self.testers.only(())


class LeafValidator(ClientValidator):
    """A `ClientValidator` for a tree; see `LeafTester`."""

    testers: rc.Group[LocalTester] = rc.many("leaves")


def limit_tests(quorum: int | float = 0.5, deadline_s: float | None = None) -> Within:
    """Return the element `test_limits` of a `ClientTester`."""
    check_values("test_limits", options.QUORUM, quorum=quorum)
    check_values("test_limits", options.DEADLINE_S, deadline_s=deadline_s)
    return Within(quorum=quorum, deadline_s=deadline_s)


class HeldOutTester(RoundHooks):
    """Extends a node without a server: tests its own model on its own held-out data, if it has any."""

    model: Parametric = rc.element()
    data: Dataset = rc.element()

    async def after_round(self, round: int, params: Tensors) -> None:
        """Log `client_accuracy`, `client_loss` and any other metrics of the round."""
        held_out: Dataset | None = getattr(self.data, "held_out", None)
        if held_out is not None and len(held_out):
            if conforms(self.model, Scorable):
                evaluate = computation(self.model.evaluate, self.model, held_out)
                score = await self.compute(evaluate, self.personal(params), held_out, cost=len(held_out) / 3)
                undefined = odd_metrics(score)  # one NaN would make the mean over the nodes NaN
                undefined |= {"loss": score.loss} if score.labels == 0 else {}
                values = {f"client_{name}": value for name, value in numbers(score).items() if name not in undefined}
                counts = zip(HELD_OUT, (score.samples, score.labels, score.accuracy_labels), strict=True)
                self.log(**values, **{name: count for name, count in counts if count}, round=round)
            else:
                warn_once(self, None, "its held-out data is not used for testing: the model has no method `evaluate`")
        await super().after_round(round, params)


MOST_CLASSES = 1 << 16
"""Integers beyond this are targets, not labels."""


class DataReport(msgspec.Struct, frozen=True):
    """How many samples a role holds, and how many of each label (empty if labels are not numbered from 0)."""

    samples: int
    labels: list[int]


class DataReporter(rc.Extension):
    """Extends a role that holds data: reports the size and label counts of that data."""

    data: Dataset = rc.element()

    @rc.service
    async def describe(self) -> DataReport:
        """Return the number of samples and of each label; a private site withholds the latter."""
        labels = None if get_site_policy().is_private else class_labels(self.data.y)
        if labels is None or labels.dtype.kind not in "biu" or not labels.size:
            return DataReport(len(self.data), [])
        are_classes = 0 <= labels.min() <= labels.max() < MOST_CLASSES
        return DataReport(len(self.data), label_histogram(self.data).tolist() if are_classes else [])


# ---------------------------------------------------------------------------------------------------------- monitoring


class Stalled(msgspec.Struct, frozen=True):
    """A role that responds but has spent too long on one job: for how long, and after how many completed jobs."""

    role: rc.RoleId
    working_s: float
    done: int


class Monitor(rc.Role):
    """Collects the reports of all trainers, and detects trainers that are alive but make no progress.

    It calls `pulse` on each trainer every `every_s` seconds. A trainer that has spent more than `stall_s` on one job is
    reported once, as the event and the metric `stalled`. One that does not reply within `timeout_s` is reported as the
    metric `silent`. The role must be named `monitor`.
    """

    trainers: rc.Group[Worker] = rc.many()
    me: Monitor = rc.one("monitor")
    stalled = rc.Topic(Stalled)

    every_s: float = rc.option(1.0, "the time from one poll to the next", above=0, maximum=math.inf)
    stall_s: float = rc.option(30.0, "how long one job may take", above=0, maximum=math.inf)
    timeout_s: float = rc.option(3.0, "how long a poll waits for replies", above=0, maximum=math.inf)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.latest: dict[rc.RoleId, TrainingReport] = {}
        self._told: set[tuple[rc.RoleId, str]] = set()

    async def setup(self) -> None:
        self._watching = await self.me.watch.start()  # no main routine: the application's end must not wait for it

    @trainers.on(Worker.trained, capacity=2**20, overflow="latest")
    async def seen(self, source: rc.RoleId, report: TrainingReport) -> None:
        """Keep the newest report of each trainer."""
        self.latest[source] = report
        self._told.discard((source, "stalled"))

    @rc.service
    async def reports(self) -> dict[rc.RoleId, TrainingReport]:
        """Return the newest report of each trainer."""
        return dict(self.latest)

    @rc.task
    async def watch(self) -> None:
        """Poll the trainers until the role ends."""
        while True:
            await anyio.sleep(self.every_s)
            await self.look()

    async def look(self) -> None:
        """Poll every trainer once, and report those that are stalled or silent."""
        pulses = await self.trainers.within(quorum=0, deadline_s=self.timeout_s).call(Worker.pulse)
        for role, pulse in pulses.items():
            self._told.discard((role, "silent"))
            if pulse.working_s is not None and pulse.working_s > self.stall_s and self._is_news(role, "stalled"):
                await self.stalled.emit(Stalled(role, pulse.working_s, pulse.done))
        for role in pulses.failures:
            self._is_news(role, "silent")

    def _is_news(self, role: rc.RoleId, what: str) -> bool:
        """Log a finding that has not been told yet; return whether it is one."""
        if (role, what) in self._told:
            return False
        self._told.add((role, what))
        self.log(**{what: role})
        return True


# ----------------------------------------------------------------------------------------------------------- attacking


class Inverted(msgspec.Struct, frozen=True):
    """A sample recovered from a gradient, as a flat vector, and its label."""

    x: Array
    label: int


def invert(gradient: Tensors) -> Inverted:
    """Reconstruct a sample from its gradient, for a network whose first layer is dense.

    For y = W x + b, dL/dW = (dL/db) x^T, so any row of dL/dW divided by the matching entry of dL/db is exactly x (Phong
    et al. 2017, section 3; Geiping et al. 2020, proposition 3.1). For a batch, the result is a mixture of its samples.
    Under cross-entropy, the label is the index of the lowest gradient of the last bias (Zhao et al. 2020).

    Raises `CallerError` if the first tensor is not a matrix followed by a bias, or if its gradient is zero.
    """
    names = list(gradient)
    if len(names) < 2 or gradient[names[0]].ndim != 2 or gradient[names[1]].shape != gradient[names[0]].shape[:1]:
        found = ", ".join(f"{name} {list(gradient[name].shape)}" for name in names[:2])
        raise CallerError(f"invert: the first layer is not dense with a bias (found {found}). Attack another model.")
    weight, bias = gradient[names[0]].astype(np.float64), gradient[names[1]].astype(np.float64)
    row = int(np.abs(bias).argmax())
    if bias[row] == 0:
        raise CallerError("invert: the gradient of the first layer is zero: none of its units was active.")
    return Inverted(weight[row] / bias[row], int(gradient[names[-1]].argmin()))


class Attacker(rc.Role):
    """Subscribes to the trainers' gradients, and reconstructs the samples of trainers with a batch size of 1."""

    victims: rc.Group[GradientTrainer] = rc.many()

    keep: int = rc.option(16, "how many of the newest findings are kept")

    def __post_init__(self) -> None:
        super().__post_init__()
        self.found: list[tuple[rc.RoleId, Inverted]] = []

    def snapshot(self) -> list[tuple[rc.RoleId, Inverted]] | None:
        return self.found

    def restore(self, snapshot: list[tuple[rc.RoleId, Inverted]]) -> None:
        self.found = snapshot

    @victims.on(GradientTrainer.computed, where={"samples": 1}, overflow="drop_oldest")
    async def seen(self, source: rc.RoleId, gradient: Gradient) -> None:
        """Invert the gradient of a single sample."""
        inverted = await self.compute(invert, gradient.values)
        self.found = [*self.found, (source, inverted)][-self.keep :]
        self.log(victim=source, label=inverted.label)

    @rc.service
    async def findings(self) -> list[tuple[rc.RoleId, Inverted]]:
        """Return the reconstructed samples, each with the trainer it came from."""
        return self.found
