"""The engine `processes`: what it gives is what `local` gives, and whatever happens, no process is left."""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import anyio
import anyio.lowlevel
import msgspec
import psutil
import pytest
from msgspec.structs import replace

import rolecall as rc
from rolecall.app.files import save
from rolecall.core.errors import ApplicationFailed, ConfigError, NodeLost
from rolecall.core.records import LogLine, Metric, Record, StatusChange
from rolecall.engines.launchers import workers
from rolecall.wire.link.manager import LinkManager

pytestmark = pytest.mark.integration

HERE = Path(__file__).parent
NAMES = ("server", "w1", "w2", "w3")


def toy(does: str = "", *, on_failure: Any = "fail", **boss: Any) -> rc.App:
    """Return an application of a boss and three workers, of which the second does something else."""
    workers = {name: {"does": does} if name == "w2" else {} for name in NAMES[1:]}
    return rc.App(
        name="toy",
        nodes={name: rc.NodeSpec() for name in NAMES},
        roles={
            "server": {"boss": rc.RoleSpec("process_roles:Boss", options=boss)},
            **{name: {"worker": rc.RoleSpec("process_roles:Worker", options=o)} for name, o in workers.items()},
        },
        relationships={"server": {"workers": "w*/worker"}},
        start="server/boss.run",
        on_failure=on_failure,
        seed=3,
        import_from=[str(HERE)],
    )


@pytest.fixture(autouse=True, scope="module")
def _what_is_opened_once() -> None:
    """Have uvloop open the two descriptors that it keeps for good."""
    anyio.run(anyio.lowlevel.checkpoint, backend_options={"use_uvloop": find_spec("uvloop") is not None})


