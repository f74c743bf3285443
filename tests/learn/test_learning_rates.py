"""Learning rates that are functions of the round."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from rolecall.core.errors import ConfigError
from rolecall.learn import lr_at


@pytest.mark.parametrize("found", [0.5, np.float32(0.5), torch.tensor(0.5), np.array(0.5)])
def test_numbers_of_numpy_and_torch_are_numbers(found: Any) -> None:
    rate = lr_at(lambda round: found, 1)
    assert (type(rate), rate) == (float, 0.5)


@pytest.mark.parametrize("found", [None, "0.5", float("nan"), np.ones(1)])
def test_what_is_no_number_is_refused(found: Any) -> None:
    with pytest.raises(ConfigError, match=r"the function returned .* for round 3"):
        lr_at(lambda round: found, 3)


@pytest.mark.parametrize("schedule", [lambda round, rounds: 0.1, lambda: 0.1, torch.optim.lr_scheduler.ConstantLR])
def test_a_function_of_something_else_is_explained(schedule):
    with pytest.raises(ConfigError, match=r"lr: the function raised .* for round 3.* takes the round"):
        lr_at(schedule, 3)
