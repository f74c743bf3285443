"""Workers' pods that are lost, replaced, started late, or cannot start, on the real cluster."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(600)
RUN = ("rolecall", "run", "app.yaml", "--engine", "kubernetes", "--workers", "1")


def write_app(cluster, clients=None, *, spare=False, **containers):
    """Write an application whose three clients have a pod of their own, with the settings `clients`."""
    shutil.copy(Path(__file__).with_name("pod_roles.py"), cluster.cwd)
    app = {
        "name": "census",
        "nodes": {"server": {}, "client[1-3]": {}} | ({"spare": {"join": "later"}} if spare else {}),
        "roles": {
            "server": {"census": {"class": "pod_roles:Census"}},
            "client*": {"resident": {"class": "pod_roles:Resident"}},
        },
        "relationships": {"server": {"residents": "client*/resident"}},
        "start": "server/census.run",
        "containers": {"image": cluster.image, "nodes": {"client*": clients or {}}, **containers},
    }
    (cluster.cwd / "app.yaml").write_text(json.dumps(app))


def start(cluster, *options):
    """Start the application; return its process and the clients' pod."""
    process, lines = cluster.start(*RUN, *options, stderr=subprocess.STDOUT), []
    for line in process.stdout:
        lines.append(line)
        if "server: before 3 " in line:
            return process, line.split()[-1]
    pytest.fail("".join(lines))


def finish(cluster, process):
    """Return the remaining output of a run that succeeds, and the clients' new pod."""
    output = process.stdout.read()
    assert process.wait() == 0 and "did not end" not in output, output
    assert cluster.leftovers() == []
    (line,) = (line for line in output.splitlines() if "server: after 3 " in line)
    return output, line.split()[-1]


def fail(cluster, *expected):
    """Return the error of a run that fails and leaves only the `expected` objects."""
    done = cluster.run(*RUN)
    assert done.returncode in (1, 2), done.stderr
    assert cluster.leftovers(*expected) == []
    return " ".join(done.stderr.rpartition("error: ")[2].split())


def set_quota(cluster, hard):
    cluster.kubectl("create", "quota", "small", f"--hard={hard}")
    cluster.wait_until(lambda: cluster.get("quota")[0].get("status", {}).get("used"))


def test_deleted_pod_is_replaced_within_a_full_quota(cluster):
    set_quota(cluster, "pods=3")
    write_app(cluster)
    process, old = start(cluster, "--on-failure", "rerun")
    cluster.kubectl("delete", "pod", old, "--wait=false")
    output, new = finish(cluster, process)
    assert f"its pod {old} was deleted" in output and new != old


def test_out_of_memory_is_reported(cluster):
    write_app(cluster, {"memory_mb": 200, "env": {"FAULT": "memory"}})
    assert "ran out of memory (OOMKilled, limit 200Mi)" in fail(cluster)


def test_missing_claim_of_a_worker_is_reported_before_the_timeout(cluster):
    write_app(cluster, {"claims": ["absent:/data"]}, start_timeout_s=3600)
    error = fail(cluster)
    assert "the pod of client1, client2, client3" in error and 'persistentvolumeclaim "absent" not found' in error


def test_pending_pod_is_reported(cluster):
    write_app(cluster, cpus=1000, start_timeout_s=9)
    error = fail(cluster)
    assert "did not start within 9 s" in error and "Insufficient cpu" in error


def test_failed_pull_is_reported(cluster):
    server = cluster.kubectl("config", "view", "-o", "jsonpath={.clusters[0].cluster.server}")
    image = f"{server.removeprefix('https://')}/absent:1"  # stands in for a registry with an unknown certificate
    write_app(cluster, image=image)
    error = fail(cluster)
    assert f"the image '{image}' cannot be pulled" in error and "x509" in error


def test_full_quota_is_reported(cluster):
    set_quota(cluster, "pods=0")
    write_app(cluster, start_timeout_s=9)
    assert "exceeded quota: small" in fail(cluster)


