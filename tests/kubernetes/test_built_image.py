"""An image that `rolecall image` has built runs FedAvg, with a project that is too large for a Secret."""

from __future__ import annotations

import json
import random
import secrets
import shutil
import subprocess
import sys

import pytest

import rolecall as rc
from rolecall.app.conversion import read
from tests.docs.test_code_blocks import read_blocks

from .cluster import ROOT, SCRIPT


def write_user_config(cluster, path):
    """Write the kubeconfig of an account that has only the Role in the manual."""
    blocks = read_blocks((ROOT / "docs" / "deployment" / "kubernetes.md").read_text())
    cluster.kubectl("apply", "-f", "-", input=next(block.text for block in blocks if "kind: Role" in block.text))
    cluster.kubectl("create", "serviceaccount", "user")
    account = f"--serviceaccount={cluster.namespace}:user"
    cluster.kubectl("create", "rolebinding", "user", "--role=rolecall-user", account)
    config = read(cluster.kubeconfig.read_text(), "kubeconfig").tree
    config["users"][0]["user"] = {"token": cluster.kubectl("create", "token", "user").strip()}
    path.write_text(json.dumps(config))


@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_built_image_runs_fedavg_with_the_digest_of_local(cluster, docker_engine, tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_HOST", docker_engine.host)
    example = ROOT / "examples" / "own-model-and-data"
    digest = rc.run_sync(example, seed=1, overrides=["rounds=2"]).digest
    project = shutil.copytree(example, tmp_path / "project")
    (project / "table.py").write_text(f"TABLE = {random.Random(0).randbytes(2 << 20).hex()!r}")
    docker_engine.make_base("small", also=["kubernetes-asyncio"])
    tag = f"fedavg:{secrets.token_hex(4)}"
    small = ["--set", "containers.base=small", "--set", "containers.extras=[]"]
    built = cluster.run("rolecall", "image", project, "--tag", tag, "--with-project", *small)
    assert built.returncode == 0, built.stderr
    archive = docker_engine.directory / "image.tar"
    docker_engine.docker("save", "--output", archive, tag)
    subprocess.run([SCRIPT, "load", cluster.directory, archive], check=True)
    archive.unlink()

    in_image = "containers.project_dir=/app"
    overrides = ["rounds=2", in_image, f"containers.image={tag}"]
    assert rc.run_sync(example, engine="containers", workers=1, seed=1, overrides=overrides).digest == digest

    options = ["--engine", "kubernetes", "--image", tag, "--workers", "1", "--seed", "1", "--set", "rounds=2"]
    assert "rolecall image --with-project" in cluster.run("rolecall", "run", project, *options).stderr
    write_user_config(cluster, tmp_path / "user.conf")
    as_user = ["env", f"KUBECONFIG={tmp_path}/user.conf", sys.executable, "-m", "rolecall"]
    for application in ([project, "--set", in_image], [example]):
        done = cluster.run(*as_user, "run", *application, *options, "--format", "jsonl")
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout.splitlines()[-1])["digest"] == digest
    assert cluster.leftovers("serviceaccount/user", "rolebinding/user", "role/rolecall-user") == []
