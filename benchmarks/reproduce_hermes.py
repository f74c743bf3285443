"""Hermes against BSP, ASP, SSP, elastic BSP and SelSync on heterogeneous devices, and its ablation.

    python benchmarks/reproduce_hermes.py               # in virtual time, on Fashion-MNIST
    python benchmarks/reproduce_hermes.py --containers  # real round times under unequal CPU limits

All contenders send float16. Each one's threshold or bound is tuned, and then its learning rate on the same grid, with a
seed that is not among those reported. Every run ends when it reaches the target accuracy.
The results are in docs/algorithms/reproductions.md.
"""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import logging
import math
import time
from collections.abc import Callable
from functools import partial
from statistics import fmean
from typing import Any, ClassVar, NamedTuple

import rolecall as rc
from rolecall.architectures import asp, ebsp, hermes, ps, selsync, ssp
from rolecall.learn import MLP

DATASET = "fashion-mnist"
SPEEDS = [0.35, 0.35, 1.0, 1.0, 1.0, 0.9, 0.9, 0.9, 1.2, 1.2, 1.9, 1.9]
BATCH_SIZE = 64
SHARD_SIZE = 500
LEARNING_RATES = (0.03, 0.1, 0.3, 1.0)
BEYOND_EDGE = {0.03: 0.01, 1.0: 3.0}  # also tried where the best rate is at an edge of the grid
TUNING_SEED = 100
MOST_SAMPLES = 200_000

Builder = Callable[..., rc.App]


class CountingDataServer(hermes.DataServer):
    """Records the size of each shard of a simulated run, so that the traffic can be reported without them."""

    sizes: ClassVar[list[int]] = []

    def log(self, **values: Any) -> None:
        super().log(**values)
        self.sizes.append(values["shard_bytes"])


def build_hermes(model: Any, data: Any, alpha: float = -1.3, **options: Any) -> rc.App:
    options = {"gate": hermes.PushGate(alpha), "validation": 0.01, **options}
    app = hermes.app(model, data, shard_size=SHARD_SIZE, **options)
    return rc.replace(app, "server/data", CountingDataServer) if "data" in app.roles["server"] else app


BASELINES: dict[str, Builder] = {
    "BSP": partial(ps.app, upload="half", download="half"),
    "ASP": partial(asp.app, upload="half", download="half"),
    "SSP": partial(ssp.app, upload="half", download="half"),
    "elastic BSP": partial(ebsp.app, upload="half", download="half"),
    "SelSync": partial(selsync.app, codec="half"),
}
SETTINGS: dict[str, tuple[str, tuple[float, ...]]] = {  # the option that decides how often a contender synchronizes
    "Hermes": ("alpha", (-1.3, -0.9, -1.6, -0.5)),
    "SSP": ("staleness", (10, 3, 30, 100)),
    "elastic BSP": ("lookahead", (15, 5, 50, 150)),
    "SelSync": ("delta", (0.3, 0.2, 0.1, 0.05)),
}
ABLATIONS: dict[str, dict[str, Any]] = {
    "without the gate": {"gate": False},
    "without loss weights": {"loss_weights": False, "validation": 0.0},
    "without allocation": {"allocation": False},
    "without prefetch": {"prefetch": False},
    "without the data server": {"data_server": False},
    "without half precision": {"upload": None, "download": None},
}


class Cost(NamedTuple):
    """What a run has spent until it reached the target."""

    time_s: float
    samples: int
    messages: int
    bytes: int
    shard_messages: int
    shard_bytes: int


def run_to_target(build: Builder, lr: float, seed: int, target: float, limit_s: float = math.inf) -> Cost | None:
    """Return the cost of reaching the target; None if the run diverges, or exceeds `limit_s` or the most samples."""
    CountingDataServer.sizes.clear()
    budget: dict[str, Any] = {"samples": MOST_SAMPLES, "points": 80}
    if limit_s < math.inf:
        budget = {"seconds": limit_s, "points": 20}
    [run] = rc.compare(
        {"contender": build},
        rc.ElementSpec(MLP, options={"hidden": 32, "dataset": DATASET}),
        DATASET,
        seeds=[seed],
        clients=len(SPEEDS),
        devices=SPEEDS,
        network="wifi",
        target=target,
        stop_at_target=True,
        test_samples=1_000,
        keep_going=True,
        lr=lr,
        batch_size=BATCH_SIZE,
        **budget,
    ).runs
    if not run.points or (run.points[-1].accuracy or 0) < target:
        return None
    last, shards = run.points[-1], CountingDataServer.sizes
    return Cost(last.time_s, last.samples, last.messages, last.bytes, 2 * len(shards), sum(shards))


