"""The managing commands and `rolecall fetch`, with runs on a real cluster."""

from __future__ import annotations

import json
import signal

import pytest

from rolecall.cli.commands import main
from rolecall.engines.launchers.kubernetes.runs import ClusterRunId
from rolecall.observe.run_directory import read_metrics

from .test_job import CONDUCTOR, ENDLESS, command, read_end, read_until, run_events, script_of, write_app

pytestmark = pytest.mark.timeout(600)

READ_DASHBOARD = """
import sys, urllib.request
base, _, token = sys.argv[1].partition("#")
request = urllib.request.Request(base + "api/runs", headers={"Authorization": "Bearer " + token.removeprefix("token=")})
print(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).read().decode())
"""


def ask(cluster, *words):
    return run_events(cluster, ["rolecall", *words, "--format", "jsonl"])[:-1]


def refused(cluster, *words):
    done = cluster.run("rolecall", *words)
    assert done.returncode not in (0, 70), done.stderr
    return done.stderr


def start(cluster, *words):
    return cluster.start("rolecall", *words, "--format", "jsonl")


def detach(cluster, rounds=ENDLESS):
    write_app(cluster, f"federate({rounds})")
    events = run_events(cluster, command(cluster, "-d", "--set", f"containers.runs_claim={cluster.claim()}"))
    return next(event["id"] for event in events if event["event"] == "detached")


def read_url(dashboard):
    return read_until(dashboard, lambda event: event["event"] == "dashboard")[-1]["url"]


def read_dashboard(cluster, url):
    return json.loads(cluster.run("python", "-c", READ_DASHBOARD, url, check=True).stdout)[0]


def read_files(directory):
    return {path.name: path.read_bytes() for path in directory.glob("[!.]*")}


def is_round(event):
    return "round=" in event.get("text", "")


@pytest.mark.parametrize("text", ["k8s:team/a-1", "k8s:/a", "k8s:team/a@arn:aws:eks:x:1:cluster/b", "k8s:t/a@me@there"])
def test_id_is_printed_as_it_was_parsed(text):
    assert str(ClusterRunId.parse(text)) == text


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", ["status", "logs", "stop", "top", "pause", "dashboard", "fetch"])
@pytest.mark.parametrize("text", ["k8s:team", "k8s:team/../a", "k8s:Team/a"])
def test_malformed_id_is_refused_with_its_form(name, text, capsys):
    assert main([name, text]) == 2
    assert "expected k8s:NAMESPACE/NAME" in capsys.readouterr().err


def test_kubeconfig_is_read_only_for_a_cluster_id(tmp_path, monkeypatch, capsys):
    (tmp_path / "config").write_text("[")
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    assert main(["ps"]) == 0
    assert not capsys.readouterr().err
    assert main(["fetch", "k8s:team/a", "--runs-dir", str(tmp_path / "runs")]) == 2
    assert str(tmp_path / "config") in capsys.readouterr().err
    assert not list((tmp_path / "runs").iterdir())


@pytest.mark.integration
def test_detached_run_is_watched_stopped_and_fetched(cluster):
    run = detach(cluster)
    logs = start(cluster, "logs", "-f", run)
    read_until(logs, is_round)
    logs.kill()
    assert ask(cluster, "pause", run) == [{"event": "paused", "role": "server/coordinator"}]
    dashboard, top = start(cluster, "dashboard", run), start(cluster, "top", run, "--interval", "0.2")
    nodes = {"server", "client1", "client2", "client3"}
    assert {event["node"] for event in ask(cluster, "status", run)} == nodes
    load = read_end(top, 0)[0]
    assert {each["node"] for each in load["nodes"]} | set(load["silent"]) == nodes
    url = read_url(dashboard)
    cluster.wait_until(lambda: read_dashboard(cluster, url)["round"])
    dashboard.terminate()

    ask(cluster, "stop", run, "--timeout", "240")
    cluster.kubectl("delete", "jobs", "--all")  # instead of waiting for its expiry
    status = start(cluster, "status", run)
    (fetched,) = ask(cluster, "fetch", run)
    assert f"rolecall fetch {run}" in read_end(status, 0)[0]["why"]
    assert fetched["status"] == "stopped"
    (summary,) = cluster.volumes["runs"].glob("*/*/summary.json")
    assert read_files(cluster.cwd / fetched["run_dir"]) == read_files(summary.parent)
    assert cluster.leftovers() == []


