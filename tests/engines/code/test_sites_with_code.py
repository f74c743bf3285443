"""`rolecall node` and `rolecall run` as processes in separate directories."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from contextlib import suppress
from datetime import datetime

import psutil
import pytest

from rolecall.cli import main
from rolecall.engines.node.server import lengthen_pause
from tests.ports import choose_port

pytestmark = pytest.mark.integration

STUDY = """
import os, pathlib, anyio
import rolecall as rc
from rolecall.core.site_policy import get_site_policy

pathlib.Path("imported").touch()

class Site(rc.Role):
    async def main(self) -> None:
        from settings import VERSION
        print(f"version {{VERSION}} in {{os.getpid()}}, private: {{get_site_policy().is_private}}", flush=True)
        {then}

class Latecomer(rc.Role):
    async def setup(self) -> None:
        print("set up late", flush=True)

nodes = {{name: rc.NodeSpec(address=address) for name, address in {nodes}.items()}}
roles = {{"north": rc.RoleSpec(Site), "south": rc.RoleSpec(Latecomer, on_failure="continue")}}
app = rc.App(name="survey", nodes=nodes, roles={{name: {{"site": roles[name]}} for name in nodes}})
"""
FEDAVG = """
import numpy as np
from torch import nn
from rolecall.architectures import fedavg
from rolecall.learn import ArrayDataset, TorchModel

class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(2, 4), nn.Dropout(), nn.Linear(4, 2))

def read(index):
    x = np.random.default_rng(index).standard_normal((20, 2), dtype=np.float32)
    return ArrayDataset(x, x.argmax(1))

