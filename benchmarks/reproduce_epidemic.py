"""Epidemic Learning against D-PSGD on a static regular graph of the same degree: rounds and bytes to an accuracy.

    python benchmarks/reproduce_epidemic.py

The paper (de Vos et al. 2023) reports up to 1.7 times faster convergence with 96 nodes. Here 96 nodes hold a
Dirichlet(0.1) partition of Fashion-MNIST, pooled to 14x14 pixels, and train softmax regression with one step of 32
samples per round. Accuracy is the mean over the nodes' own models.

Every contender gets the same grid of learning rates, tried with a seed and test images that the reported runs do not
use. Bytes are those of the serialised models that all nodes have received.
"""

from __future__ import annotations

import argparse
import logging
import math
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from functools import cache
from statistics import fmean
from typing import Any, NamedTuple

import anyio
import numpy as np

import rolecall as rc
from rolecall import wire
from rolecall.architectures import dpsgd, epidemic
from rolecall.core.records import Metric, Record
from rolecall.learn import ArrayDataset, Dataset, LogisticRegression, shard, test_set

LEARNING_RATES = (0.1, 0.03, 0.3)
BEYOND_EDGE = {0.03: 0.01, 0.3: 1.0}  # also tried where the best rate is at an edge of the grid
TUNING_SEED = 100
TEST_SAMPLES = 2_000
TEST_EVERY = 2


class Reached(NamedTuple):
    """What a run needed to reach the target; infinite if it did not."""

    rounds: float = math.inf
    megabytes: float = math.inf


class Measuring(rc.Extension):
    """Logs a worker's accuracy, and the bytes of the models that it receives; all have the same size."""

    images: Dataset = rc.element()
    size = 0

    async def after_round(self, round: int, params: rc.Tensors) -> None:
        weights, biases = params.values()  # in numpy: testing 96 models through torch takes longer than training them
        predicted = (np.asarray(self.images.x) @ weights.T + biases).argmax(axis=1)
        self.log(round=round, accuracy=np.mean(predicted == self.images.y))

    async def received(self, round: int, like: rc.Tensors) -> Mapping[rc.RoleId, dpsgd.SharedModel]:
        found: Mapping[rc.RoleId, dpsgd.SharedModel] = await super().received(round, like)  # type: ignore[misc]
        if found and not self.size:
            self.size = sum(memoryview(part).nbytes for part in wire.encode(next(iter(found.values()))))
        self.log(round=round + 1, received_bytes=self.size * len(found))
        return found


def build_static(model: Any, data: Any, degree: int, **common: Any) -> rc.App:
    return dpsgd.app(model, data, topology=f"regular({degree})", adapt_first=True, **common)


def build_oracle(model: Any, data: Any, degree: int, **common: Any) -> rc.App:
    return epidemic.app(model, data, mode="oracle", fanout=degree, **common)


def build_local(model: Any, data: Any, degree: int, **common: Any) -> rc.App:
    return epidemic.app(model, data, mode="local", fanout=degree, **common)


CONTENDERS: dict[str, Callable[..., rc.App]] = {"static": build_static, "oracle": build_oracle, "local": build_local}


def pool(data: Dataset) -> ArrayDataset:
    """Return the images with each 2x2 block averaged, standardised and flattened."""
    pixels = np.asarray(data.x).reshape(-1, 14, 2, 14, 2).mean((2, 4), dtype=np.float32).reshape(len(data), -1)
    return ArrayDataset((pixels / 255 - 0.286) / 0.33, np.asarray(data.y), 10)


@cache
def load(nodes: int, seed: int) -> tuple[list[ArrayDataset], ArrayDataset]:
    first = TEST_SAMPLES if seed == TUNING_SEED else 0
    test = pool(test_set("fashion-mnist").subset(range(first, first + TEST_SAMPLES)))
    return [pool(shard("fashion-mnist", "dirichlet(0.1)", index, nodes, seed=seed)) for index in range(nodes)], test


