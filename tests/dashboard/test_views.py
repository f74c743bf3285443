"""What the dashboard's server tells its page, compared with the files of the run."""

from __future__ import annotations

import json
import shutil
from collections import Counter
from statistics import fmean

import pytest

from rolecall.observe.run_reader import RunReader
from tests.dashboard.scenes import append_metrics, request, run_to_end, serve, write_fedavg

VIEWS = ("graph", "timeline", "curve?metric=accuracy", "curve?metric=train_loss&axis=bytes")


def ask(url, view=""):
    _, runs = request(url, "/api/runs")
    if not view:
        return runs[0]
    status, content = request(url, f"/api/runs/0/{view}")
    assert status == 200, content
    return content


def logged(directory, name, kind):
    metrics = map(json.loads, (directory / "metrics.jsonl").read_text().splitlines())
    return [metric for metric in metrics if name in metric and metric["role"].endswith(kind)]


def test_curves_have_the_logged_values_and_the_range_of_the_clients(simulated):
    with serve(simulated) as url:
        by_round, by_time, by_bytes = (
            ask(url, f"curve?metric=train_loss&axis={x}") for x in ("round", "time", "bytes")
        )
        total = ask(url)["bytes"]
    server, clients = (logged(simulated, "train_loss", kind) for kind in ("coordinator", "trainer"))
    losses = [[one["train_loss"] for one in clients if one["round"] == round] for round in (1, 2, 3, 4)]
    assert by_round["x"] == [1, 2, 3, 4]
    assert by_round["y"] == by_time["y"] == by_bytes["y"] == [one["train_loss"] for one in server]
    assert (by_round["low"], by_round["high"]) == (list(map(min, losses)), list(map(max, losses)))
    assert by_time["x"] == [one["time_s"] for one in server]
    model_bytes = 64 * 10 * 8
    assert 4 * 50 * model_bytes < by_bytes["x"][-1] <= total < 4 * 100 * model_bytes * 1.1
    assert by_bytes["x"] == sorted(set(by_bytes["x"]))


def test_peers_are_averaged_and_a_logged_deviation_is_the_band(tmp_path):
    peers = [{"role": f"p{n}/peer", "time_s": n, "step": 7, "accuracy": n / 10} for n in (1, 2, 6)]
    append_metrics(tmp_path, *peers, {"role": "s/server", "time_s": 1, "round": 1, "loss": 2.0, "loss_std": 0.5})
    with serve(tmp_path) as url:
        accuracy, loss = ask(url, "curve?metric=accuracy"), ask(url, "curve?metric=loss")
    assert (accuracy["clock"], accuracy["x"], accuracy["y"]) == ("step", [7], [pytest.approx(0.3)])
    assert (accuracy["low"], accuracy["high"]) == ([0.1], [0.6])
    assert (loss["low"], loss["high"]) == ([1.5], [2.5])


def test_clients_that_count_other_rounds_than_the_server_give_no_band(tmp_path):
    clients = (
        {"role": f"c{n}/trainer", "time_s": r, "round": r, "loss": n + 9 - r} for n in (0, 1) for r in range(1, 9)
    )
    append_metrics(
        tmp_path, *clients, *({"role": "s/top", "time_s": 4 * r, "round": r, "loss": 9.5 - 4 * r} for r in (1, 2))
    )
    with serve(tmp_path) as url:
        curve = ask(url, "curve?metric=loss")
    assert (curve["y"], curve["low"], curve["spread"]) == ([5.5, 1.5], [None, None], "")


def test_a_long_curve_is_thinned_and_keeps_its_last_value_and_gaps_are_explained(tmp_path):
    append_metrics(tmp_path, *({"role": "a/b", "time_s": n, "round": n, "loss": n} for n in range(1, 6001)))
    append_metrics(tmp_path, {"role": "a/b", "time_s": 1, "round": 1, "diverged": None})
    with serve(tmp_path) as url:
        curve, diverged = ask(url, "curve?metric=loss"), ask(url, "curve?metric=diverged")
    assert len(curve["x"]) == 601
    assert (curve["y"][0], curve["y"][-1]) == (fmean(range(1, 11)), 6000)
    assert (diverged["y"], diverged["note"]) == ([None], "Values that are NaN or infinite are not drawn: 1.")


def test_the_graph_and_the_timeline_agree_with_the_trace(simulated):
    with serve(simulated) as url:
        graph, timeline, client = ask(url, "graph"), ask(url, "timeline"), ask(url, "node?name=client1")
    reader = RunReader(simulated)
    reader.refresh()
    assert [node["name"] for node in graph["nodes"] if node["hub"]] == ["server"]
    assert (len(graph["nodes"]), len(graph["links"]), graph["pages"]) == (102, 100, 1)
    between_nodes = (one.bytes for (a, b), one in reader.traffic.items() if a != b and {a, b} <= set(reader.nodes))
    assert sum(link["bytes"] for link in graph["links"]) == sum(between_nodes) > 0
    for row in timeline["rows"][1:]:
        drawn_s = sum((end - begin) * busy for begin, end, busy in row["spans"].get("computing", ()))
        spans = [span for span in reader.spans if (span.node, span.kind) == (row["name"], "computing")]
        assert drawn_s == pytest.approx(sum(span.busy_s for span in spans), rel=0.02)
    late = [
        (row["name"], mark["time_s"]) for row in timeline["rows"] for mark in row["marks"] if mark["kind"] == "late"
    ]
    missed = [(one["left_out"].removesuffix("/trainer"), one["time_s"]) for one in logged(simulated, "left_out", "")]
    assert Counter(late) == Counter(missed) != Counter()
    assert sum(count for _, count in client["roles"][0]["labels"]) == 15


