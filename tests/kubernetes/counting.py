"""FedAvg with a model of one number, for tests that are about the cluster."""

from __future__ import annotations

import anyio
import numpy as np

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.architectures.base import Trainer
from rolecall.learn import ArrayDataset, Score, Update


class Sum:
    """Adds its client's number, so that each missing or repeated update changes the result."""

    def __init__(self):
        self.params = rc.Tensors({"sum": np.zeros(1)})

    def parameters(self):
        return self.params

    def load(self, params):
        self.params = params

    def fit(self, params, data, **options):
        return Update(params.like(params.flat + data.x[0, 0]), samples=1, loss=0.0)

    def evaluate(self, params, data):
        return Score(accuracy=1.0, loss=float(params.flat[0]), samples=1)


class Gated(Trainer):
    """Waits in round 3 until the test opens the gate."""

    async def train_as(self, params, round, step):
        while round == 3 and not await anyio.Path("/gate/open").exists():
            await anyio.Path("/gate/reached").touch()
            await anyio.sleep(0.2)
        return await super().train_as(params, round, step)


def read(index=0):
    return ArrayDataset(np.full((1, 1), float(index)), np.zeros(1, np.int64))


def app(**options):
    return fedavg.app(Sum, read, test=read(), rounds=5, seed=1, **options)
