"""A value that a more specific one replaces is reported, unless that is evidently meant."""

from __future__ import annotations

from functools import partial

import pytest

from rolecall.architectures import fedavg
from rolecall.comparing.contenders import OptionText, find_contender
from rolecall.comparing.planning import SharedWork, build_application, plan_variants
from rolecall.errors import ConfigError
from rolecall.learn import MLP, ClipNorm, ProximalTerm, SignFlip, Transform

pytest.importorskip("torch")
pytest.importorskip("sklearn")

WORK = SharedWork(model=MLP, data="digits", options={"clients": 2})
ATTACK, DEFENCE = SignFlip([1], 10), ClipNorm(0.1)


class Times(Transform):
    def __init__(self, factor):  # so `repr` does not show it
        self.factor = factor

    def on_server(self, change, context):
        return change * self.factor


def plan(bound, settings, vary):
    contenders = [find_contender("a", fedavg.app), find_contender("b", partial(fedavg.app, **bound))]
    return plan_variants(contenders, WORK, settings, vary)


@pytest.mark.parametrize(
    ("key", "bound", "shared"),
    [
        ("transforms", [DEFENCE], [ATTACK]),
        ("objective", ProximalTerm(1), ProximalTerm(2)),
        ("transforms", Times(0.5), Times(-1)),
    ],
)
def test_conflict_with_a_partial_is_reported(key, bound, shared, caplog):
    assert [each.options for each in plan({key: bound}, {key: shared}, {})] == [{key: shared}, {}]
    assert [each.options for each in plan({key: bound}, {}, {key: [shared]})] == [{key: shared}] * 2
    skipped, replaced = caplog.messages
    assert f"for b, the partial's {key}= replaces the shared {key}=." in skipped
    assert f"for b, the shared sweep of {key}= replaces the partial's {key}=." in replaced


@pytest.mark.parametrize(
    ("bound", "settings", "vary", "text"),
    [
        (
            {},
            {"a,b:lr": 0.5},
            {"lr": [0.5, 0.1]},
            "for a, b, the contender's lr= replaces the shared sweep of lr=, which",
        ),
        ({"lr": 0.1}, {"lr": 0.5, "a:lr": 0.2}, {}, "for a, the contender's lr= replaces the shared lr=, which no run"),
        (
            {},
            {"lr": 0.5},
            {"lr": [0.1]},
            "for a, b, the shared sweep of lr= replaces the shared lr=, which no run uses",
        ),
        ({}, {"b:lr": 0.5}, {"b:lr": [0.1]}, "for b, the contender's sweep of lr= replaces the contender's lr"),
        ({}, {"transforms": [ATTACK], "b:transforms": [DEFENCE]}, {}, "Lists are not merged"),
        ({"transforms": [DEFENCE]}, {"b:transforms": ATTACK}, {}, "Lists are not merged"),
    ],
)
def test_lost_value_is_reported(bound, settings, vary, text, caplog):
    plan(bound, settings, vary)
    assert text in caplog.text


@pytest.mark.parametrize(
    ("bound", "settings", "vary"),
    [
        ({}, {"lr": 0.5, "b:lr": 0.1}, {}),
        ({"lr": 0.1}, {"lr": 0.5}, {}),
        ({"transforms": None}, {"transforms": [ATTACK]}, {}),
        ({}, {"b:lr": 0.1}, {"lr": [0.2, 0.3]}),
        ({}, {}, {"lr": [0.2, 0.3], "b:lr": [0.1]}),
        ({"lr": 0.2}, {"lr": 0.5, "b:lr": 0.1}, {}),
        ({"lr": 0.5}, {"lr": OptionText("0.5")}, {}),
        ({"transforms": [ATTACK, DEFENCE]}, {"transforms": [SignFlip([1], 10)]}, {}),
        ({}, {"transforms": [ATTACK], "b:transforms": OptionText("none")}, {}),
        ({"transforms": [ATTACK, DEFENCE]}, {"transforms": OptionText("clip_norm(0.1)")}, {}),
        ({"objective": ProximalTerm(2)}, {"objective": "proximal_term(2)"}, {}),
        ({}, {}, {"transforms": [None, ATTACK], "b:transforms": [DEFENCE, [ATTACK, DEFENCE]]}),
    ],
)
def test_deliberate_or_harmless_replacement_is_not_reported(bound, settings, vary, caplog):
    plan(bound, settings, vary)
    assert not caplog.messages


def list_mus(variants):
    return [build_application(each, WORK, 0).parameters["objective"]["mu"] for each in variants]


@pytest.mark.parametrize(
    ("bound", "own"), [({"objective": ProximalTerm(2)}, {}), ({}, {"b:objective": ProximalTerm(2)})]
)
def test_shared_field_changes_only_the_shared_objective(bound, own, caplog):
    settings = {"objective": ProximalTerm(1), **own}
    assert list_mus(plan(bound, settings | {"objective.mu": 5}, {})) == [5, 2]
    assert "objective= replaces the shared objective.mu" in caplog.text
    assert list_mus(plan(bound, settings | {"b:objective.mu": 5}, {})) == [1, 5]
    assert list_mus(plan(bound, settings, {"objective.mu": [5]})) == [5, 5]


def test_field_without_a_shared_objective_changes_that_of_each_contender():
    settings = {"a:objective": ProximalTerm(1), "objective.mu": 5}
    assert list_mus(plan({"objective": ProximalTerm(2)}, settings, {})) == [5, 5]
    assert list_mus(plan({}, {}, {"objective": [ProximalTerm(1)], "objective.mu": [3, 4]})) == [3, 4, 3, 4]


@pytest.mark.parametrize(
    ("settings", "vary"), [({"objective.mu": 5}, {}), ({"b:objective.mu": 5}, {}), ({}, {"objective.mu": [5]})]
)
def test_field_of_a_swept_objective_is_refused(settings, vary):
    with pytest.raises(ConfigError, match=r"objective\.mu: .*give each its own values"):
        plan({}, settings, {"objective": [ProximalTerm(1), ProximalTerm(2)], **vary})
