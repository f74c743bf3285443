"""`rolecall node --private`, with real processes. The conductor and the server record all frames that they receive."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

import rolecall as rc
from rolecall.app.spec import Recovery
from rolecall.core.errors import traceback_of
from rolecall.observe.failures import exit_code_of
from rolecall.wire.link.receiver import Receiver
from tests.ports import choose_port

with pytest.MonkeyPatch.context() as importing:  # as a module of `tests`, each run would read that whole package
    importing.syspath_prepend(Path(__file__).parent)
    import private_study as study

pytestmark = pytest.mark.integration

CELL = 7310.528841
MARKS = {word: f"{word} {CELL}".encode() for word in ("printed", "logged", "raised", "unreadable")}
MARKS |= {name: np.float64(factor * CELL).tobytes() for name, factor in study.KEPT.items()}
MARKS["cell"] = str(CELL).encode()
RECORDING = f"""
import runpy, {study.__name__} as study
study.Receiver.receive = study.record_frames(open("frames", "ab", buffering=0).write)
runpy.run_module("rolecall", run_name="__main__")
"""


class Federation:
    """One process for the sites, and one for the nodes that are never private."""

    def __init__(self, root, *flags):
        self.root, self.site, self.server = root, root / "site", root / "server"
        (root / "secret").touch(0o600)
        (root / "secret").write_text("a secret of many bytes")
        self.settings = {"ROLECALL_SECRET_FILE": str(root / "secret"), "ROLECALL_STATE": str(root / "state")}
        path = os.pathsep.join([str(Path(__file__).parent), os.environ.get("PYTHONPATH", "")])
        self.env = {**os.environ, **self.settings, "PYTHONPATH": path}
        self.addresses, self.processes = {}, []
        for directory, cell in ((self.site, CELL), (self.server, 0)):
            (directory / "saved").mkdir(parents=True)
            (directory / "rows.csv").write_text(f"{cell},1,0\n" + "0,1,1\n" * 3)
        self._flags = flags

    def start(self, directory, *arguments):
        words = ["node", *arguments, "--allow", study.__name__, "--format", "jsonl"]
        with (directory / "log").open("a") as log:
            process = subprocess.Popen(
                [sys.executable, "-c", RECORDING, *words],
                cwd=directory,
                env=self.env,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        self.processes.append(process)
        return process

    def listen(self):
        sites = self.start(self.site, "client[1-2]", "node[1-2]", "--listen", "127.0.0.1:0", *self._flags)
        others = self.start(self.server, "server", "node3", "--listen", "127.0.0.1:0")
        for process in [sites] * 4 + [others] * 2:
            event = json.loads(process.stdout.readline())
            self.addresses[event["node"]] = event["address"]
        return self

    def run(self, app, **options):
        with pytest.MonkeyPatch.context() as patch:
            patch.syspath_prepend(Path(__file__).parent)
            patch.setenv("ROLECALL_SECRET_FILE", self.settings["ROLECALL_SECRET_FILE"])
            return rc.run_sync(study.place(app, self.addresses), engine="nodes", seed=1, **options)

    def run_locally(self, app, **options):
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(self.site)
            return rc.run_sync(app, seed=1, **options)

    def python(self, *arguments):
        return subprocess.run(
            [sys.executable, *arguments], cwd=self.root, env=self.env, capture_output=True, text=True, check=False
        )

    def list_kept(self, pattern):
        return sorted(self.site.glob(f"saved/rolecall-private/{pattern}.safetensors"))

    def close(self):
        for process in self.processes:
            process.kill()
            process.communicate()


@pytest.fixture(scope="module")
def private(tmp_path_factory):
    with closing(Federation(tmp_path_factory.mktemp("private"), "--private", "--save-dir", "saved")) as federation:
        yield federation.listen()


def find_leaks(federation, directory, monkeypatch):
    """Fail, checkpoint and resume; return the marks in frames and in the conductor's files, and its label counts."""
    frames, options = [], {"checkpoints": directory, "checkpoint_every": 1, "trace": directory}
    monkeypatch.setattr(Receiver, "receive", study.record_frames(frames.append))
    (federation.site / "fail-reading").touch()
    with pytest.raises(rc.errors.ElementError) as unreadable:
        federation.run(study.federated(4), **options)
    (federation.site / "fail-3").touch()
    with pytest.raises(rc.errors.ApplicationFailed, match="ValueError") as failed:
        federation.run(study.federated(4, quorum=2), **options)
    assert [exit_code_of(each.value) for each in (unreadable, failed)] == [2, 1]
    files = [file.read_bytes() for file in directory.iterdir() if file.is_file()]
    resumed = federation.run(study.federated(4), resume="last", **options)
    assert resumed.final["w"].tolist() == [1 / 8 + 2 / 4 + 3 / 2 + 4] * 2
    assert resumed.digest == federation.run_locally(study.federated(4)).digest
    files += [file.read_bytes() for file in directory.rglob("*") if file.is_file()]
    frames.append((federation.server / "frames").read_bytes())
    batches = map(json.loads, (directory / "trace.jsonl").read_text().splitlines())
    found = [{name for name, mark in MARKS.items() if any(mark in each for each in seen)} for seen in (frames, files)]
    return *found, any(batch.get("labels") for batch in batches), traceback_of(failed.value)


