"""Measure what the resource monitor and the planner cost a run: FedAvg on worker processes, with and without them.

    python benchmarks/monitoring.py            # add --quick to check that it runs

The two variants alternate, because a machine is not equally fast all the time. The figure is the median over the turns
of the ratio of their mean round times. The planner is on, as a dry run, so that both variants do the same work. The
CPU time of monitoring alone is also measured, on nodes that do nothing else, since it is less noisy.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

import anyio
import psutil
from rich.console import Console

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn.models import MLP

OVERHEAD_MAX = 0.02
WARM_UP_ROUNDS = 5


def main() -> int:
    """Measure and print; return 1 if monitoring costs too much."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--clients", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=20.0, help="duration of each run")
    parser.add_argument("--turns", type=int, default=5, help="how often each variant runs")
    parser.add_argument("--quick", action="store_true", help="one short turn, without a verdict")
    options = parser.parse_args()
    if options.quick:
        options.clients, options.seconds, options.turns = 4, 3.0, 1
    say = Console(highlight=False, soft_wrap=True).print
    app = fedavg.app(MLP, "digits", clients=options.clients, rounds=1_000_000, seed=0)
    ratios = []
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "load.jsonl"
        variants: dict[str, dict[str, Any]] = {"off": {}, "on": {"offload": "thresholds,dry_run=true", "monitor": file}}
        for turn in range(options.turns):
            order = ("off", "on") if turn % 2 == 0 else ("on", "off")
            round_s = {name: time_round(app, options.seconds, variants[name]) for name in order}
            ratios.append(round_s["on"] / round_s["off"])
            say(f"turn {turn + 1}: {round_s['off'] * 1e3:.2f} ms a round, {round_s['on'] * 1e3:.2f} ms monitored")
        samples = len(file.read_text().splitlines())
        idle = {name: measure_idle_cores(options.clients + 1, options.seconds, variants[name]) for name in variants}
    overhead = statistics.median(ratios) - 1
    say(f"monitoring alone uses {idle['on'] - idle['off']:.2%} of one core for {options.clients + 1} nodes")
    say(
        f"rounds take {overhead:+.1%} with monitoring ({min(ratios) - 1:+.1%} to {max(ratios) - 1:+.1%}; "
        f"{samples} samples; under {OVERHEAD_MAX:.0%} wanted)"
    )
    return int(not samples or (overhead >= OVERHEAD_MAX and not options.quick))


def time_round(app: rc.App, seconds: float, options: dict[str, Any]) -> float:
    """Run for some seconds, and return the mean time of a round."""
    history = rc.run_sync(app, engine="processes", on_control=lambda handle: stop_after(handle, seconds), **options)
    ends_s = [metric.time_s for metric in history.metrics if "accuracy" in metric.values][WARM_UP_ROUNDS:]
    return (ends_s[-1] - ends_s[0]) / (len(ends_s) - 1)


def stop_after(handle: Any, seconds: float, cores: list[float] | None = None) -> None:
    """Stop a run after some seconds of work; append to `cores` how many its processes used in the second half."""

    async def wait() -> None:
        await anyio.sleep(seconds / 2)
        before_s = read_cpu_s()
        await anyio.sleep(seconds / 2)
        if cores is not None:
            cores.append((read_cpu_s() - before_s) / (seconds / 2))
        handle.stop.set()

    handle.tasks.append(wait)


def measure_idle_cores(nodes: int, seconds: float, options: dict[str, Any]) -> float:
    """Return how many cores a run uses whose roles do nothing."""
    names, cores = f"node[1-{nodes}]", list[float]()
    app = rc.App(
        name="idle", nodes={names: rc.NodeSpec()}, roles={names: {"idle": rc.RoleSpec(rc.Role)}}, until="stopped"
    )
    rc.run_sync(app, engine="processes", on_control=lambda handle: stop_after(handle, 2 * seconds, cores), **options)
    return cores[0]


def read_cpu_s() -> float:
    """Return the CPU time of this process and its descendants."""
    own = psutil.Process()
    return sum(sum(process.cpu_times()[:2]) for process in (own, *own.children(recursive=True)))


if __name__ == "__main__":
    sys.exit(main())
