"""Federated averaging of a model that needs no torch; as a script, a run of it that is killed in round 7 of 10."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

import numpy as np
import psutil
from relaying_roles import Line

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import ArrayDataset


class Curve(Line):
    """A model that can be loaded too."""

    def load(self, params: rc.Tensors) -> None:
        self.params = params


def lr(round: int) -> float:
    """Return the learning rate; in round 7 kill a process, if one is to be, and all that it has started."""
    if round == 7 and "KILLED" in os.environ:
        run = psutil.Process(int(os.environ["KILLED"]))
        for process in [run, *run.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):  # a child may end with its parent
                process.kill()
    return 0.1


def app() -> rc.App:
    """Return the application."""
    data = [ArrayDataset(np.zeros((5, 1), np.float32), np.zeros(5, np.int64)) for _ in range(3)]
    return fedavg.app(rc.ElementSpec(factory=Curve), data, rounds=10, fraction=0.7, lr=lr, seed=5)


if __name__ == "__main__":
    os.environ["KILLED"] = str(os.getpid())
    import killed_run

    rc.run_sync(killed_run.app(), engine=sys.argv[1], checkpoints=sys.argv[2], checkpoint_every=1)
