"""rolecall on Pythons that lack what Linux's usual one has, and beside packages that are missing or broken."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import psutil
import pytest
from safetensors.numpy import save_file

import rolecall as rc
from rolecall.wire.transport.identity import has_ended

pytestmark = pytest.mark.without_torch

ROOT = Path(__file__).parents[1]
REMOVE = """
import asyncio, os, signal, socket, subprocess, sys

def remove(module, names):
    for name in names.split():
        vars(module).pop(name, None)
"""
CONDA = f"""{REMOVE}
import fcntl
remove(os, "memfd_create MFD_CLOEXEC MFD_ALLOW_SEALING pidfd_open")
remove(fcntl, " ".join(name for name in dir(fcntl) if "SEAL" in name))
"""
MACOS = f"""{REMOVE}
remove(os, "memfd_create pidfd_open waitid sched_getaffinity")
remove(signal, "SIGRTMIN")
remove(socket, "TCP_INFO MSG_CMSG_CLOEXEC")
sys.modules["fcntl"] = None  # in place of memfd_create in the C library, which cannot be taken away

def killpg(group, number):
    raise PermissionError(1, "a group of zombies")

os.killpg = killpg
"""
WINDOWS = f"""{REMOVE}
remove(os, "memfd_create pidfd_open waitid sched_getaffinity fork register_at_fork setsid killpg")
remove(os, "getuid geteuid fchmod O_CLOEXEC O_DIRECTORY O_NOFOLLOW")
remove(signal, "SIGRTMIN SIGKILL SIGHUP SIGSTOP SIGCONT SIGUSR1 SIGUSR2")
remove(socket, "TCP_INFO MSG_CMSG_CLOEXEC CMSG_SPACE SOCK_SEQPACKET send_fds recv_fds")
sys.modules.update(dict.fromkeys(["fcntl", "resource", "uvloop"]))
del asyncio.SelectorEventLoop.add_signal_handler
"""
APP = """
import os
import anyio
import numpy as np
import rolecall as rc


class Worker(rc.Role):
    @rc.task
    async def total(self, values: rc.Tensors) -> tuple[float, bool]:
        with open("/proc/self/maps") as maps:
            return float(values["x"].sum()), "memfd:rolecall " in maps.read()

    @rc.task
    async def leave_process(self) -> None:
        os._exit(3)


class Lead(rc.Role):
    worker: Worker = rc.one()

    def __init__(self, kill: bool) -> None:
        self.kill = kill

    async def main(self) -> None:
        values = rc.Tensors({"x": np.ones(2**20, np.float32)})
        for _ in range(5):  # the first may be sent before shared memory is set up
            total, shared = await self.worker.total(values)
        if self.kill:
            try:
                await self.worker.leave_process()
            except rc.errors.RolecallError:
                await anyio.sleep(0.5)  # for the fork server to find out, too
        self.log(round=1, total=total, shared=shared)