@pytest.fixture(autouse=True)
def _nothing_left(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fail a test that leaves a process or a descriptor behind."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    me = psutil.Process()
    before, others = set(os.listdir("/proc/self/fd")), me.children(recursive=True)
    yield
    assert [child for child in me.children(recursive=True) if child not in others and child.is_running()] == []
    assert set(os.listdir("/proc/self/fd")) <= before


class Run:
    """A run in processes, with what it told; each node has its own, unless `workers` says otherwise."""

    def __init__(self, app: rc.App, **options: Any) -> None:
        options = {"workers": "each", **options}
        self.records: list[Record] = []
        self.history, self.error = None, None
        try:
            self.history = rc.run_sync(app, engine="processes", observers=[self.records.append], **options)
        except Exception as error:
            self.error = error

    def statuses(self, status: str) -> set[str]:
        """Return which roles entered a status."""
        return {r.role for r in self.records if isinstance(r, StatusChange) and r.status == status}

    @property
    def lines(self) -> list[str]:
        """What was logged."""
        return [f"{r.level} {r.source}: {r.text}" for r in self.records if isinstance(r, LogLine)]


@pytest.mark.parametrize(("workers", "processes"), [("each", 4), (3, 3), (1, 1)])
def test_gives_what_local_gives(workers: int | str, processes: int) -> None:
    local = rc.run_sync(toy())
    run = Run(toy(), workers=workers)
    history = run.history
    assert history is not None, run.error
    assert history.digest == local.digest
    assert history.final == local.final
    assert history.states == local.states
    assert history.returned == local.returned
    pids = {part for metric in history.metrics for part in str(metric.values.get("pids", "")).split()}
    assert len({pid.partition("=")[2] for pid in pids}) == min(processes, 3)
    comparable = [m.values for m in history.metrics if "pids" not in m.values]
    assert comparable == [m.values for m in local.metrics if "pids" not in m.values]
    times = [m.time_s for m in history.metrics]
    assert times == sorted(times)
    assert 0 < times[0] <= times[-1] <= history.wall_s
    roles = {"server/boss", "w1/worker", "w2/worker", "w3/worker"}
    assert run.statuses("ready") == run.statuses("stopped") == roles


def test_checked_runs_are_checked_on_every_node() -> None:
    run = Run(toy(), verify_messages=True)
    assert run.history is not None, run.error
    assert run.history.digest == rc.run_sync(toy(), verify_messages=True).digest


def test_the_example_with_torch_ends_with_the_digest_of_one_process(example_digest: str) -> None:
    app = HERE.parents[2] / "examples" / "fedavg" / "app.yaml"
    assert rc.run_sync(app, engine="processes", seed=7).digest == example_digest


def test_main_routines_end_and_fail() -> None:
    def app(does: str, on_failure: Any = "fail") -> rc.App:
        return rc.App(
            name="walk",
            nodes={"n[1-2]": rc.NodeSpec()},
            roles={
                "n1": {"walker": rc.RoleSpec("process_roles:Walker")},
                "n2": {"walker": rc.RoleSpec("process_roles:Walker", options={"does": does}, on_failure=on_failure)},
            },
            import_from=[str(HERE)],
        )

    run = Run(app("end"))
    assert run.history is not None, run.error
    assert sorted(m.role for m in run.history.metrics if "rests" in m.values) == ["n1/walker", "n2/walker"]
    failed = Run(app("fail"))
    assert isinstance(failed.error, ApplicationFailed)
    assert str(failed.error) == "n2/walker failed in main: ValueError: lost its way"
    tolerated = Run(app("fail", "continue"))
    assert tolerated.history is not None, tolerated.error
    assert any(
        line.startswith("error n2/walker: failed in main: ValueError: lost its way\n") for line in tolerated.lines
    )
    assert "n2/walker" in tolerated.statuses("failed")


async def test_stops_in_good_order() -> None:
    stop = anyio.Event()

    def watch(record: Record) -> None:
        if isinstance(record, Metric) and "pids" in record.values:
            stop.set()

    history = await rc.run(toy(waits=True), engine="processes", observers=[watch], stop=stop)
    assert history.status == "stopped"
    assert history.states["server/boss"].round == 3


# ---------------------------------------------------------------------------------------------- failures


def test_a_role_that_fails_in_setup() -> None:
    run = Run(toy("fail in setup"))
    assert isinstance(run.error, ApplicationFailed)
    assert str(run.error) == "w2/worker failed in setup: ValueError: no luck"
    assert isinstance(run.error.__cause__, ValueError)


def test_a_role_whose_failure_is_tolerated_is_gone_for_the_others() -> None:
    run = Run(toy("fail in setup", on_failure="continue"))
    assert run.history is not None, run.error
    assert {m.values["answered"] for m in run.history.metrics if "answered" in m.values} == {2}
    assert "error w2/worker: failed in setup: no luck" in run.lines


def test_a_process_that_ends_by_itself() -> None:
    run = Run(toy("exit in setup"))
    assert isinstance(run.error, ApplicationFailed)
    assert str(run.error).startswith("node w2 failed in the run: NodeLost: w2/node was lost: its process ")
    assert "ended with exit code 3; its last output: out of | memory" in str(run.error)


def test_a_process_that_is_killed() -> None:
    run = Run(toy("be killed"))
    assert isinstance(run.error, ApplicationFailed)
    assert isinstance(run.error.__cause__, NodeLost)
    assert "node w2 failed" in str(run.error)
    assert "was killed by SIGKILL" in str(run.error)


def test_the_signal_is_named_even_if_the_link_sees_the_end_first(monkeypatch):
    link_cut = LinkManager.link_cut

    def cut_and_tick(manager, link, reason):
        link_cut(manager, link, reason)
        with monkeypatch.context() as patch:  # the kernel closes sockets just before the process has ended
            patch.setattr("rolecall.wire.link.link.has_ended", lambda pid: True)
            link.tick(asyncio.get_running_loop().time(), manager.heartbeat_timeout_s)

    monkeypatch.setattr(LinkManager, "link_cut", cut_and_tick)
    assert "was killed by SIGKILL" in str(Run(toy("be killed")).error)


def test_silent_nodes_are_named_with_the_reason_and_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rolecall.wire.link.link._SILENCE_S", 0.3)
    does = {"w1": "block the loop", "w2": "keep the GIL", "w3": "be stopped"}
    app = toy()
    workers = {name: {"worker": rc.RoleSpec("process_roles:Worker", options={"does": does[name]})} for name in does}
    said: dict[str, list[str]] = {name: [] for name in does}

    def listen(record: Record) -> None:
        if isinstance(record, LogLine) and record.source in said:
            said[record.source].append(record.text)
            if found := re.search(r"`kill -CONT (\d+)`", record.text):
                os.kill(int(found[1]), signal.SIGCONT)

    app = msgspec.structs.replace(app, roles={**app.roles, **workers})
    history = rc.run_sync(app, engine="processes", observers=[listen], workers="each")
    assert history.digest == rc.run_sync(toy()).digest
    assert re.search(
        r"nothing was heard from it for \d s: .*process_roles.py:\d+ in _fall_silent blocks", said["w1"][0]
    )
    assert re.search(r"waits for the GIL, which C code holds; running: .*:\d+ in keep_the_gil\.", said["w2"][0])
    assert re.search(r"its process \d+ is stopped, .* After 90 s it is lost \(heartbeat_timeout_s\)", said["w3"][0])


def test_a_worker_that_is_killed_takes_all_its_nodes_along() -> None:
    run = Run(toy("be killed", on_failure="continue", quorum=0.3), workers=2)  # server and w2, w1 and w3
    assert isinstance(run.error, ApplicationFailed)
    lost = {line.partition(":")[0] for line in run.lines if "was killed by SIGKILL" in line}
    assert lost <= {"error server", "error w2"}


@pytest.mark.parametrize(
    ("workers", "engine"), [(0, "processes"), ("all", "processes"), (True, "processes"), (2, "local")]
)
def test_numbers_of_workers_that_cannot_be(workers: Any, engine: str) -> None:
    with pytest.raises(ConfigError, match=r"^workers: "):
        rc.run_sync(toy(), engine=engine, workers=workers)


def test_by_default_no_node_that_can_be_lost_takes_one_along_that_is_needed() -> None:
    app = toy("be killed", quorum=0.3)
    workers = {name: {"worker": replace(app.roles[name]["worker"], on_failure="continue")} for name in NAMES[1:]}
    run = Run(replace(app, roles={**app.roles, **workers}), workers=None)
    assert run.history is not None, run.error
    lost = {line.partition(":")[0] for line in run.lines if "was killed by SIGKILL" in line}
    assert "error w2" in lost and "error server" not in lost


def test_a_process_that_is_killed_and_not_missed() -> None:
    run = Run(toy("be killed", on_failure="continue", quorum=0.6))
    assert run.history is not None, run.error
    assert run.history.status == "ok"
    answered = [m.values["answered"] for m in run.history.metrics if "answered" in m.values]
    assert answered[-1] == 2
    assert any(line.startswith("error w2: the node is lost: its process") for line in run.lines)
    assert "w3/worker" in run.statuses("stopped")


def test_a_state_that_cannot_travel_is_named() -> None:
    roles = {"a": {"holder": rc.RoleSpec("process_roles:Holder")}}
    run = Run(rc.App(name="holding", nodes={"a": rc.NodeSpec()}, roles=roles, import_from=[str(HERE)]))
    assert run.error is not None
    assert "a/holder: state" in str(run.error)


def test_what_nodes_start_ends_with_them() -> None:
    sleeping = [
        process.pid for process in psutil.process_iter(["cmdline"]) if process.info["cmdline"] == ["sleep", "1000"]
    ]
    run = Run(toy("start a process"))
    assert run.history is not None, run.error
    left = [process for process in psutil.process_iter(["cmdline"]) if process.info["cmdline"] == ["sleep", "1000"]]
    assert [process.pid for process in left if process.pid not in sleeping] == []


# ---------------------------------------------------------------------------------------------- output


@pytest.mark.parametrize("workers", ["each", 1])
def test_output_and_logs_carry_the_name_of_the_node(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture, workers: int | str
) -> None:
    run = Run(toy("write"), workers=workers)
    assert run.history is not None, run.error
    out, err = capsys.readouterr()
    assert out == "w2: to stdout\n"
    assert "w2: to stderr\n" in err
    logged = {(record.name, record.levelno, record.getMessage()) for record in caplog.records}
    assert ("rolecall.role.w2/worker", logging.WARNING, "by its logger") in logged
    assert ("library", logging.WARNING, "w2: by a library") in logged


def test_a_role_can_log_to_a_file_of_its_own(
    caplog: pytest.LogCaptureFixture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    run = Run(toy("log to a file"))
    assert run.history is not None, run.error
    assert (tmp_path / "role.log").read_text() == "by a library\n"
    assert "w2: by a library" in caplog.messages


def test_workers_end_by_themselves_when_debug_messages_are_logged(caplog):
    caplog.set_level(logging.DEBUG)
    assert rc.run_sync(toy(), engine="processes").status == "ok"
    assert "linked" in caplog.text and "was killed" not in caplog.text


def test_the_secret_of_a_run_is_in_no_log_command_line_or_environment(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    secret, seen = "the only secret of this one run", list[str]()
    monkeypatch.setattr(workers, "new_secret", lambda: secret.encode())
    caplog.set_level(logging.DEBUG)

    def observe(record: Record) -> None:
        seen.append(repr(record))
        if isinstance(record, StatusChange) and record.status == "ready":
            for child in psutil.Process().children(recursive=True):
                with suppress(ProcessLookupError, FileNotFoundError):  # an earlier test's process may have ended
                    seen.extend(Path(f"/proc/{child.pid}/{kind}").read_text() for kind in ("cmdline", "environ"))

    assert rc.run_sync(toy(), engine="processes", observers=[observe]).status == "ok"
    out, err = capfd.readouterr()
    said = "\n".join([*seen, caplog.text, out, err])
    assert "w2/worker" in said and "PATH=" in said
    for form in (secret, secret.encode().hex(), base64.b64encode(secret.encode()).decode()):
        assert form not in said


# ---------------------------------------------------------------------------------------------- what cannot go


class _Local(rc.Role):
    @rc.task
    async def run(self) -> None: ...


def test_objects_that_live_here_cannot_go_there() -> None:
    boss = rc.RoleSpec("process_roles:Boss", options={"rounds": threading.Lock()})
    app = msgspec.structs.replace(toy(), roles={**toy().roles, "server": {"boss": boss}})
    with pytest.raises(
        ConfigError, match=r"roles.server.boss.options.rounds: it cannot be sent to other processes: .*lock"
    ):
        rc.run_sync(app, engine="processes")


# ---------------------------------------------------------------------------------------------- open files


def limited(tmp_path: Path, limits: str) -> subprocess.CompletedProcess[str]:
    """Run the toy where a shell has set limits."""
    save(toy(), tmp_path / "app.yaml")
    command = f"ulimit {limits}; exec {sys.executable} -m rolecall run app.yaml --engine processes"
    return subprocess.run(["sh", "-c", command], cwd=tmp_path, capture_output=True, text=True, check=False)


def test_the_soft_limit_of_open_files_is_raised(tmp_path: Path) -> None:
    done = limited(tmp_path, "-Sn 32")
    assert done.returncode == 0, done.stderr


def test_too_few_open_files_are_named_before_anything_starts(tmp_path: Path) -> None:
    done = limited(tmp_path, "-n 32")
    assert done.returncode == 2, done.stderr
    peers = r"\b(4 nodes|[1-3] workers)"  # nodes share workers on a machine with fewer cores
    problem = r"they need about \d+ open files and sockets, .* may have 32. .*`ulimit -n"
    assert re.search(f"{peers}: {problem}", done.stderr)


# ---------------------------------------------------------------------------------------------- the parent


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Callable[..., tuple[subprocess.Popen[str], list[int]]]]:
    """Start `rolecall run` with a toy that waits; return its process and those of its nodes once all are at work."""
    started: list[subprocess.Popen[str]] = []

    def start(app: rc.App) -> tuple[subprocess.Popen[str], list[int]]:
        save(app, tmp_path / "app.yaml")
        arguments = [
            "run",
            str(tmp_path / "app.yaml"),
            "--engine",
            "processes",
            "--workers",
            "each",
            "--format",
            "jsonl",
        ]
        command = [sys.executable, "-m", "rolecall", *arguments, "--runs-dir", str(tmp_path / "runs")]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        started.append(process)
        assert process.stdout is not None
        for line in process.stdout:
            if "pids" in json.loads(line):
                break
        return process, [child.pid for child in psutil.Process(process.pid).children(recursive=True)]

    yield start
    for process in started:
        process.kill()
        process.communicate()


def gone(pids: list[int]) -> bool:
    """Wait until processes have ended, 5 s at most."""
    left: list[psutil.Process] = []
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            left.append(psutil.Process(pid))
    _, alive = psutil.wait_procs(left, timeout=5)
    return not alive


@pytest.mark.sample(2)
@pytest.mark.parametrize(("number", "code"), [(signal.SIGKILL, -signal.SIGKILL), (signal.SIGHUP, 5)])
def test_nothing_outlives_a_parent_that_is_ended(running: Any, number: int, code: int) -> None:
    process, children = running(toy(waits=True))
    assert len(children) == 1 + len(NAMES)
    process.send_signal(number)
    process.wait()
    assert process.returncode == code
    assert gone(children)


def test_nothing_outlives_a_fork_server_that_is_ended(running: Any) -> None:
    process, children = running(toy(waits=True))
    server = next(pid for pid in children if psutil.Process(pid).ppid() == process.pid)
    os.kill(server, signal.SIGKILL)
    assert gone(children)
    out, _ = process.communicate(timeout=10)
    assert process.returncode == 1
    assert "failed in the run: NodeLost" in json.loads(out.splitlines()[-1])["error"]


def test_ctrl_z_suspends_the_nodes_too_and_the_run_goes_on(running: Any) -> None:
    process, children = running(toy(waits=True))
    nodes = [psutil.Process(pid) for pid in children if psutil.Process(pid).ppid() != process.pid]

    def until(stopped: bool) -> None:
        while any((node.status() == psutil.STATUS_STOPPED) is not stopped for node in nodes):
            time.sleep(0.02)

    process.send_signal(signal.SIGSTOP)
    until(stopped=True)
    process.send_signal(signal.SIGCONT)
    until(stopped=False)
    process.send_signal(signal.SIGTERM)
    out, _ = process.communicate(timeout=15)
    assert process.returncode == 5
    assert json.loads(out.splitlines()[-1])["status"] == "stopped"


def test_a_first_signal_ends_the_run_in_good_order(running: Any) -> None:
    process, children = running(toy(waits=True))
    process.send_signal(signal.SIGTERM)
    out, _ = process.communicate(timeout=15)
    assert process.returncode == 5
    assert json.loads(out.splitlines()[-1])["status"] == "stopped"
    assert gone(children)


def test_a_second_signal_aborts(running: Any) -> None:
    process, children = running(toy("", waits=True))
    for pid in children:  # nothing answers any more
        if psutil.Process(pid).ppid() != process.pid:
            os.kill(pid, signal.SIGSTOP)
    process.send_signal(signal.SIGINT)
    assert process.stderr is not None
    assert "interrupt again to abort" in process.stderr.readline()
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=15)
    assert process.returncode == 130
    assert gone(children)


def leaving(left: Path, **options: Any) -> rc.App:
    role = rc.RoleSpec("process_roles:Leaver", options={"left": str(left), **options})
    return rc.App(
        name="leaving", nodes={"n": rc.NodeSpec()}, roles={"n": {"r": role}}, start="n/r.run", import_from=[str(HERE)]
    )


def test_what_is_due_at_the_end_of_a_process_is_done(tmp_path: Path) -> None:
    run = Run(leaving(tmp_path))
    assert run.history is not None, run.error
    left = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert left == {"atexit": "ran", "open": "flushed", "thread": "saved"}


def test_a_process_that_does_not_end_is_killed_and_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "EXIT_S", 0.2)
    run = Run(leaving(tmp_path, waits_s=60.0))
    assert run.history is not None, run.error
    assert any(line.startswith("warning n: its process did not end within 0.2 s") for line in run.lines)


def test_a_program_that_was_started_without_standard_streams(tmp_path: Path) -> None:
    code = f"""if True:
        import sys; sys.path.insert(0, {str(HERE)!r})
        import rolecall as rc
        roles = {{"n": {{"r": rc.RoleSpec("process_roles:Worker", options={{"does": "write"}})}}}}
        rc.run_sync(rc.App(name="a", nodes={{"n": rc.NodeSpec()}}, roles=roles, start="n/r.pid"), engine=sys.argv[1])"""
    for engine in ("local", "processes"):
        words = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", sys.executable, "-c", code, engine]
        assert subprocess.run(words, check=False).returncode == 0
