from __future__ import annotations

import csv
import json
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from rolecall.cli.compare import _name_builders, run_specs, seeds_of, split_values
from rolecall.comparing import Comparison
from rolecall.comparing.comparison import Amount
from rolecall.comparing.workload import Workload
from rolecall.core.errors import ConfigError

from .conftest import Rolecall

pytest.importorskip("torch")
pytest.importorskip("sklearn")


TINY = ("--dataset", "digits", "--model", "mlp", "--partition", "iid", "--clients", "5", "--rounds", "3")


def results(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir() if "-seed" in path.name)


@pytest.mark.integration
def test_a_table_the_numbers_and_a_figure_that_are_not_made_twice(rolecall: Rolecall, tmp_path: Path) -> None:
    command = ("compare", "fedavg", "gossip", *TINY, "--seeds", "1", "--jobs", "2", "--out", tmp_path)
    done = rolecall(*command)
    assert done.code == 0, done.err
    rows = [line.split() for line in done.out.splitlines()]
    table = {row[0]: row[1:] for row in rows[[row[:2] for row in rows].index(["name", "runs"]) + 1 : rows.index([])]}
    assert list(table) == ["fedavg", "gossip"]
    assert [row[0] for row in rows[rows.index([]) + 1 :]] == ["name", "fedavg", "gossip", "figure:"]
    assert table["fedavg"][0] == "1" and 0 < float(table["fedavg"][1]) < 1
    kept = results(tmp_path)
    assert [name.partition("-")[0] for name in kept] == ["fedavg", "gossip"]
    points = list(csv.DictReader((tmp_path / "comparison.csv").read_text().splitlines()))
    assert {point["name"] for point in points} == {"fedavg", "gossip"}
    before = [(tmp_path / name).stat().st_mtime_ns for name in kept]
    again = rolecall(*command, "--format", "jsonl")
    assert again.code == 0 and again.events[0]["done"] == 2
    assert [row["accuracy"] for row in again.of("compared")] == pytest.approx(
        [float(table[name][1]) for name in ("fedavg", "gossip")], abs=1e-4
    )
    assert again.last["status"] == "ok" and again.of("point") == []
    assert [(tmp_path / name).stat().st_mtime_ns for name in kept] == before


@pytest.mark.integration
def test_variations_are_told_apart_and_the_rest_fits_the_data(rolecall: Rolecall, tmp_path: Path) -> None:
    small = ("--dataset", "digits", "--clients", "5", "--rounds", "3")
    command = ("compare", "fedavg", *small, "--vary", "fraction=0.2,0.4", "--seeds", "3,", "--jobs", "2")
    done = rolecall(*command, "--out", tmp_path, "--format", "jsonl")
    assert done.code == 0, done.err
    assert [(row["name"], row["runs"]) for row in done.of("compared")] == [
        ("fedavg fraction=0.2", 1),
        ("fedavg fraction=0.4", 1),
    ]
    work = json.loads((tmp_path / results(tmp_path)[0]).read_text())["spec"]["work"]
    assert (work["model"], work["partition"]) == ("mlp", "sizes(288,288,288,288,288)")
    assert {event["seed"] for event in done.of("point")} == {3}


@pytest.mark.integration
def test_a_run_that_fails(rolecall: Rolecall, tmp_path: Path) -> None:
    done = rolecall("compare", "fedavg", *TINY, "--lr", "1e30", "--out", tmp_path, "--format", "jsonl", "--debug")
    assert done.code == 1
    assert "rolecall/architectures/base/tolerance.py" in done.err  # where it failed, in the other process
    assert "fedavg, seed 0: " in done.err and "finite" in done.err
    assert (done.last["status"], done.last["error_type"]) == ("failed", "RunFailed")
    assert results(tmp_path) == []


