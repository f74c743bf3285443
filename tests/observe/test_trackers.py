"""Metrics in TensorBoard, MLflow and Weights & Biases, read back with their own readers."""

from __future__ import annotations

import contextlib
import logging
import math
import re
import socket
import sys
import threading
from pathlib import Path

import anyio
import anyio.to_thread
import numpy as np
import pytest

import rolecall as rc


class Learner(rc.Role):
    """Logs two rounds."""

    async def main(self) -> None:
        for round in (1, 2):
            self.log(**{"top@1": round}, round=round, accuracy=round / 4, note="some text")


APP = rc.App(
    name="tracked", parameters={"lr": 0.5}, nodes={"n": rc.NodeSpec()}, roles={"n": {"learner": rc.RoleSpec(Learner)}}
)
KEY, VALUES = "n/learner/accuracy", [(1, 0.25), (2, 0.5)]


def test_tensorboard(tmp_path: Path) -> None:
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    for _ in range(2):  # in one second
        rc.run_sync(APP, tensorboard=tmp_path)
    [run, other] = tmp_path.iterdir()
    for place in (run, other):
        events = EventAccumulator(str(place)).Reload()
        assert [(event.step, event.value) for event in events.Scalars(KEY)] == VALUES


def test_mlflow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")  # a database needs more of MLflow
    rc.run_sync(APP, mlflow=str(tmp_path), seed=7)
    client = mlflow.MlflowClient(str(tmp_path))
    [run] = client.search_runs([client.get_experiment_by_name("tracked").experiment_id])
    assert (run.info.status, run.data.params) == ("FINISHED", {"lr": "0.5", "seed": "7"})
    assert [(metric.step, metric.value) for metric in client.get_metric_history(run.info.run_id, KEY)] == VALUES
    assert run.data.metrics["n/learner/top_1"] == 2, "MLflow refuses an @"


class Endless(rc.Role):
    async def main(self):
        self.log(round=1, accuracy=0.25)
        await anyio.sleep_forever()


class Broken(rc.Role):
    async def main(self):
        raise ValueError("broken")


@pytest.mark.parametrize(("role", "status"), [(Endless, "KILLED"), (Broken, "FAILED")])
def test_mlflow_shows_how_a_run_ended(tmp_path, monkeypatch, role, status):
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    app = rc.App(name="ended", nodes={"n": rc.NodeSpec()}, roles={"n": {"learner": rc.RoleSpec(role)}})
    stop = threading.Event()
    with contextlib.suppress(rc.errors.ApplicationFailed):
        rc.run_sync(app, mlflow=str(tmp_path), stop=stop, observers=[lambda _: stop.set()] * (role is Endless))
    client = mlflow.MlflowClient(str(tmp_path))
    [run] = client.search_runs([client.get_experiment_by_name("ended").experiment_id])
    assert run.info.status == status


class Missed(logging.Handler):
    """Notices that a tracker misses metrics."""

    def __init__(self) -> None:
        super().__init__()
        self.noticed = threading.Event()

    def emit(self, record: logging.LogRecord) -> None:
        if "mlflow is missing metrics of n/learner" in record.getMessage():
            self.noticed.set()


class Unlucky(rc.Role):
    """Logs a round while the tracker cannot be reached, and one when it can again."""

    def __init__(self, place: str) -> None:
        self.place = Path(place)

    async def main(self) -> None:
        missed, log = Missed(), logging.getLogger("rolecall.observe.trackers")
        log.addHandler(missed)
        away = self.place.rename(self.place.with_name("away"))
        self.log(round=1, accuracy=0.25)
        await anyio.to_thread.run_sync(missed.noticed.wait, 10)
        away.rename(self.place)
        log.removeHandler(missed)
        self.log(round=2, accuracy=0.5)


def test_a_tracker_goes_on_after_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    place = str(tmp_path / "runs")
    role = rc.RoleSpec(Unlucky, {"place": place})
    rc.run_sync(rc.App(name="unlucky", nodes={"n": rc.NodeSpec()}, roles={"n": {"learner": role}}), mlflow=place)
    client = mlflow.MlflowClient(place)
    [run] = client.search_runs([client.get_experiment_by_name("unlucky").experiment_id])
    assert (run.info.status, run.data.metrics) == ("FINISHED", {KEY: 0.5})


