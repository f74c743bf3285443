"""The flags of `--engine kubernetes`, as far as they need no cluster."""

from __future__ import annotations

from pathlib import Path

import pytest
from ruamel.yaml import YAML

import rolecall as rc

pytest.importorskip("kubernetes_asyncio")

APP = str(Path(__file__).parents[2] / "examples" / "fedavg" / "app.yaml")
PODS = ("--engine", "kubernetes", "--image", "registry.example/study:1")


@pytest.fixture(autouse=True)
def _no_cluster(surrounding, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", "missing.conf")
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)


@pytest.mark.parametrize("words", [("run", APP), ("demo", "dpsgd")])
def test_dry_run_prints_all_manifests_without_keys(rolecall, words):
    done = rolecall(*words, *PODS, "--dry-run", "--namespace", "no")
    assert done.code == 0, done.err
    found = list(YAML(typ="safe").load_all(done.out))
    assert {each["kind"] for each in found} == {"Job", "Secret", "ServiceAccount", "Role", "RoleBinding", "Pod"}
    assert not any(each.get("data") for each in found)
    assert done.out.count("namespace: 'no'") == len(found)  # unquoted, kubectl would read false
    assert not Path("runs").exists()


def test_dry_run_as_events(rolecall):
    done = rolecall("run", APP, *PODS, "--dry-run", "--workers", "3", "--format", "jsonl")
    assert [event["manifest"]["kind"] for event in done.of("manifest")].count("Pod") == 3
    assert done.events[-1]["terminal"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (PODS[:2], "--image"),
        ((*PODS, "-d"), "containers.runs_claim"),
        ((*PODS, "-d", "--tensorboard", "logs"), "--tensorboard: it needs this process"),
        ((*PODS, "--listen", "127.0.0.1:0"), "--listen: a run on Kubernetes"),
        ((*PODS, "--data-dir", "."), "--data-dir: pods cannot read"),
        ((*PODS, "--dry-run", "--workers", "0"), "workers: it is 0"),
        (("--resume", "k8s:team/a"), "rolecall fetch k8s:team/a"),
        (("--dry-run",), "--dry-run: the engine 'local'"),
        (("--namespace", "a"), "--namespace: the engine 'local'"),
        (("--image", "a"), "--image: the engine 'local'"),
    ],
)
def test_flag_without_effect_is_refused(rolecall, words, message):
    done = rolecall("run", APP, *words)
    assert (done.code, message in done.err) == (2, True), done.err
    assert not Path("runs").exists()


def test_control_handle_is_refused():
    with pytest.raises(rc.errors.ConfigError, match="on_control: on Kubernetes"):
        rc.run_sync(APP, engine="kubernetes", on_control=print)