@pytest.mark.integration
def test_another_data_set_where_its_files_are(
    rolecall: Rolecall, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ROLECALL_DATA", "")  # takes back what the command sets
    rng = np.random.default_rng(7)
    for name in (*(f"data_batch_{number}.bin" for number in range(1, 6)), "test_batch.bin"):
        records = rng.integers(0, 256, (20, 3073), np.uint8)
        records[:, 0] %= 10
        (tmp_path / name).write_bytes(records.tobytes())
    command = ("compare", "fedavg", "--dataset", "cifar-10", "--clients", "2", "--each", "10", "--rounds", "3")
    done = rolecall(*command, "--seeds", "1", "--out", tmp_path / "out", "--data-dir", tmp_path, "--format", "jsonl")
    assert done.code == 0, done.err
    assert done.of("compared")[0]["samples"] >= 3 * 0.4 * 20


@pytest.mark.integration
def test_ctrl_c_keeps_what_is_done(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "rolecall", "compare", "fedavg", *TINY, "--seeds", "50", "--format"]
    process = subprocess.Popen(
        [*command, "jsonl", "--out", str(tmp_path)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    for line in process.stdout:
        if json.loads(line)["event"] == "done":
            break
    process.send_signal(signal.SIGINT)
    out, err = process.communicate()
    assert process.returncode == 5, err
    assert "the same command resumes from there" in err
    assert f"only {len(results(tmp_path))} of the 50 runs" in err
    last = json.loads(out.splitlines()[-1])
    assert last["terminal"] and last["status"] == "stopped" and last["runs"] == len(results(tmp_path)) >= 1


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["fedvag"], "there is no architecture 'fedvag'. Did you mean 'fedavg'?"),
        (["fedavg", "--model", "cn"], "there is no model 'cn'. Did you mean 'cnn'?"),
        (["fedavg", "--model", "nett:Net"], "--model nett:Net: there is no module nett"),
        (["fedavg", "--dataset", "digit"], "Did you mean 'digits'?"),
        (["fedavg", "--partition", "idd"], "there is no such scheme"),
        (["fedavg", "--device", "egde"], "there is no device profile 'egde'"),
        (["fedavg", "--network", "wify"], "there is no network profile 'wify'"),
        (["fedavg", "--seeds", "few"], "--seeds few: expected a count or a list"),
        (["fedavg", "--vary", "fraction"], "--vary fraction: expected KEY=V1,V2"),
        (["fedavg", "--vary", "fractoin=0.1"], "no parameter or option 'fractoin'. Did you mean 'fraction'?"),
        (["fedavg", "--seconds", "3"], "there are several budgets"),
        (["fedavg", "--best", "time"], "Give --target"),
        (["fedavg", "--plot", "curves.jpeg"], "End it with one of .png, .pdf, .svg"),
        (["fedavg", "--log", "rounds"], "expected one of samples, time, bytes, accuracy"),
        (["nowhere.py"], "there is no such file"),
        (["fedavg", "--set", "fractoin=0.1"], "Did you mean 'fraction'?"),
        (["fedavg", "gossip", "--set", "gosip:fanout=1"], "'gosip' is not compared. Did you mean 'gossip'?"),
        (["fedavg", "gossip", "--set", "fedavg:fanout=1"], "fedavg has no parameter or option 'fanout'"),
    ],
)
def test_what_is_wrong_is_said_before_anything_runs(
    rolecall: Rolecall, tmp_path: Path, arguments: list[str], message: str
) -> None:
    done = rolecall("compare", *TINY, *arguments, "--out", tmp_path / "out")
    assert (done.code, done.out) == (2, "")
    assert message in done.err
    assert not (tmp_path / "out").exists()


def test_a_setting_for_all_is_for_those_that_know_it() -> None:
    work = Workload(dataset="digits", model="mlp", clients=5, partition="iid")
    amount = Amount(budget=100, every=50, test_samples=50)
    overrides, vary = ["fanout=1", "fedavg:epochs=2"], ["lr=0.1,0.2"]
    entries = run_specs(["fedavg", "gossip"], overrides, vary, [0, 7], work, amount)
    assert [(entry.seed, entry.label, entry.overrides) for entry in entries[2:6]] == [
        (0, "gossip lr=0.1", ("fanout=1", "lr=0.1")),
        (0, "gossip lr=0.2", ("fanout=1", "lr=0.2")),
        (7, "fedavg lr=0.1", ("epochs=2", "lr=0.1")),
        (7, "fedavg lr=0.2", ("epochs=2", "lr=0.2")),
    ]


def test_values_are_split_outside_of_brackets_and_quotes() -> None:
    values = ["topk(0.1)", "choco(0.1, gamma=0.5)", "my.module:Codec", "[1,1,0.2]", "'a,b'", "{$cycle: [1, 2]}"]
    assert split_values(",".join(values)) == values


OWN = """
from rolecall.architectures import fedavg
from rolecall.learn.codecs import Half

class Mine(Half):
    pass

def app(model, data, **options):
    return fedavg.app(model, data, **options)
"""


