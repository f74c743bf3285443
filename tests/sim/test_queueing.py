"""The rate of a line, and its traces."""

from __future__ import annotations

from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rolecall.core.errors import ConfigError
from rolecall.sim.models.network import Rate

seconds = st.floats(0, 100)
sizes = st.integers(1, 100_000)
traces = st.lists(st.tuples(st.floats(0.1, 10), st.floats(0.0, 3.0)), min_size=1, max_size=5)


def trace_of(steps: list[tuple[float, float]]) -> tuple[tuple[float, float], ...]:
    """Return a trace that ends with some bandwidth."""
    at_s, trace = 0.0, []
    for step_s, share in steps:
        trace.append((at_s, share))
        at_s += step_s
    return (*trace, (at_s, 0.5))


def test_a_trace_changes_the_rate() -> None:
    rate = Rate(1_000, ((1.0, 0.5), (2.0, 0.0), (3.0, 2.0)))
    assert rate.finish(0.0, 1_000) == 1.0
    assert rate.finish(0.0, 1_500) == 2.0
    assert rate.finish(0.0, 2_500) == 3.5
    assert rate.finish(2.5, 2_000) == 4.0
    assert rate.bits(0.5, 3.5) == 500 + 500 + 0 + 1_000


def test_a_trace_may_begin_again() -> None:
    rate = Rate(1_000, ((0.0, 1.0), (1.0, 0.0)), period_s=2.0)
    assert rate.finish(0.0, 2_500) == 4.5
    assert rate.bits(0.0, 10.0) == 5_000


@pytest.mark.parametrize(
    ("trace", "period_s", "problem"),
    [
        (((1.0, 1.0), (1.0, 0.5)), None, "its times are"),
        (((-1.0, 1.0),), None, "its times are"),
        (((0.0, -1.0),), None, "negative"),
        (((0.0, 1.0), (1.0, 0.0)), None, "without any bandwidth"),
        (((0.0, 0.0),), 1.0, "without any bandwidth"),
        (((0.0, 1.0), (1.0, 0.5)), 1.0, "does not reach"),
    ],
)
def test_a_trace_that_is_none(trace: tuple[tuple[float, float], ...], period_s: float | None, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        Rate(1_000, trace, period_s)


@given(traces, st.booleans(), seconds, sizes)
def test_the_rate_and_the_time_agree(steps: list[tuple[float, float]], again: bool, start_s: float, bits: int) -> None:
    trace = trace_of(steps)
    rate = Rate(1_000, trace, trace[-1][0] + 1 if again else None)
    end_s = rate.finish(start_s, bits)
    assert start_s <= end_s < inf
    assert rate.bits(start_s, end_s) == pytest.approx(bits, rel=1e-6, abs=1e-3)
