"""Runs on real nodes that come late, match a pattern, or outlive their conductor."""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec import structs

import rolecall as rc
from rolecall.app.resolution import deployment
from rolecall.architectures import dpsgd, fedavg, fedbuff
from rolecall.core.records import Audited, LogLine, Metric
from rolecall.engines.conductor.admission import PatternAdmission
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.learn import SiteTable
from rolecall.observe.failures import exit_code_of
from rolecall.wire.transport.certificates import create_authority, issue
from tests.ports import choose_port

pytestmark = pytest.mark.integration

COMMAND = [sys.executable, "-m", "rolecall"]
SITES = ["north", "south", "west", "east"]
ENDLESS = 10**6
LAST = "last-checkpoint.safetensors"


class Federation:
    """Starts nodes with certificates, and runs applications on them."""

    def __init__(self, root, stack):
        self.root, self._stack = root, stack
        self.address = f"127.0.0.1:{choose_port()}"
        self.lines, self.metrics = [], []
        self.joined = set()
        create_authority(root / "certs")
        issue(root / "certs", "conductor")

    def spawn(self, *arguments, cwd=None):
        process = self._stack.enter_context(subprocess.Popen([*COMMAND, *arguments], cwd=cwd or self.root))
        self._stack.callback(process.kill)
        return process

    def start(self, *names, listen=None, flags=(), allow="member_roles"):
        for name in names:
            if not (self.root / "certs" / f"{name}.pem").exists():
                issue(self.root / "certs", name)
        (home := self.root / names[0]).mkdir(exist_ok=True)
        way = ("--listen", listen) if listen else ("--join", self.address)
        return self.spawn("node", *names, *way, "--allow", allow, *flags, cwd=home)

    def run(self, app, *steps, **options):
        """Call each of the steps until it returns something true, and stop the run after the last."""
        self.lines, self.metrics = [], []
        stop, todo = threading.Event(), list(steps)

        def observe(record):
            if isinstance(record, LogLine):
                self.lines.append(record.text)
            elif isinstance(record, Metric):
                self.metrics.append(record)
            elif isinstance(record, Audited) and record.what == "join":
                self.joined.add(record.facts["who"])
            while todo and todo[0]():
                del todo[0]
            if not todo:
                stop.set()

        return rc.run_sync(app, engine="nodes", observers=[observe], stop=stop, **options)

    def values(self, node, name):
        return [each.values[name] for each in self.metrics if each.role.home == node and name in each.values]

    def logs(self, node, name, times=3):
        return lambda: len(self.values(node, name)) >= times


@pytest.fixture
def federation(tmp_path, monkeypatch):
    with ExitStack() as stack:
        made = Federation(tmp_path, stack)
        monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent), prepend=os.pathsep)
        monkeypatch.setenv("ROLECALL_CERTS", str(tmp_path / "certs"))
        monkeypatch.setenv("ROLECALL_LISTEN", made.address)
        yield made


@pytest.fixture
def study(monkeypatch):
    """Import the roles by themselves; as a part of `tests`, each run would read and compare that whole package."""
    monkeypatch.syspath_prepend(Path(__file__).parent)
    return importlib.import_module("member_roles")


