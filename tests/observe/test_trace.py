from __future__ import annotations

import random
import sys
import types
from collections import Counter

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.app.expansion import expand
from rolecall.architectures import dpsgd, fedavg
from rolecall.core.records import LogLine
from rolecall.learn import ArrayDataset
from rolecall.learn.data.label_counts import count_labels
from rolecall.observe import trace_format, trace_recorder
from rolecall.observe.run_reader import RunReader
from rolecall.observe.trace_recorder import TraceRecorder, is_private
from tests.observe.traced_roles import FLOPS, PAYLOAD_BYTES, ROUNDS, Crashing, make_app

COUNTS = {"client1/client": {"0": 2, "2": 1}, "client2/client": {"1": 1, "7": 3}}


@pytest.fixture(autouse=True)
def without_opacus(monkeypatch):
    monkeypatch.delitem(sys.modules, "opacus", raising=False)  # other tests import it


def read(directory):
    run = RunReader(directory)
    run.refresh()
    return run


def busy(run):
    totals = Counter()
    for span in run.spans:
        totals[span.node, span.kind] += span.busy_s
    return totals


def test_simulated_times_and_bytes_match_the_model(tmp_path):
    history = rc.run_sync(make_app(), engine="sim", trace=tmp_path)
    run = read(tmp_path)
    totals = busy(run)
    assert totals["client1", "computing"] == pytest.approx(ROUNDS * FLOPS / 0.3e9)
    assert totals["client2", "computing"] == pytest.approx(ROUNDS * FLOPS / 3e9)
    download_s, upload_s = 0.01 + PAYLOAD_BYTES / 1e6, 0.01 + PAYLOAD_BYTES / 2 / 1e6
    # Headers add a few percent, and a large message waits for credit.
    assert totals["server", "sending"] == pytest.approx(ROUNDS * download_s, rel=0.1)
    assert totals["client1", "sending"] == pytest.approx(ROUNDS * upload_s, rel=0.1)
    assert totals["server", "waiting"] == pytest.approx(history.metrics[-1].time_s)
    assert run.bytes_at(run.end_s) == sum(sent.bytes for sent in run.traffic.values()) == history.sent_bytes[-1]
    for metric, sent in zip(history.metrics, history.sent_bytes, strict=True):
        if "loss" in metric.values:
            assert run.bytes_at(metric.time_s - 1e-4) == sent


@pytest.mark.parametrize("engine", ["sim", "local", "processes"])
def test_every_engine_records_the_same_run(tmp_path, engine):
    rc.run_sync(make_app(), engine=engine, trace=tmp_path)
    run = read(tmp_path)
    assert (run.name, run.engine, run.problems, run.incidents) == ("traced", engine, [], [])
    assert run.nodes == {"server": ["server/server"], "client1": ["client1/client"], "client2": ["client2/client"]}
    assert run.edges == [("server", "client1", "clients"), ("server", "client2", "clients")]
    assert run.labels == COUNTS
    assert len(run.traffic) == 4
    for client in ("client1", "client2"):
        down, up = run.traffic["server", client], run.traffic[client, "server"]
        assert down.messages == up.messages == ROUNDS
        assert down.bytes == pytest.approx(ROUNDS * PAYLOAD_BYTES, rel=0.001)
        assert up.bytes == pytest.approx(ROUNDS * PAYLOAD_BYTES / 2, rel=0.001)
    kinds = Counter((span.node, span.kind) for span in run.spans)
    assert kinds["client1", "computing"] == kinds["client2", "computing"] == ROUNDS
    assert kinds["server", "waiting"] > 0
    assert (kinds["server", "sending"] > 0) == (engine != "local")


def test_tracing_does_not_change_the_events_of_a_simulation(tmp_path):
    def last_line(**options):
        records = []
        rc.run_sync(make_app(), engine="sim", observers=[records.append], **options)
        return [record.text for record in records if isinstance(record, LogLine)][-1]

    assert "digest of events" in last_line()
    assert last_line() == last_line(trace=tmp_path)


