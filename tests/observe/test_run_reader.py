from __future__ import annotations

import json
import math
import random
import shutil
from pathlib import Path

import pytest

import rolecall as rc
from rolecall.core.errors import DataError
from rolecall.observe import run_reader
from rolecall.observe.perfetto import to_chrome_trace
from rolecall.observe.run_directory import read_metrics
from rolecall.observe.run_reader import RunReader
from tests.observe.traced_roles import make_app

RELEASED = sorted(path.parent for path in (Path(__file__).parents[1] / "released").glob("*/run/metrics.jsonl"))


def line(time_s, role, **values):
    return json.dumps({"event": "metric", "role": role, "time_s": time_s, **values}) + "\n"


METRICS = (
    line(1, "a/trainer", round=1, trained=5)
    + line(2, "s/server", round=1, left_out="b/trainer", why="DeadlineExceeded: too slow")
    + line(2, "s/server", round=1, left_out="c/trainer", why="NodeLost: gone")
    + line(3, "b/trainer", round=1, trained=5, loss=None, role_="mine")
)


def read(directory):
    run = RunReader(directory)
    run.refresh()
    return run


def test_a_live_file_is_read_in_whole_lines(tmp_path):
    file = tmp_path / "metrics.jsonl"
    file.touch()
    run = RunReader(tmp_path)
    for end in range(0, len(METRICS) + 7, 7):
        with file.open("a") as out:
            out.write(METRICS[max(0, end - 7) : end])
        run.refresh()
        assert len(run.metrics) == METRICS[:end].count("\n")
    assert not run.refresh()
    assert run.rounds == {1: {"a/trainer": "selected", "b/trainer": "late", "c/trainer": "excluded"}}
    assert run.reasons[1, "c/trainer"] == "NodeLost: gone"
    assert math.isnan(run.metrics[-1].values["loss"])
    assert run.metrics[-1].values["role"] == "mine"
    assert run.metrics[:3] == read_metrics(tmp_path)[:3]


def test_files_that_an_editor_has_saved_are_read(tmp_path):
    (tmp_path / "metrics.jsonl").write_text(METRICS + "\n", encoding="utf-8-sig", newline="\r\n")
    (tmp_path / "summary.json").write_text('{"status": "ok"}', encoding="utf-8-sig")
    run = read(tmp_path)
    assert (len(run.metrics), run.summary, len(run.problems)) == (4, {"status": "ok"}, 1)


def test_a_large_file_is_read_in_parts(tmp_path, monkeypatch):
    monkeypatch.setattr(run_reader, "READ_BYTES", 20)
    (tmp_path / "metrics.jsonl").write_text(METRICS)
    run = read(tmp_path)
    assert (len(run.metrics), run.has_more) == (1, True)
    while run.has_more:
        run.refresh()
    assert len(run.metrics) == 4


@pytest.mark.parametrize("directory", RELEASED, ids=lambda path: path.parent.name)
def test_released_runs_are_read_with_a_message(directory):
    run = read(directory)
    has_trace = (directory / "trace.jsonl").exists()
    assert [problem[:21] for problem in run.problems] == ([] if has_trace else ["This run has no trace"])
    assert run.metrics == read_metrics(directory)
    assert run.edges
    assert run.rounds
    assert has_trace or run.bytes_at(1) is None


def test_a_loss_that_is_logged_at_level_info_is_an_incident(tmp_path):
    (tmp_path / "log.txt").write_text("    1.500000  info     client9: the node is lost: killed\n")
    assert [(i.kind, i.node) for i in read(tmp_path).incidents] == [("lost", "client9")]


def test_incidents_of_a_run_without_a_trace_come_from_its_log(tmp_path):
    lines = ["    1.500000  error    client1: the node is lost: killed", "    2.000000  status   client10/a is failed"]
    (tmp_path / "log.txt").write_text("\n".join(lines) + "\n")
    run = read(tmp_path)
    assert [(i.time_s, i.kind, i.node) for i in run.incidents] == [
        (1.5, "lost", "client1"),
        (2.0, "failed", "client10"),
    ]
    assert run.log("client1") == lines[:1]
    assert run.log(limit=1) == lines[1:]


def test_damaged_files_are_read_as_far_as_they_go(tmp_path):
    whole = tmp_path / "whole"
    rc.run_sync(make_app(), engine="sim", trace=whole)
    (whole / "metrics.jsonl").write_text(METRICS)
    (whole / "summary.json").write_text('{"status": "ok"}')
    assert read(whole).problems == []
    rng = random.Random(0)
    for number in range(150):
        directory = shutil.copytree(whole, tmp_path / str(number))
        file = directory / rng.choice(["trace.jsonl", "metrics.jsonl", "summary.json"])
        data = file.read_bytes()
        at = rng.randrange(1, len(data) - 1)
        damaged = rng.choice([data[:at].rstrip(), data[:at] + b"\xff\x00" + data[at:], b"[" * 5000 + b"\n" + data])
        file.write_bytes(damaged)
        run = read(directory)
        assert any(file.name in problem for problem in run.problems), damaged
        assert len(run.metrics) == 4 or file.name == "metrics.jsonl"
        assert run.spans or file.name == "trace.jsonl"
        json.dumps(to_chrome_trace(run), allow_nan=False)


def test_a_newer_trace_asks_for_an_upgrade(tmp_path):
    (tmp_path / "trace.jsonl").write_text('{"format": 99, "nodes": 1}\n{"other": 1}\n')
    (tmp_path / "metrics.jsonl").write_text(METRICS)
    run = read(tmp_path)
    assert "Upgrade rolecall" in "".join(run.problems)
    assert (len(run.problems), len(run.metrics)) == (1, 4)


def test_other_paths_are_refused(tmp_path):
    with pytest.raises(DataError, match="not a run directory"):
        RunReader(tmp_path)
    with pytest.raises(DataError, match="no such directory"):
        RunReader(tmp_path / "missing")
