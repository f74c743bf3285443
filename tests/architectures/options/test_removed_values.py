"""Overrides that set an option to None."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.architectures import diloco, fedavg, hfl
from rolecall.errors import ConfigError
from rolecall.learn import LogisticRegression


def run(builder, *overrides, **options):
    app = builder.app(LogisticRegression, "digits", clients=4, rounds=1, seed=1, **options)
    return rc.run_sync(app, engine="sim", overrides=overrides).final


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
