"""Time and peak memory of simulated FedAvg in which 1,000 clients train on 60 images each, in all of ten rounds."""

from __future__ import annotations

import argparse
import sys
import time

from harness import peak_memory_mb
from rich.console import Console

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn.models import MLP

IMAGES = 60
WALL_S, MEMORY_MB = 90, 2_000


def main() -> int:
    """Measure and print; return 1 if a bound is exceeded."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="60 clients and two rounds, without bounds")
    quick = parser.parse_args().quick
    clients, rounds = (60, 2) if quick else (1_000, 10)
    model = rc.ElementSpec(MLP, options={"hidden": 64, "dataset": "fashion-mnist"})
    sizes = ",".join([str(IMAGES)] * clients)
    app = fedavg.app(
        model, "fashion-mnist", clients=clients, partition=f"sizes({sizes})", rounds=rounds, batch_size=20, seed=1
    )
    began_s = time.perf_counter()
    history = rc.run_sync(app, engine="sim")
    took_s = time.perf_counter() - began_s
    peak_mb = peak_memory_mb()
    Console(highlight=False, soft_wrap=True).print(
        f"{clients:,} clients, {rounds} rounds: {took_s:.1f} s (at most {WALL_S}), "
        f"{peak_mb:,.0f} MB (at most {MEMORY_MB:,}), accuracy {history.last('accuracy'):.3f}"
    )
    return 0 if quick or (took_s < WALL_S and peak_mb < MEMORY_MB) else 1


if __name__ == "__main__":
    sys.exit(main())
