"""The conductor as a Job, on a real cluster."""

from __future__ import annotations

import json
import signal
import sys
import textwrap

import pytest

import rolecall as rc
from rolecall.app.spec import Containers
from rolecall.engines.launchers.kubernetes import manifests
from rolecall.observe.run_directory import read_metrics

from .cluster import ROOT

STUDY = """
import os

import numpy as np

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.learn import ArrayDataset, Gradient, Score, Update


class Mean:
    def parameters(self):
        return rc.Tensors({"w": np.zeros(8, np.float32)})

    def load(self, params):
        pass

    def gradient(self, params, data, *, step=0, seed=0, **options):
        sample = data.x[np.random.default_rng([seed, step]).integers(len(data))]
        return Gradient(rc.Tensors({"w": params["w"] - sample}), 1, 1.0)

    def fit(self, params, data, *, seed=0, **options):
        sample = data.x[np.random.default_rng(seed).integers(len(data))]
        return Update(rc.Tensors({"w": params["w"] + sample}), len(data), 1.0)  # no round is ever forgotten

    def evaluate(self, params, data, **options):
        loss = float(np.square(data.x - params["w"]).mean())
        return Score(1 / (1 + loss), loss, len(data))


def rows(count=240, features=8):
    x = np.random.default_rng(0).normal(size=(count, features)).astype("float32")
    return ArrayDataset(x, (x[:, 0] > x[:, 1]).astype("int64"))


def federate(rounds, model=Mean, **options):
    return fedavg.app(model, rows(), test=rows(40), clients=3, rounds=rounds, **options)


class Breaking(rc.Role):
    async def main(self):
        print("about to break")
        self.log(round=1, loss=0.5)
        raise KeyError("no such layer")
"""
EXIT_ON_REQUEST = """
import os, threading, time

def wait():
    while not os.path.exists("/runs/exit"):
        time.sleep(0.1)
    os.remove("/runs/exit")
    os._exit(137)

threading.Thread(target=wait, daemon=True).start()
"""
CONDUCTOR = ("-l", "rolecall.component=conductor")
ENDLESS = 1_000_000


def write_app(cluster, expression):
    (cluster.cwd / "study.py").write_text(STUDY)
    (cluster.cwd / "app.py").write_text(f"from study import *\n\napp = {expression}\n")


def command(cluster, *more, engine="kubernetes"):
    where = ["--image", cluster.image, "--workers", "1"] if engine == "kubernetes" else []
    return ["rolecall", "run", "app.py", "--seed", "3", "--format", "jsonl", "--engine", engine, *where, *more]


def run_at_startup(cluster, code):
    """Return the flags with which Python runs some code first in each pod."""
    claim = cluster.claim("site")
    (cluster.volumes[claim] / "sitecustomize.py").write_text(f"import sys\n{code}\n")
    settings = [f"claims=['{claim}:/site']", f"env={{PYTHONPATH: '/site:/host{ROOT}/src'}}"]
    return [f"--set=containers.{each}" for each in settings]


def run_events(cluster, words, code=0):
    done = cluster.run(*words)
    assert done.returncode == code, done.stderr
    return list(map(json.loads, done.stdout.splitlines()))


def read_until(process, condition):
    import fcntl

    if process.stderr is not None:  # it is read only afterwards, and a full pipe would block the process
        fcntl.fcntl(process.stderr, fcntl.F_SETPIPE_SZ, 1 << 20)
    events = []
    for line in process.stdout:
        events.append(json.loads(line))
        if condition(events[-1]):
            return events
    raise AssertionError(process.stderr.read())


def read_round(process, number):
    return read_until(process, lambda event: event["event"] == "metric" and event.get("round", 0) >= number)


def read_end(process, code):
    events = read_until(process, lambda event: event.get("terminal"))
    assert process.wait() == code, process.stderr.read()
    return events


def metrics_of(events):
    return sorted(json.dumps(event | {"time_s": 0}) for event in events if event["event"] == "metric")


def script_of(cluster, body):
    where = f'pods = dict(engine="kubernetes", workers=1, seed=3, overrides=["containers.image={cluster.image}"])'
    return f'{STUDY}\n\nif __name__ == "__main__":\n' + textwrap.indent(where + textwrap.dedent(body), "    ")


def run_script(cluster, body):
    (cluster.cwd / "train.py").write_text(script_of(cluster, body))
    done = cluster.run("python", "train.py")
    assert done.returncode == 0, done.stderr
    assert cluster.leftovers() == []
    return done