def end(process):
    process.terminate()
    return process.wait() is not None


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.mark.parametrize(
    ("options", "listens", "flags"),
    [
        ({"secure": "secagg"}, True, []),
        soak({}, False, ["--private", "--save-dir", "."]),
        soak({"privacy": "central(1.0)"}, False, []),
        soak({"privacy": "local(1.0)"}, False, []),
    ],
)
def test_an_absent_site_keeps_its_state_and_joins_later(federation, study, tmp_path, options, listens, flags):
    app = fedavg.app(
        study.Mean, study.read, clients=SITES, trainer=study.CountingTrainer, test=study.read(9), rounds=ENDLESS,
        **options,
    )  # fmt: skip
    app, address = rc.expand(app, seed=1), f"127.0.0.1:{choose_port()}" if listens else None
    app = structs.replace(app, nodes={**app.nodes, "east": rc.NodeSpec(address=address)})
    given = {"checkpoints": tmp_path / "saved", "checkpoint_every": 2, "resume": "last", "min_nodes": 4}
    federation.start("server", *SITES[:3])
    east = federation.start("east", listen=address, flags=flags)
    federation.run(app, federation.logs("east", "jobs"), wait_for_nodes_s=3600, **given)
    jobs = federation.values("east", "jobs")
    assert jobs == federation.values("north", "jobs")
    end(east)

    given |= {"wait_for_nodes_s": 0, "min_nodes": 1 if "secure" in options else 4}
    federation.run(app, federation.logs("north", "jobs"), **given)
    assert any(line.startswith("starting without") and "east" in line for line in federation.lines)

    steps = federation.logs("north", "jobs"), lambda: federation.start("east", listen=address, flags=flags)
    history = federation.run(app, *steps, federation.logs("east", "jobs"), **given)
    assert federation.values("east", "jobs")[0] == jobs[-1] + 1
    assert history.last("clients") == 4


@pytest.mark.soak
def test_fedbuff_gives_jobs_to_a_late_site(federation, study, tmp_path):
    app = fedbuff.app(study.Mean, study.read, clients=SITES, test=study.read(9), rounds=ENDLESS, buffer_size=2)
    given = {"checkpoints": tmp_path / "saved", "resume": "last", "min_nodes": 4, "wait_for_nodes_s": 0}
    federation.start("server", *SITES[:3])
    federation.run(app, federation.logs("server", "loss"), **given)
    steps = (
        federation.logs("server", "loss"),
        lambda: federation.start("east"),
        lambda: "has joined: trainer" in federation.lines and not federation.metrics.clear(),
        federation.logs("server", "loss", 20),
    )
    history = federation.run(app, *steps, **given)
    assert history.resumed_round >= 3
    assert "east/trainer" in repr(history.states["server/coordinator"])


@pytest.mark.parametrize("flags", [[], soak(["--private", "--save-dir", "."])])
def test_a_peer_that_is_behind_the_checkpoint_catches_up(federation, study, tmp_path, flags):
    app = dpsgd.app(
        study.Mean, study.read, clients=SITES, topology="ring", test=study.read(9), test_every=1, rounds=ENDLESS
    )
    given = {"checkpoints": tmp_path / "saved", "checkpoint_every": 2, "resume": "last"}
    federation.start(*SITES[:3])
    saved = 0
    for _ in ("east was never there", "east has an earlier state"):
        federation.run(app, federation.logs("north", "loss", 5), min_nodes=3, wait_for_nodes_s=0, **given)
        assert saved + 5 <= (saved := read_checkpoint(tmp_path / "saved" / LAST).round)
        east = federation.start("east", flags=flags)
        federation.run(app, federation.logs("east", "loss", 8), **given)
        assert federation.values("east", "caught_up")[0] >= saved
        assert federation.values("east", "round")[-1] == (saved := read_checkpoint(tmp_path / "saved" / LAST).round)
        end(east)


def test_a_pattern_admits_matching_nodes_also_after_a_resume(federation, study, tmp_path):
    for name, rows in {"site-a": 20, "site-b": 30, "site-c": 40}.items():
        (tmp_path / f"{name}.csv").write_text("a,b,y\n" + "".join(f"{i},{i % 7},{i % 2}\n" for i in range(rows)))
    table = SiteTable("rows", label="y", numeric=["a", "b"], path=str(tmp_path / "$node.csv"))
    app = fedavg.app(study.Mean(), table, clients="site-*", trainer=study.CountingTrainer, rounds=ENDLESS)
    given = {"checkpoints": tmp_path / "saved", "resume": "last", "wait_for_nodes_s": 0}
    federation.start("server", "site-a", "stranger")
    second = federation.start("site-b")
    federation.run(app, federation.logs("site-b", "jobs"), min_nodes=3, **given)
    jobs = federation.values("site-b", "jobs")
    end(second)

    steps = federation.logs("site-a", "jobs"), lambda: federation.start("site-b", "site-c")
    history = federation.run(app, *steps, federation.logs("site-b", "jobs"), federation.logs("site-c", "jobs"), **given)
    assert (federation.values("site-b", "jobs")[0], federation.values("site-c", "jobs")[0]) == (jobs[-1] + 1, 1)
    assert {role.partition("/")[0] for role in history.states} == {"server", "site-a", "site-b", "site-c"}
    assert history.last("clients") == 3


