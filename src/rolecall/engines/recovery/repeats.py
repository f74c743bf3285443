"""Keeps the rounds that a restarted role repeats from being recorded twice."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Final

from msgspec.structs import force_setattr

from rolecall.core.ids import RoleId
from rolecall.core.privacy_account import EPSILON_METRICS
from rolecall.core.records import Metric

_LASTING: Final = ("left_out", *EPSILON_METRICS)
"""Absences and spent privacy count even if their round is abandoned."""


@dataclass(slots=True)
class _Logged:
    """A metric with its round and its place in the order of logging; one that a restart has skipped still counts."""

    metric: Metric
    round: int
    place: int
    is_skipped: bool = False


@dataclass
class _Attempt:
    """How far a restarted role, the `leader`, and the roles that were rolled back with it have got again.

    Attributes:
        is_at_safe_point: whether it began at a snapshot between two rounds.
        first_place: the place of the first metric that the leader has repeated.
        repeated: the last metric that each role has repeated.
        new_rounds: the highest round in which each role has logged something new.
    """

    leader: RoleId
    is_at_safe_point: bool
    has_returned: bool = False
    has_stopped_early: bool = False
    first_place: int | None = None
    repeated: dict[RoleId, _Logged] = field(default_factory=dict[RoleId, _Logged])
    new_rounds: dict[RoleId, int] = field(default_factory=dict[RoleId, int])

    def note(self, logged: _Logged, *, is_new: bool) -> None:
        role, is_stop = logged.metric.role, bool(logged.metric.values.get("stopped_early"))
        self.has_stopped_early |= is_stop
        if not is_new:
            self.repeated[role] = logged
            if role == self.leader and self.first_place is None:
                self.first_place = logged.place
        elif not is_stop:  # a budget may end it before its first round
            self.new_rounds[role] = max(logged.round, self.new_rounds.get(role, logged.round))

    def is_before(self, logged: _Logged) -> bool:
        """Return whether this attempt has yet to reach a metric of an earlier one, and so has not skipped it."""
        role, leader = logged.metric.role, self.leader
        # Only a loop that has gone back to a safe point and repeated more than a baseline has undone the later rounds.
        has_gone_back = self.is_at_safe_point and any(each.round > 0 for each in self.repeated.values())
        if self.has_returned and not (self.has_stopped_early or has_gone_back):
            return False
        if not self.repeated and (leader in self.new_rounds or not self.is_at_safe_point):
            return False  # nothing shows that it takes the same way again
        own, led = self.repeated.get(role), self.repeated.get(leader)
        if logged.place < max(own.place if own else 0, self.first_place or 0):
            return False
        # Round numbers may begin again in a later phase, so the order decides among a role's own repeated metrics.
        rounds = self.new_rounds.get(role), self.new_rounds.get(leader), led.round if led and role != leader else None
        return all(round is None or round < logged.round for round in rounds)


class RepeatedMetrics:
    """Remembers what roles have logged since their last snapshots, and recognises it when it is logged again.

    A metric repeats another if it is of the same role and `round`, and has the same names and texts.
    """

    def __init__(self) -> None:
        self.on_repeat: Callable[[Metric], None] = lambda first: None
        self._places = count()
        self._recent: defaultdict[RoleId, list[_Logged]] = defaultdict(list)
        self._expected: dict[RoleId, dict[Hashable, list[_Logged]]] = {}
        self._attempts: dict[RoleId, _Attempt] = {}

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
        if (expected := self._expected.get(metric.role)) and (waiting := expected.get(repeat_key(metric))):
            logged = waiting.pop()
            logged.is_skipped = False
        else:
            logged = _Logged(metric, round, next(self._places))
        first = logged.metric
        self._recent[metric.role].append(logged)
        if (attempt := self._attempts.get(metric.role)) is not None:
            attempt.note(logged, is_new=first is metric)
        if first is metric:
            return metric
        first.values.update(metric.values)
        force_setattr(first, "time_s", metric.time_s)
        self.on_repeat(first)
        return extract_epsilons(metric)

    def settle(self, metrics: Sequence[Metric], sent_bytes: Sequence[int] = ()) -> tuple[list[Metric], list[int]]:
        """Return the metrics that count and their byte counts, by time: other processes report late.

        A role that is still repeating rounds has abandoned its later ones.
        """
        abandoned = {
            id(each.metric)
            for each in self._list_expected(self._attempts)
            if not each.is_skipped
            and each.metric.values.keys().isdisjoint(_LASTING)
            and self._attempts[each.metric.role].is_before(each)
        }
        order = [index for index, metric in enumerate(metrics) if id(metric) not in abandoned]
        order.sort(key=lambda index: metrics[index].time_s)
        counts = [sent_bytes[index] for index in order] if len(sent_bytes) == len(metrics) else []
        return [metrics[index] for index in order], counts

    def commit(self, roles: Iterable[RoleId]) -> None:
        """Note that these roles will not repeat what they have logged so far."""
        for role in roles:
            self._recent.pop(role, None)

    def finish(self, role: RoleId) -> None:
        """Note that a role's routine has returned, so that it may have skipped what it has not repeated."""
        if (attempt := self._attempts.get(role)) is not None and attempt.leader == role:
            attempt.has_returned = True

    def restart(
        self, leader: RoleId, followers: Iterable[RoleId], rewound: Iterable[RoleId], *, is_at_safe_point: bool
    ) -> None:
        """Note that a role begins again at its snapshot, so that the `rewound` roles may repeat their metrics.

        The `followers` were rolled back with it, and so have lost their work too.
        """
        attempts = dict.fromkeys((leader, *followers), _Attempt(leader, is_at_safe_point))
        for logged in self._list_expected(attempts):
            before = self._attempts.get(logged.metric.role)
            if before is None or ((before.repeated or before.new_rounds) and not before.is_before(logged)):
                logged.is_skipped = True
        self._attempts |= attempts
        for role in rewound:
            if role not in attempts:
                self._attempts.pop(role, None)
            for logged in reversed(self._recent.pop(role, [])):
                self._expected.setdefault(role, {}).setdefault(repeat_key(logged.metric), []).append(logged)

    def _list_expected(self, roles: Iterable[RoleId]) -> list[_Logged]:
        return [logged for role in roles for waiting in self._expected.get(role, {}).values() for logged in waiting]


def extract_epsilons(metric: Metric) -> Metric | None:
    """Return a metric with only its epsilons, or None if it has none."""
    values = {name: value for name in EPSILON_METRICS if (value := metric.values.get(name)) is not None}
    return Metric(metric.time_s, metric.role, {**values}) if values else None


def repeat_key(metric: Metric) -> tuple[RoleId, Hashable]:
    """Return what a metric has in common with its repetition."""
    values = metric.values.items()
    return metric.role, frozenset((name, v if name == "round" or isinstance(v, str) else None) for name, v in values)
