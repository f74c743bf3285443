from __future__ import annotations

import json
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rolecall.app.conversion import dump
from rolecall.core.tensors import Tensors

from .conftest import Done, Rolecall

HERE = Path(__file__).parent
Run = Callable[..., Done]


def application(directory: Path, class_: str = "Counter", **content: Any) -> Path:
    """Write an application of one role of `tiny_roles`."""
    role = {"class": f"tiny_roles:{class_}", **content.pop("role", {})}
    if class_ == "Counter":
        role["options"] = {"rounds": "${rounds}", **role.get("options", {})}
    app = {
        "name": "tiny",
        "parameters": {"rounds": 3},
        "nodes": {"n": {}},
        "roles": {"n": {"role": role}},
        "import_from": [str(Path(__file__).parent)],
        **content,
    }
    path = directory / "app.yaml"
    path.write_text(dump(app))
    return path


@pytest.fixture(autouse=True)
def _paths(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(os, "environ", os.environ.copy())


@pytest.fixture
def run(rolecall: Rolecall, tmp_path: Path) -> Run:
    """Run an application, with its run directory at `tmp_path/runs`."""

    def call(path: Path, *arguments: str) -> Done:
        return rolecall("run", path, "--runs-dir", tmp_path / "runs", *arguments)

    return call


def only_run(tmp_path: Path) -> Path:
    [directory] = (tmp_path / "runs").iterdir()
    return directory


def test_for_people(run: Run, tmp_path: Path) -> None:
    done = run(application(tmp_path), "--seed", "7")
    assert (done.code, done.err) == (0, "")
    lines = done.out.splitlines()
    assert lines[0] == "tiny: 1 node, 1 role, engine local, seed 7"
    assert [line[:26] for line in lines[1:4]] == [f"round {r}/3  accuracy 0.{r}000" for r in (1, 2, 3)]
    assert any(line.endswith("0.300") for line in lines)
    assert lines[-3].startswith("tiny finished with accuracy 0.3000 after 3 rounds in ")
    assert lines[-1] == f"run directory: {only_run(tmp_path)}"


def test_for_programs(run: Run, tmp_path: Path) -> None:
    done = run(application(tmp_path), "--seed", "7", "--format", "jsonl")
    assert (done.code, done.err) == (0, "")
    began = {"event": "started", "name": "tiny", "engine": "local", "seed": 7}
    assert began.items() <= done.events[0].items()
    statuses = [event["status"] for event in done.of("status") if event["role"] == "n/role"]
    assert statuses[:2] == ["starting", "ready"]
    metrics = done.of("metric")
    assert [(event["role"], event["round"], event["accuracy"]) for event in metrics] == [
        ("n/role", 1, 0.1),
        ("n/role", 2, 0.2),
        ("n/role", 3, 0.3),
    ]
    ended = {"event": "finished", "status": "ok", "architecture": "tiny", "rounds": 3}
    assert ended.items() <= done.last.items()
    assert done.last["accuracy"] == 0.3
    assert done.last["wall_s"] > 0
    assert len(done.last["digest"]) >= 32


def test_what_a_started_call_returned_is_in_every_output(run: Run, tmp_path: Path) -> None:
    app = application(tmp_path, "Adder", start={"call": "n/role.add", "with": {"numbers": [1, 2]}})
    done = run(app, "--format", "jsonl")
    assert done.last["returned"] == {"n/role.add": {"sum": 3}}
    assert json.loads((only_run(tmp_path) / "summary.json").read_text())["returned"] == {"n/role.add": {"sum": 3}}
    lines = run(app).out.splitlines()
    assert lines[-4:-2] == ["n/role  sum 3", 'n/role.add returned {"sum": 3}']


def test_everything_is_in_the_run_directory_and_runs_again_from_there(run: Run, tmp_path: Path) -> None:
    first = run(application(tmp_path), "--set", "rounds=5", "--format", "jsonl").last
    directory = Path(first["run_dir"])
    metrics = (directory / "metrics.jsonl").read_text().splitlines()
    assert {path.name for path in directory.iterdir()} >= {
        "app.yaml",
        "log.txt",
        "metrics.jsonl",
        "model.safetensors",
        "summary.json",
    }
    assert [json.loads(line)["round"] for line in metrics] == [1, 2, 3, 4, 5]
    assert "n/role is ready" in (directory / "log.txt").read_text()
    assert json.loads((directory / "summary.json").read_text())["digest"] == first["digest"]
    assert Tensors.load(directory / "model.safetensors")["w"].shape == (2,)
    again = run(directory / "app.yaml", "--format", "jsonl").last
    assert (again["digest"], again["seed"], again["rounds"]) == (first["digest"], first["seed"], 5)
    assert again["run_dir"] != first["run_dir"]


@pytest.mark.parametrize("engine", ["local", "sim", "processes"])
def test_what_roles_and_libraries_say_is_kept_and_shown(run: Run, tmp_path: Path, engine: str) -> None:
    of_node = "n: " if engine == "processes" else ""
    done = run(application(tmp_path, "Talker"), "--engine", engine, "--verbose")
    log = [line[14:] for line in (only_run(tmp_path) / "log.txt").read_text().splitlines()]
    for level, said in (
        ("info", "n/role: begins"),
        ("info", f"library: {of_node}was asked"),
        ("warning", f"library: {of_node}is old"),
    ):
        assert f"{level:<7}  {said}" in log
        assert f"{level}: {said}" in done.out.splitlines()
    for printed in ("works", "hard", "100 %"):
        assert f"info     n: {printed}" in log
    assert f"{of_node}works\n{of_node}hard\n" in done.out
    assert "100 %\n" in done.err
    assert not any("seldom" in line for line in log)


def test_warnings_alone_are_shown_unless_more_is_asked_for(run: Run, tmp_path: Path) -> None:
    done = run(application(tmp_path, "Talker"))
    assert "warning: library: is old\n" in done.out
    assert "was asked" not in done.out


@pytest.mark.sample(2)
@pytest.mark.integration
@pytest.mark.parametrize("closed", [">&-", "<&- >&- 2>&-"])
def test_closed_standard_streams(closed: str, tmp_path: Path) -> None:
    words = ["-m", "rolecall", "run", str(application(tmp_path)), "--engine", "processes", "--runs-dir", "runs"]
    done = subprocess.run(["sh", "-c", f'exec "$@" {closed}', "sh", sys.executable, *words], cwd=tmp_path, check=False)
    assert done.returncode == 0


def test_the_seed_decides(run: Run, tmp_path: Path) -> None:
    path = application(tmp_path)
    digests = [run(path, "--seed", seed, "--format", "jsonl").last["digest"] for seed in ("1", "1", "2")]
    assert digests[0] == digests[1] != digests[2]


def test_a_role_that_fails(run: Run, tmp_path: Path) -> None:
    path = application(tmp_path, role={"options": {"fails_at": 3}})
    done = run(path)
    assert done.code == 1
    assert done.err.splitlines()[1].startswith(f'  File "{HERE / "tiny_roles.py"}"')
    assert done.err.endswith("\nerror: n/role failed in main: ValueError: round 3 went wrong\n")
    model = only_run(tmp_path) / "model.safetensors"
    assert done.out.splitlines()[-2] == f"the last saved parameters are in {model}"
    assert done.out.splitlines()[-1] == f"the traceback is in {only_run(tmp_path)}/log.txt"
    assert Tensors.load(model)["w"].shape == (2,)
    log = (only_run(tmp_path) / "log.txt").read_text()
    assert 'raise ValueError(f"round {r} went wrong")' in log
    assert json.loads((only_run(tmp_path) / "summary.json").read_text())["exit_code"] == 1


def test_goes_on_from_the_last_checkpoint_of_a_run(run: Run, rolecall: Rolecall, tmp_path: Path) -> None:
    path = application(tmp_path, role={"options": {"fails_at": 3}})
    assert run(path, "--checkpoint-every", "1").code == 1
    failed, again = only_run(tmp_path), ["run", "--resume", only_run(tmp_path), "--runs-dir", tmp_path / "again"]
    assert "round 3 went wrong" in rolecall(*again).err
    assert "round 3 went wrong" in rolecall("run", "--resume", tmp_path / "runs", "--runs-dir", tmp_path / "again").err
    path = application(tmp_path)
    done = run(path, "--resume", str(failed), "--set", "rounds=5", "--format", "jsonl")
    assert [metric["round"] for metric in done.of("metric")] == [3, 4, 5]
    path.rename(tmp_path / "moved.yaml")
    assert "app.yaml --resume RUN --set" in rolecall(*again, "--set", "rounds=5").err
    assert "there is no directory" in run(path, "--resume", str(tmp_path / "nowhere" / "run")).err
    assert len(list((tmp_path / "runs").iterdir())) == 2, "a run directory without a run"


def test_a_role_that_fails_ends_the_event_stream(run: Run, tmp_path: Path) -> None:
    done = run(application(tmp_path, role={"options": {"fails_at": 2}}), "--format", "jsonl", "--debug")
    assert done.code == 1
    assert (done.last["event"], done.last["status"], done.last["exit_code"]) == ("failed", "failed", 1)
    assert done.last["error"] == "n/role failed in main: ValueError: round 2 went wrong"
    assert done.err.startswith("Traceback")


@pytest.mark.parametrize(
    ("factory", "code", "message"),
    [("truncated", 3, "train.gz: truncated"), ("not_installed", 4, "pip install 'rolecall[data]'")],
)
def test_what_an_element_lacks_decides_the_code(
    run: Run, tmp_path: Path, factory: str, code: int, message: str
) -> None:
    elements = {"data": {"factory": f"tiny_roles:{factory}"}}
    done = run(application(tmp_path, "Reader", role={"elements": elements}), "--format", "jsonl")
    assert done.code == done.last["exit_code"] == code
    assert message in done.last["error"]
    assert message in done.err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--set", "ronds=3"], "rounds"),
        (["--set", "rounds"], "rounds"),
        (["--engine", "locl"], "Did you mean 'local'?"),
    ],
)
def test_wrong_settings(run: Run, tmp_path: Path, arguments: list[str], message: str) -> None:
    done = run(application(tmp_path), *arguments)
    assert done.code == 2
    assert message in done.err
    assert "Traceback" not in done.err