@pytest.mark.integration
def test_wandb(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("wandb")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setattr(sys, "exit", sys.exit)  # wandb replaces it, and later tests must get it back
    rc.run_sync(APP, wandb="tests")
    file = find_last_wandb_file()  # only its server reads them, and keys and values are text
    found = re.findall(rb"n/learner/accuracy.{1,4}?(0\.\d+)", file.read_bytes(), re.DOTALL)
    assert list(dict.fromkeys(found)) == [b"0.25", b"0.5"]


@pytest.mark.parametrize("name", ["tensorboard", "mlflow", "wandb"])
def test_a_library_that_is_not_installed_is_named_with_the_command(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in [module for module in sys.modules if module.partition(".")[0] == name] or [name]:
        monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(rc.errors.MissingDependency, match=rf"pip install 'rolecall\[{name}\]'"):
        rc.run_sync(APP, **{name: "place"})


def test_a_tracker_that_takes_no_run_is_named() -> None:
    pytest.importorskip("mlflow")
    with pytest.raises(rc.errors.ConfigError, match="mlflow=nonsense://: it refused to create a run"):
        rc.run_sync(APP, mlflow="nonsense://")


@pytest.fixture(autouse=True)
def _stay_on_this_machine(monkeypatch):
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setattr(sys, "exit", sys.exit)  # wandb replaces it, and later tests must get it back
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")


def find_last_wandb_file():
    root = Path(pytest.importorskip("wandb").setup().settings.root_dir)  # that of the first run of this process
    return max(root.glob("wandb/offline-run-*/*.wandb"), key=lambda file: file.stat().st_mtime_ns)


def logging_app(*rows, **parameters):
    class Logger(rc.Role):
        async def main(self) -> None:
            for row in rows:
                self.log(**row)
                await anyio.sleep(0.25 if "took" in row else 0)

    roles = {"n": {"r": rc.RoleSpec(Logger)}}
    return rc.App(name="rows", parameters=parameters, nodes={"n": rc.NodeSpec()}, roles=roles)


def read_mlflow(place):
    client = pytest.importorskip("mlflow").MlflowClient(str(place))
    [run] = client.search_runs([client.get_experiment_by_name("rows").experiment_id])
    points = {name: client.get_metric_history(run.info.run_id, name) for name in run.data.metrics}
    return run.data, {name: [(point.step, point.value) for point in found] for name, found in points.items()}


def test_every_name_gets_its_own_in_mlflow(tmp_path):
    names = ["a<5", "a>5", "a_5", "./x", "../x", "x//y", "x/", ".", "loss", "loss/train", "val/loss", "val", "é" * 200]
    names += ["long" * 80 + "1", "long" * 80 + "2"]
    values = {name: float(number) for number, name in enumerate(names)}
    rc.run_sync(logging_app({"round": 1, **values}, {"round": 2, **values}, long="x" * 7000), mlflow=tmp_path)
    _, points = read_mlflow(tmp_path)
    assert sorted(points.values()) == [[(1, value), (2, value)] for value in values.values()]
    assert points["n/r/a_5"][0] == (1, 2.0), "a valid name stays"


def test_every_kind_of_value_reaches_the_trackers(tmp_path, monkeypatch):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    monkeypatch.chdir(tmp_path)
    numbers = {"nan": math.nan, "inf": -math.inf, "yes": True, "large": 2**62, "array": np.float32(0.5), "epoch": 3}
    app = logging_app({"round": 1, "note": "größer", **numbers})
    rc.run_sync(app, mlflow=(tmp_path / "store").as_uri(), tensorboard="board", wandb="team/project")
    expected = pytest.approx({f"n/r/{name}": float(value) for name, value in numbers.items()}, nan_ok=True)
    data, _ = read_mlflow(tmp_path / "store")
    assert data.metrics == expected and data.tags["n/r/note"] == "größer"
    events = EventAccumulator(str(next((tmp_path / "board").iterdir()))).Reload()
    assert {tag: events.Scalars(tag)[0].value for tag in events.Tags()["scalars"]} == expected
    assert events.Tensors("n/r/note/text_summary")[0].tensor_proto.string_val == ["größer".encode()]
    file = find_last_wandb_file()
    assert all(text in file.read_bytes() for text in (b"n/r/note", b"n/r/nan", b"\x04team", b"\x07project"))


def test_tensorboard_takes_a_url(tmp_path, monkeypatch):
    fsspec = pytest.importorskip("fsspec")
    monkeypatch.chdir(tmp_path)
    rc.run_sync(APP, tensorboard="memory://bucket/logs")
    [file] = fsspec.filesystem("memory").find("/bucket/logs")
    assert KEY.encode() in fsspec.filesystem("memory").cat(file) and not list(tmp_path.iterdir())


def test_fractional_steps_stay_apart(tmp_path):
    rows = [{"epoch": epoch, "loss": epoch + 1} for epoch in (0.0, 0.25, 0.5, 1.0)]
    rc.run_sync(logging_app(*rows, {"took": 1}, {"took": 2}), mlflow=tmp_path, engine="sim")
    _, points = read_mlflow(tmp_path)
    assert points["n/r/loss"] == [(0, 1.0), (1, 1.25), (2, 1.5), (3, 2.0)]
    assert points["n/r/epoch"] == [(1, 0.25), (2, 0.5), (3, 1.0)]
    [(first_ms, _), (second_ms, _)] = points["n/r/took"]
    assert second_ms - first_ms == 250


@pytest.mark.sample(2)
@pytest.mark.parametrize("listens", [True, False], ids=["silent", "closed"])
def test_a_dead_mlflow_server_does_not_stall_a_run(listens, monkeypatch, caplog):
    monkeypatch.setattr("rolecall.observe.tracker_clients._SERVER_PATIENCE_S", 0.2)
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "2")  # so that the abandoned thread ends soon
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_BACKOFF_FACTOR", "0" if listens else "1")
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_BACKOFF_JITTER", "0")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if listens:
            server.listen()
        history = rc.run_sync(APP, mlflow=f"http://me:secret@127.0.0.1:{server.getsockname()[1]}")
    for thread in threading.enumerate():
        if thread.name == "rolecall-mlflow":
            thread.join(30)  # it logs each retry, which a later test would take for its own warning
    assert history.last("accuracy") == 0.5
    said = [record.getMessage() for record in caplog.records if record.name == "rolecall.observe.trackers"]
    assert "does not answer, and has not received all metrics" in said[-1] and "secret" not in str(said)


@pytest.mark.parametrize("source", ["import something_it_needs", "raise TypeError('something_it_needs')"])
def test_a_broken_library_is_not_called_missing(source, tmp_path, monkeypatch):
    (tmp_path / "wandb.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "wandb", raising=False)
    with pytest.raises(rc.errors.MissingDependency, match=r"is installed but does not load .*something_it_needs"):
        rc.run_sync(APP, wandb="place")


def test_metrics_that_wait_go_to_mlflow_together(tmp_path, monkeypatch):
    client = pytest.importorskip("mlflow").MlflowClient
    log_batch, sizes, all_logged = client.log_batch, [], threading.Event()

    def slowly(self, run, metrics=(), **others):
        if metrics:
            all_logged.wait(30)
            sizes.append(len(metrics))
        return log_batch(self, run, metrics=metrics, **others)

    def observe(record):
        if getattr(record, "values", {}).get("last"):
            all_logged.set()

    monkeypatch.setattr(client, "log_batch", slowly)
    rows = [{"round": round, "loss": 1 / round, "note": f"r{round}"} for round in range(1, 41)]
    rc.run_sync(logging_app(*rows, {"round": 41, "last": 1}), mlflow=str(tmp_path), observers=[observe])
    data, points = read_mlflow(tmp_path)
    assert points["n/r/loss"] == [(round, 1 / round) for round in range(1, 41)] and data.tags["n/r/note"] == "r40"
    assert len(sizes) <= 3


def test_stopping_ends_the_wait_for_a_tracker_and_keeps_the_result(tmp_path, monkeypatch, caplog):
    stop, returned = threading.Event(), threading.Event()
    client = pytest.importorskip("mlflow").MlflowClient
    monkeypatch.setattr(client, "set_terminated", lambda *args: (stop.set(), returned.wait(30)))
    history = rc.run_sync(APP, mlflow=str(tmp_path), stop=stop)
    returned.set()
    assert history.last("accuracy") == 0.5 and "may lack the last metrics" in caplog.text


def test_the_end_of_a_run_says_how_much_a_tracker_lacks(tmp_path, caplog):
    pytest.importorskip("mlflow")
    role = rc.RoleSpec(Unlucky, {"place": str(tmp_path / "runs")})
    app = rc.App(name="unlucky", nodes={"n": rc.NodeSpec()}, roles={"n": {"learner": role}})
    rc.run_sync(app, mlflow=str(tmp_path / "runs"))
    assert "may lack 1 or more of the run's values" in caplog.text


def test_an_observer_that_edits_a_metric_changes_no_result(tmp_path):
    def observe(record):
        if "accuracy" in getattr(record, "values", ()):
            record.values["accuracy"] *= 100
            record.values.pop("round")

    history = rc.run_sync(APP, observers=[observe], run_dir=tmp_path / "run")
    assert [(each.values["round"], each.values["accuracy"]) for each in history.metrics] == VALUES
    assert '"accuracy": 0.25' in (tmp_path / "run" / "metrics.jsonl").read_text()


def test_a_value_that_mlflow_refuses_does_not_cost_those_of_its_batch(tmp_path, monkeypatch):
    client = pytest.importorskip("mlflow").MlflowClient
    log_batch, all_logged = client.log_batch, threading.Event()

    def refuse(self, run, metrics=(), **others):
        if metrics and all_logged.wait(30) and any(each.key == "n/r/bad" for each in metrics):
            raise ValueError("refused")
        return log_batch(self, run, metrics=metrics, **others)

    def observe(record):
        if "bad" in getattr(record, "values", ()):
            all_logged.set()

    monkeypatch.setattr(client, "log_batch", refuse)
    rows = [{"round": round, "loss": 1.0} for round in range(1, 11)]
    rc.run_sync(logging_app(*rows, {"round": 11, "bad": 1}), mlflow=str(tmp_path), observers=[observe])
    assert read_mlflow(tmp_path)[1] == {"n/r/loss": [(round, 1.0) for round in range(1, 11)]}