@pytest.mark.integration
def test_fedavg_has_the_results_and_files_of_local(cluster):
    write_app(cluster, "federate(3)")
    local = run_events(cluster, command(cluster, "--monitor", engine="local"))
    pods = run_events(cluster, command(cluster, "--monitor", "--workers", "2"))
    assert pods[-1]["digest"] == local[-1]["digest"]
    assert metrics_of(pods) == metrics_of(local) != []
    here, fetched = (cluster.cwd / events[-1]["run_dir"] for events in (local, pods))
    assert {file.name for file in fetched.iterdir()} >= {file.name for file in here.iterdir()}
    for name in ("model.safetensors", "best-model.safetensors"):
        assert (fetched / name).read_bytes() == (here / name).read_bytes()
    assert cluster.leftovers() == []


@pytest.mark.integration
def test_dpsgd_from_a_script_has_the_history_of_local(cluster):
    body = """
        app, seen = dpsgd.app(Mean, rows(), test=rows(40), nodes=4, rounds=3), []
        local, history = rc.run_sync(app, seed=3), rc.run_sync(app, observers=[seen.append], **pods | {"workers": 2})
        assert history.digest == local.digest != ""
        assert history.curve("loss") == local.curve("loss")
        assert {r: type(s) for r, s in history.states.items()} == {r: type(s) for r, s in local.states.items()}
        assert len(history.models) == 4
        assert sum(isinstance(record, rc.types.Metric) for record in seen) == len(local.metrics)
    """
    run_script(cluster, body)


@pytest.mark.parametrize(
    "how", [pytest.param("deleted", marks=pytest.mark.integration), pytest.param("killed", marks=pytest.mark.soak)]
)
def test_conductor_with_a_claim_resumes_and_ctrl_c_stops_it(cluster, how):
    write_app(cluster, f"federate({ENDLESS})")
    claim = ("--set", f"containers.runs_claim={cluster.claim()}")
    startup = run_at_startup(cluster, EXIT_ON_REQUEST) if how == "killed" else []
    process = cluster.start(*command(cluster, *claim, *startup, "--checkpoint-every", "20"))
    events = read_round(process, 25)
    if how == "killed":  # it saves no last checkpoint, so rounds are repeated
        (cluster.volumes["runs"] / "exit").touch()
    else:
        cluster.kubectl("delete", "pods", *CONDUCTOR, "--wait=false")
    events += read_until(process, lambda event: "a new one resumes" in event.get("text", ""))
    events += read_until(process, lambda event: event.get("status") == "ready")
    events += read_round(process, max(event.get("round", 0) for event in events) + 3)
    process.send_signal(signal.SIGINT)
    events += read_end(process, 5)
    local = run_events(cluster, command(cluster, "--set", f"rounds={events[-1]['rounds']}", engine="local"))
    assert events[-1]["digest"] == local[-1]["digest"]
    assert metrics_of(events) == metrics_of(local)
    assert len(read_metrics(cluster.cwd / events[-1]["run_dir"])) == len(metrics_of(local))
    assert len(list(cluster.volumes["runs"].glob("*/*/resumed-checkpoint.safetensors"))) == 1
    assert cluster.leftovers() == []


@pytest.mark.integration
def test_deleting_a_detached_job_leaves_only_the_claim(cluster):
    write_app(cluster, f"federate({ENDLESS})")
    detached, _ = run_events(cluster, command(cluster, "-d", "--set", f"containers.runs_claim={cluster.claim()}"))
    assert len(cluster.get("pods")) == 2
    cluster.kubectl("delete", "job", detached["id"].partition("/")[2])
    assert cluster.leftovers() == []
    assert list(cluster.volumes["runs"].glob("*/*/last-checkpoint.safetensors"))


@pytest.mark.integration
def test_failure_of_a_role_is_reported_and_not_restarted(cluster):
    write_app(cluster, 'rc.App(name="b", nodes={"a": rc.NodeSpec()}, roles={"a": {"r": rc.RoleSpec(Breaking)}})')
    done = cluster.run(*command(cluster, "--set", f"containers.runs_claim={cluster.claim()}"))
    assert done.returncode == 1, done.stderr
    assert 'raise KeyError("no such layer")' in done.stderr
    assert "error: a/r failed in main" in done.stderr
    assert done.stderr.count("a: about to break") == 1
    assert next(cluster.cwd.glob("runs/*/log.txt")).read_text().count("a: about to break") == 1
    assert cluster.leftovers() == []


@pytest.mark.soak
def test_script_gets_the_cause_and_history_of_a_failure(cluster):
    body = """
        app = rc.App(name="b", nodes={"a": rc.NodeSpec()}, roles={"a": {"r": rc.RoleSpec(Breaking)}})
        try:
            rc.run_sync(app, **pods)
        except rc.errors.ApplicationFailed as failure:
            print(failure.role, repr(failure.__cause__), failure.history.status, failure.history.last("loss"))
    """
    assert "a/r KeyError('no such layer') failed 0.5" in run_script(cluster, body).stdout


