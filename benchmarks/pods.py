"""Measure FedAvg in pods: the time of a round beside `processes`, and what hosts and clients cost the server.

    python benchmarks/pods.py [rounds] [server]    # as root; it starts the cluster of the tests

Times leave out the first two rounds. Bytes are the kernel's count for all TCP connections of the server's process.
"""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from tests.kubernetes.cluster import Cluster, make_image, running_cluster


def measure(cluster: Cluster, **settings: Any) -> dict[str, Any]:
    """Return the costs of one round; see `pod_workloads.run`."""
    done = cluster.run("python", "-c", f"import pod_workloads; pod_workloads.run({cluster.image!r}, **{settings!r})")
    if done.returncode:
        sys.exit(done.stderr)
    return json.loads(done.stdout.splitlines()[-1])


def compare_rounds(cluster: Cluster, repeats: int) -> None:
    """Print the median time of a round in two processes and in two pods, which take turns."""
    for model, clients, rounds in (("cnn", 10, 8), ("mlp", 100, 60), ("idle", 16, 80)):
        settings = {"model": model, "clients": clients, "rounds": rounds, "hosts": 2}
        turns = [[measure(cluster, engine=e, **settings) for e in ("processes", "kubernetes")] for _ in range(repeats)]
        if len({run["digest"] for turn in turns for run in turn}) != 1:
            sys.exit(f"{model}: the runs end with different models")
        here, there = (median(run["wall_s"] for run in side) for side in zip(*turns, strict=True))
        print(f"{model}, {clients} clients: processes {here:.3f} s, pods {there:.3f} s, {there / here:.2f}", flush=True)


def measure_server(cluster: Cluster) -> None:
    """Print what a round with a model of 4 MB costs a server in a pod of its own."""
    for hosts, clients in ((2, 4), (2, 16), (2, 128), (8, 16)):
        run = measure(cluster, engine="kubernetes", model="idle", clients=clients, rounds=22, hosts=hosts, alone=True)
        sent = f"{run['sent'] / hosts:,.0f} bytes to each host"
        print(f"{hosts} hosts, {clients} clients: {sent}, {run['cpu_s'] * 1000:.0f} ms of CPU", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=["rounds", "server"])
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    with running_cluster(Path(f"/tmp/rolecall-k8s-{os.getpid()}")) as directory, tempfile.TemporaryDirectory() as cwd:
        shutil.copy(Path(__file__).with_name("pod_workloads.py"), cwd)
        with Cluster(directory, make_image(directory), cwd) as cluster:
            if "rounds" in options.parts:
                compare_rounds(cluster, options.repeats)
            if "server" in options.parts:
                measure_server(cluster)


if __name__ == "__main__":
    main()
