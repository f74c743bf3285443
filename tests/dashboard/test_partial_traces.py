"""Runs whose trace covers only a part of their metrics, or that have nothing but a trace."""

from __future__ import annotations

import json
import os
import time

import pytest

import rolecall as rc
from rolecall.app.expansion import expand
from rolecall.cli import main
from rolecall.observe import trace_format
from rolecall.observe.trace_recorder import TraceRecorder
from tests.dashboard.scenes import append_metrics, in_thread, serve, write_fedavg
from tests.dashboard.test_views import ask, logged
from tests.observe.traced_roles import make_app


def make_old(*files):
    for file in files:
        os.utime(file, (time.time() - 100,) * 2)


def test_a_resumed_run_counts_bytes_and_load_from_the_resume_and_says_so(tmp_path):
    runs = {}
    for name, rounds, options in (("first", 4, []), ("second", 6, [f"--resume={tmp_path}/first"])):
        file = write_fedavg(tmp_path, rounds=rounds, client={"device": "sensor", "network": "wifi"})
        arguments = ["run", str(file), "--engine=sim", "--checkpoint-every=2", f"--runs-dir={tmp_path / name}"]
        assert in_thread(main, [*arguments, *options]) == 0
        (directory,) = (tmp_path / name).iterdir()
        with serve(directory) as url:
            runs[name] = [ask(url, view) for view in ("", "curve?metric=accuracy&axis=bytes", "graph", "timeline")]
    (first, first_curve, first_graph, _), (second, curve, graph, timeline) = runs.values()
    assert curve["y"] == [one["accuracy"] for one in logged(directory, "accuracy", "")[4:]]
    assert curve["x"] == pytest.approx(first_curve["x"][:2], rel=0.02)
    assert curve["x"] == pytest.approx([second["bytes"] / 2, second["bytes"]], rel=0.02)
    assert ("since the resume" in curve["note"], first_curve["note"]) == (True, "")
    assert (first["resumed_s"], first["problems"]) == (0, [])
    assert timeline["begin_s"] == second["resumed_s"] == pytest.approx(first["end_s"], rel=0.05)
    assert "was resumed" in second["problems"][0]
    loads = [[node["computing"] for node in one["nodes"]] for one in (graph, first_graph)]
    assert loads[0] == pytest.approx(loads[1], rel=0.2)
    assert main(["trace", str(directory)]) == 0
    events = json.loads((directory / "perfetto.json").read_text())["traceEvents"]
    counter = [event for event in events if event["ph"] == "C"]
    assert (counter[0]["name"], counter[0]["ts"]) == ("sent since the resume", round(second["resumed_s"] * 1e6))


@pytest.mark.parametrize(("engine", "traced_s"), [("local", 50), ("processes", 49)])
def test_a_live_run_is_shown_as_far_as_its_trace_has_arrived(tmp_path, engine, traced_s):
    recorder = TraceRecorder(tmp_path, expand(make_app()), engine)
    for round in range(1, 51):
        recorder.buffer.spans.append(("client1", "client1/client", "computing", round - 1, round))
        recorder.buffer.messages.append((round - 0.5, "client1", "server", 10))
    recorder.flush()
    with serve(tmp_path) as url:
        append_metrics(tmp_path, *({"role": "server/server", "time_s": n, "round": n, "loss": n} for n in range(1, 81)))
        os.utime(tmp_path / "metrics.jsonl", (time.time() + 100,) * 2)  # it keeps logging, however slow this test is
        timeline, curve = ask(url, "timeline"), ask(url, "curve?metric=loss&axis=bytes")
        assert (timeline["begin_s"], timeline["end_s"]) == (traced_s - 20, traced_s)
        assert curve["x"] == [10 * round for round in range(1, traced_s + 1)]
        assert ask(url, "graph")["nodes"][1]["computing"] == 1
        version = ask(url)["version"]
        make_old(tmp_path / "metrics.jsonl")  # it is paused, so the trace has caught up
        assert ask(url, "timeline")["end_s"] == 80
        assert ask(url)["version"] > version


def test_a_trace_from_python_has_ended_and_explains_its_missing_curves(tmp_path, capsys):
    in_thread(lambda: rc.run_sync(make_app(), engine="sim", trace=tmp_path))
    with serve(tmp_path) as url:
        run = ask(url)
    assert run["state"] == "ended"
    assert ["only a trace" in problem for problem in run["problems"]] == [True]
    assert main(["trace", str(tmp_path)]) == 0
    assert capsys.readouterr().err == ""


def test_a_silent_run_is_running_for_as_long_as_its_recorder_is(tmp_path, capsys):
    recorder = TraceRecorder(tmp_path, expand(make_app()), "sim")
    make_old(tmp_path / "trace.jsonl")
    with serve(tmp_path) as url:
        assert ask(url)["state"] == "unfinished"
        recorder.flush()
        assert ask(url)["state"] == "running"
    assert main(["trace", str(tmp_path)]) == 0
    assert "still running or was killed" in capsys.readouterr().err


@pytest.mark.parametrize(("sources", "hubs"), [([f"n{n}" for n in range(1000)], []), (["server"], ["server"])])
def test_a_graph_that_was_cut_off_has_only_its_real_servers(tmp_path, sources, hubs):
    targets = [f"n{n}" for n in range(1000 if len(sources) > 1 else trace_format.MAX_EDGES)]
    nodes = {node: [f"{node}/{'server' if node == 'server' else 'peer'}"] for node in (*sources, *targets)}
    edges = [(a, b, "others") for a in sources[:51] for b in targets if a != b][: trace_format.MAX_EDGES]
    (tmp_path / "trace.jsonl").write_text(json.dumps({"format": 1, "nodes": nodes, "edges": edges}) + "\n")
    with serve(tmp_path) as url:
        assert [node["name"] for node in ask(url, "graph")["nodes"] if node["hub"]] == hubs


def test_a_trace_directory_that_is_reused_shows_only_the_new_run(tmp_path):
    def record(*ends_s):
        recorder = TraceRecorder(tmp_path, expand(make_app()), "sim")
        recorder.buffer.spans.extend(("client1", "client1/client", "computing", 0, end_s) for end_s in ends_s)
        recorder.flush(is_last=True)

    record(9)
    with serve(tmp_path) as url:
        assert ask(url)["end_s"] == 9
        record(1, 2, 3)
        assert (ask(url)["end_s"], len(ask(url)["problems"])) == (3, 1)