def tune(name: str, build: Builder, target: float) -> tuple[dict[str, float], float]:
    """Return the setting and the learning rate that reach the target first; a run ends when it is behind the best."""
    # ASP makes a full step for each gradient, and diverges at the others' rates.
    rates = sorted(LEARNING_RATES, key=lambda lr: abs(math.log(lr / (0.03 if name == "ASP" else 0.3))))
    key, values = SETTINGS.get(name, ("", ()))
    settings = [{key: value} for value in values] or [{}]
    best, best_s = (settings[0], rates[0]), math.inf

    def attempt(setting: dict[str, float], lr: float) -> None:
        nonlocal best, best_s
        cost = run_to_target(partial(build, **setting), lr, TUNING_SEED, target, best_s)
        print(f"{name}, {setting}, lr {lr}: {cost}; {time.process_time():.0f} CPU s", flush=True)
        if cost is not None and cost.time_s < best_s:
            best, best_s = (setting, lr), cost.time_s

    for setting in settings:
        attempt(setting, rates[0])
    for lr in rates[1:]:
        attempt(best[0], lr)
    if best[1] in BEYOND_EDGE:
        attempt(best[0], BEYOND_EDGE[best[1]])
    return best


def measure(name: str, build: Builder, lr: float, seeds: int, target: float) -> str:
    """Return a row of the table: means over the seeds that reached the target, with the range of the times."""
    costs = [cost for seed in range(seeds) if (cost := run_to_target(build, lr, seed, target)) is not None]
    print(f"{name}: {costs}; {time.process_time():.0f} CPU s", flush=True)
    cells = [name, f"{lr:g}", f"{len(costs)}/{seeds}"]
    if costs:
        mean = Cost(*(fmean(values) for values in zip(*costs, strict=True)))  # type: ignore[arg-type]
        times = [cost.time_s for cost in costs]
        cells += [f"{mean.time_s:,.1f} ({min(times):,.1f} to {max(times):,.1f})", f"{mean.samples:,.0f}"]
        cells += [f"{mean.messages:,.0f}", f"{mean.messages - mean.shard_messages:,.0f}"]
        cells += [f"{mean.bytes / 1e6:,.1f}", f"{(mean.bytes - mean.shard_bytes) / 1e6:,.1f}"]
    return f"| {' | '.join(cells)} |"


def simulate(seeds: int, target: float) -> None:
    """Print the comparison and the ablation, whose variants use the tuned settings of Hermes."""
    contenders = {"Hermes": build_hermes, **BASELINES}
    rows = []
    for name, build in contenders.items():
        setting, lr = tune(name, build, target)
        label = ", ".join([name, *(f"`{key}={value}`" for key, value in setting.items())])
        rows.append(measure(label, partial(build, **setting), lr, seeds, target))
        if name == "Hermes":
            tuned, tuned_lr = partial(build, **setting), lr
    for name, options in ABLATIONS.items():
        rows.append(measure(f"Hermes {name}", partial(tuned, **options), tuned_lr, seeds, target))
    print(f"\nTo an accuracy of {target}:\n")
    print("| | lr | reached | virtual s | samples | messages | without shards | MB | without shards |")
    print("|---" * 9 + "|", *rows, sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--target", type=float, default=0.75, help="the test accuracy to reach")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--containers", action="store_true", help="measure real round times on a Docker Engine")
    parser.add_argument("--cpus", type=float, nargs="+", default=[0.1, 0.3, 0.3, 0.7], help="each container's limit")
    parser.add_argument("--rounds", type=int, default=40, help="of each run in containers")
    parser.add_argument("--image", help="an image with rolecall; by default one is built")
    parser.add_argument("--mount", action="append", default=[], help="a directory for the containers; repeatable")
    given = parser.parse_args()
    logging.basicConfig(level=logging.WARNING)
    if given.containers:
        from reproduce_hermes_containers import measure_containers

        measure_containers(given.cpus, given.rounds, given.image, given.mount)
    else:
        simulate(given.seeds, given.target)


if __name__ == "__main__":
    main()
