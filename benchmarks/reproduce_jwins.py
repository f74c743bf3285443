"""Reproduce JWINS (Dhasade et al. 2023): accuracy against bytes sent, beside full sharing and CHOCO-SGD.

    python benchmarks/reproduce_jwins.py                  about 12 minutes on one core

96 nodes in a 4-regular graph learn Fashion-MNIST, pooled to 14x14 pixels, from two label shards each. All methods
compress their floats without loss, so that they differ only in what they select. Each first gets six tuning runs, on a
smaller graph, with another seed, and scored on images that are neither trained nor tested on.
"""

from __future__ import annotations

import argparse
import time
from functools import cache, partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from rich.console import Console
from rich.table import Table

import rolecall as rc
from rolecall.architectures import dpsgd
from rolecall.comparing import Comparison
from rolecall.learn import MLP, ArrayDataset, load

NODES = 96
TUNING_NODES = 16
TUNING_SEED = 100
SAMPLES_EACH = 500
TEST_SAMPLES = 2_000
FULL = "full sharing"

RATES = (0.05, 0.1, 0.2, 0.4)
CHOCO = "choco(codec=topk(0.35, lossless), gamma={}, warm_start=True)"  # as many bytes as JWINS
METHODS = {FULL: "lossless", "JWINS": "jwins", "CHOCO": CHOCO.format(0.8)}

say = Console(highlight=False, soft_wrap=True, markup=False, width=120).print


class Setting(NamedTuple):
    """What is tuned."""

    lr: float
    sharing: str


@cache
def load_images(part: Literal["train", "test"], start: int, stop: int) -> ArrayDataset:
    """Return some of Fashion-MNIST, pooled to 14x14 pixels and standardised."""
    images = load("fashion-mnist", part)
    pixels = images.x[start:stop].reshape(-1, 14, 2, 14, 2).mean((2, 4), dtype=np.float32)
    return ArrayDataset((pixels.reshape(-1, 14 * 14) / 255 - 0.286) / 0.33, images.y[start:stop], images.classes)


def run(settings: dict[str, Setting], nodes: int, test: ArrayDataset, **options: Any) -> Comparison:
    """Run D-PSGD with each setting."""
    data = load_images("train", 0, nodes * SAMPLES_EACH)
    build = partial(dpsgd.app, topology="regular(4)", adapt_first=True, local_steps=2, batch_size=32)
    contenders = {name: partial(build, **setting._asdict()) for name, setting in settings.items()}
    model = rc.ElementSpec(MLP, options={"hidden": 16, "inputs": 14 * 14})
    options |= {"clients": nodes, "partition": "shards(2)", "test": test, "network": "lan"}
    return rc.compare(contenders, model, data, **options)


def tune(name: str, rounds: int) -> Setting:
    """Return the best of six settings: four learning rates, then two beside the best, or two more gammas for CHOCO."""
    validation = load_images("train", NODES * SAMPLES_EACH, NODES * SAMPLES_EACH + TEST_SAMPLES)
    accuracies: dict[Setting, float] = {}

    def find_best(settings: list[Setting]) -> Setting:
        for setting in settings:
            options: dict[str, Any] = {"seeds": [TUNING_SEED], "rounds": rounds, "points": 1, "keep_going": True}
            [row] = run({name: setting}, TUNING_NODES, validation, **options).summary()
            accuracies[setting] = row["accuracy"] or 0.0
            say(f"tuning {name}: {accuracies[setting]:.3f} with lr={setting.lr:.2g}, {setting.sharing}")
        return max(accuracies, key=accuracies.__getitem__)

    best = find_best([Setting(lr, METHODS[name]) for lr in RATES])
    if name == "CHOCO":
        return find_best([Setting(best.lr, CHOCO.format(gamma)) for gamma in (0.5, 1.0)])
    return find_best([Setting(best.lr * factor, best.sharing) for factor in (0.7, 1.4)])


def report(comparison: Comparison, settings: dict[str, Setting]) -> None:
    """Print where each method ends, its accuracy at equal bytes, and its bytes at equal accuracy."""
    rows = {row["name"]: row for row in comparison.summary()}
    budget = min(row["bytes"] for row in rows.values())
    target = min(row["accuracy"] for row in rows.values())
    columns = (
        "lr",
        "accuracy",
        "std",
        "MB",
        "fewer bytes",
        f"accuracy at {budget / 1e6:.0f} MB",
        f"MB to {target:.3f}",
    )
    table = Table("method", *columns, box=None)
    for name, row in rows.items():
        sent, accuracies = np.transpose(comparison.curve(name, over="bytes"))
        table.add_row(
            name,
            f"{settings[name].lr:.2g}",
            f"{row['accuracy']:.3f}",
            f"{row['spread'] or 0:.3f}",
            f"{row['bytes'] / 1e6:.0f}",
            f"{1 - row['bytes'] / rows[FULL]['bytes']:.0%}",
            f"{np.interp(budget, sent, accuracies):.3f}",
            f"{np.interp(target, np.maximum.accumulate(accuracies), sent) / 1e6:.0f}",
        )
    say(table)


def main() -> None:
    """Tune, run, and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--out", type=Path, default=Path("jwins"), help="directory for the results and the figure")
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)
    settings = {name: tune(name, options.rounds) for name in METHODS}
    comparison = run(
        settings,
        NODES,
        load_images("test", 0, TEST_SAMPLES),
        seeds=options.seeds,
        rounds=options.rounds,
        points=10,
        test_samples=TEST_SAMPLES,
        on_run=lambda done: say(f"{done.name}, seed {done.seed}: {done.points[-1].accuracy:.3f}"),
    )
    comparison.save(options.out / "results.json")
    report(comparison, settings)
    comparison.plot(options.out / "accuracy.png", over=("round", "bytes"))
    say(f"{time.process_time() / 60:.1f} minutes of processor time; results in {options.out}")


if __name__ == "__main__":
    main()
