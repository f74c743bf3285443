from __future__ import annotations

import json
from itertools import pairwise

import pytest

from rolecall.app.files import save
from tests.observe.traced_roles import ROUNDS, make_app


@pytest.fixture
def run_once(rolecall, tmp_path):
    def run():
        save(make_app(), tmp_path / "app.yaml")
        done = rolecall("run", tmp_path / "app.yaml", "--engine", "sim", "--runs-dir", tmp_path / "runs")
        assert done.code == 0, done.err
        return next((tmp_path / "runs").iterdir())

    return run


def test_the_newest_run_is_exported_for_perfetto(rolecall, run_once):
    directory = run_once()
    done = rolecall("trace", directory.parent)
    assert (done.code, done.err) == (0, "")
    events = json.loads((directory / "perfetto.json").read_text())["traceEvents"]
    names = {event["pid"]: event["args"]["name"] for event in events if event["name"] == "process_name"}
    slices = [event for event in events if event["ph"] == "X"]
    computed = [event["dur"] for event in slices if (names[event["pid"]], event["name"]) == ("client1", "computing")]
    assert computed == pytest.approx([2_000_000] * ROUNDS, abs=1)
    for first, second in pairwise(sorted(slices, key=lambda event: (event["tid"], event["ts"]))):
        assert first["tid"] != second["tid"] or first["ts"] + first["dur"] <= second["ts"]
    rounds = {event["name"]: event["args"] for event in events if event["ph"] == "i"}
    assert rounds == {f"round {round}": {"selected": 2} for round in range(1, ROUNDS + 1)}
    before = (directory / "summary.json").read_bytes()
    for name in ("summary.json", "trace.jsonl", "summary.json/out.json"):
        assert rolecall("trace", directory, "--out", directory / name).code == 2
    assert (directory / "summary.json").read_bytes() == before


def test_a_run_without_a_trace_is_exported_with_a_warning(rolecall, run_once, monkeypatch):
    monkeypatch.setenv("ROLECALL_TRACE", "0")
    done = rolecall("trace", run_once(), "--format", "jsonl")
    assert (done.code, done.of("trace")[0]["spans"], done.of("trace")[0]["nodes"]) == (0, 0, 3)
    assert "This run has no trace" in done.err


def test_a_directory_without_a_run_is_an_error(rolecall, tmp_path):
    done = rolecall("trace", tmp_path)
    assert done.code != 0
    assert "not a run directory" in done.err
