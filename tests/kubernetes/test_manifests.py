"""The key `containers` as Kubernetes objects, and what a real cluster does with them."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import rolecall as rc
from rolecall.app.files import load, save
from rolecall.app.portable import apart, portable
from rolecall.config import Containers, PodSettings
from rolecall.engines.launchers.docker.settings import ContainerSettings
from rolecall.engines.launchers.kubernetes import manifests
from rolecall.errors import ConfigError

EXAMPLE = Path(__file__).parents[2] / "examples" / "own-model-and-data"
ONLY_KUBERNETES = [
    "namespace=team",
    "context=lab",
    "runs_claim=runs",
    "start_timeout_s=5",
    "resources.requests.cpu=10m",
    "node_selector.kubernetes.io/os=linux",
    "tolerations=[{key: gpu, operator: Exists}]",
    "claims=[runs:/data, runs/out:/out:rw]",
    "pull_secrets=registry",
    "pod_template.metadata.labels.example.com/team=7",
    "nodes.client*.gpus=1",
    "conductor.memory_mb=300",
]


def make_app(*overrides, name="toy", **settings):
    nodes = {"server": rc.NodeSpec(), "client[1-3]": rc.NodeSpec()}
    app = rc.App(name=name, nodes=nodes, containers=Containers("toy:1", **settings))
    return rc.expand(app, [f"containers.{text}" for text in overrides])


def worker(app, node="client1"):
    return manifests.worker_pod(app, "run", "worker", [node])["spec"]


def conductor(app):
    return manifests.conductor_job(app, "run", ["true"])["spec"]["template"]["spec"]


def limits(pod):
    return pod["containers"][0].get("resources", {}).get("limits", {})


def test_patterns_apply_in_order_over_the_common_settings():
    nodes = {"client*": PodSettings(gpus=1, memory_mb=200), "client3": PodSettings(gpus=0, cpus=2)}
    app = make_app(cpus=0.5, resources={"limits": {"memory": "1Gi"}}, nodes=nodes)
    assert limits(worker(app, "server")) == limits(conductor(app)) == {"cpu": "500m", "memory": "1Gi"}
    assert limits(worker(app, "client1")) == {"cpu": "500m", "memory": "200Mi", "nvidia.com/gpu": "1"}
    assert limits(worker(app, "client3")) == {"cpu": "2000m", "memory": "200Mi"}


@pytest.mark.parametrize(
    "setting",
    [
        "gpus=1",
        "resources.limits.amd.com/gpu=1",
        "pod_template.spec.containers=[{name: rolecall, resources: {limits: {nvidia.com/gpu: 1}}}]",
    ],
)
def test_conductor_gets_a_gpu_only_on_request(setting):
    app = make_app(setting)
    assert limits(conductor(app)) == {}
    assert limits(worker(app)) == limits(conductor(make_app(f"conductor.{setting}"))) != {}


@pytest.mark.parametrize(
    ("settings", "threads", "with_docker"),
    [
        (["cpus=1.5"], ["2"], "2"),
        (["cpus=4", "env={OMP_NUM_THREADS: '1'}"], ["1"], "1"),
        (["resources.requests.cpu=1"], [], None),
        (["pod_template.spec.containers=[{name: rolecall, resources: {limits: {cpu: 3}}}]"], ["3"], None),
    ],
)
def test_cpu_limit_is_the_default_number_of_threads(settings, threads, with_docker):
    app = make_app(*settings)
    for pod in worker(app), conductor(app):
        assert [each["value"] for each in pod["containers"][0]["env"] if each["name"] == "OMP_NUM_THREADS"] == threads
    assert ContainerSettings.from_spec(app.containers, "toy", {}).environment.get("OMP_NUM_THREADS") == with_docker


def test_template_merges_by_name():
    container = {"name": "rolecall", "env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}]}
    volumes = [{"name": "tmp", "persistentVolumeClaim": {"claimName": "scratch"}}, {"name": "config", "emptyDir": {}}]
    spec = {"containers": [container], "volumes": volumes, "securityContext": {"runAsUser": None}}
    spec |= {"tolerations": [{"key": "b"}], "serviceAccountName": "readers"}
    app = make_app(env={"A": "1", "B": "2"}, tolerations=[{"key": "a"}], pod_template={"spec": spec})
    pod = worker(app)
    assert pod["containers"][0]["env"][-2:] == [*container["env"], {"name": "B", "value": "2"}]
    assert pod["volumes"][1::2] == volumes
    assert pod["securityContext"].keys() & {"runAsUser", "runAsNonRoot"} == {"runAsNonRoot"}
    assert pod["tolerations"] == [{"key": "a"}, {"key": "b"}]
    assert (pod["serviceAccountName"], conductor(app)["serviceAccountName"]) == ("readers", "run")


def test_workers_get_neither_a_token_nor_the_run_directory():
    pod = worker(make_app("runs_claim=runs"))
    assert pod["automountServiceAccountToken"] is pod["enableServiceLinks"] is False
    assert not any("persistentVolumeClaim" in volume for volume in pod["volumes"])


def test_data_directory_is_passed_only_if_it_is_mounted(monkeypatch):
    monkeypatch.setenv("ROLECALL_DATA", "/data/sets")
    for setting, is_passed in {"claims=a:/data": True, "mounts=/data": True, "claims=a:/other": False}.items():
        env = worker(make_app(setting))["containers"][0]["env"]
        assert ({"name": "ROLECALL_DATA", "value": "/data/sets"} in env) == is_passed


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("image=null", "Build one with `rolecall image`"),
        ("namspace=a", "Did you mean 'namespace'"),
        ("namspace=null", "Did you mean 'namespace'"),
        ("namespace=My Team", "expected lowercase"),
        ("cpus", "expected NAME=VALUE"),
        ("cpus=.inf", "expected at least"),
        ("image.tag=1", "has no keys"),
        ("project_dir=app", "absolute path"),
        ("nodes.clint*.cpus=1", "no node matches"),
        ("nodes.server.memory_mb=1", "nodes.server.memory_mb: found 1"),
        ("nodes.server.claims=a:/tmp/", "two volumes are mounted at /tmp"),
        ("conductor={cpus: 1, resources: {limits: {cpu: 2}}}", "also sets cpu"),
        ("claims=data", "Write CLAIM:/data"),
        ("user=nobody", "numeric IDs"),
        ("constraints=node.role==manager", "no equivalent"),
        ("resources.limit.cpu=1", "Did you mean 'limits'"),
        ("pod_template.spec.containers=3", "Expected `array`"),
        ("pod_template.spec.containers=[{name: main}]", "only container is 'rolecall'"),
        ("pod_template.spec.restartPolicy=Always", "set by the engine"),
        ("pod_template.metadata.labels.rolecall.run=a", "set by the engine"),
    ],
)
def test_invalid_settings_are_refused_before_submission(setting, message):
    with pytest.raises(ConfigError, match=re.escape(message)):
        conductor(make_app(setting))


@pytest.mark.parametrize("engine", ["containers", "swarm"])
def test_docker_refuses_each_kubernetes_key(engine, tmp_path):
    for setting in ONLY_KUBERNETES:
        key = re.split("[.=]", setting)[0]
        overrides = [f"containers.{setting}", f"containers.engine=unix://{tmp_path}/none"]
        with pytest.raises(ConfigError, match=f"containers.{key}: only the engine `kubernetes`"):
            rc.run_sync(EXAMPLE, engine=engine, overrides=overrides)
        assert make_app(setting, f"{key}=null").containers == make_app().containers


def test_settings_are_stored_but_not_sent_to_nodes(tmp_path):
    app = make_app(*ONLY_KUBERNETES)
    save(app, tmp_path / "app.yaml")
    assert rc.expand(load(tmp_path)).containers == app.containers
    assert rc.expand(load(tmp_path), ["containers.image=1.10"]).containers.image == "1.10"
    assert "containers" not in apart(portable(app))[0]


def test_local_run_resumes_with_other_settings(tmp_path):
    changed = [f"containers.{text}" for text in ONLY_KUBERNETES]
    rc.run_sync(EXAMPLE, seed=1, overrides=["rounds=1"], checkpoints=tmp_path / "run")
    resumed = rc.run_sync(EXAMPLE, overrides=["rounds=2", *changed], resume=tmp_path / "run")
    assert resumed.digest == rc.run_sync(EXAMPLE, seed=1, overrides=["rounds=2"]).digest


@pytest.mark.integration
def test_manifests_and_build_context_need_no_client_library():
    modules = "rolecall.engines.launchers.kubernetes.manifests, rolecall.engines.launchers.docker.build_context"
    code = f"import sys; sys.modules.update(aiodocker=None, kubernetes_asyncio=None); import {modules}"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.integration
@pytest.mark.timeout(600)
def test_api_server_admits_all_settings_for_any_name(cluster):
    objects = [manifests.secret("run", "full", {"a": bytes(manifests.SECRET_MAX_BYTES)})]
    for name in ("_My App 2.0-", "联邦学习", "9" * 100):
        app = make_app(*ONLY_KUBERNETES, "constraints=[node.labels.a==b, node.hostname != c]", name=name)
        run = manifests.name_run(name)
        objects += [manifests.conductor_job(app, run, ["true"]), *manifests.conductor_access(run)]
        objects.append(manifests.worker_pod(app, run, manifests.name_worker(run, name), ["client1"]))
    strict = ["--dry-run=server", "--validate=strict", "--warnings-as-errors"]
    created = cluster.kubectl("create", *strict, "-f", "-", input="\n".join(map(json.dumps, objects)))
    assert len(created.splitlines()) == len(objects)
    with pytest.raises(ConfigError, match="rolecall image --with-project"):
        manifests.secret("run", "large", {"a": bytes(manifests.SECRET_MAX_BYTES + 1)})


def start_job(cluster, run, script, *overrides):
    job = manifests.conductor_job(make_app(f"image={cluster.image}", *overrides), run, ["sh", "-ec", script])
    del job["spec"]["ttlSecondsAfterFinished"]  # a slow test must still find it
    cluster.apply(manifests.secret(run, run, {"key": b"secret\n"}), *manifests.conductor_access(run), job)


def wait_for_failure(cluster, run):
    def find_reasons():
        [job] = cluster.get("jobs", "-l", f"rolecall.run={run}")
        return [each["reason"] for each in job["status"].get("conditions", ()) if each["type"] == "Failed"]

    return cluster.wait_until(find_reasons)[0]


@pytest.mark.integration
@pytest.mark.timeout(600)
def test_pod_gets_its_settings_and_a_failure_is_not_retried(cluster):
    cluster.claim()
    script = """
        echo "$TEXT" '$(HOME)'; cat /etc/rolecall/key; id -u; df -m --output=size /dev/shm | tail -1
        for place in /tmp /dev/shm /runs /out /data; do touch $place/file 2>/dev/null && echo $place; done
        exit 1
    """
    start_job(cluster, "run", script, *ONLY_KUBERNETES, "env.TEXT=$(HOME)$", "constraints=node.hostname!=node1")
    assert wait_for_failure(cluster, "run") == "PodFailurePolicy"
    [pod] = cluster.get("pods")
    assert pod["spec"]["nodeName"] == "node2"
    expected = ["$(HOME)$", "$(HOME)", "secret", "10001", "300", "/tmp", "/dev/shm", "/runs", "/out"]
    assert cluster.kubectl("logs", "job/run").split() == expected
    assert (cluster.volumes["runs"] / "out" / "file").exists()


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_deleted_conductor_is_replaced_only_with_a_claim_and_after_its_end(cluster):
    log = cluster.volumes[cluster.claim()] / "log"
    # It takes longer to end than the Job controller's first back-off, which is 10 s.
    script = "trap 'sleep 20; echo end >>/runs/log; exit 143' TERM; echo start >>/runs/log; sleep 600 & wait"
    start_job(cluster, "kept", script, "runs_claim=runs")
    start_job(cluster, "plain", script)
    cluster.wait_until(lambda: log.exists() and len(cluster.get("pods")) == 2)
    cluster.kubectl("delete", "pods", "--all", "--wait=false")
    cluster.wait_until(lambda: len(log.read_text().split()) == 3)
    assert log.read_text().split() == ["start", "end", "start"]
    assert wait_for_failure(cluster, "plain") == "BackoffLimitExceeded"