@pytest.mark.soak
@pytest.mark.parametrize(("kind", "rate", "sensitivity"), [("central", 0.5, 1), ("local", 1.0, 2)])
def test_a_pattern_keeps_a_privacy_budget_when_sites_are_added(federation, study, tmp_path, kind, rate, sensitivity):
    accounting = pytest.importorskip("dp_accounting")
    (path := tmp_path / "rows.csv").write_text("a,b,y\n" + "".join(f"{i},{i % 7},{i % 2}\n" for i in range(20)))
    table = SiteTable("rows", label="y", numeric={"a": (10, 5), "b": (3, 2)}, classes=["0", "1"], path=str(path))
    given = {"checkpoints": tmp_path / "saved", "resume": "last", "wait_for_nodes_s": 0}
    reference = accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for names, nodes, rounds, budget in (["server", "site-a", "site-b"], 3, 2, 2), (["site-c"], 4, 4, 3):
        federation.start(*names)
        options = {"rounds": rounds, "fraction": rate, "privacy": f"{kind}(epsilon={budget})"}
        app = fedavg.app(study.Mean(), table, clients="site-*", **options)
        history = federation.run(app, lambda: False, min_nodes=nodes, **given)
        noise = accounting.GaussianDpEvent(history.last("noise_multiplier") / sensitivity)
        reference.compose(accounting.PoissonSampledDpEvent(rate, noise), 2)
        assert history.last("epsilon") == pytest.approx(reference.get_epsilon(1e-5), rel=1e-3)
        assert 0.98 * budget <= history.last("epsilon") <= budget


@pytest.mark.soak
def test_a_server_that_the_run_starts_admits_sites_by_pattern(federation, study, tmp_path):
    (tmp_path / "rows.csv").write_text("a,b,y\n" + "".join(f"{i},{i % 7},{i % 2}\n" for i in range(30)))
    table, flags = SiteTable("rows", label="y", numeric=["a", "b"]), ["--data", f"rows={tmp_path / 'rows.csv'}"]
    app = fedbuff.app(study.Mean, table, clients="site-*", rounds=ENDLESS, buffer_size=2)
    app = structs.replace(app, nodes={**app.nodes, "server": rc.NodeSpec(engine="processes")})
    federation.start("site-a", flags=flags)
    steps = (
        federation.logs("server", "round"),
        lambda: federation.start("site-b", flags=flags),
        lambda: "has joined: trainer" in federation.lines and not federation.metrics.clear(),
        federation.logs("server", "round", 40),
    )
    history = federation.run(app, *steps, wait_for_nodes_s=0, checkpoints=tmp_path / "saved")
    assert "site-b/trainer" in repr(history.states["server/coordinator"])


def test_a_pattern_admits_no_administrator():
    app = rc.App(name="study", nodes={"*r": rc.NodeSpec()}, roles={"*r": {"idle": rc.RoleSpec(rc.Role)}})
    admission = PatternAdmission(deployment(rc.expand(app)))
    assert list(filter(admission.admit, ["conductor", "manager", "harbour"])) == ["harbour"]