@pytest.mark.parametrize("engine", ["sim", "processes"])
def test_labels_stay_on_the_nodes_of_a_private_run(tmp_path, engine):
    rc.run_sync(make_app(secure=rc.ElementSpec(value="yes")), engine=engine, trace=tmp_path)
    run = read(tmp_path)
    assert run.spans
    assert run.labels_withheld
    assert b'"labels"' not in (tmp_path / "trace.jsonl").read_bytes()


def test_labels_stay_on_a_node_that_uses_opacus(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "opacus", types.ModuleType("opacus"))
    rc.run_sync(make_app(), engine="sim", trace=tmp_path)
    assert (read(tmp_path).labels, read(tmp_path).labels_withheld) == ({}, True)


@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (fedavg.app, {"secure": "secagg"}),
        (fedavg.app, {"privacy": "central(1.0)"}),
        (fedavg.app, {"privacy": "local(1.0)"}),
        (dpsgd.app, {"secure": "secagg"}),
    ],
)
def test_every_kind_of_privacy_is_recognized(builder, options):
    torch = pytest.importorskip("torch")
    data = ArrayDataset(np.zeros((60, 2), np.float32), np.arange(60) % 2)
    assert is_private(expand(builder(torch.nn.Linear(2, 2), data, test=data, **options)))
    assert not is_private(expand(builder(torch.nn.Linear(2, 2), data, test=data)))


def test_labels_are_counted_without_reading_samples():
    torch = pytest.importorskip("torch")
    from rolecall.learn.data.items import dataset_of

    class Files(torch.utils.data.Dataset):
        def __len__(self):
            return 4

        def __getitem__(self, index):
            raise AssertionError("a sample was read")

    files = Files()
    assert count_labels(dataset_of(files)) == {}
    files.targets = [3, 1, 3, 3]
    assert count_labels(dataset_of(files).subset([0, 1, 2])) == {"1": 1, "3": 2}


def test_label_counts_are_bounded_and_only_for_classes():
    many = count_labels(ArrayDataset(np.zeros(1003), [*range(1000), 999, 999, 999]))
    assert (len(many), sum(many.values()), many["999"]) == (101, 1003, 4)
    assert count_labels(ArrayDataset(np.zeros(2), [0.5, 1.5])) == {}
    assert count_labels(ArrayDataset(np.zeros(3), ["cat", "dog", "cat"])) == {"cat": 2, "dog": 1}
    assert count_labels(None) == {}


@pytest.mark.simulation
@pytest.mark.may_block("the trace is written in threads, which a simulation runs inline")
async def test_a_move_is_recorded_and_the_role_computes_on_its_new_node(tmp_path):
    controls = []

    async def move():
        await anyio.sleep(5)
        await controls[0].node("client1").move(rc.RoleId("client1/client"), "client2")

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(move)
        await rc.run(make_app(pause_s=10), engine="sim", trace=tmp_path, on_control=controls.append)
    run = read(tmp_path)
    assert [(i.kind, i.node, i.role, i.to) for i in run.incidents] == [
        ("moved", "client1", "client1/client", "client2")
    ]
    assert run.nodes["client1"] == []
    places = Counter(span.node for span in run.spans if (span.role, span.kind) == ("client1/client", "computing"))
    assert places == {"client1": 1, "client2": ROUNDS - 1}


@pytest.mark.integration
def test_a_killed_node_and_its_restart_are_recorded(tmp_path):
    roles = {"a": {"role": rc.RoleSpec(Crashing, {"marker": str(tmp_path / "marker")})}}
    app = rc.App(name="crash", nodes={"a": rc.NodeSpec()}, roles=roles)
    rc.run_sync(app, engine="processes", workers="each", on_failure="rerun", trace=tmp_path)
    incidents = read(tmp_path).incidents
    assert [(i.kind, i.node, i.role) for i in incidents] == [
        ("lost", "a", ""),
        ("joined", "a", ""),
        ("restarted", "a", "a/role"),
    ]
    assert incidents[0].why