def test_an_application_that_is_not_there(run: Run, tmp_path: Path) -> None:
    done = run(tmp_path / "nowhere.yaml", "--format", "jsonl")
    assert done.code == done.last["exit_code"] == 2
    assert "nowhere.yaml" in done.err
    assert not (tmp_path / "runs").exists()


def test_a_python_file_finds_no_arguments_of_rolecall_and_starts_no_run(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "parsing.py"
    roles = 'roles={"n": {"role": rc.RoleSpec("tiny_roles:Counter", options={"rounds": parser.parse_args().rounds})}}'
    path.write_text(
        "import argparse\nimport rolecall as rc\nparser = argparse.ArgumentParser()\n"
        'parser.add_argument("--rounds", type=int, default=2)\n'
        f'app = rc.App(name="parsing", nodes={{"n": rc.NodeSpec()}}, {roles}, import_from=[{str(HERE)!r}])\n'
    )
    done = run(path, "--seed", "7")
    assert (done.code, done.err) == (0, "")
    assert "after 2 rounds" in done.out
    path = path.rename(tmp_path / "starting.py")
    path.write_text(f"{path.read_text()}rc.run_sync(app)\n")
    done = run(path)
    assert done.code == 2
    assert done.err.startswith(f"error: {path}: module starting: it starts a run when it is imported, as nodes do. Put")


def test_a_class_that_is_not_there_leaves_no_run_directory(run: Run, tmp_path: Path) -> None:
    done = run(application(tmp_path, "Countre"))
    assert done.code == 2
    assert "Did you mean 'Counter'?" in done.err
    assert not (tmp_path / "runs").exists()


def test_a_value_changed_after_it_was_sent_is_found_by_check(run: Run, tmp_path: Path) -> None:
    path = application(tmp_path, "Careless", relationships={"n": {"other": "n/role"}})
    assert run(path).code == 0
    done = run(path, "--check")
    assert done.code == 1
    assert "was changed after it was sent" in done.err


def test_what_roles_print_stays_out_of_the_events(run: Run, tmp_path: Path) -> None:
    done = run(application(tmp_path, role={"options": {"prints": "hello"}}), "--format", "jsonl")
    assert done.code == 0
    assert done.last["status"] == "ok"
    assert done.err == "hello\n" * 3


def test_ctrl_c_ends_a_run_in_good_order(run: Run, tmp_path: Path) -> None:
    path = application(tmp_path, role={"options": {"rounds": 1000, "signals": 1}})
    before = signal.getsignal(signal.SIGINT)
    done = run(path, "--format", "jsonl")
    assert done.code == 5
    assert (done.last["event"], done.last["status"]) == ("finished", "stopped")
    assert 1 <= done.last["rounds"] < 1000
    assert done.err == "Stopping gracefully; interrupt again to abort.\n"
    assert (only_run(tmp_path) / "model.safetensors").exists()
    assert signal.getsignal(signal.SIGINT) is before


def test_an_application_that_is_to_be_stopped_ends_well_when_it_is(run: Run, tmp_path: Path) -> None:
    path = application(tmp_path, role={"options": {"rounds": 1000, "signals": 1}}, until="stopped")
    assert run(path).code == 0


def test_ctrl_c_twice_aborts(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class NoTimer:
        daemon = False

        def __init__(self, *given: object) -> None: ...

        def start(self) -> None: ...

        def cancel(self) -> None: ...

    monkeypatch.setattr("rolecall.runtime.hosting.event_loop.threading.Timer", NoTimer)
    done = run(application(tmp_path, "Stubborn"), "--format", "jsonl")
    assert done.code == 130
    assert (done.last["event"], done.last["status"]) == ("failed", "aborted")
    assert done.err.splitlines()[-1] == "aborted by Ctrl-C"
    assert not (only_run(tmp_path) / "model.safetensors").exists()


@pytest.mark.integration
def test_a_reader_that_goes_away_stops_the_run(tmp_path: Path) -> None:
    path = application(tmp_path, role={"options": {"rounds": 1_000_000}})
    command = [sys.executable, "-c", "import sys; from rolecall.cli import main; sys.exit(main())"]
    arguments = ["run", str(path), "--runs-dir", str(tmp_path / "runs"), "--format", "jsonl"]
    with subprocess.Popen([*command, *arguments], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert json.loads(process.stdout.readline())["event"] == "started"
        process.stdout.close()
        assert process.stderr.read() == ""
    assert process.returncode == 141
    assert json.loads((only_run(tmp_path) / "summary.json").read_text())["status"] == "stopped"


def test_the_data_directory_is_passed_on(run: Run, tmp_path: Path) -> None:
    run(application(tmp_path), "--data-dir", tmp_path)
    assert os.environ["ROLECALL_DATA"] == str(tmp_path)
    done = run(application(tmp_path), "--data-dir", tmp_path / "nowhere")
    assert done.code == 3
    assert "Check --data-dir" in done.err


def test_without_matplotlib_there_is_a_hint_and_no_plot(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("matplotlib", "matplotlib.figure"):
        monkeypatch.setitem(sys.modules, name, None)
    done = run(application(tmp_path))
    assert done.code == 0
    assert done.err.startswith("the plot curve.png needs matplotlib, which is not installed. ")
    assert done.err.endswith("pip install 'rolecall[plots]'\n")


@pytest.mark.sample(2)
@pytest.mark.integration
@pytest.mark.parametrize(("rounds", "state"), [(500, "Counter"), (2, "Heavy")])
def test_a_run_that_can_be_recorded_no_longer_is_an_error_that_names_its_directory(
    tmp_path: Path, rounds: int, state: str
) -> None:
    """Whether its logs or its final model do not fit: to a program, no file may be larger than 20,000 bytes."""
    path = application(tmp_path, state, parameters={"rounds": rounds})
    command = [sys.executable, "-B", "-m", "rolecall", "run", str(path), "--runs-dir", str(tmp_path / "runs")]
    done = subprocess.run(command, capture_output=True, text=True, preexec_fn=no_large_files, check=False)
    assert f"error: {only_run(tmp_path)}: the run cannot be recorded (File too large)." in done.stderr, done.stderr
    assert done.returncode == 2
    assert ("model.safetensors" in os.listdir(only_run(tmp_path))) == (state == "Counter"), "that of a checkpoint"


def no_large_files() -> None:
    """As a disk that is full is not to be had without privileges. Use -B, or Python leaves truncated bytecode."""
    resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, 20_000))


def test_who_was_left_out_is_on_the_screen_in_the_log_and_in_the_last_event(run: Run, tmp_path: Path) -> None:
    path = application(tmp_path, "Bereft")
    done = run(path)
    assert "warning: n/other excluded from 1 of 3 rounds: ValueError: no such column\n" in done.out
    log = (only_run(tmp_path) / "log.txt").read_text()
    assert "warning  n/role: n/other failed in round 2: ValueError: no such column\n" in log
    last = json.loads(run(path, "--format", "jsonl").out.splitlines()[-1])
    assert last["left_out"] == {"n/other": {"rounds": 1, "last": 2, "why": "ValueError: no such column"}}


def test_control_characters_reach_neither_the_terminal_nor_the_log(run: Run, tmp_path: Path) -> None:
    done = run(application(tmp_path, "Escaping"))
    shown = done.out + done.err + (only_run(tmp_path) / "log.txt").read_text()
    assert "note \\x1b]0;title\\x07\\x0d\\x9b" in shown and not set(shown) & set("\x1b\x07\r\x9b")
    assert json.loads((only_run(tmp_path) / "metrics.jsonl").read_text().splitlines()[0])["note"][0] == "\x1b"


@pytest.mark.parametrize("engine", ["local", "processes"])
def test_a_typo_is_shown_with_the_users_frames_only(run: Run, tmp_path: Path, engine: str) -> None:
    done = run(application(tmp_path, "Mistyped"), "--engine", engine)
    frames = [line.strip() for line in done.err.splitlines() if line.startswith("  File ")]
    assert [frame.rpartition(" ")[2] for frame in frames] == ["main", "work", "<lambda>"]
    assert all("tiny_roles.py" in frame for frame in frames)


def test_a_typo_in_a_python_application_is_shown_at_its_line(run: Run, tmp_path: Path) -> None:
    (tmp_path / "mistyped_app.py").write_text("import rolecall as rc\napp = rc.Ap(name='x')\n")
    done = run(tmp_path / "mistyped_app.py")
    assert done.code == 2 and "app = rc.Ap(name='x')" in done.err and done.err.endswith("mistyped_app.py:2).\n")


def test_a_run_that_one_failed_write_has_stopped_keeps_its_results(run, tmp_path, disk_full_once):
    done = run(application(tmp_path, role={"options": {"rounds": 1_000_000}}), "--engine", "sim")
    assert done.code == 5 and "No space left on device" in done.err
    assert {"model.safetensors", "summary.json"} <= set(os.listdir(only_run(tmp_path)))


@pytest.mark.sample(2)
@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
@pytest.mark.parametrize(("format", "is_stderr_full"), [("text", False), ("jsonl", True)])
def test_output_on_a_full_disk_stops_the_run_cleanly(tmp_path, format, is_stderr_full):
    path = application(tmp_path, role={"options": {"rounds": 1_000_000, "prints": "text " * 5_000}})
    command = [sys.executable, "-m", "rolecall", "run", str(path), "--runs-dir", str(tmp_path / "runs")]
    with open("/dev/full", "w") as full:
        stderr = full if is_stderr_full else subprocess.PIPE
        done = subprocess.run([*command, "--format", format], stdout=full, stderr=stderr, text=True, check=False)
    assert done.returncode == 141
    assert is_stderr_full or done.stderr.startswith("warning: the output cannot be written (No space left on device)")
    assert json.loads((only_run(tmp_path) / "summary.json").read_text())["status"] == "stopped"


@pytest.mark.skipif(sys.platform != "linux", reason="other systems refuse such names")
def test_a_run_resumes_in_a_directory_whose_name_cannot_be_decoded(rolecall, tmp_path, monkeypatch):
    (home := tmp_path / os.fsdecode(b"M\xfcller")).mkdir()
    monkeypatch.chdir(home)
    path = application(tmp_path)
    assert rolecall("run", path).code == 0
    done = rolecall("run", "--resume", "runs", "--set", "rounds=5")
    assert done.code == 0, done.err
    assert sorted(json.loads(file.read_text())["rounds"] for file in home.glob("runs/*/summary.json")) == [3, 5]


def test_resuming_from_runs_without_checkpoints_says_how_to_get_them(run, tmp_path):
    run(application(tmp_path), "--engine", "sim")
    done = run(application(tmp_path), "--engine", "sim", "--resume", tmp_path / "runs")
    assert done.code == 2 and "--checkpoint-every" in done.err and "runs/last-checkpoint" not in done.err


@pytest.mark.integration
def test_roles_on_processes_print_characters_that_the_output_lacks(tmp_path):
    role = "import rolecall as rc\nclass Printing(rc.Role):\n    async def main(self): print('class \\u75c5')\n"
    (tmp_path / "printing.py").write_text(role)
    path = application(tmp_path, "Printing", role={"class": "printing:Printing"}, import_from=[str(tmp_path)])
    command = [sys.executable, "-m", "rolecall", "run", str(path), "--engine", "processes"]
    env = {**os.environ, "PYTHONIOENCODING": "latin-1"}
    done = subprocess.run(command, capture_output=True, text=True, env=env, cwd=tmp_path, check=False)
    assert done.returncode == 0 and r"class \u75c5" in done.stdout, done.stderr


def test_resume_last_removes_the_partial_first_checkpoint_of_a_killed_attempt(run, tmp_path):
    path = application(tmp_path)
    run(path)
    run(path, "--resume", "last", "--set", "rounds=4")
    killed = next((tmp_path / "runs").glob("*/resumed-checkpoint.safetensors")).parent
    for name in ("last-checkpoint.safetensors", "summary.json"):
        (killed / name).unlink()
    (partial := killed / ".last-checkpoint.safetensors.abcd1234").mkdir()
    assert run(path, "--resume", "last").code == 0
    assert not partial.exists()


@pytest.mark.integration
def test_a_run_gets_its_summary_if_only_the_log_is_full(tmp_path):
    path = application(tmp_path, role={"options": {"prints": "text " * 200, "rounds": 30}})
    command = [sys.executable, "-B", "-m", "rolecall", "run", str(path), "--runs-dir", str(tmp_path / "runs")]
    subprocess.run(command, capture_output=True, preexec_fn=no_large_files, check=False)
    assert json.loads((only_run(tmp_path) / "summary.json").read_text())["status"] in ("ok", "stopped")
    assert (only_run(tmp_path) / "log.txt").stat().st_size == 20_000
