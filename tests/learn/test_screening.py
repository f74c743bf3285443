from __future__ import annotations

import numpy as np
import pytest

from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, InvalidUpdate, Update, validate_updates

LIKE = Tensors({"w": np.zeros(3, np.float32), "b": np.zeros(1, np.float32)})
GOOD = Update(LIKE + 1.0, samples=4, loss=0.5)
NAN = Update(Tensors({"w": np.array([0, np.nan, 1], np.float32), "b": np.zeros(1, np.float32)}), 4, 0.5)
INFINITE = Update(Tensors({"w": np.zeros(3, np.float32), "b": np.array([np.inf], np.float32)}), 4, 0.5)
OTHER = Update(Tensors({"w": np.zeros(4, np.float32), "b": np.zeros(1, np.float32)}), 4, 0.5)
EMPTY = Update(LIKE, samples=0, loss=0.5)


@pytest.mark.parametrize(
    ("bad", "problem"),
    [
        (NAN, "tensor 'w' holds values that are infinite or not a number"),
        (INFINITE, "tensor 'b' holds values"),
        (OTHER, r"expected 'w' float32 \[3\], found 'w' float32 \[4\]"),
        (EMPTY, "it has 0 samples"),
        (Gradient(NAN.params, 4, 0.5), "tensor 'w' holds"),
        (Update(dict(LIKE), 4, 0.5), "expected rc.Tensors as its `params`, found dict"),  # type: ignore[arg-type]
        (Update(LIKE, None, 0.5), "expected a number as its `samples`, found None"),  # type: ignore[arg-type]
        (Update(LIKE, 4, "low"), "expected a number as its `loss`, found str"),  # type: ignore[arg-type]
        (Update(LIKE, 4, extra={}), "expected rc.Tensors as its `extra`, found dict"),  # type: ignore[arg-type]
        (Gradient(LIKE, 4, "low"), "expected a number as its `loss`, found str"),  # type: ignore[arg-type]
        (Gradient(LIKE, 4, 0.5, None), "expected rc.Tensors as its `buffers`"),  # type: ignore[arg-type]
        (None, "it is of type None, not an Update"),
    ],
)
def test_a_bad_update_is_an_error_that_names_its_role(bad: Update, problem: str) -> None:
    with pytest.raises(InvalidUpdate, match=f"client2/trainer: its update cannot be averaged: .*{problem}") as caught:
        validate_updates({"client1/trainer": GOOD, "client2/trainer": bad}, LIKE)
    assert caught.value.role == "client2/trainer"


def test_the_model_knows_its_parts_better_than_a_client() -> None:
    like = Tensors(dict(LIKE), {"b": "statistics"})
    (found,) = validate_updates({"a": GOOD}, like).values()
    assert found.params.spec == like.spec and found == GOOD


def test_buffers_of_a_gradient_are_looked_at() -> None:
    infinite = Tensors({"b": np.array([np.inf], np.float32)})
    for buffers, problem in [
        (infinite, "tensor 'b' holds"),
        (Tensors({"b": np.zeros(2)}), "its buffers: expected 'b'"),
    ]:
        with pytest.raises(InvalidUpdate, match=problem):
            validate_updates({"a": Gradient(LIKE, 1, 0.5, buffers)}, LIKE)