@pytest.mark.soak
def test_finished_run_is_fetched_with_the_digest_of_local_and_resumes_locally(cluster):
    run = detach(cluster, 200)
    followed = cluster.run("rolecall", "logs", "-f", run)
    assert followed.returncode == 0, followed.stderr
    assert f"rolecall fetch {run}" in followed.stderr
    assert cluster.leftovers(timeout_s=240) == []
    assert [(each["id"], each["phase"]) for each in ask(cluster, "ps", "k8s:")] == [(run, "ended")]
    for name in ("logs", "top", "dashboard"):
        assert f"rolecall fetch {run}" in refused(cluster, name, run)
    assert "no such run" in refused(cluster, "stop", f"{run}x")
    digest = run_events(cluster, command(cluster, engine="local"))[-1]["digest"]
    assert ask(cluster, "fetch", run)[0]["digest"] == digest

    cluster.kubectl("annotate", "pvc", "runs", f"rolecall.run/{ClusterRunId.parse(run).name}-")
    assert "--claim and --image" in refused(cluster, "fetch", run)
    where = ("--image", cluster.image, "--claim")
    assert '"typo" not found' in refused(cluster, "fetch", run, *where, "typo")
    assert "has no run directory" in refused(cluster, "fetch", f"{run}x", *where, "runs")
    (fetched,) = ask(cluster, "fetch", run, *where, "runs")
    assert cluster.leftovers() == []
    write_app(cluster, "federate(203)")
    resumed = run_events(cluster, command(cluster, "--resume", fetched["run_dir"], engine="local"))[-1]
    assert resumed["digest"] == run_events(cluster, command(cluster, engine="local"))[-1]["digest"]


@pytest.mark.soak
def test_logs_and_dashboard_follow_a_replaced_conductor(cluster):
    run = detach(cluster)
    logs, url = start(cluster, "logs", "-f", "server", "--run", run), read_url(start(cluster, "dashboard", run))
    read_until(logs, is_round)
    (early,) = ask(cluster, "fetch", run)
    assert early["status"] == "unfinished"
    before = read_dashboard(cluster, url)["directory"]
    cluster.kubectl("create", "quota", "none", "--hard=pods=0")
    cluster.kubectl("delete", "pods", *CONDUCTOR)
    cluster.wait_until(lambda: "exceeded quota" in ask(cluster, "status", run)[0]["why"])
    assert ask(cluster, "ps", "k8s:")[0]["phase"] == "restarting"
    (summary,) = cluster.volumes["runs"].glob("*/*/summary.json")
    cluster.kubectl("delete", "quota", "none")
    read_until(logs, lambda event: is_round(event) and event["time_s"] > summary.stat().st_mtime)
    cluster.wait_until(lambda: read_dashboard(cluster, url)["directory"] != before)
    ask(cluster, "stop", run, "--timeout", "240")
    read_end(logs, 0)
    cluster.wait_until(lambda: "rolecall fetch" in str(read_dashboard(cluster, url)["problems"]))
    (fetched,) = ask(cluster, "fetch", run)
    assert fetched["rounds"] > json.loads(summary.read_text())["rounds"]
    rounds = {metric.values.get("round") for metric in read_metrics(cluster.cwd / fetched["run_dir"])}
    assert rounds >= set(range(1, fetched["rounds"] + 1))


@pytest.mark.soak
@pytest.mark.parametrize(("section", "who"), [("conductor", "conductor"), ("nodes.server", "worker")])
def test_pending_run_says_why_and_can_be_stopped(cluster, section, who):
    write_app(cluster, "federate(3)")
    nowhere = f"containers.{section}={{node_selector: {{disk: none}}}}"
    submitter = cluster.start(*command(cluster, "--workers", "2", "--set", nowhere))
    run = cluster.wait_until(lambda: ask(cluster, "ps", f"k8s:{cluster.namespace}")[0].get("id"))
    logs = start(cluster, "logs", "-f", run)
    why = next(line for line in logs.stderr if "cannot be scheduled" in line)
    assert f"is pending: the {who}'s pod" in why
    assert ask(cluster, "status", run)[0]["phase"] == "pending"
    ask(cluster, "stop", run, "--timeout", "240")
    read_end(logs, 0)
    submitter.communicate()
    assert cluster.leftovers() == []


@pytest.mark.soak
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_fetch_leaves_nothing(cluster, number):
    cluster.kubectl("create", "quota", "none", "--hard=pods=0")
    fetching = start(cluster, "fetch", "k8s:/a", "--claim", cluster.claim(), "--image", cluster.image)
    assert "quota" in fetching.stderr.readline()
    fetching.send_signal(number)
    assert "Traceback" not in fetching.communicate()[1]
    assert cluster.leftovers() == []
    assert not list((cluster.cwd / "runs").iterdir())


def start_patched(cluster, patch, words):
    """Start a command after some code, which stands in for a webhook or a fault of the submitter's machine."""
    return cluster.start(
        "python", "-c", f"{patch}\nimport runpy\nrunpy.run_module('rolecall', {{}}, '__main__')", *words[1:]
    )


def read_epsilon(directory):
    return [each.values["epsilon"] for each in read_metrics(directory) if "epsilon" in each.values][-1]


