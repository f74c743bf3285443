"""A study whose sites have marked values in their rows, and put them into prints, errors and their own tensors."""

from __future__ import annotations

import logging
import os
import signal
from pathlib import Path

import numpy as np
from msgspec.structs import replace

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.learn import ArrayDataset, Gradient, Score, Trained, Update
from rolecall.wire.link.receiver import Receiver

KEPT = {"local.head": 1, "state.previous": 2, "momentum": 3}
"""A personal layer, `context.state` and the optimizer's state; each holds this multiple of the marked cell."""


def read_rows(index):
    rows = np.loadtxt("rows.csv", delimiter=",")
    fail_once("fail-reading", f"unreadable {rows[0, 0]}")
    return ArrayDataset(rows[:, :2], rows[:, 2].astype(np.int64))


def fail_once(flag, text):
    try:
        Path(flag).unlink()
    except FileNotFoundError:
        return
    raise ValueError(text)


class Model:
    """Its updates depend on its memory, so a lost or stale snapshot changes the final model."""

    def parameters(self):
        return rc.Tensors({"w": np.zeros(2)})

    def load(self, params):
        pass

    def fit(self, params, data, **settings):
        return self.train(params, data).update

    def train(self, params, data, *, round=1, memory=None, **settings):
        cell = data.x[0, 0]
        print(f"printed {cell}")  # noqa: T201
        logging.getLogger("study").warning("logged %s", cell)
        fail_once(f"fail-{round}", f"raised {cell}")
        if Path(f"crash-{round}").exists():
            Path(f"crash-{round}").unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        count = memory["momentum"][1] + 1 if memory else 1.0
        kept = rc.Tensors({name: np.array([factor * cell, count]) for name, factor in KEPT.items()})
        return Trained(Update(rc.Tensors({"w": params["w"] / 2 + count}), len(data), 1.0), kept)

    def gradient(self, params, data, **settings):
        return Gradient(rc.Tensors({"w": -np.ones(2)}), len(data), 1.0)

    def apply_gradient(self, params, gradient, *, lr=0.1, memory=None):
        return Trained(Update(params - gradient.values * lr, 1))

    def evaluate(self, params, data):
        return Score(1 / (1 + abs(float(params["w"][0]) - 2.5)), 1.0, len(data))


class Adapter(Model):
    def __init__(self, base):
        self.base = base

    def whole(self, params):
        return params | rc.Tensors({"base": np.array([self.base])}, {"base": "frozen"})


class Unsteady(fedavg.Coordinator):
    async def round(self, round, params):
        merged = await super().round(round, params)
        fail_once(f"fail-server-{round}", "the server fails")
        return merged


class Failing(rc.Role):
    async def main(self):
        raise ValueError(f"failed {(await self.compute(read_rows, 0)).x[0, 0]}")


class Idle(rc.Role):
    @rc.service
    async def peek(self) -> float:
        return float(read_rows(0).x[0, 0])


def federated(rounds, **options):
    return fedavg.app(Model, read_rows, clients=2, rounds=rounds, **options)


def peers(count, rounds, model=Model, topology="complete"):
    test = ArrayDataset(np.zeros((2, 2)), np.arange(2))
    return dpsgd.app(model, read_rows, nodes=count, rounds=rounds, test=test, test_every=1, topology=topology)


def place(app, addresses):
    app = rc.expand(app)
    return replace(app, nodes={name: replace(node, address=addresses[name]) for name, node in app.nodes.items()})


def record_frames(frames):
    """Return a `Receiver.receive` that passes on each frame and its payload, reassembled and decompressed."""
    receive = Receiver.receive

    def recording(self, header, payload):
        received = receive(self, header, payload)
        for frame, segments in received:
            frames(b"".join([repr(frame).encode(), *segments]))
        return received

    return recording


class Refrozen(Model):
    def parameters(self):
        return rc.Tensors({"head": np.zeros(2)})

    def whole(self, params):
        return params | rc.Tensors({"w": np.zeros(2)}, {"w": "frozen"})