def write_rows(home, header="a,b,y"):
    home.mkdir(exist_ok=True)
    (home / "rows.csv").write_text(f"{header}\n" + "".join(f"{i},{i % 7},{i % 2}\n" for i in range(30)))


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        ("misspelt", "'b'"),
        soak("dies-on-import", "lost"),
        soak("dies-in-setup", "lost"),
        soak("swapped", "the column 'a' is number 0"),
        soak("policy", "requires a local noise"),
        soak("import", "--allow"),
    ],
)
def test_a_faulty_site_is_absent_until_its_node_is_restarted(federation, study, tmp_path, fault, error):
    table = SiteTable("rows", label="y", numeric=["a", "b"], path="rows.csv")
    data = table if fault == "misspelt" else study.read_table
    app = fedavg.app(study.Mean, data, clients=SITES, trainer=study.CountingTrainer, rounds=ENDLESS)
    write_rows(tmp_path / "server")
    write_rows(home := tmp_path / "east", {"misspelt": "a,c,y", "swapped": "b,a,y"}.get(fault, "a,b,y"))
    (home / fault).touch()
    federation.start("server", *SITES[:3])

    def start_faulty():
        flags = ["--min-noise", "1"] if fault == "policy" else []
        return federation.start("east", flags=flags, allow="other" if fault == "import" else "member_roles")

    def repair():
        end(east)
        write_rows(home)
        (home / fault).unlink()
        return federation.start("east")

    east = start_faulty()
    with pytest.raises(rc.errors.RolecallError, match=f"(?s)node east.*{error}"):
        federation.run(app, lambda: False, min_nodes=5)
    if fault.startswith("dies"):
        east = start_faulty()
    steps = federation.logs("north", "jobs"), repair, federation.logs("east", "jobs")
    history = federation.run(app, *steps, min_nodes=4, wait_for_nodes_s=3600)
    assert any(error in line for line in federation.lines)
    assert (federation.values("server", "clients")[0], history.last("clients")) == (3, 4)


def test_a_site_without_its_snapshot_keeps_its_place_in_the_checkpoint(federation, study, tmp_path):
    app = fedavg.app(study.Mean, study.read, clients=SITES, trainer=study.CountingTrainer, rounds=ENDLESS)
    given = {"checkpoints": tmp_path / "saved", "resume": "last", "min_nodes": 4, "wait_for_nodes_s": 3600}
    federation.start("server", *SITES[:3])
    jobs = []
    for directory, working in [("right", "east"), ("wrong", "north"), ("right", "east")]:
        (tmp_path / directory).mkdir(exist_ok=True)
        east = federation.start("east", flags=["--private", "--save-dir", str(tmp_path / directory)])
        federation.run(app, federation.logs(working, "jobs"), **given)
        assert any(line.startswith("could not join") for line in federation.lines) == (directory == "wrong")
        jobs += federation.values("east", "jobs")
        end(east)
    assert jobs == list(range(1, len(jobs) + 1))


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["peers", "pattern"])
def test_peers_and_patterns_start_without_a_faulty_site(federation, study, tmp_path, kind):
    if kind == "peers":
        app = dpsgd.app(
            study.Mean,
            study.read_table,
            clients=SITES,
            topology="ring",
            test=study.read(9),
            test_every=1,
            rounds=ENDLESS,
        )
    else:
        table = SiteTable("rows", label="y", numeric=["a", "b"], path="rows.csv")
        app = fedavg.app(study.Mean, table, clients="*t*", trainer=study.CountingTrainer, rounds=ENDLESS)
    write_rows(tmp_path / "server")
    east, metric = federation.start("east"), "loss" if kind == "peers" else "jobs"
    steps = (
        lambda: "east" in federation.joined and federation.start("server", *SITES[:3]),
        federation.logs("north", metric),
        lambda: end(east) and not write_rows(tmp_path / "east") and federation.start("east"),
        federation.logs("east", metric),
    )
    federation.run(app, *steps, min_nodes=3, wait_for_nodes_s=5, checkpoints=tmp_path / "saved")
    assert any(line.startswith("could not join") and "rows.csv" in line for line in federation.lines)


@pytest.mark.parametrize(("least", "fraction"), [(4, 1.0), soak(3, 0.7)])
def test_the_start_waits_for_the_secure_sum_that_a_site_requires(federation, study, monkeypatch, least, fraction):
    monkeypatch.setattr("rolecall.engines.conductor.membership.PATIENCE_S", 0.1)
    app = fedavg.app(study.Mean, study.read, clients=[*SITES, "far"], secure="secagg", fraction=fraction, rounds=2)
    federation.start("server")
    federation.start(*SITES[:3], flags=["--min-secure-sum", str(least)])
    steps = lambda: "needs 4 sites, and 3 have joined" in "".join(federation.lines), lambda: federation.start("east")
    federation.run(app, *steps, lambda: False, min_nodes=2, wait_for_nodes_s=0)
    assert federation.values("server", "clients") == [least, least]


