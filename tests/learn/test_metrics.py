from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch

from rolecall.core.errors import CallerError
from rolecall.core.tensors import Tensors
from rolecall.learn import (
    InvalidUpdate,
    Score,
    Update,
    mean_metrics,
    metrics_spread,
    validate_updates,
    weighted_metrics,
)
from rolecall.wire import decode, encode

MODEL = Tensors({"w": np.ones(3, np.float32)})


def test_a_mean_is_that_of_all_samples_of_those_who_measured() -> None:
    sent = [
        Update(MODEL, 10, 1.0, {"f1": 0.2, "only": 7.0}),
        Update(MODEL, 30, None, {"f1": 0.6, "only": math.nan}),
        Update(MODEL, 99, 2.0),
    ]
    assert mean_metrics(sent) == {"f1": pytest.approx(0.5), "only": 7.0, "loss": pytest.approx(208 / 109)}
    spread = metrics_spread(sent)
    assert spread["f1"] == pytest.approx(math.sqrt((10 * 0.3**2 + 30 * 0.1**2) / 40)) and set(spread) == {"f1", "loss"}
    assert mean_metrics([]) == metrics_spread([]) == {}


def test_scores_are_those_of_all_samples_together() -> None:
    scores = [Score(1.0, 0.0, 10, {"f1": 0.0}), Score(0.5, 2.0, 30, {"f1": 1.0})]
    assert weighted_metrics(scores) == Score(accuracy=0.625, loss=1.5, samples=40, metrics={"f1": 0.75})
    unlabelled = weighted_metrics([Score(math.nan, 1.0, 2), Score(math.nan, 2.0, 2)])
    assert math.isnan(unlabelled.accuracy) and unlabelled.loss == 1.5
    with pytest.raises(CallerError, match="0 scores over 0 samples"):
        weighted_metrics([])


@pytest.mark.parametrize(
    ("metrics", "problem"),
    [
        ({f"m{number}": 0.0 for number in range(257)}, "it has 257 metrics, but the limit is 256"),
        ({"a" * 101: 0.0}, "a metric is named 'aaa.*, expected printable text of 1 to 100 characters"),
        ({"\x1b[2J": 0.0}, r"a metric is named '\\x1b\[2J'"),
        ({"": 0.0}, "a metric is named ''"),
        ({"f1": "high"}, "expected a number as its metric 'f1', found str"),
        ([0.5], "expected a dict of numbers as its `metrics`, found list"),
    ],
    ids=range(6),
)
def test_metrics_from_others_are_limited(metrics: Any, problem: str) -> None:
    with pytest.raises(InvalidUpdate, match=f"client2: its update cannot be averaged: {problem}"):
        validate_updates({"client2": Update(MODEL, 1, metrics=metrics)}, MODEL)


def test_numbers_of_numpy_and_torch_are_metrics_too() -> None:
    update = Update(MODEL, 1, metrics={"a": np.float32(0.5), "b": torch.tensor(2), "c": math.nan})  # type: ignore[dict-item]
    assert validate_updates({"client": update}, MODEL) == {"client": update}
    assert mean_metrics([update]) == {"a": 0.5, "b": 2.0}


def test_what_was_not_measured_takes_no_room_on_the_wire() -> None:
    whole = Update(MODEL, 4, 0.5, {"f1": 0.25}, MODEL * 2)
    assert decode(encode(whole, Update), Update) == whole
    plain = Update(MODEL, 4)
    assert decode(encode(plain, Update), Update) == plain
    assert b"metrics" not in bytes(encode(plain, Update)[0]) and b"extra" not in bytes(encode(plain, Update)[0])


@pytest.mark.parametrize("large", [1e174, 1e308])
def test_huge_finite_metric_has_a_finite_mean_and_spread(large):
    scores = [Score(0.5, 1.0, 100, {"perplexity": value}) for value in (0.0, large)]
    assert mean_metrics(scores)["perplexity"] == pytest.approx(large / 2)
    assert metrics_spread(scores)["perplexity"] == pytest.approx(large / 2)