roles = {
    "a": {"lead": rc.RoleSpec(Lead, {"kill": "KILL_WORKER" in os.environ})},
    "b": {"worker": rc.RoleSpec(Worker, on_failure="continue")},
}
nodes = {"a": rc.NodeSpec(), "b": rc.NodeSpec()}
app = rc.App(name="hello", nodes=nodes, roles=roles, relationships={"a": {"worker": "b/worker"}})
"""


@pytest.fixture
def rolecall_on(tmp_path):
    """Run the command in a Python that some code has changed at its start; return the exit code and the events."""

    def run(system, *arguments):
        (tmp_path / "sitecustomize.py").write_text(system)
        (tmp_path / "hello.py").write_text(APP)
        path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
        env = {**os.environ, "PYTHONPATH": path, "DOCKER_HOST": f"unix://{tmp_path}/none", "TMPDIR": str(tmp_path)}
        del env["ROLECALL_STATE"]  # its default is named after the user's id
        env.pop("XDG_RUNTIME_DIR", None)
        command = [sys.executable, "-m", "rolecall", *arguments, "--format", "jsonl"]
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
        assert "Traceback" not in done.stderr, done.stderr
        return done.returncode, [json.loads(line) for line in done.stdout.splitlines()]

    return run


def logged(events):
    [metric] = [event for event in events if event["event"] == "metric"]
    return metric["total"], metric["shared"]


@pytest.mark.integration
@pytest.mark.parametrize("engine", ["local", "sim"])
def test_local_and_sim_need_no_unix(rolecall_on, engine):
    code, events = rolecall_on(WINDOWS, "run", "hello.py", "--engine", engine)
    assert code == 0, events
    assert logged(events) == (2**20, False)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("option", "problem"), [("--engine=processes", "cannot fork processes"), ("--detach", "cannot detach")]
)
def test_what_needs_unix_is_refused(rolecall_on, option, problem):
    code, events = rolecall_on(WINDOWS, "run", "hello.py", option)
    assert code == 2 and problem in events[-1]["error"]


@pytest.mark.integration
@pytest.mark.parametrize(("system", "shared"), [(CONDA, True), (MACOS, False)], ids=["conda", "macos"])
def test_processes_run_and_survive_a_worker(rolecall_on, monkeypatch, system, shared):
    monkeypatch.setenv("KILL_WORKER", "1")
    code, events = rolecall_on(system, "run", "hello.py", "--engine", "processes", "--workers", "each")
    assert code == 0, events
    assert logged(events) == (2**20, shared)


@pytest.mark.integration
def test_doctor_says_what_a_system_lacks_and_what_does_not_load(rolecall_on, tmp_path):
    for package in ("torch", "sklearn", "pandas", "pyarrow", "matplotlib", "mlflow", "wandb"):
        (tmp_path / f"{package}.py").write_text("raise OSError('built for another processor')")
    code, events = rolecall_on(WINDOWS, "doctor")
    found = {event["what"]: event for event in events[:-1]}
    states = [found[what]["state"] for what in ("engine local", "engine processes", "shared memory", "matplotlib")]
    assert (code, states) == (4, ["ok", "missing", "missing", "problem"])
    assert "built for another processor" in found["matplotlib"]["detail"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("system", "engine", "problem"),
    [
        ("import sys; sys.modules['aiodocker'] = None", "swarm", "pip install 'rolecall[containers]'"),
        ("import sys; sys.modules['aiohttp'] = None", "containers", "is installed but does not load"),
    ],
    ids=["missing", "broken"],
)
def test_a_missing_extra_is_told_from_a_broken_one(rolecall_on, system, engine, problem):
    code, events = rolecall_on(system, "run", "hello.py", "--engine", engine)
    assert code == 4 and problem in events[-1]["error"]


@pytest.mark.integration
def test_the_demo_says_why_torch_does_not_load(rolecall_on, tmp_path):
    (tmp_path / "torch.py").write_text("raise OSError('built for another processor')")
    code, events = rolecall_on("", "demo")
    assert code == 4 and "does not load (OSError: built for another processor)" in events[-1]["error"]


@pytest.mark.integration
def test_a_process_has_ended_before_its_parent_waits_for_it():
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert not has_ended(child.pid)
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert psutil.Process(child.pid).status() == psutil.STATUS_ZOMBIE
        assert has_ended(child.pid)
    assert has_ended(child.pid)


def test_a_file_of_another_program_loads_in_its_own_order(tmp_path):
    arrays = {f"{name}.weight": np.full(2, number, np.float32) for number, name in enumerate("abcdefghij")}
    save_file(arrays, tmp_path / "model.safetensors")
    loaded = rc.Tensors.load(tmp_path / "model.safetensors")
    assert list(loaded) == list(arrays)
    assert loaded == rc.Tensors(arrays)


DEFERRED = """
import typing
import rolecall as rc

if typing.TYPE_CHECKING:
    from decimal import Decimal


def make():
    Number = int

    class Gossip(rc.Role):
        peers: rc.Group[Gossip] = rc.many()
        unused: Decimal

        def __init__(self, scale: Decimal | None = None) -> None: ...

        def helper(self, other: Gossip, amount: Decimal) -> None: ...

        @rc.service
        async def double(self, value: Number) -> Answer:
            return 2 * value

        async def main(self) -> None:
            self.log(round=1, total=sum((await self.peers.call(Gossip.double, 21)).values()))

    Answer = int
    return Gossip
"""


def test_deferred_annotations_may_name_what_is_defined_later():
    names = {"__name__": __name__}
    exec(compile(DEFERRED, "deferred.py", "exec", dont_inherit=True), names)
    roles = {"n*": {"gossip": rc.RoleSpec(names["make"]())}}
    peers = {"n1": {"peers": "n2/gossip"}, "n2": {"peers": "n1/gossip"}}
    app = rc.App(name="deferred", nodes={"n[1-2]": rc.NodeSpec()}, roles=roles, relationships=peers)
    assert rc.run_sync(app).last("total") == 42


def test_ci_runs_the_test_command_of_the_readme():
    [command] = re.findall(r"^python3\S* .*nox -s tests$", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert f"\n{command} || exit\n" in (ROOT / ".ci" / "run").read_text()