def test_missing_rights_are_reported(cluster):
    cluster.kubectl("create", "role", "jobs", "--verb=*", "--resource=jobs,pods,secrets")
    cluster.kubectl("create", "rolebinding", "jobs", "--role=jobs", f"--serviceaccount={cluster.namespace}:default")
    cluster.kubectl(
        "config", "set-credentials", "limited", "--token", cluster.kubectl("create", "token", "default").strip()
    )
    name = cluster.kubectl("config", "view", "-o", "jsonpath={.clusters[0].name}")
    cluster.kubectl("config", "set-context", "limited", "--user=limited", f"--cluster={name}")
    write_app(cluster, context="limited", namespace=cluster.namespace)
    error = fail(cluster, "role/jobs", "rolebinding/jobs")
    assert "serviceaccounts" in error and "administrator" in error


def test_missing_namespace_is_reported(cluster):
    write_app(cluster, namespace=f"{cluster.namespace}-absent")
    assert "kubectl create namespace" in fail(cluster)


def container(**settings):
    return {"pod_template": {"spec": {"containers": [{"name": "rolecall", **settings}]}}}


@pytest.mark.soak
@pytest.mark.parametrize(
    ("clients", "expected"),
    [
        ({"user": "0:0"}, "violates PodSecurity"),
        ({"env": {"FAULT": "exit"}}, "ended with exit code 7; its last output: client"),
        ({"env": {"FAULT": "freeze"}}, "did not respond on the Kubernetes node"),
        ({"env": {"PATH": "/nowhere"}}, "executable file not found"),
        ({"node_selector": {"absent": "label"}}, "didn't match Pod's node affinity/selector"),
        (container(envFrom=[{"secretRef": {"name": "absent"}}]), 'secret "absent" not found'),
        (container(workingDirr="/tmp"), "unknown field"),
    ],
    ids=["root", "crash", "frozen", "no-python", "selector", "secret", "typo"],
)
def test_failure_of_a_worker_is_explained(cluster, clients, expected):
    # Only an unschedulable pod waits for the timeout, which also applies to the healthy pods.
    write_app(cluster, clients, start_timeout_s=120 if "node_selector" in clients else 3600)
    assert expected in fail(cluster)


@pytest.mark.soak
def test_roles_of_an_evicted_pod_are_reassigned_to_a_new_pod(cluster):
    write_app(cluster, spare=True)
    process, old = start(cluster, "--on-failure", "reassign")
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": old}})
    path = f"/api/v1/namespaces/{cluster.namespace}/pods/{old}/eviction"
    cluster.kubectl("create", "--raw", path, "-f", "-", input=eviction)
    output, _ = finish(cluster, process)
    assert f"its pod {old} was evicted" in output and "-spare-" in output


@pytest.mark.soak
def test_offloading_starts_a_pod(cluster):
    write_app(cluster, spare=True)
    process, _ = start(cluster)
    assert len(cluster.get("pods")) == 3
    done = cluster.run("rolecall", "offload", "client*/resident", "--into", "kubernetes")
    assert "spare" in done.stdout, done.stderr
    assert "-spare-" in finish(cluster, process)[1]


@pytest.mark.soak
def test_offloading_policy_starts_a_pod(cluster):
    write_app(cluster, spare=True)
    process, _ = start(cluster, "--offload", "pod_roles:LeaveClients")
    assert "-spare-" in finish(cluster, process)[1]


@pytest.mark.soak
def test_interrupt_removes_pending_pods(cluster):
    write_app(cluster, {"cpus": 1000})
    process = cluster.start(*RUN, stderr=subprocess.STDOUT)
    assert any("Insufficient cpu" in line for line in process.stdout)
    process.send_signal(signal.SIGINT)
    assert "stopped" in process.stdout.read()
    assert cluster.leftovers() == []
