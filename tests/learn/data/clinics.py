"""A model without torch and made-up tables, for the tests of sites' data; nodes import this module too."""

from __future__ import annotations

import csv
from pathlib import Path

import anyio
import msgspec
import numpy as np

import rolecall as rc
from rolecall.core.records import LogLine, Metric
from rolecall.learn import Score, SiteTable, Update, read_tables

COLUMNS = ["name", "age", "cost $node", "ward", "outcome"]


class Softmax:
    def __init__(self, inputs=2, classes=2):
        self._params = rc.Tensors({"w": np.zeros((inputs, classes), np.float32)})

    def parameters(self):
        return self._params

    def load(self, params):
        self._params = params

    def fit(self, params, data, *, epochs=1, batch_size=32, lr=0.1, seed=0):
        odds = np.exp(data.x @ params["w"])
        error = odds / odds.sum(1, keepdims=True) - np.eye(odds.shape[1], dtype=np.float32)[data.y]
        return Update(rc.Tensors({"w": params["w"] - lr * data.x.T @ error / len(data)}), len(data))

    def evaluate(self, params, data):
        accuracy = float(((data.x @ params["w"]).argmax(1) == data.y).mean())
        return Score(accuracy, 1 - accuracy, len(data))


def make_rows(seed, count=80):
    rng = np.random.default_rng(seed)
    return [
        {
            "name": f"MARK{seed}x{at}",
            "age": age,
            "cost $node": "" if at % 7 == 0 else 1e9 + round(rng.normal(seed, 3), 2),  # float32 would lose it
            "ward": ["icu", f"ward {seed}", "none", ""][at % 4] if at else "MARKrare",
            "outcome": "ill" if age > 55 else "well",
        }
        for at, age in enumerate(rng.integers(20 + seed, 90, count).tolist())
    ]


def write_rows(path, rows, columns=COLUMNS, *, has_header=True, separator=","):
    with Path(path).open("w", newline="") as file:
        lines = [columns] * has_header + [[row[name] for name in columns] for row in rows]
        csv.writer(file, delimiter=separator).writerows(lines)


def declare(**changes):
    options = {"label": "outcome", "numeric": ["age", "cost $node"], "categorical": ["ward"], "path": "$node.csv"}
    return SiteTable("patients", **{**options, "columns": COLUMNS, **changes})


def read_own(index):
    return read_tables(f"client{index + 1}.csv", "outcome")[0]


async def run_with_late_client(app, **options):
    """Let client3 join after a round, and stop three rounds later; return the history, its error, and the log."""
    app = rc.expand(app)
    app = msgspec.structs.replace(app, nodes={**app.nodes, "client3": rc.NodeSpec(join="later")})
    stop, rounds, handles, errors, log = anyio.Event(), [anyio.Event()], [], [], []

    def observe(record):
        if isinstance(record, LogLine):
            log.append(record.text)
        elif isinstance(record, Metric) and "clients" in record.values:
            rounds.pop().set()
            rounds.append(anyio.Event())

    async def join():
        await rounds[0].wait()
        try:
            await handles[0].join("client3")
        except rc.errors.RolecallError as error:
            errors.append(str(error))
        for _ in range(3):
            await rounds[0].wait()
        stop.set()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(join)
        history = await rc.run(app, stop=stop, observers=[observe], on_control=handles.append, **options)
    return history, "".join(errors), "\n".join(log)
