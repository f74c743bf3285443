"""A study without torch, for the tests of membership."""

from __future__ import annotations

import os
from pathlib import Path

import anyio
import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import ArrayDataset, Dataset, Gradient, Score, Update, read_tables

if Path("dies-on-import").exists():
    os._exit(1)


class Mean:
    """Estimates the mean of the samples; its steps depend on the seed."""

    def parameters(self):
        return rc.Tensors({"w": np.zeros(2, np.float32)})

    def load(self, params):
        pass

    def gradient(self, params, data, *, step=0, seed=0, **options):
        sample = data.x[np.random.default_rng([seed, step]).integers(len(data))]
        return Gradient(rc.Tensors({"w": params["w"] - sample}), 1, 1.0)

    def fit(self, params, data, *, lr=0.1, seed=0, **options):
        sample = data.x[np.random.default_rng(seed).integers(len(data))]
        return Update(rc.Tensors({"w": params["w"] + np.float32(lr) * (sample - params["w"])}), len(data), 1.0)

    def evaluate(self, params, data, **options):
        return Score(float("nan"), float(np.square(data.x - params["w"]).mean()), len(data))


def read(index):
    return ArrayDataset(np.random.default_rng(index).normal(size=(20, 2)).astype(np.float32), np.arange(20) % 2)


class Jobs(msgspec.Struct):
    count: int = 0


class CountingTrainer(fedavg.Trainer):
    """Its updates depend on its state."""

    jobs = rc.State(Jobs)

    async def fitted(self, params, step, seed):
        self.jobs.count += 1
        self.log(jobs=self.jobs.count)
        return await super().fitted(params, step, seed + self.jobs.count)


class HeldCoordinator(fedavg.Coordinator):
    """Does not finish round N while the file `hold-N` is in the directory `gates`."""

    gates: str = rc.option("", "the directory")

    async def round(self, round, params):
        params = await super().round(round, params)
        if await (gate := anyio.Path(self.gates, f"hold-{round}")).exists():
            await gate.write_text("reached")
            await anyio.sleep_forever()
        return params


def read_table(index):
    if Path("dies-in-setup").exists():
        os._exit(1)
    return read_tables("rows.csv", label="y")[0]


def read_rows():
    return read(int(Path("rows.txt").read_text()))


class Judge(rc.Role):
    test_data: Dataset = rc.element()

    async def main(self) -> None:
        while True:
            await self.safe_point()
            self.log(first=float(self.test_data.x[0, 0]))
            await anyio.sleep(0.02)