def test_marked_values_stay_after_a_failure_a_checkpoint_and_a_resume(private, tmp_path, monkeypatch):
    in_frames, in_files, has_labels, error = find_leaks(private, tmp_path, monkeypatch)
    assert (in_frames, in_files, has_labels) == (set(), set(), False)
    log = (private.site / "log").read_text()
    assert f"{re.search('error [0-9a-f]{12}', error)[0]}: ValueError: raised {CELL}" in log
    assert all(f"{word} {CELL}" in log for word in ("printed", "logged", "unreadable"))
    layers = rc.Tensors.load(max(private.list_kept("client1/*/models/*/trainer.personal"), key=os.path.getmtime))
    assert layers["head"].tolist() == [CELL, 4]


def test_models_are_named_after_their_run_and_round(private, tmp_path):
    app = replace(study.federated(4, quorum=2), name="named")
    (private.site / "fail-3").touch()
    with pytest.raises(rc.errors.ApplicationFailed):
        private.run(app, checkpoints=tmp_path / "first", checkpoint_every=1)
    private.run(app, checkpoints=tmp_path / "second", resume=tmp_path / "first")
    private.run(app, checkpoints=tmp_path / "idle", resume=tmp_path / "second")  # no round is left
    for site in ("client1", "client2"):
        files = private.list_kept(f"{site}/named/models/*/trainer.personal")
        trained = {file.parent.name.partition("_")[2]: int(rc.Tensors.load(file)["head"][1]) for file in files}
        before = min(trained.values())
        assert trained == {f"first_round-{before}_failed": before, "second_round-4": 4, "idle_round-4": 4}


def test_marked_values_leave_without_the_flag(tmp_path, monkeypatch):
    with closing(Federation(tmp_path)) as federation:
        in_frames, in_files, has_labels, _ = find_leaks(federation.listen(), tmp_path / "run", monkeypatch)
    assert in_frames == set(MARKS) - {"unreadable"}  # the error of a reader stays at every site
    assert in_files >= set(study.KEPT)
    assert has_labels


def test_rerun_of_the_server_rolls_the_sites_back_from_a_bounded_number_of_files(private, tmp_path):
    app = study.federated(12, coordinator=study.Unsteady)
    app = replace(app, name="rerun", on_failure="rerun", recovery=Recovery(backoff_s=0.01))
    (private.server / "fail-server-9").touch()
    history = private.run(app, checkpoints=tmp_path, checkpoint_every=1)
    assert [failure.action for failure in history.failures] == ["rerun"]
    assert history.digest == private.run_locally(app).digest
    assert len(private.list_kept("client1/rerun/snapshots/*/*")) == 3 + 3 + 1  # restarts, checkpoints, the best