@pytest.mark.soak
def test_script_resumes_into_a_run_directory(cluster):
    body = """
        first = rc.run_sync(federate(2), seed=3, run_dir="first").run_dir
        local = rc.run_sync(federate(4), resume=first, run_dir="local")
        history = rc.run_sync(federate(4), resume=first, run_dir="pods", **pods)
        assert history.digest == local.digest
        assert set(os.listdir(history.run_dir)) >= set(os.listdir(local.run_dir))
    """
    run_script(cluster, body)
    assert [each.values["round"] for each in read_metrics(cluster.cwd / "pods") if "loss" in each.values] == [
        1,
        2,
        3,
        4,
    ]


@pytest.mark.soak
def test_large_data_and_checkpoints_of_torch_go_both_ways(cluster):
    body = """
        import torch

        model = torch.nn.Sequential(torch.nn.Linear(20_000, 250), torch.nn.ReLU(), torch.nn.Linear(250, 2))
        make = lambda rounds: fedavg.app(model, rows(300, 20_000), test=rows(9, 20_000), clients=2, rounds=rounds)
        rc.run_sync(make(1), seed=3, checkpoints="first")
        history = rc.run_sync(make(2), resume="first", checkpoints="second", **pods)
        assert history.resumed_round == 1
        assert [round for round, _ in history.curve("accuracy")][-2:] == [1, 2]
        last = rc.run_sync(make(3), resume="second")
        assert (last.resumed_round, last.digest) == (2, rc.run_sync(make(3), seed=3).digest)
    """
    run_script(cluster, body)


@pytest.mark.soak
def test_privacy_spent_in_pods_and_here_adds_up(cluster):
    body = """
        from rolecall.learn import LogisticRegression

        make = lambda rounds: federate(rounds, LogisticRegression(inputs=8, classes=2), privacy="central(4)")
        spent = lambda rounds: rc.run_sync(make(rounds), seed=3).last("epsilon")
        assert rc.run_sync(make(2), checkpoints="first", **pods).last("epsilon") == spent(2) > 0
        assert rc.run_sync(make(3), resume="first", checkpoints="second").last("epsilon") == spent(3)
        assert rc.run_sync(make(3), resume="first", checkpoints="third", **pods).last("epsilon") == spent(4)
        assert rc.run_sync(make(3), resume="first", checkpoints="fourth").last("epsilon") == spent(5)
    """
    run_script(cluster, body)


@pytest.mark.soak
def test_script_monitors_traces_offloads_and_stops(cluster):
    body = f"""
        import threading
        from rolecall.engines.placement import Offloading

        stop, loads = threading.Event(), []
        monitor, offload = lambda load: (loads.append(load), stop.set()), Offloading(dry_run=True, interval_s=0.5)
        history = rc.run_sync(federate({ENDLESS}), stop=stop, monitor=monitor, offload=offload, trace="t", **pods)
        assert history.status == "stopped"
        assert "server" in [load.node for load in loads]
        assert os.path.getsize("t/trace.jsonl") > 0
    """
    run_script(cluster, body)


@pytest.mark.soak
def test_script_runs_inside_a_pod(cluster):
    body = "\nassert rc.run_sync(federate(2), **pods).digest == rc.run_sync(federate(2), seed=3).digest"
    account, role, binding = manifests.conductor_access("user")
    role["rules"] += [
        {"apiGroups": ["batch"], "resources": ["jobs"], "verbs": ["create", "get", "patch", "delete"]},
        {"apiGroups": [""], "resources": ["serviceaccounts", "pods/portforward"], "verbs": ["create", "get"]},
        {"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles", "rolebindings"], "verbs": ["create"]},
    ]
    app = rc.App(name="user", containers=Containers(image=cluster.image))
    job = manifests.conductor_job(app, "user", ["python", f"{manifests.SECRET_DIR}/train.py"])
    job["spec"]["suspend"] = False
    script = manifests.secret("user", "user", {"train.py": script_of(cluster, body).encode()})
    cluster.apply(account, role, binding, script, job)
    ended = ("-l", "rolecall.run=user", "--field-selector", "status.phase!=Pending,status.phase!=Running")
    (pod,) = cluster.wait_until(lambda: cluster.get("pods", *ended))
    assert pod["status"]["phase"] == "Succeeded", cluster.kubectl("logs", "job/user")
    cluster.kubectl("delete", "job,secret,serviceaccount,role,rolebinding", "user")
    assert cluster.leftovers() == []


