"""Every builder gives the results on `sim` that `builder_results.py` recorded, alone and with each feature."""

from __future__ import annotations

import pytest

from .builder_results import find_differences, read, run_case, run_demo, summarize

RESULTS, DEMOS = read("results"), read("demos")


@pytest.mark.sample(39)
@pytest.mark.parametrize("case", RESULTS)
def test_short_run(case):
    differences = find_differences(summarize(run_case(case)), RESULTS[case], case=case)
    assert not differences, "\n".join(f"{name}: {text}" for name, text in differences.items())


@pytest.mark.soak
@pytest.mark.parametrize("name", DEMOS)
def test_whole_demo(name):
    differences = find_differences(summarize(run_demo(name)), DEMOS[name], tolerance=0.01, case=name)
    assert not differences, "\n".join(f"{name}: {text}" for name, text in differences.items())


@pytest.mark.parametrize("metric", ["shard_bytes", "trained", "staleness"])
def test_a_changed_count_is_found_on_a_machine_that_rounds_differently(metric):
    expected = RESULTS["hermes+plain"]
    found = expected | {"fingerprint": "other", "metric loss": "other", f"metric {metric}": "other"}
    assert list(find_differences(found, expected)) == [f"metric {metric}"]


@pytest.mark.parametrize("cost", ["time_s", "bytes"])
def test_a_changed_cost_is_found_on_a_machine_that_rounds_differently(cost):
    expected = RESULTS["fedavg+secure"]
    assert list(find_differences(expected | {"fingerprint": "other", cost: expected[cost] * 1.001}, expected)) == [cost]


def test_the_sizes_of_shards_are_the_recorded_ones_on_every_machine():
    metrics = run_case("hermes+plain").metrics
    assert {metric.values["shard_bytes"] for metric in metrics if "shard_bytes" in metric.values} == {12_736}