def test_missing_snapshot_and_other_engine_are_reported(private, tmp_path):
    app = replace(study.federated(1), name="missing")
    private.run(app, checkpoints=tmp_path)
    with pytest.raises(rc.errors.ConfigError, match=r"private node 'client\d' has kept it.*--engine nodes"):
        private.run_locally(app, resume=tmp_path)
    for file in private.list_kept("client2/missing/snapshots/*/*"):
        file.unlink()
    with pytest.raises(rc.errors.DataError, match=r"client2/trainer: its snapshot is missing.*--save-dir"):
        private.run(app, resume=tmp_path)


def test_private_peers_keep_their_last_and_best_models_across_a_resume(private, tmp_path, caplog):
    private.run(study.peers(2, 6), checkpoints=tmp_path, checkpoint_every=1)
    expected = private.run_locally(study.peers(2, 8))
    assert expected.best_round == 2
    for resume in ("last", "best"):
        history = private.run(study.peers(2, 8), checkpoints=tmp_path, checkpoint_every=1, resume=resume)
        assert (history.final, history.best, history.states, history.digest) == (None, None, {}, expected.digest)
        best = max(private.list_kept("node1/*/models/*/*.best"), key=os.path.getmtime)
        assert rc.Tensors.load(best).digest() == expected.best.digest()
        assert rc.Tensors.load(best.with_name(best.name.replace(".best", ""))).digest() == expected.final.digest()
    assert "holds the model on a private node" in caplog.text
    assert not list(tmp_path.glob("*model.safetensors"))


def test_model_is_that_of_a_peer_that_is_not_private(private):
    assert private.run(study.peers(3, 2)).final["w"] == pytest.approx([1 / 2 + 2] * 2)


def test_topology_that_needs_label_counts_is_refused(private):
    with pytest.raises(rc.errors.ApplicationFailed, match="knn needs its label counts"):
        private.run(study.peers(2, 1, topology="knn(1)"))


def small_app(roles, **settings):
    nodes = {"client1": rc.NodeSpec(), "server": rc.NodeSpec()}
    return rc.App(name="small", nodes=nodes, roles=roles, **settings)


def test_management_refuses_moves_and_downloads(private):
    role, idle, refused, ended = rc.RoleId("client1/idle"), {"idle": rc.RoleSpec(study.Idle)}, [], []

    async def manage(handle):
        site = handle.node("client1")
        for request in (
            lambda: site.move(role, "server"),
            lambda: handle.node("server").move(rc.RoleId("server/idle"), "client1"),
            site.dead_letters,
            lambda: site.states([role]),
            lambda: site.whole_model(role),
            lambda: site.best_model(role),
            lambda: anext(site.answer_in_parts("states", -1, [])),
            lambda: site.call(role, "peek", {}),
            lambda: site.call(rc.RoleId("client1/node"), "dead_letters", {}),
            lambda: site.call(rc.RoleId("client1/node"), "call", {"role": role, "channel": "peek", "arguments": {}}),
        ):
            with pytest.raises(rc.errors.NotAllowed, match="runs with --private"):
                await request()
            refused.append(request)
        assert all(each.pinned for each in (await site.usage()).roles)
        assert handle.targets.why_excluded(rc.RoleId("server/idle"), "client1", for_planner=True)
        await site.assign(rc.RoleSpec(study.Failing, on_failure="resign"), "failing")
        while not ended:
            ended.extend((await site.status()).ended)
        handle.stop.set()

    app = small_app({"client1": idle, "server": idle}, until="stopped")
    private.run(app, on_control=lambda handle: handle.tasks.append(lambda: manage(handle)))
    assert len(refused) == 10
    assert re.fullmatch("error [0-9a-f]{12} of a private site, whose log has the details", ended[0].why)


def test_reassign_restarts_a_role_on_its_private_node(private):
    roles = {"client1": {"failing": rc.RoleSpec(study.Failing)}}
    with pytest.raises(rc.errors.ApplicationFailed) as failed:
        private.run(small_app(roles, on_failure="reassign", recovery=Recovery(backoff_s=0.01, max_restarts=1)))
    assert [(each.action, each.to) for each in failed.value.history.failures][:1] == [("rerun", "client1")]


