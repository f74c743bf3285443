"""Overrides that set an option to None."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.architectures import diloco, dpsgd, fedavg, hfl
from rolecall.engines.targets import has_protection
from rolecall.errors import ConfigError
from rolecall.learn import LogisticRegression


def run(builder, *overrides, **options):
    app = builder.app(LogisticRegression, "digits", clients=4, rounds=1, seed=1, **options)
    return rc.run_sync(app, engine="sim", overrides=overrides).final


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("builder", "name", "value", "options"),
    [
        (fedavg, "deadline_s", 5.0, {"devices": [1, 1, 1, 0.1]}),
        (hfl, "batch_size", 8, {"cells": 2}),
        (diloco, "local_steps", 3, {}),
    ],
)
def test_override_with_null_equals_the_keyword_none(builder, name, value, options):
    expected = run(builder, **{name: None}, **options)
    assert run(builder, **{name: value}, **options) != expected
    assert run(builder, f"{name}=null", **{name: value}, **options) == expected


@pytest.mark.parametrize("name", ["rounds", "lr", "batch_size", "fraction"])
def test_option_that_needs_a_value_refuses_null(name):
    with pytest.raises(ConfigError, match=f"{name}: found nothing"):
        run(fedavg, f"{name}=null")


@pytest.mark.sample(6)
@pytest.mark.parametrize("word", ["None", "null"])
@pytest.mark.parametrize(
    ("builder", "name", "value"),
    [(fedavg, "upload", "topk(0.1)"), (fedavg, "privacy", "central(1)"), (dpsgd, "sharing", "half")],
)
def test_each_word_for_none_switches_a_part_off(builder, name, value, word):
    twice = "rounds=2"  # in the first round, peers share the initial zeros
    expected = run(builder, twice, **{name: "none"})
    assert run(builder, twice, **{name: value}) != expected
    assert run(builder, twice, f"{name}={word}", **{name: value}) == expected


@pytest.mark.parametrize("word", ["none", "None", "null"])
@pytest.mark.parametrize("name", ["secure", "privacy"])
def test_protection_that_is_switched_off_does_not_restrict_the_run(name, word):
    app = fedavg.app(LogisticRegression, "digits", clients=4, secure="secagg", privacy="central(1)")
    assert has_protection(rc.expand(app), name)
    assert not has_protection(rc.expand(app, overrides=[f"{name}={word}"]), name)


@pytest.mark.sample(6)
@pytest.mark.parametrize("word", ["None", "null"])
@pytest.mark.parametrize(
    ("builder", "name"),
    [(fedavg, "rule"), (fedavg, "optimizer"), (fedavg, "objective"), (fedavg, "transforms"), (hfl, "privacy")],
)
def test_keyword_takes_each_word_for_none(builder, name, word):
    assert run(builder, **{name: word}) == run(builder)


@pytest.mark.parametrize(("text", "guess"), [("false", ""), ("secag", "Did you mean 'secagg'")])
def test_unknown_protection_names_what_is_allowed(text, guess):
    with pytest.raises(ConfigError, match=rf"{guess}.*'secagg'; None or 'none' turns it off"):
        run(fedavg, secure=text)
