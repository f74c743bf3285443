"""Real round times of Hermes in containers with unequal CPU limits: `reproduce_hermes.py --containers`."""

# ruff: noqa: T201

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Sequence
from statistics import median
from typing import Any

import anyio
import anyio.to_thread
from docker_setup import docker, find_containers
from msgspec import structs

import rolecall as rc
from rolecall.architectures import hermes
from rolecall.architectures.base import Clocks
from rolecall.learn import MLP

LAST_ROUNDS = 3


def limit_containers(cpus: Sequence[float], pid: int) -> None:
    """Give each worker's container in the run of a process its limit; an application has one limit for all."""
    containers = find_containers(pid)
    for number, limit in enumerate(cpus, 1):
        docker("update", f"--cpus={limit}", containers[f"client{number}"])


class LimitingServer(hermes.HermesServer):
    """Applies the limits once each worker has done a round, so that none has to import torch under its limit."""

    cpus: list[float] = rc.element()
    pid: int = rc.element()
    _is_limited = False

    def may_start(self, worker: rc.RoleId, clocks: Clocks) -> bool:
        return self._is_limited or clocks[worker] == 0

    async def after_job(self) -> None:
        if not self._is_limited and self.clocks.slowest > 0:
            await anyio.to_thread.run_sync(limit_containers, self.cpus, self.pid)
            self._is_limited = True


def run(cpus: Sequence[float], rounds: int, containers: rc.config.Containers, *, allocation: bool) -> rc.History:
    """Run the workers in containers, and the server and the data server outside."""
    model = rc.ElementSpec(MLP, options={"hidden": 32, "dataset": "fashion-mnist"})
    options: dict[str, Any] = {"rounds": rounds, "test_every": rounds, "batch_size": 16, "validation": 0.01, "seed": 0}
    app = hermes.app(model, "fashion-mnist", clients=len(cpus), allocation=allocation, **options)
    limiting = rc.RoleSpec(LimitingServer, elements={"cpus": list(cpus), "pid": os.getpid()})
    app = rc.replace(app, "server/coordinator", limiting)
    nodes = {key: node if key == "server" else rc.NodeSpec(engine="containers") for key, node in app.nodes.items()}
    return rc.run_sync(structs.replace(app, nodes=nodes, containers=containers), workers="each")


def report(history: rc.History, cpus: Sequence[float]) -> None:
    """Print each worker's first time under its limit and the median of its last times, and the spread of each."""
    rounds: dict[str, list[Any]] = defaultdict(list)
    for metric in history.metrics:
        if "compute_s" in metric.values and metric.values["clock"]:
            rounds[metric.role.home].append(metric.values)
    print("| CPU limit | local rounds | last shard | last batch | first s | last s |", "|---" * 6 + "|", sep="\n")
    firsts, lasts = [], []
    for number, limit in enumerate(cpus, 1):
        if not (own := rounds[f"client{number}"]):
            raise SystemExit(f"client{number} has finished no round under its limit. Give more --rounds.")
        firsts.append(own[0]["compute_s"])
        lasts.append(median(each["compute_s"] for each in own[-LAST_ROUNDS:]))
        sizes = f"{own[-1]['shard_size']} | {own[-1]['batch_size']}"
        print(f"| {limit} | {len(own)} | {sizes} | {firsts[-1]:.2f} | {lasts[-1]:.2f} |")
    print(f"slowest / fastest: {max(firsts) / min(firsts):.2f} at first, {max(lasts) / min(lasts):.2f} at last")
    print(f"accuracy {history.last('accuracy'):.3f} after {history.wall_s:.0f} s\n", flush=True)


def measure_containers(cpus: Sequence[float], rounds: int, image: str | None, mounts: Sequence[str]) -> None:
    """Print the round times with the allocation on and off."""
    containers = rc.config.Containers(image=image, mounts=list(mounts))
    for allocation in (True, False):
        print(f"allocation={allocation}\n", flush=True)
        report(run(cpus, rounds, containers, allocation=allocation), cpus)
