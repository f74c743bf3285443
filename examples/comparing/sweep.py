"""Tune the learning rate of a custom builder and of a baseline, and compare the best of each."""

from typing import Any

from net import Net  # type: ignore[import-not-found]

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg


def ring(model: Any, data: Any, **options: Any) -> rc.App:
    """Build D-PSGD on a ring, with five local steps between two exchanges."""
    return dpsgd.app(model, data, topology="ring", local_steps=5, adapt_first=True, **options)


if __name__ == "__main__":
    sweep = rc.compare(
        {"ring": ring, "fedavg": fedavg.app},
        Net,
        "digits",
        clients=6,
        devices=[1, 1, 0.2],
        seconds=25,
        seeds=2,
        vary={"lr": [0.1, 0.3]},
        target=0.8,
    )
    print(sweep)
    sweep.best("time_s").plot("sweep.svg", over=("time_s", "bytes"))