@pytest.mark.soak
def test_private_run_resumes_only_after_its_detached_job_is_fetched(cluster):
    write_app(cluster, 'federate(2, privacy="central(4)")')
    first = run_events(cluster, command(cluster, engine="local"))[-1]["run_dir"]
    claim = f"--set=containers.runs_claim={cluster.claim()}"
    detaching = command(cluster, "-d", claim, "--resume", "last", f"--set=rounds={ENDLESS}")
    run = run_events(cluster, detaching)[0]["id"]
    ask(cluster, "pause", run)
    again = command(cluster, "--resume", first, "--set=rounds=3", engine="local")
    ask(cluster, "fetch", run, "--runs-dir", "early")
    for words in (detaching, again, command(cluster, "--resume", "last", "--runs-dir", "early", engine="local")):
        assert f"rolecall fetch {run}" in refused(cluster, *words[1:])
    assert "is stopping" in cluster.run("rolecall", "stop", run, "--timeout", "240", check=True).stderr
    assert ask(cluster, "ps", "k8s:")[0]["why"] == "it was stopped"
    (ledger,) = (cluster.cwd / ask(cluster, "fetch", run)[0]["run_dir"]).glob("privacy-ledger-*")
    releases = len(ledger.read_text().splitlines())
    assert releases > 2
    ledger.unlink()  # the first directory has to know them by itself
    whole = command(cluster, f"--set=rounds={releases + 1}", engine="local")
    resumed, expected = (cluster.cwd / run_events(cluster, words)[-1]["run_dir"] for words in (again, whole))
    assert read_epsilon(resumed) == read_epsilon(expected)


FAIL_AT_A_METRIC = """
from rolecall.engines.launchers.kubernetes.mirroring import RecordMirror
RecordMirror._filter = lambda self, metric: 1 / 0
"""


@pytest.mark.soak
def test_job_outlives_any_failure_of_its_submitter_and_keeps_its_options(cluster):
    write_app(cluster, "federate(3)")
    words = command(cluster, "--set=rounds=5", f"--set=containers.runs_claim={cluster.claim()}", "--resume", "last")
    assert "the Job is kept" in start_patched(cluster, FAIL_AT_A_METRIC, words).communicate()[0]
    run = cluster.wait_until(lambda: [each["id"] for each in ask(cluster, "ps", "k8s:") if each["phase"] == "ended"])[0]
    assert f"rolecall fetch {run}" in refused(cluster, *words[1:])
    (own,) = cluster.cwd.glob("runs/*/run.json")
    (fetched,) = ask(cluster, "fetch", run)
    assert (fetched["status"], fetched["rounds"]) == ("ok", 5)
    assert (cluster.cwd / fetched["run_dir"] / "run.json").read_text() == own.read_text()
    resumed = run_events(cluster, command(cluster, "--resume", "last", "--set=rounds=6", engine="local"))
    assert {event["round"] for event in resumed if "round" in event} == {6}


@pytest.mark.soak
def test_script_survives_its_monitor_and_names_the_job_that_sigterm_leaves(cluster):
    body = f"\nrc.run_sync(federate({ENDLESS}), checkpoints='kept', resume='last', monitor=lambda load: 1 / 0, **pods)"
    (cluster.cwd / "train.py").write_text(script_of(cluster, body))
    script = cluster.start("python", "train.py")
    run = next(line for line in script.stderr if line.startswith("Submitted")).split()[1]
    assert any("no longer recorded: ZeroDivisionError" in line for line in script.stderr)
    script.terminate()
    assert script.wait() == -signal.SIGTERM
    ask(cluster, "stop", run, "--timeout", "240")
    assert f"rolecall fetch {run}" in cluster.run("python", "train.py").stderr
    assert ask(cluster, "fetch", run)[0]["status"] == "stopped"


INJECT_SIDECAR = """
from rolecall.engines.launchers.kubernetes import manifests

def inject(*arguments, build=manifests.conductor_job):
    containers = (job := build(*arguments))["spec"]["template"]["spec"]["containers"]
    containers.insert(0, containers[0] | {"name": "proxy", "command": ["sleep", "999"]})
    return job

manifests.conductor_job = inject
"""


@pytest.mark.soak
def test_run_with_an_injected_sidecar_ends_and_stop_deletes_its_job(cluster):
    write_app(cluster, "federate(500)")
    words = command(cluster, "-d", f"--set=containers.runs_claim={cluster.claim()}")
    run = read_end(start_patched(cluster, INJECT_SIDECAR, words), 0)[0]["id"]
    assert f"rolecall fetch {run}" in refused(cluster, *words[1:], "--resume", "last")
    cluster.wait_until(lambda: "sidecar" in ask(cluster, "ps", "k8s:")[0]["why"])
    assert ask(cluster, "status", run)[0]["phase"] == "ended"
    ask(cluster, "stop", run)
    assert cluster.get("jobs") == []
