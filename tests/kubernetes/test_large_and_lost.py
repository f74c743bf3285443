"""A large population, and the loss of a whole Kubernetes node."""

from __future__ import annotations

import json
import secrets
import shutil
from pathlib import Path

import pytest

import rolecall as rc

from . import counting
from .cluster import Cluster, make_image, running_cluster

pytestmark = pytest.mark.soak

SCRIPT = """
import json, msgspec, rolecall as rc, counting
containers = msgspec.convert({containers!r}, rc.config.Containers)
app = msgspec.structs.replace(counting.{app}, containers=containers)
history = rc.run_sync(app, engine="kubernetes", **{options!r})
print(json.dumps([history.status, history.digest, history.metrics[-1].values["round"], history.last("loss")]))
"""


def submit(cluster, app, containers, **options):
    shutil.copy(counting.__file__, cluster.cwd)
    script = SCRIPT.format(app=app, containers={"image": cluster.image, **containers}, options=options)
    return cluster.start("python", "-c", script)


def finish(process):
    out, err = process.communicate(timeout=900)
    assert process.returncode == 0, err
    return json.loads(out.splitlines()[-1])


@pytest.fixture
def own_cluster(cluster_and_image, tmp_path):
    """A cluster that no other test uses; skipped where the shared one cannot start."""
    with running_cluster(Path(f"/tmp/rolecall-k8s-{secrets.token_hex(4)}")) as directory:
        with Cluster(directory, make_image(directory), tmp_path) as cluster:
            yield cluster


def test_100000_clients_in_four_pods_end_as_on_local(cluster):
    process = submit(cluster, "app(clients=100_000, fraction=0.005)", {}, workers=4)
    local = rc.run_sync(counting.app(clients=100_000, fraction=0.005))
    assert finish(process)[:2] == ["ok", local.digest]
    started = {event["involvedObject"]["name"] for event in cluster.get("events") if event["reason"] == "Started"}
    assert len(started) == 4 + 1  # and the conductor
    assert cluster.leftovers() == []


@pytest.mark.parametrize("lost", ["workers", "conductor"])
def test_a_run_survives_the_loss_of_a_node(own_cluster, lost):
    cluster = own_cluster
    stays = {"node_selector": {"kubernetes.io/hostname": "node1"}}
    moves = {"node_selector": {"chosen": "yes"}}
    containers = {"claims": [f"{cluster.claim('gate')}:/gate:rw"], "runs_claim": cluster.claim(), **moves}
    containers |= {"conductor": stays, "nodes": {"server": stays}} if lost == "workers" else {}
    cluster.kubectl("label", "node", "node2", "chosen=yes")
    app = "app(clients=6, trainer=counting.Gated, quorum=1.0)"
    process = submit(cluster, app, containers, on_failure="rerun", checkpoint_every=1, checkpoints="checkpoints")
    gate = cluster.volumes["gate"]
    cluster.wait_until(lambda: (gate / "reached").exists() or process.poll() is not None)
    assert process.poll() is None, process.communicate()
    cluster.kubectl("label", "node", "node1", "chosen=yes")
    cluster.power_off(2)
    (gate / "open").touch()
    if lost == "conductor":  # as a cloud does with a lost machine; until then, Kubernetes replaces no pod of a Job
        cluster.kubectl("delete", "node", "node2")
    assert finish(process) == ["ok", rc.run_sync(counting.app(clients=6)).digest, 5, 5 * 2.5]
    assert cluster.leftovers() == []
