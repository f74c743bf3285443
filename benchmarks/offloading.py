"""Starve the root container of an E-Tree of CPU, and measure how soon the planner relieves it.

    python benchmarks/offloading.py            # as root it starts a Docker Engine; or set DOCKER_HOST
    python benchmarks/offloading.py --spare    # the only target is a container that is started for the move

Four leaves and a root, which aggregates and tests, each have a container. After a period of steady load,
`docker update` cuts the root's CPU limit. The exit code is 1 if a role moved under the steady load, if the coordinator
took more than 15 s to move, or if rounds then take more than 1.2 times as long as before. Run it on an idle machine.
"""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import itertools
import os
import sys
import time
from functools import partial
from statistics import median

import anyio
import anyio.to_thread
from docker_setup import add_docker_options, docker, find_containers, list_resources, provide_containers
from msgspec import structs

import rolecall as rc
from rolecall.architectures import etree
from rolecall.core.records import Metric, Record
from rolecall.engines.placement import Offloading, Thresholds
from rolecall.learn import MLP

COORDINATOR = "root/coordinator"
MOVE_S = 15.0
SLOWDOWN = 1.2
GIVE_UP_S = 90.0


def build_app(containers: rc.config.Containers) -> rc.App:
    """Return an E-Tree whose coordinator and top cluster have their own node; a leaf could not leave its data."""
    model = rc.ElementSpec(MLP, options={"hidden": 32, "dataset": "fashion-mnist"})
    app = rc.expand(etree.app(model, "fashion-mnist", nodes=4, steps=(1,), rounds=100_000, batch_size=256, seed=0))
    roles = {node: dict(there) for node, there in app.roles.items()}
    roles["root"] = {name: roles["node1"].pop(name) for name in ("coordinator", "cluster2")}
    relationships = dict(app.relationships)
    del relationships["node1/coordinator"]
    relationships[COORDINATOR] = {"root": "root/cluster2"}
    relationships["root/cluster2"] = relationships.pop("node1/cluster2")
    return structs.replace(
        app,
        nodes={**app.nodes, "root": rc.NodeSpec(), "spare": rc.NodeSpec(join="later")},
        roles=roles,
        relationships=relationships,
        start=f"{COORDINATOR}.run",
        model=COORDINATOR,
        containers=containers,
    )


class Timeline:
    """When rounds ended and when roles moved, on the clock of this process."""

    def __init__(self) -> None:
        self.rounds: list[float] = []
        self.moves: dict[str, float] = {}

    def observe(self, record: Record) -> None:
        if isinstance(record, Metric) and "accuracy" in record.values:
            self.rounds.append(time.monotonic())
        elif isinstance(record, Metric) and "moved_to" in record.values:
            self.moves.setdefault(record.role, time.monotonic())
            print("{role} moved to {moved_to}: {reason}".format(role=record.role, **record.values), flush=True)

    async def wait_for_rounds(self, count: int) -> None:
        """Wait until this many more rounds have ended."""
        count += len(self.rounds)
        while len(self.rounds) < count:  # noqa: ASYNC110 - observers are plain functions
            await anyio.sleep(0.1)

    async def measure_rounds(self, seconds: float) -> float:
        """Return the median round time of the coming period, after two rounds of warm-up."""
        await self.wait_for_rounds(2)
        first = len(self.rounds) - 1
        await anyio.sleep(seconds)
        await self.wait_for_rounds(1)
        return median(end - start for start, end in itertools.pairwise(self.rounds[first:]))


async def starve_root(timeline: Timeline, options: argparse.Namespace) -> bool:
    """Go through the phases of the experiment, print their figures, and return whether all are within their limits."""
    before_s = await timeline.measure_rounds(options.steady)
    steady_moves = len(timeline.moves)
    print(f"steady load for {options.steady:g} s: {before_s:.3f} s a round, {steady_moves} moves", flush=True)

    root = (await anyio.to_thread.run_sync(find_containers, os.getpid()))["root"]
    starved_at = time.monotonic()
    await anyio.to_thread.run_sync(docker, "update", f"--cpus={options.cpus}", root)
    rounds = len(timeline.rounds)
    with anyio.move_on_after(GIVE_UP_S):
        while COORDINATOR not in timeline.moves:  # noqa: ASYNC110
            await anyio.sleep(0.1)
    if COORDINATOR not in timeline.moves:
        print(f"the coordinator did not move within {GIVE_UP_S:g} s")
        return False
    moved_s = timeline.moves[COORDINATOR] - starved_at
    print(f"root limited to {options.cpus} cores: {len(timeline.rounds) - rounds} rounds until the move")
    print(f"the coordinator had moved after {moved_s:.1f} s (limit {MOVE_S:g} s)", flush=True)

    after_s = await timeline.measure_rounds(options.after)
    print(f"after the move: {after_s:.3f} s a round, {after_s / before_s:.2f} times as long (limit {SLOWDOWN})")
    return steady_moves == 0 and moved_s <= MOVE_S and after_s <= SLOWDOWN * before_s


async def run(app: rc.App, options: argparse.Namespace) -> bool:
    timeline = Timeline()
    stop = anyio.Event()
    offload = Offloading(Thresholds(), targets=["spare" if options.spare else "*"])
    train = partial(rc.run, app, engine="containers", workers="each", offload=offload, stop=stop)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(partial(train, observers=[timeline.observe]))
        passed = await starve_root(timeline, options)
        stop.set()
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cpus", type=float, default=0.05, help="the CPU limit that starves the root")
    parser.add_argument("--steady", type=float, default=30.0, help="seconds of steady load before that")
    parser.add_argument("--after", type=float, default=20.0, help="seconds for which rounds are timed after the move")
    parser.add_argument("--spare", action="store_true", help="move only into a new container")
    add_docker_options(parser)
    options = parser.parse_args()
    with provide_containers(options) as containers:
        before = list_resources()
        passed = anyio.run(run, build_app(containers), options)
        left = sorted(list_resources() - before)
    print(f"left on the engine: {', '.join(left) or 'nothing'}")
    return int(not passed or bool(left))


if __name__ == "__main__":
    sys.exit(main())
