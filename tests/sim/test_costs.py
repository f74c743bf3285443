"""The virtual time of a user's own computations, against the manual's model by hand."""

from __future__ import annotations

import copy

import numpy as np
import pytest

import rolecall as rc


def measure(costs, device="edge"):
    class Working(rc.Role):
        async def main(self) -> None:
            for cost in costs:
                await self.compute(int, cost=cost)
            self.log(done=1)

    role = rc.RoleSpec(Working)
    app = rc.App(name="test", nodes={"a": rc.NodeSpec(device=device)}, roles={"a": {"working": role}})
    return rc.run_sync(app, engine="sim").metrics[-1].time_s


@pytest.mark.parametrize("calls", [1, 10, 100])
def test_a_phone_throttles_however_its_work_is_divided(calls):
    fast_s = 180 / (1 - 0.5)  # it regains half of the credit that it spends
    expected_s = fast_s + (1000 - fast_s) / 0.5
    assert measure([rc.Flops(1e13 / calls)] * calls, "phone") == pytest.approx(expected_s, abs=0.1)


@pytest.mark.parametrize(
    "cost",
    [
        3 * rc.Flops(1e5),
        np.int64(3) * rc.Flops(1e5),
        rc.Flops(1e5) * np.float32(3),
        rc.Flops(6e5) / 2,
        sum([rc.Flops(1e5)] * 3),
        rc.Flops(4e5) - 1e5,
    ],
)
def test_arithmetic_keeps_operations(cost):
    assert measure([cost]) == pytest.approx(measure([]) + 3e5 / 3e9)


def test_arithmetic_keeps_the_batch_size():
    assert measure([2 * rc.Batches(500, 8)]) == measure([rc.Batches(1000, 8)]) > measure([1000])
    assert copy.deepcopy(1.0 + rc.Batches(500, 8)).size == 8
    assert (np.ones(2) * rc.Flops(2)).tolist() == [2, 2]
    assert type(rc.Flops(4) / rc.Flops(2)) is float


def test_costs_of_two_units_are_not_added():
    with pytest.raises(TypeError, match="Flops and Batches"):
        rc.Flops(1e9) + rc.Batches(1000, 8)
