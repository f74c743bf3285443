"""Keeps the rounds that a restarted role repeats from being recorded twice."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence

from msgspec.structs import force_setattr

from rolecall.core.ids import RoleId
from rolecall.core.privacy_account import EPSILON_METRICS
from rolecall.core.records import Metric
from rolecall.engines.recovery.checkpoint_file import is_after


class RepeatedMetrics:
    """Remembers what roles have logged since their last snapshots, and recognises it when it is logged again.

    A metric repeats another if it is of the same role and `round`, and has the same names and texts.
    """

    def __init__(self) -> None:
        self.on_repeat: Callable[[Metric], None] = lambda first: None
        self._recent: defaultdict[RoleId, list[Metric]] = defaultdict(list)
        self._expected: dict[tuple[RoleId, Hashable], list[Metric]] = {}
        self._reached: dict[RoleId, int] = {}
        """The round that each role is at, once it has begun to repeat rounds."""
        self._leaders: dict[RoleId, RoleId] = {}
        """For each role that was rolled back, the role whose rounds it takes part in, which may be itself."""

    @property
    def roles(self) -> list[RoleId]:
        """The roles that have logged something since their last snapshots."""
        return list(self._recent)

    def filter(self, metric: Metric) -> Metric | None:
        """Return what is new in a metric. If it repeats one, that takes its numbers and its time.

        A repeated round spends privacy again, so its epsilon is new. It is returned without the round.
        """
        if not isinstance(round := metric.values.get("round"), int):
            return metric
        waiting = self._expected.get(repeat_key(metric)) if self._expected else None
        first = waiting.pop() if waiting else metric
        self._recent[metric.role].append(first)
        if first is not metric or round > self._reached.get(metric.role, round):
            self._reached[metric.role] = round
        if first is metric:
            return metric
        first.values.update(metric.values)
        force_setattr(first, "time_s", metric.time_s)
        self.on_repeat(first)
        return extract_epsilons(metric)

    def settle(self, metrics: Sequence[Metric], sent_bytes: Sequence[int] = ()) -> tuple[list[Metric], list[int]]:
        """Return the metrics that count and their byte counts, by time: other processes report late.

        A role that is still repeating rounds has abandoned its later ones. Absences and spent privacy stay.
        """
        abandoned = {
            id(metric)
            for waiting in self._expected.values()
            for metric in waiting
            if (leader := self._leaders.get(metric.role)) in self._reached
            and is_after(metric, self._reached[leader])
            and metric.values.keys().isdisjoint(("left_out", *EPSILON_METRICS))
        }
        order = [index for index, metric in enumerate(metrics) if id(metric) not in abandoned]
        order.sort(key=lambda index: metrics[index].time_s)
        counts = [sent_bytes[index] for index in order] if len(sent_bytes) == len(metrics) else []
        return [metrics[index] for index in order], counts

    def commit(self, roles: Iterable[RoleId]) -> None:
        """Note that these roles will not repeat what they have logged so far."""
        for role in roles:
            self._recent.pop(role, None)

    def rewind(self, roles: Iterable[RoleId]) -> None:
        """Note that these roles are back at their last snapshots."""
        for role in roles:
            self._reached.pop(role, None)
            for metric in reversed(self._recent.pop(role, [])):
                self._expected.setdefault(repeat_key(metric), []).append(metric)

    def follow(self, leader: RoleId, roles: Iterable[RoleId] = ()) -> None:
        """Note that a role has lost its work since its snapshot, with the roles that were rolled back for it."""
        self._leaders |= dict.fromkeys((leader, *roles), leader)


def extract_epsilons(metric: Metric) -> Metric | None:
    """Return a metric with only its epsilons, or None if it has none."""
    values = {name: value for name in EPSILON_METRICS if (value := metric.values.get(name)) is not None}
    return Metric(metric.time_s, metric.role, {**values}) if values else None


def repeat_key(metric: Metric) -> tuple[RoleId, Hashable]:
    """Return what a metric has in common with its repetition."""
    values = metric.values.items()
    return metric.role, frozenset((name, v if name == "round" or isinstance(v, str) else None) for name, v in values)
