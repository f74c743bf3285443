"""`rc.run(run_dir=...)` writes the run directory of `rolecall run`."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import threading

import anyio
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.dashboard.watching import WatchedRun, locate_run
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import shard
from rolecall.observe.run_directory import read_metrics
from tests.dashboard.scenes import ROOT, write_fedavg
from tests.dashboard.softmax import Softmax


def build(rounds=2, model=Softmax):
    shards = [shard("digits", index=index, of=3, seed=0) for index in range(3)]
    return fedavg.app(model(), shards[:2], test=shards[2], rounds=rounds, seed=1)


def read_summary(directory):
    return json.loads((directory / "summary.json").read_text())


def read_files(directory):
    return {file.name: file.read_bytes() for file in directory.iterdir()}


def list_rounds(directory):
    return [metric.values["round"] for metric in read_metrics(directory) if "accuracy" in metric.values]


def run_command(*words):
    subprocess.run([sys.executable, "-m", "rolecall", *map(str, words)], cwd=ROOT, check=True)


@pytest.mark.sample(2)
@pytest.mark.parametrize("engine", ["local", "sim", pytest.param("processes", marks=pytest.mark.integration)])
def test_the_dashboard_reads_a_run_of_objects_in_memory(engine, tmp_path):
    history = rc.run_sync(build(), engine=engine, overrides=["lr=0.2"], run_dir=tmp_path / "a")
    assert history.digest == read_summary(tmp_path / "a")["digest"] == rc.run_sync(build(), overrides="lr=0.2").digest
    assert (rc.Tensors.load(tmp_path / "a/model.safetensors")["weight"] == history.final["weight"]).all()
    watched = WatchedRun(locate_run(str(tmp_path)))
    watched.refresh({})
    shown = watched.describe()
    assert (shown["state"], shown["problems"], shown["settings"]) == ("finished", [], ["lr=0.2", "seed 1"])
    assert shown["bytes"] > 0 and len(watched.reader.metrics) == len(history.metrics)


@pytest.mark.integration
def test_a_script_writes_the_files_of_the_command_which_resumes_from_them(tmp_path):
    app, own = write_fedavg(tmp_path), tmp_path / "script/a"
    run_command("run", app, "--runs-dir", tmp_path / "command")
    rc.run_sync(app, run_dir=own)
    [other] = (tmp_path / "command").iterdir()
    assert read_files(own).keys() == read_files(other).keys()
    varying = dict.fromkeys(("wall_s", "run_dir", "versions"))
    assert read_summary(own) | varying == read_summary(other) | varying
    run_command("run", "--resume", own)
    assert [list_rounds(run) for run in own.parent.iterdir()] == [[1, 2, 3]] * 2


@pytest.mark.integration
def test_a_demo_records_its_settings(tmp_path):
    run_command("demo", "--rounds=1", "--set=lr=0.02", "--runs-dir", tmp_path)
    assert WatchedRun(locate_run(str(tmp_path))).describe()["settings"][:2] == ["rounds=1", "lr=0.02"]


@pytest.mark.sample(2)
@pytest.mark.parametrize("is_separate", [False, True])
def test_a_resumed_run_has_all_rounds_and_leaves_the_earlier_directory_unchanged(is_separate, tmp_path):
    first, separate = tmp_path / "a", {"checkpoints": tmp_path / "kept", "resume": "last"} if is_separate else {}
    rc.run_sync(build(), run_dir=first, **separate)
    before = read_files(first)
    history = rc.run_sync(build(4), run_dir=first, **(separate or {"resume": first}))
    assert read_files(first) == before and ("last-checkpoint.safetensors" in before) != is_separate
    assert history.resumed_round == 2 and list_rounds(history.run_dir) == [1, 2, 3, 4]
    assert read_summary(tmp_path / "a-2")["digest"] == rc.run_sync(build(4)).digest


class FailsInRoundTwo(Softmax):
    def fit(self, params, data, **options):
        if params["weight"].any():
            raise ValueError("diverged")
        return super().fit(params, data)


def test_a_failed_run_keeps_its_error_metrics_and_model(tmp_path):
    with pytest.raises(ApplicationFailed) as raised:
        rc.run_sync(build(model=FailsInRoundTwo), run_dir=tmp_path)
    summary = read_summary(raised.value.history.run_dir)
    assert summary["status"] == "failed" and "diverged" in summary["error"] and list_rounds(tmp_path) == [1]
    assert (rc.Tensors.load(summary["model"])["weight"] == raised.value.history.final["weight"]).all()


@pytest.mark.may_block("the checkpointer calls stat on the event loop")
async def test_simultaneous_runs_that_are_stopped_and_cancelled_get_a_directory_each(tmp_path):
    app = await anyio.to_thread.run_sync(build, 100_000)

    async def run(cancels):
        with anyio.CancelScope() as scope:
            stop = threading.Event()
            end = scope.cancel if cancels else stop.set
            observers = [lambda record: isinstance(record, rc.types.Metric) and end()]
            await rc.run(app, run_dir=tmp_path / "a", stop=stop, observers=observers)

    async with anyio.create_task_group() as group:
        group.start_soon(run, True)
        group.start_soon(run, False)
    assert {read_summary(tmp_path / name)["status"] for name in ("a", "a-2")} == {"aborted", "stopped"}


def test_the_history_survives_the_loss_of_the_directory(tmp_path, caplog):
    def replace_by_file(record):
        if isinstance(record, rc.types.Metric) and (tmp_path / "a").is_dir():
            shutil.move(tmp_path / "a", tmp_path / "moved")
            (tmp_path / "a").touch()

    history = rc.run_sync(build(), run_dir=tmp_path / "a", observers=[replace_by_file])
    assert history.status == "ok" and "cannot be recorded" in caplog.text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"run_dir": "."}, "has other files"),
        ({"run_dir": "app.yaml"}, "cannot be created"),
        ({"run_dir": True}, "the path of a directory"),
        ({"run_dir": "a", "checkpoints": "./a"}, "is also the run_dir"),
        ({"run_dir": "a", "resume": "last"}, "checkpoints="),
        ({"run_dir": "a", "workers": 2}, "does not start workers"),
    ],
)
def test_a_refused_run_writes_nothing(options, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "app.yaml").write_text("mine")
    with pytest.raises(ConfigError, match=message):
        rc.run_sync(build(), **options)
    assert read_files(tmp_path) == {"app.yaml": b"mine"}


def test_the_newest_run_is_found_whatever_its_name(tmp_path):
    for name, changed_s in {"trial-9": 1.1e9, "trial-10": 1.2e9, "20000101-000000-copied": 1.3e9}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "metrics.jsonl").touch()
        os.utime(tmp_path / name, (changed_s, changed_s))
    assert locate_run(str(tmp_path)).name == "trial-10"


def test_one_failed_write_loses_neither_the_model_nor_the_metrics(tmp_path, caplog, disk_full_once):
    history = rc.run_sync(build(), engine="sim", run_dir=tmp_path / "a")
    assert disk_full_once and "No space left" in caplog.text
    assert rc.Tensors.load(tmp_path / "a/model.safetensors") == history.final
    assert [metric.values for metric in read_metrics(tmp_path / "a")] == [metric.values for metric in history.metrics]
    assert read_summary(tmp_path / "a")["status"] == "ok"


def test_the_model_gets_the_last_space_on_the_disk_before_the_curve(tmp_path, charge_run_directories):
    pytest.importorskip("matplotlib")
    sizes = []
    charge_run_directories(sizes.append)
    rc.run_sync(build(), engine="sim", run_dir=tmp_path / "a")
    size_of = {file.name: file.stat().st_size for file in (tmp_path / "a").iterdir()}
    assert sizes.index(size_of["model.safetensors"]) < sizes.index(size_of["curve.png"])


def test_a_directory_that_is_deleted_during_the_run_gets_its_metrics_back(tmp_path, caplog):
    def delete(record):
        if isinstance(record, rc.types.Metric) and (tmp_path / "a/app.yaml").exists():
            shutil.move(tmp_path / "a", tmp_path / "moved")

    history = rc.run_sync(build(), engine="sim", run_dir=tmp_path / "a", observers=[delete])
    assert "removed during the run" in caplog.text
    assert len(read_metrics(tmp_path / "a")) == len(history.metrics)
    assert rc.Tensors.load(tmp_path / "a/model.safetensors") == history.final


@pytest.mark.skipif(sys.platform != "linux", reason="needs a directory to which even root cannot write")
def test_unwritable_checkpoints_are_refused_before_training():
    with pytest.raises(ConfigError, match=r"checkpoints: /proc cannot be written to .* writable directory"):
        rc.run_sync(build(), checkpoints="/proc")
