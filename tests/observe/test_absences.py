"""Who was left out of rounds, from the metrics of a run."""

from __future__ import annotations

import pytest

from rolecall.core.ids import RoleId
from rolecall.core.records import Metric
from rolecall.observe.events import Absence, absences


def left_out(by: str, who: str, round: int, why: str = "ValueError: no") -> Metric:
    return Metric(1.0, RoleId(by), {"round": round, "left_out": who, "why": why})


def test_a_round_counts_once_whoever_says_it() -> None:
    metrics = [
        left_out("a/cell", "d1/trainer", 2),
        left_out("a/cell", "d1/trainer", 2),  # in another step of the round
        left_out("b/cell", "d1/trainer", 5, "KeyError: x"),
        Metric(1.0, RoleId("a/cell"), {"round": 2, "failures": 1}),
        left_out("b/cell", "d2/trainer", 5),
    ]
    assert absences(metrics) == {
        "d1/trainer": Absence(2, 5, "KeyError: x"),
        "d2/trainer": Absence(1, 5, "ValueError: no"),
    }


@pytest.mark.parametrize(
    ("absence", "rounds", "told"),
    [
        (Absence(1, 2, "E: no"), 10, "a excluded from 1 of 10 rounds: E: no"),
        (Absence(1, 2, "E: no"), None, "a excluded from 1 round: E: no"),
        (Absence(14, 20, "E: no"), 10, "a excluded from 14 rounds: E: no"),  # a tree counts its own
    ],
)
def test_how_it_is_told(absence: Absence, rounds: int | None, told: str) -> None:
    assert absence.told("a", rounds) == told
