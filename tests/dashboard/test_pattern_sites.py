"""The trace of a run whose sites are known only when they join."""

from __future__ import annotations

import json

import anyio

from rolecall.app.expansion import expand
from rolecall.architectures import fedavg
from rolecall.control.conductor_service import ConductorService
from rolecall.dashboard.mirror import RunMirror
from rolecall.engines.handle import ControlHandle
from rolecall.learn import SiteTable
from rolecall.observe.trace_recorder import TraceRecorder
from tests.dashboard.scenes import serve
from tests.dashboard.test_views import ask
from tests.engines.node.private_study import Model


def record(directory):
    app = fedavg.app(Model, SiteTable("rows", label="y", numeric=["a"]), clients="site-*")
    return TraceRecorder(directory, expand(app), "nodes")


def start(recorder, *roles):
    for role in roles:
        recorder.buffer.add_incident(1.0, "started", role.partition("/")[0], role)
    recorder.flush()


def test_sites_replace_their_template_and_their_first_start_is_no_incident(tmp_path):
    start(recorder := record(tmp_path), "site-a/trainer", "site-b/trainer")
    recorder.buffer.add_incident(1.0, "joined", "site-c")
    recorder.buffer.add_incident(1.0, "lost", "stranger")
    start(recorder, "site-c/trainer", "site-a/trainer", "site-b/assigned")
    with serve(tmp_path) as url:
        graph = ask(url, "graph")
    assert {node["name"] for node in graph["nodes"]} == {"server", "site-a", "site-b", "site-c", "stranger"}
    assert {(link["a"], link["b"]) for link in graph["links"]} == {("server", f"site-{each}") for each in "abc"}
    incidents = [(each["kind"], each["node"]) for each in graph["incidents"]]
    assert incidents == [("joined", "site-c"), ("lost", "stranger"), ("restarted", "site-a"), ("started", "site-b")]


def test_remote_copy_follows_a_trace_that_is_rewritten(tmp_path):
    recorder = record(run := tmp_path / "run")
    handle = ControlHandle(str, list, None, observers=[], stop=anyio.Event())
    service, mirror = ConductorService(handle, None, str(run)), RunMirror("hub", None, tmp_path)
    for role in ("site-a/trainer", "site-a/trainer", "site-b/trainer", "site-b/trainer"):
        start(recorder, role)
        mirror._write(service._read_records(json.dumps(mirror._describe_copy())))
        assert (tmp_path / "trace.jsonl").read_bytes() == (run / "trace.jsonl").read_bytes()
    assert not service._read_records(json.dumps(mirror._describe_copy())).files
