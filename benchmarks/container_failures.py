"""Train FedAvg in ten containers, kill one every 20 s, and compare the accuracy with that of an undisturbed run.

    python benchmarks/container_failures.py    # as root it starts a Docker Engine; or set DOCKER_HOST

The containers are a server and nine clients, with the policy `rerun`. The second victim is the server; the others are
drawn at random. The exit code is 1 if the accuracy differs by more than 2 points, or if anything is left on the engine.
"""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import threading
from contextlib import suppress

import anyio
from docker_setup import add_docker_options, docker, find_containers, list_resources, provide_containers
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.architectures.base import RoundHooks
from rolecall.core.records import Metric, Record
from rolecall.learn import MLP

CLIENTS = 9
TOLERANCE = 0.02


class Paced(RoundHooks):
    """Pauses after each round, so that the run spans several kills on any machine."""

    pause_s: float = rc.element()

    async def after_round(self, round: int, params: rc.Tensors) -> None:
        await super().after_round(round, params)
        await anyio.sleep(self.pause_s)


class Killer(threading.Thread):
    """Kills a container at regular intervals, from the end of the first round to the end of the last."""

    def __init__(self, every_s: float, rounds: int, seed: int) -> None:
        super().__init__(daemon=True)
        self._every_s = every_s
        self._rounds = rounds
        self._random = random.Random(seed)
        self._round = 0
        self.finished = threading.Event()
        self.victims: list[str] = []

    def observe(self, record: Record) -> None:
        """Follow the rounds of the run."""
        if isinstance(record, Metric) and "accuracy" in record.values:
            self._round = int(record.values["round"])
            if self.ident is None:
                self.start()
            if self._round == self._rounds:
                self.finished.set()

    def run(self) -> None:
        while not self.finished.wait(self._every_s):
            if not (running := find_containers(os.getpid())):
                continue
            node = "server" if len(self.victims) == 1 and "server" in running else self._random.choice(sorted(running))
            with suppress(subprocess.CalledProcessError):  # the run has just ended
                docker("kill", running[node])
                self.victims.append(node)
                print(f"killed {node}, one of {len(running)} containers, after round {self._round}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--every", type=float, default=20.0, help="seconds between kills")
    parser.add_argument("--pause", type=float, default=3.0, help="seconds between rounds of the disturbed run")
    parser.add_argument("--seed", type=int, default=0)
    add_docker_options(parser)
    options = parser.parse_args()

    model = rc.ElementSpec(MLP, options={"hidden": 32, "dataset": "fashion-mnist"})
    app = fedavg.app(model, "fashion-mnist", clients=CLIENTS, rounds=options.rounds, batch_size=256, seed=options.seed)
    undisturbed = rc.run_sync(app)
    print(f"undisturbed, in one process: accuracy {undisturbed.last('accuracy'):.4f}", flush=True)

    server = app.roles["server"]["coordinator"]
    elements = {**server.elements, "pause_s": options.pause}
    paced = structs.replace(server, extensions=[*server.extensions, Paced], elements=elements)
    app = structs.replace(app, roles={**app.roles, "server": {**app.roles["server"], "coordinator": paced}})
    killer = Killer(options.every, options.rounds, options.seed)
    with provide_containers(options) as containers:
        before = list_resources()
        app = structs.replace(app, containers=containers)
        try:
            history = rc.run_sync(
                app, engine="containers", workers="each", on_failure="rerun", observers=[killer.observe]
            )
        finally:
            killer.finished.set()
        left = sorted(list_resources() - before)

    difference = history.last("accuracy") - undisturbed.last("accuracy")
    print(f"{len(killer.victims)} kills in {history.wall_s:.0f} s: accuracy {history.last('accuracy'):.4f}")
    print(f"difference: {100 * difference:+.2f} points; left on the engine: {', '.join(left) or 'nothing'}")
    return int(history.status != "ok" or abs(difference) > TOLERANCE or not killer.victims or bool(left))


if __name__ == "__main__":
    sys.exit(main())