def test_a_long_run_stays_bounded_and_keeps_its_totals(tmp_path, monkeypatch):
    monkeypatch.setattr(trace_format, "MAX_SPANS", 200)
    monkeypatch.setattr(trace_format, "MAX_PAIRS", 20)
    monkeypatch.setattr(trace_format, "MAX_SENT_POINTS", 50)
    monkeypatch.setattr(trace_format, "MAX_INCIDENTS", 40)
    monkeypatch.setattr(trace_recorder, "APPENDED_BYTES", 10_000)
    recorder = TraceRecorder(tmp_path, expand(make_app()), "sim")
    live = RunReader(tmp_path)
    rng = random.Random(0)
    expected = Counter()
    sizes = []
    for second in range(600):
        for number in range(5):
            took_s = rng.random()
            expected[f"n{number}", "computing"] += took_s
            recorder.buffer.spans.append((f"n{number}", "a/b", "computing", second, second + took_s))
            recorder.buffer.messages.append((second, f"n{number}", f"n{rng.randrange(1000)}", 7))
        recorder.buffer.add_incident(second, "lost", "n1")
        if second % 4 == 3:
            recorder.flush()
            live.refresh()
            sizes.append((tmp_path / "trace.jsonl").stat().st_size)
    assert max(sizes) < 30_000
    assert len(live.spans) <= 200
    assert len(live.traffic) <= 25
    assert busy(live) == pytest.approx(expected)
    assert live.bytes_at(600) == sum(sent.bytes for sent in live.traffic.values()) == 600 * 5 * 7
    assert live.bytes_at(300) == pytest.approx(300 * 5 * 7, rel=0.1)
    assert (live.incidents[0].time_s, live.incidents[-1].time_s) == (0, 599)
    assert (live.spans, live.traffic) == (read(tmp_path).spans, read(tmp_path).traffic)


def test_overlapping_transfers_are_counted_once_across_batches(tmp_path):
    recorder = TraceRecorder(tmp_path, expand(make_app()), "sim", earlier_s=100)
    for transfers in ([(0, 2), (1, 3)], [(2, 2.5), (2, 5), (2, 6), (8, 9)], [(8.5, 10)]):
        for begin_s, end_s in transfers:
            recorder.buffer.add_transfer("server", 10_000, begin_s, end_s)
        recorder.flush()
    run = read(tmp_path)
    assert busy(run) == {("server", "sending"): 8}
    assert (run.spans[0].begin_s, run.end_s) == (100, 110)


def test_restarts_are_told_from_first_starts(tmp_path):
    recorder = TraceRecorder(tmp_path, expand(make_app()), "processes")
    recorder.buffer.add_incident(0, "started", "server", "server/server")
    recorder.buffer.add_incident(1, "lost", "client1", why="killed")
    recorder.buffer.add_incident(2, "started", "client2", "client1/client")
    recorder.buffer.add_incident(3, "started", "server", "server/extra")
    recorder.flush()
    run = read(tmp_path)
    assert [incident.kind for incident in run.incidents] == ["lost", "restarted", "started"]
    assert run.nodes["client2"] == ["client1/client", "client2/client"]
    assert run.nodes["server"] == ["server/server", "server/extra"]


def test_a_trace_that_cannot_be_written_does_not_end_the_run(tmp_path, caplog):
    recorder = TraceRecorder(tmp_path, expand(make_app()), "sim")
    (tmp_path / "trace.jsonl").unlink()
    (tmp_path / "trace.jsonl").mkdir()
    for _ in range(2):
        recorder.buffer.add_incident(1, "lost", "client1")
        recorder.flush()
    assert caplog.text.count("continues without a trace") == 1
    assert not recorder.buffer.incidents