def test_refused_import_is_readable(private):
    roles = {"client1": {"idle": rc.RoleSpec(rc.Role)}}
    with pytest.raises(rc.errors.ConfigError, match="--allow"):
        private.run(small_app(roles, until="stopped"))


def test_only_the_operator_reads_the_log(private):
    def command(*words):
        return private.python("-m", "rolecall", *words)

    private.run(study.federated(1))
    remote, letters = ("--at", private.addresses["client1"]), ("call", "client1/node", "dead_letters")
    assert f"printed {CELL}" in command("logs", "client1").stdout
    assert command(*letters).returncode == 0
    assert command("status", *remote).returncode == 0
    for refused in (command("logs", *remote), command(*letters, *remote)):
        assert refused.returncode != 0
        assert "runs with --private" in refused.stderr


@pytest.mark.soak
def test_site_that_turns_tracing_off_sends_no_label_counts(tmp_path):
    with closing(Federation(tmp_path)) as federation:
        federation.env["ROLECALL_TRACE"] = "0"
        federation.listen().run(study.federated(1), trace=tmp_path)
    assert not any(json.loads(line).get("labels") for line in (tmp_path / "trace.jsonl").read_text().splitlines())


@pytest.mark.soak
def test_other_frozen_weights_on_a_private_node_fail_the_resume(private, tmp_path):
    def app(base):
        return study.peers(2, 1, rc.ElementSpec(class_=study.Adapter, options={"base": base}))

    private.run(app(1.0), checkpoints=tmp_path)
    with pytest.raises(rc.errors.RolecallError, match="other frozen weights, such as 'base'"):
        private.run(app(2.0), resume=tmp_path)


@pytest.mark.soak
def test_conductor_killed_between_snapshot_and_checkpoint_resumes(private, tmp_path):
    program = f"""
import os, rolecall as rc, {study.__name__} as study
from rolecall.engines.recovery import checkpoints
write = checkpoints.write_checkpoint
checkpoints.write_checkpoint = lambda file, saved: os._exit(9) if saved.round == 6 else write(file, saved)
app = study.place(study.federated(8), {private.addresses})
rc.run_sync(app, engine="nodes", seed=1, checkpoints={str(tmp_path)!r}, checkpoint_every=1)
"""
    assert private.python("-c", program).returncode == 9
    assert private.run(study.federated(8), resume=tmp_path).digest == private.run_locally(study.federated(8)).digest


@pytest.mark.soak
def test_killed_site_without_save_dir_restarts_from_its_snapshot(tmp_path, monkeypatch):
    address = f"127.0.0.1:{choose_port()}"
    monkeypatch.setenv("ROLECALL_LISTEN", address)
    app = replace(study.federated(5, quorum=2), on_failure="rerun", heartbeat_timeout_s=5.0)
    with ThreadPoolExecutor() as pool, closing(Federation(tmp_path)) as federation:
        federation.addresses = dict.fromkeys(("server", "client1", "client2"))
        expected = federation.run_locally(app).final.digest()
        (federation.site / "crash-3").touch()
        federation.start(federation.server, "server", "client2", "--join", address)
        site = (federation.site, "client1", "--join", address, "--private")
        first = federation.start(*site)
        pool.submit(lambda: first.wait() and not (federation.site / "crash-3").exists() and federation.start(*site))
        history = federation.run(app)
    assert "client1" in history.lost_nodes
    assert history.final.digest() == expected
    assert list(tmp_path.glob("state/rolecall-private/client1/*/snapshots/*/restart-*"))


@pytest.mark.soak
def test_freezing_a_trained_layer_on_a_private_node_fails_the_resume(private, tmp_path):
    private.run(study.peers(2, 1), checkpoints=tmp_path)
    with pytest.raises(rc.errors.RolecallError, match="'w' was trained and is now frozen"):
        private.run(study.peers(2, 2, study.Refrozen), resume=tmp_path)