app = fedavg.app(TorchModel(Net, optimizer="adam"), read, clients=1, rounds=3, upload="ef(topk(0.5))")
"""
FOREVER = "await anyio.sleep_forever()"


def wait_until(condition, explain=str):
    deadline = time.monotonic() + 50
    while not (found := condition()):
        assert time.monotonic() < deadline, explain()
        time.sleep(0.05)
    return found


def is_gone(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


class Command(subprocess.Popen):
    """The command `rolecall`, after the Python statements `before`."""

    def __init__(self, home, arguments, before):
        home.mkdir(exist_ok=True)
        self.home, self.log = home, home / "output.txt"
        program = f"{before}\nfrom rolecall.cli import main\nraise SystemExit(main())"
        with self.log.open("w") as log:
            super().__init__([sys.executable, "-c", program, *arguments], cwd=home, stdout=log, stderr=log)

    def expect(self, pattern, count=1):
        return wait_until(lambda: re.findall(pattern, self.log.read_text())[count - 1 :], self.log.read_text)[0]

    def expect_exit(self, code=0):
        wait_until(lambda: self.poll() is not None, self.log.read_text)
        assert self.returncode == code, self.log.read_text()

    def expect_hash(self, node="north", count=1):
        return self.expect(rf"{node}: it waits for its operator to approve .* approve (\w+)", count)

    def code(self, *arguments):
        assert main(["code", *arguments, "--code-dir", str(self.home / "code")]) == 0


class Federation:
    def __init__(self, root):
        self.root, self.address, self.started = root, f"127.0.0.1:{choose_port()}", []

    def start(self, home, *arguments, before=""):
        self.started.append(Command(self.root / home, arguments, before))
        return self.started[-1]

    def node(self, *options, name="north", accepts=True, before=""):
        options += ("--accept-code", "--code-dir", "code") if accepts else ()
        options += () if "--listen" in options else ("--join", self.address)
        return self.start(name, "node", name, *options, before=before)

    def write(self, version=1, then="pass", nodes=None, home="conductor"):
        (self.root / home).mkdir(exist_ok=True)
        (self.root / home / "study.py").write_text(STUDY.format(then=then, nodes=nodes or {"north": None}))
        (self.root / home / "settings.py").write_text(f"VERSION = {version}")

    def run(self, *options):
        run = "run", "study.py", "--engine", "nodes", "--listen", self.address
        return self.start("conductor", *run, *options)

    def audit(self, event, node="north"):
        lines = (self.root / "state" / f"{node}.audit.jsonl").read_text().splitlines()
        return [line for line in map(json.loads, lines) if line["event"] == event]


@pytest.fixture
def sites(tmp_path, monkeypatch):
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text(os.urandom(16).hex())
    monkeypatch.setenv("ROLECALL_SECRET_FILE", str(tmp_path / "secret"))
    monkeypatch.setenv("ROLECALL_STATE", str(tmp_path / "state"))
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    yield (federation := Federation(tmp_path))
    for command in federation.started:
        command.kill()
        command.wait()


def test_each_version_runs_only_after_its_approval(sites):
    node, pids = sites.node("--listen", "127.0.0.1:0", "--private"), set()
    address = node.expect(r"listens at (\S+),")
    for version in (1, 2):
        sites.write(version, nodes={"north": address})
        digest = (run := sites.run()).expect_hash()
        node.expect(f"waits for your approval.*{digest}")
        assert not (node.home / "imported").exists()
        node.code("approve", digest)
        run.expect_exit()
        pids.add(int(node.expect(rf"version {version} in (\d+), private: True")))
        (node.home / "imported").unlink()
    assert len(pids - {node.pid}) == 2

    [stored] = (node.home / "code").glob(f"{digest}*")
    (stored / "files" / "settings.py").write_text("VERSION = 3")
    (run := sites.run()).expect("north: .* has changed on disk")
    assert not (node.home / "imported").exists()
    stored.rename(node.home / "changed")
    node.code("approve", run.expect_hash())
    run.expect_exit()
    node.expect("version 2", count=2)
    assert [line["hash"] for line in sites.audit("load_code")][1:] == [stored.name] * 2
    node.terminate()
    node.expect_exit()


def test_node_survives_a_crash_and_a_withdrawal_and_takes_its_children_along(sites):
    sites.write(then=FOREVER)
    node, run = sites.node(), sites.run()
    node.code("approve", digest := run.expect_hash())
    psutil.Process(int(node.expect(r"version 1 in (\d+)"))).kill()
    node.expect("ended with signal 9")
    run.expect_exit(1)

    run = sites.run()
    child = psutil.Process(int(node.expect(r"version 1 in (\d+)", count=2)))
    node.code("withdraw", digest)
    run.expect("withdrawn the approval")
    run.expect_exit(1)
    wait_until(lambda: is_gone(child))

    node.code("approve", sites.run().expect_hash())
    node.expect("version 1", count=3)
    children = psutil.Process(node.pid).children()
    assert len(children) == 2
    node.kill()
    wait_until(lambda: all(map(is_gone, children)))


def test_waiting_site_joins_a_run_that_has_started_without_it(sites):
    sites.write(then=FOREVER, nodes={"north": None, "south": None})
    north, south, run = sites.node(), sites.node(name="south"), sites.run("--min-nodes", "1", "--wait-for-nodes", "0")
    digest = run.expect_hash("south")
    north.code("approve", run.expect_hash())
    north.expect("version 1")
    assert not (south.home / "imported").exists()
    south.code("approve", digest)
    south.expect("set up late")
    assert main(["stop", "south"]) == 0
    south.expect_exit()


@pytest.mark.soak
def test_waiting_outlasts_the_start_timeout_and_a_restart_of_the_node(sites):
    sites.write()
    node = sites.node()
    run = sites.run("--heartbeat-timeout-s", "10")
    digest = run.expect_hash()
    with pytest.raises(subprocess.TimeoutExpired):
        run.wait(35)
    node.terminate()
    node.expect_exit()
    node.code("approve", digest)
    sites.node()
    run.expect_exit()


@pytest.mark.soak
def test_received_torch_model_trains_as_it_does_locally(sites):
    pytest.importorskip("torch")
    sites.write()
    (sites.root / "conductor" / "study.py").write_text(FEDAVG)
    options, digest = ("--seed", "1", "--format", "jsonl"), r'"digest": ?"(\w+)"'
    (local := sites.start("conductor", "run", "study.py", *options)).expect_exit()
    expected = local.expect(digest)
    node, run = sites.node("client1", name="server"), sites.run(*options, "--checkpoint-every", "1")
    node.code("approve", run.expect(r"code approve (\w+)"))
    run.expect_exit()
    assert run.expect(digest) == expected


def test_code_is_not_sent_by_default(sites):
    sites.write()
    node, run = sites.node(accepts=False), sites.run()
    run.expect("does not import 'study:Site'")
    node.expect("deny .*does not import 'study:Site'")
    assert not sites.audit("receive_code")
    assert not list((sites.root / "state").rglob("*.py"))


def test_code_cannot_shadow_an_installed_package(sites):
    sites.write(then="import pytest")
    (sites.root / "conductor" / "pytest.py").touch()
    node, run = sites.node(), sites.run()
    run.expect_exit(2)
    run.expect("error: .*'pytest' would shadow one that is installed on node 'north'")
    assert not list((node.home / "code").iterdir())


def test_error_of_the_first_child_ends_the_node(sites):
    node = sites.node("--private", "--audit", str(sites.root))
    node.expect_exit(2)
    node.expect("error: .*the audit log cannot be written")


def test_both_logs_name_differences_and_failures(sites):
    sites.write(1, "open('rows.csv')")
    sites.write(2, "open('rows.csv')", home="north")
    options = "--allow", "study", "--allow", "settings", "--listen", "127.0.0.1:0", "--join", sites.address
    node = sites.node(*options, accepts=False, before="import rolecall; rolecall.__version__ = '9.9'")
    for command in (sites.run(), node):
        command.expect("north: it has rolecall 9.9, and the conductor")
        command.expect("north: its module 'settings' is not the conductor's version")
        command.expect("north/site failed in main.*rows.csv")
    node.expect(r"join \(who: conductor")
    node.expect("deploy .*survey")
    wait_until(lambda: len(sites.audit("begin")) > 1)
    assert main(["stop", "north", "--at", node.expect(r"listens at (\S+),")]) == 0
    node.expect_exit()
    assert sites.audit("command")[-1]["what"] == "stop"


def test_unlisted_node_backs_off_and_gets_no_code(sites):
    sites.write()
    sites.run()
    sites.node(name="west").expect("leave .*not a node of this application", count=3)
    wait_until(lambda: len(sites.audit("join", "west")) >= 3)
    times = [datetime.fromisoformat(line["time"]).timestamp() for line in sites.audit("join", "west")]
    assert times[1] - times[0] > 0.9
    assert times[2] - times[1] > 1.9
    assert [lengthen_pause(pause_s) for pause_s in (4, 8, 10)] == [8, 10, 10]
    assert not sites.audit("receive_code", "west")