def write_study(root, more=""):
    (root / "study.py").write_text(
        "import member_roles as s\n"
        f"app = s.fedavg.app(s.Mean, s.read, clients={SITES}, rounds=8, trainer=s.CountingTrainer,\n"
        f"                   coordinator=s.HeldCoordinator, gates={str(root)!r}, {more})\n"
    )


def restart_until_done(federation, kills, *flags):
    """Repeat one command as a service manager does, and kill it in each of some rounds; return the last directory."""
    root, kills = federation.root, list(kills)
    while True:
        gate = root / f"hold-{kills[0] if kills else 0}"
        gate.write_text("")
        conductor = federation.spawn("run", "study.py", "--resume", "last", "--checkpoint-every", "2", *flags)
        if not kills:
            assert conductor.wait() == 0
            [summary] = root.glob("runs/*/summary.json")
            return summary.parent
        due = (kills.pop(0) - 1) // 2 * 2
        while not gate.read_text() or max([0, *(read_checkpoint(f).round for f in root.glob(f"runs/*/{LAST}"))]) < due:
            assert conductor.poll() is None
            time.sleep(0.02)
        conductor.kill()
        conductor.wait()
        gate.unlink()


def test_a_conductor_that_is_killed_twice_ends_with_the_undisturbed_digest(federation, study, tmp_path):
    write_study(tmp_path)
    federation.start("server", *SITES)
    last = restart_until_done(federation, [4, 7], "--engine", "nodes", "--min-nodes", "3", "--wait-for-nodes", "3600")
    summary = json.loads((last / "summary.json").read_text())
    assert read_checkpoint(last / "resumed-checkpoint.safetensors").round == 6
    app = fedavg.app(study.Mean, study.read, clients=SITES, rounds=8, trainer=study.CountingTrainer)
    assert summary["digest"] == rc.run_sync(app, seed=summary["seed"]).digest


@pytest.mark.soak
def test_restarts_without_a_new_checkpoint_keep_the_seed_and_the_privacy_account(federation, study, tmp_path):
    write_study(tmp_path, "privacy='central(1.0)'")
    last = restart_until_done(federation, [2, 1, 3, 4])
    assert len({rc.load(file).seed for file in tmp_path.glob("runs/*/app.yaml")}) == 1
    metrics = map(json.loads, (last / "metrics.jsonl").read_text().splitlines())
    released = 2 + 1 + 3 + 2 + 6
    same = rc.run_sync(fedavg.app(study.Mean, study.read, clients=4, rounds=released, privacy="central(1.0)"))
    assert [each["epsilon"] for each in metrics if "epsilon" in each][-1] == pytest.approx(same.last("epsilon"))


def test_a_role_neither_starts_without_its_file_nor_is_reassigned_to_another_of_that_name(federation, study, tmp_path):
    judge = rc.RoleSpec(study.Judge, elements={"test_data": rc.ElementSpec(factory=study.read_rows)})
    app = rc.App(name="study", nodes={"{server,clinic,twin}": rc.NodeSpec()}, roles={"server": {"judge": judge}})
    app = rc.with_policy(app, "reassign", backoff_s=0)
    server, *_ = map(federation.start, ["server", "clinic", "twin"])
    with pytest.raises(rc.errors.ElementError, match=r"rows\.txt") as raised:
        federation.run(app, lambda: False)
    assert exit_code_of(raised.value) == 3

    for name, rows in {"server": "1", "clinic": "2", "twin": "1"}.items():
        (tmp_path / name / "rows.txt").write_text(rows)
    steps = federation.logs("server", "first"), lambda: server.kill() is None, federation.logs("conductor", "to", 1)
    history = federation.run(app, *steps, federation.logs("server", "first", 10))
    assert [failure.to for failure in history.failures] == ["twin"]
    assert len(set(federation.values("server", "first"))) == 1
    assert any("node clinic has other data" in line for line in federation.lines)