@pytest.mark.soak
def test_run_without_a_claim_ends_after_its_submitter_is_killed(cluster):
    write_app(cluster, f"federate({ENDLESS})")
    process = cluster.start(*command(cluster, "--set", "containers.env={ROLECALL_SUBMITTER_TIMEOUT_S: '10'}"))
    read_round(process, 1)
    process.kill()
    assert cluster.leftovers(timeout_s=240) == []


@pytest.mark.soak
def test_deleted_conductor_without_a_claim_hands_over_its_checkpoint(cluster):
    write_app(cluster, f"federate({ENDLESS})")
    process = cluster.start(*command(cluster))
    read_round(process, 2)
    cluster.kubectl("delete", "pods", *CONDUCTOR, "--wait=false")
    events = read_end(process, 5)
    assert any("deleted or evicted" in event.get("text", "") for event in events)
    assert (cluster.cwd / events[-1]["run_dir"] / "last-checkpoint.safetensors").exists()
    assert cluster.leftovers() == []


@pytest.mark.soak
@pytest.mark.parametrize("pending", ["conductor={node_selector: {a: b}}", "nodes={server: {node_selector: {a: b}}}"])
def test_ctrl_c_ends_the_wait_for_a_pending_pod(cluster, pending):
    write_app(cluster, "federate(1)")
    process = cluster.start(*command(cluster, f"--set=containers.{pending}"))
    read_until(process, lambda event: "cannot be scheduled" in event.get("text", ""))
    process.send_signal(signal.SIGINT)
    assert read_end(process, 5)[-1]["status"] == "stopped"
    assert cluster.leftovers() == []


@pytest.mark.soak
def test_deleting_an_attached_job_ends_its_submitter(cluster):
    write_app(cluster, f"federate({ENDLESS})")
    process = cluster.start(*command(cluster, "--set", f"containers.runs_claim={cluster.claim()}"))
    read_round(process, 1)
    cluster.kubectl("delete", "jobs", "--all")
    assert "was deleted" in read_end(process, 1)[-1]["error"]
    assert cluster.leftovers() == []


RELAY = """
import asyncio, os, pathlib, re, signal

async def main():
    config = pathlib.Path(os.environ["KUBECONFIG"]).read_text()
    host, port = re.search(r"https://([\\d.]+):(\\d+)", config).groups()
    writers = []

    async def copy(reader, writer):
        writers.append(writer)
        while data := await reader.read(1 << 16):
            writer.write(data)
        writer.close()

    async def relay(reader, writer):
        answers, requests = await asyncio.open_connection(host, port)
        await asyncio.gather(copy(reader, requests), copy(answers, writer), return_exceptions=True)

    def cut():
        for writer in writers:
            writer.transport.abort()
        print(flush=True)

    server = await asyncio.start_server(relay, host, 0)
    pathlib.Path("relayed.conf").write_text(config.replace(f":{port}", f":{server.sockets[0].getsockname()[1]}"))
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, cut)
    print(flush=True)
    await server.serve_forever()

asyncio.run(main())
"""


@pytest.mark.soak
def test_submitter_reconnects_and_local_commands_reach_the_run(cluster):
    write_app(cluster, f"federate({ENDLESS})")
    relay = cluster.start("python", "-c", RELAY)
    assert relay.stdout.readline()
    process = cluster.start("env", "KUBECONFIG=relayed.conf", sys.executable, "-m", *command(cluster))
    events = read_round(process, 1)
    for _ in range(2):
        relay.send_signal(signal.SIGUSR1)
        assert relay.stdout.readline()
        events += read_round(process, events[-1]["round"] + 200)
    stopping = cluster.start("rolecall", "stop", f"fedavg-{process.pid}")
    events += read_until(process, lambda event: event.get("terminal") or stopping.poll())
    assert stopping.wait() == 0, stopping.stderr.read()
    assert process.wait() == 5
    local = run_events(cluster, command(cluster, "--set", f"rounds={events[-1]['rounds']}", engine="local"))
    assert metrics_of(events) == metrics_of(local)
    assert cluster.leftovers() == []


@pytest.mark.parametrize(
    ("startup", "message"),
    [
        pytest.param("import rolecall; rolecall.__version__ = '0.0.1'", "has rolecall 0.0.1", marks=pytest.mark.soak),
        pytest.param("sys.modules['kubernetes_asyncio'] = None", "lacks rolecall's extra", marks=pytest.mark.soak),
        pytest.param(
            "sys.path[:] = [p for p in sys.path if not p.endswith(('src', '-packages'))]",
            "has no rolecall",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_unfit_image_is_explained(cluster, startup, message):
    write_app(cluster, "federate(1)")
    events = run_events(cluster, command(cluster, *run_at_startup(cluster, startup)), code=2)
    assert f"image {cluster.image}: it {message}" in events[-1]["error"]
    assert cluster.leftovers() == []