async def run(name: str, degree: int, lr: float, seed: int, rounds: int, settings: argparse.Namespace) -> Reached:
    """Run a contender until it reaches the target, for at most `rounds`."""
    data, test = load(settings.nodes, seed)
    model = rc.ElementSpec(LogisticRegression, options={"inputs": 14 * 14})
    common = {"rounds": rounds, "lr": lr, "batch_size": 32, "test_every": TEST_EVERY, "seed": seed}
    app = CONTENDERS[name](model, data, degree, **common)
    worker = next(iter(app.roles.values()))["worker"].class_
    app = rc.replace(app, "node*/worker", rc.RoleSpec(worker, {}, {"images": rc.ElementSpec(value=test)}, [Measuring]))
    accuracies: dict[int, list[float]] = defaultdict(list)
    received = Counter[int]()
    reached = Reached()

    def observe(record: Record) -> None:
        nonlocal reached
        values: Any = record.values if isinstance(record, Metric) and not scope.cancel_called else {}
        if "received_bytes" in values:
            received[values["round"]] += values["received_bytes"]
        elif "accuracy" in values:
            round = values["round"]
            accuracies[round].append(values["accuracy"])
            if len(accuracies[round]) == settings.nodes and fmean(accuracies[round]) >= settings.target:
                reached = Reached(round, sum(size for at, size in received.items() if at <= round) / 1e6)
                logging.disable(logging.ERROR)  # nodes would report each other as lost
                scope.cancel()

    with anyio.CancelScope() as scope:
        await rc.run(app, observers=[observe])
    logging.disable(logging.NOTSET)
    result = f"{reached.rounds} rounds" if reached.rounds < math.inf else f"not within {rounds} rounds"
    sys.stderr.write(f"degree {degree}, {name}, lr {lr}, seed {seed}: {result}\n")
    return reached


async def tune(name: str, degree: int, settings: argparse.Namespace) -> float:
    """Return the learning rate that needs the fewest rounds; a run ends once it can no longer be the best."""
    best, fewest = LEARNING_RATES[0], math.inf
    rates = list(LEARNING_RATES)
    for lr in rates:
        limit = int(min(settings.rounds, fewest - TEST_EVERY))
        if (needed := (await run(name, degree, lr, TUNING_SEED, limit, settings)).rounds) < fewest:
            best, fewest = lr, needed
        if lr == LEARNING_RATES[-1] and best in BEYOND_EDGE:
            rates.append(BEYOND_EDGE[best])
    return best


async def main(settings: argparse.Namespace) -> None:
    lines = ["| degree | graph | lr | rounds, by seed | mean | MB | speed-up |", "|---|---|---|---|---|---|---|"]
    for degree in settings.degrees:
        means: dict[str, float] = {}
        for name in CONTENDERS:
            lr = await tune(name, degree, settings)
            runs = [await run(name, degree, lr, seed, settings.rounds, settings) for seed in range(settings.seeds)]
            means[name] = fmean(one.rounds for one in runs)
            by_seed = ", ".join(f"{one.rounds}" if one.rounds < math.inf else f">{settings.rounds}" for one in runs)
            megabytes, speed_up = fmean(one.megabytes for one in runs), means["static"] / means[name]
            figures = [(means[name], ".1f"), (megabytes, ".0f"), (speed_up, ".2f")]
            shown = " | ".join(format(value, form) if 0 < value < math.inf else "-" for value, form in figures)
            lines.append(f"| {degree} | {name} | {lr} | {by_seed} | {shown} |")
    title = f"To a mean accuracy of {settings.target} on {settings.nodes} nodes:"
    sys.stdout.write("\n".join([title, "", *lines, "", f"{time.process_time():.0f} CPU-seconds", ""]))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=96)
    parser.add_argument("--degrees", type=int, nargs="+", default=[4])
    parser.add_argument("--target", type=float, default=0.65, help="the mean accuracy to reach")
    parser.add_argument("--rounds", type=int, default=80, help="after which a run is given up")
    parser.add_argument("--seeds", type=int, default=3)
    anyio.run(main, parser.parse_args())