@pytest.mark.integration
def test_a_file_a_codec_of_ones_own_and_the_best_of_a_sweep(
    rolecall: Rolecall, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    Path("own_contender.py").write_text(OWN)
    Path("msgspec.py").write_text("raise SystemExit(7)")  # a worker must not import it while it starts
    command = "compare mine=own_contender.py plain=fedavg --dataset digits --clients 2 --bytes 2e5 --seeds 1 --points 2"
    command += " --vary mine:upload=topk(0.1),own_contender:Mine --vary plain:lr=1e30,0.1 --best accuracy --target 0.2"
    done = rolecall(*command.split(), "--format", "jsonl", "--plot-summary", "summary.svg")
    assert done.code == 0, done.err
    assert [row["name"] for row in done.of("compared")] == ["mine upload=own_contender:Mine", "plain lr=0.1"]
    assert [event["name"] for event in done.of("failed")] == ["plain lr=1e30"]
    rows = {row["name"]: row for row in Comparison.load("compare").summary()}
    per_message = {name: row["bytes"] / row["messages"] for name, row in rows.items() if row["runs"]}
    assert per_message["mine upload=own_contender:Mine"] == pytest.approx(0.75 * per_message["plain lr=0.1"], rel=0.02)
    assert all(row["bytes"] <= 2e5 for row in done.of("compared"))
    assert "to accuracy 0.2" in Path("summary.svg").read_text()
    finished = {run.name: run for run in Comparison.load("compare").runs if run.error is None}
    Path("compare/comparison.json").unlink()  # as after a kill
    assert {run.name: run for run in Comparison.load("compare").runs} == finished


@pytest.mark.parametrize(("text", "seeds"), [("3", [0, 1, 2]), ("7,", [7]), ("3,5,3", [3, 5])])
def test_seeds(text: str, seeds: list[int]) -> None:
    assert seeds_of(text) == seeds


@pytest.mark.parametrize("text", ["", "0", "-1", "1001", "1.5", ","])
def test_no_seeds(text: str) -> None:
    with pytest.raises(ConfigError, match="--seeds"):
        seeds_of(text)


def test_all_leaves_out_the_personalized_architectures_which_change_the_test() -> None:
    labels = set(_name_builders(["all"]))
    assert {"fedavg", "moon", "dpsgd"} <= labels and labels.isdisjoint({"ditto", "fedrep", "ifca", "local-only"})


OWN_PARTS = """
from sklearn.linear_model import SGDClassifier

from rolecall.learn import SklearnModel, Transform


class Flaky(Transform):
    def on_client(self, change, context):
        if context.client == "client1":
            raise RuntimeError("its disk is full")
        return change


class Broken(Transform):
    def on_server(self, change, context):
        raise RuntimeError("a bug")


class Killed(Transform):
    def on_server(self, change, context):
        import os, signal, subprocess, sys
        subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])  # it inherits the worker's pipes
        os.kill(os.getpid(), signal.SIGKILL)


def make():
    return SklearnModel(SGDClassifier(loss="log_loss", learning_rate="constant", eta0=0.003), inputs=64, classes=10)
"""


@pytest.fixture
def own_parts(tmp_path, monkeypatch):
    (tmp_path / "compared_parts.py").write_text(OWN_PARTS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("compared_parts", None)


@pytest.mark.integration
def test_warnings_of_a_run_are_shown_and_finished_runs_outlast_a_failure(rolecall, own_parts, tmp_path):
    Comparison([]).save(tmp_path / "comparison.json")
    options = ("--set", "fraction=1.0", "--set", "a:transforms=compared_parts:Flaky", "--seeds", "1", "--out", tmp_path)
    done = rolecall("compare", "a=fedavg", "b=fedavg", *TINY, *options, "--set", "b:transforms=compared_parts:Broken")
    assert done.code != 0
    assert "warning: a, seed 0: client1/trainer failed in round 1: RuntimeError: its disk is full" in done.err
    assert [run.contender for run in Comparison.load(tmp_path).runs] == ["a"]
    (tmp_path / "comparison.json").unlink()
    assert [run.contender for run in Comparison.load(tmp_path).runs] == ["a"]


@pytest.mark.integration
@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGKILL")
def test_keep_going_continues_after_a_run_whose_process_was_killed(rolecall, own_parts, tmp_path):
    options = ("--set", "a:transforms=compared_parts:Killed", "--seeds", "1", "--jobs", "1", "--out", tmp_path)
    done = rolecall("compare", "a=fedavg", "b=fedavg", *TINY, *options, "--keep-going")
    assert done.code == 0
    killed, finished = Comparison.load(tmp_path).runs
    assert "lack of memory" in killed.error
    assert finished.error is None and finished.points


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_the_table_is_printed_if_a_figure_cannot_be_written(rolecall, tmp_path):
    done = rolecall("compare", "fedavg", *TINY, "--seeds", "1", "--out", tmp_path, "--plot", "/proc/curves.png")
    assert done.code == 2
    assert "the figure cannot be written" in done.err
    assert str(Comparison.load(tmp_path)) in done.out


@pytest.mark.integration
def test_model_keeps_its_own_learning_rate(rolecall, own_parts):
    def measure(*more):
        command = ("compare", "fedavg", *TINY, "--model", "compared_parts:make", "--seeds", "1", "--points", "1")
        return rolecall(*command, "--format", "jsonl", *more).of("compared")[0]["loss"]

    assert measure() == measure("--lr", "0.003")


@pytest.mark.integration
def test_the_table_has_runs_whose_files_were_deleted_meanwhile(tmp_path):
    command = [sys.executable, "-m", "rolecall", "compare", "fedavg", *TINY, "--seeds", "3", "--jobs", "1"]
    command += ["--format", "jsonl", "--out", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        for event in map(json.loads, process.stdout):
            if event["event"] == "done" and event["done"] == 1:
                next(tmp_path.glob(f"*-seed{event['seed']}-*")).unlink()
    assert (process.returncode, event["runs"]) == (0, 3)


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
@pytest.mark.parametrize(
    ("arguments", "code", "said"), [(["list"], 141, "warning: the output cannot"), (["show", "nonsense"], 2, "error: ")]
)
def test_a_command_whose_output_is_on_a_full_disk_says_so(arguments, code, said):
    with open("/dev/full", "w") as full:
        command = [sys.executable, "-m", "rolecall", "data", *arguments, "--format", "jsonl"]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False)
    assert done.returncode == code
    assert done.stderr.startswith(said) and done.stderr.count("\n") == 1