def test_ten_thousand_clients_come_in_pages_and_can_be_found(tmp_path):
    clients = ({"role": f"client{n}/trainer", "time_s": 1, "round": 1, "trained": 1} for n in range(10_000))
    append_metrics(tmp_path, *clients)
    with serve(tmp_path) as url:
        first, last, found = ask(url, "graph"), ask(url, "graph?page=1000"), ask(url, "timeline?find=client987")
    assert (len(first["nodes"]), first["others"], first["pages"]) == (110, 9890, 91)
    assert (last["page"], last["nodes"][-1]["name"]) == (90, "client9999")
    assert [row["name"] for row in found["rows"]] == ["client987", *(f"client987{n}" for n in range(10))]


def test_a_growing_run_is_followed_and_half_a_line_waits_for_its_end(tmp_path):
    line = json.dumps({"role": "a/b", "time_s": 2, "round": 2, "loss": 0.5}) + "\n"
    append_metrics(tmp_path, {"role": "a/b", "time_s": 1, "round": 1, "loss": 1.0})
    (tmp_path / "load.jsonl").write_text('{"time_s": 1, "node": "a", "cpu": 0.25}\n{"time_s": 2, "no')
    with serve(tmp_path) as url, (tmp_path / "metrics.jsonl").open("ab", buffering=0) as file:
        file.write(line[:20].encode())
        assert ask(url, "curve?metric=loss")["y"] == [1.0]
        file.write(line[20:].encode())
        assert ask(url, "curve?metric=loss")["y"] == [1.0, 0.5]
        assert ask(url, "node?name=a")["load"]["cpu"] == 0.25
        (tmp_path / "metrics.jsonl").write_text(line)
        assert ask(url, "curve?metric=loss")["y"] == [0.5]


DAMAGE = {
    "cut off": lambda content: content[: len(content) // 2 + 3],
    "zeroed": lambda content: b"\0" * 300 + content[300:],
    "binary": lambda content: bytes(range(256)) * 4,
    "other JSON": lambda content: b'[1, {"role": 3}]\n',
}


@pytest.mark.sample(4)
@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_file_is_named_and_the_rest_is_shown(simulated, tmp_path, damage):
    for name in ("metrics.jsonl", "trace.jsonl", "summary.json"):
        copy = shutil.copytree(simulated, tmp_path / name)
        (copy / name).write_bytes(DAMAGE[damage]((copy / name).read_bytes()))
        with serve(copy) as url:
            assert any(name in problem for problem in ask(url)["problems"]), name
            graph, *_ = (ask(url, view) for view in (*VIEWS, "node?name=server"))
        assert len(graph["nodes"]) == 102


def test_a_run_that_is_deleted_while_it_is_shown_says_so(copied):
    with serve(copied) as url:
        assert ask(url)["problems"] == []
        shutil.rmtree(copied)
        assert "has been moved or deleted" in ask(url)["problems"][0]
        assert all(ask(url, view) for view in VIEWS)


@pytest.mark.parametrize(
    ("method", "path", "message"),
    [
        ("GET", "1/graph", "no such run"),
        ("GET", "0/node?name=nobody", "no such node"),
        ("GET", "0/timeline?begin_s=nan", "expected a number"),
        ("POST", "0/stop", "only a live run"),
        ("POST", "0/pause", "only a live run"),
        ("POST", "0/move", "needs a role and a node"),
    ],
)
def test_a_wrong_request_gets_a_message(simulated, method, path, message):
    with serve(simulated) as url:
        status, content = request(url, f"/api/runs/{path}", method)
    assert status == 400
    assert message in content["error"]


def test_thinning_keeps_a_spike_in_the_band_and_a_diverged_peer_does_not_improve_the_mean(tmp_path):
    spiky = ({"role": "a/b", "time_s": n, "round": n, "norm": 100 if n == 77 else 1} for n in range(1, 3001))
    peers = ({"role": f"n{n}/peer", "time_s": 1, "round": 1, "loss": loss} for n, loss in enumerate((1, None, 2)))
    append_metrics(tmp_path, *spiky, *peers)
    with serve(tmp_path) as url:
        norm, loss = ask(url, "curve?metric=norm"), ask(url, "curve?metric=loss")
    assert (max(norm["high"]), norm["note"]) == (100, "Each point is the mean of 5.")
    assert loss["y"] == [None]


@pytest.mark.sample(2)
@pytest.mark.parametrize("is_deleted_first", [True, False])
def test_a_directory_that_is_reused_shows_only_the_new_run(copied, tmp_path, is_deleted_first):
    other = run_to_end(write_fedavg(tmp_path, name="other", clients=2, rounds=2))
    (other / "summary.json").write_text('{"status": "failed", "error": "it broke"}')
    with serve(copied) as url, serve(other) as fresh:
        assert ask(url)["state"] == "finished"
        if is_deleted_first:
            shutil.rmtree(copied)
            ask(url)
        shutil.copytree(other, copied, dirs_exist_ok=True)
        for key in ("name", "state", "nodes", "round", "end_s", "bytes", "problems"):
            assert ask(url)[key] == ask(fresh)[key], key
        assert all(ask(url, view) == ask(fresh, view) for view in VIEWS)


def test_a_live_run_of_personal_models_opens_on_their_own_data(tmp_path):
    on_all_data = {"role": "c1/trainer", "time_s": 1, "round": 1, "accuracy": 0.2, "is_run_model": False}
    append_metrics(tmp_path, on_all_data, {"role": "s/server", "time_s": 2, "round": 1, "client_accuracy": 0.9})
    with serve(tmp_path) as url:
        assert ask(url)["metrics"] == ["client_accuracy", "accuracy"]
