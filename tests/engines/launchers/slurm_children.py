"""FedAvg in which one client needs child processes in round 3. They wait for the file `go`."""

from __future__ import annotations

import itertools
import multiprocessing
import os
import subprocess
import time
from pathlib import Path

import counting

from rolecall.architectures import fedavg

ROUNDS = itertools.count(1)


def wait():
    while not Path("go").exists():
        time.sleep(0.1)


class Parent(counting.Sum):
    def fit(self, params, data, **options):
        if data.x[0, 0] == 3 and next(ROUNDS) == 3 and "SLURM_RESTART_COUNT" not in os.environ:
            forked = multiprocessing.get_context("fork").Process(target=wait)
            forked.start()
            subprocess.run(f"echo child {forked.pid}.; until test -e go; do sleep 0.1; done", shell=True, check=True)
            forked.join()
            assert forked.exitcode == 0
        return super().fit(params, data, **options)


def app(**options):
    return fedavg.app(Parent, counting.read, test=counting.read(), rounds=5, seed=1, clients=4, **options)
