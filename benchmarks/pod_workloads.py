"""The applications of `pods.py`, which are sent to the pods."""

# ruff: noqa: T201

from __future__ import annotations

import json
import socket
import struct
import time
from typing import Any

import numpy as np
import psutil
from msgspec import structs

import rolecall as rc
from rolecall import learn
from rolecall.architectures import fedavg
from rolecall.architectures.base import RoundHooks

BYTES_ACKED = 120
"""The offset of `tcpi_bytes_acked` in Linux's `tcp_info`."""


class Idle:
    """A model of 4 MB that trains in no time, so that only messages count."""

    def __init__(self) -> None:
        self._params = rc.Tensors({"w": np.random.default_rng(0).random(1_000_000, np.float32)})

    def parameters(self) -> rc.Tensors:
        return self._params

    def load(self, params: rc.Tensors) -> None:
        self._params = params

    def fit(self, params: rc.Tensors, data: learn.Dataset, **options: Any) -> learn.Update:
        return learn.Update(params * 0.999, samples=len(data), loss=0.0)

    def evaluate(self, params: rc.Tensors, data: learn.Dataset) -> learn.Score:
        return learn.Score(accuracy=0.0, loss=0.0, samples=len(data))


class Metered(RoundHooks):
    """Logs the server's clocks and sent bytes after the second and the last round."""

    last_round: int = rc.element()

    async def after_round(self, round: int, params: rc.Tensors) -> None:
        await super().after_round(round, params)
        if round in (2, self.last_round):
            self.log(round=round, wall_s=time.monotonic(), cpu_s=time.process_time(), sent=count_sent())


def count_sent() -> int:
    """Return the bytes that this process has sent over its open TCP connections."""
    total = 0
    for connection in psutil.Process().net_connections("tcp"):
        with socket.fromfd(connection.fd, connection.family, socket.SOCK_STREAM) as copy:
            total += struct.unpack_from("Q", copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256), BYTES_ACKED)[0]
    return total


def make_images(index: int = 0, count: int = 32) -> learn.ArrayDataset:
    """Return random samples with the shape of Fashion-MNIST."""
    random = np.random.default_rng(index)
    return learn.ArrayDataset(random.random((count, 1, 28, 28), np.float32), np.arange(count) % 10)


def make_many_images(index: int) -> learn.ArrayDataset:
    """Return as many samples as each of 100 clients has of Fashion-MNIST."""
    return make_images(index, 600)


def run(image: str, engine: str, model: str, clients: int, rounds: int, hosts: int, alone: bool = False) -> None:
    """Print the digest and the server's costs for a round. With `alone`, the server has a further pod."""
    net = (
        Idle if model == "idle" else rc.ElementSpec(getattr(learn, model.upper()), options={"dataset": "fashion-mnist"})
    )
    data = make_many_images if model == "cnn" else make_images
    app = fedavg.app(net, data, test=make_images(), clients=clients, rounds=rounds, seed=1)
    server = app.roles["server"]["coordinator"]
    elements = {**server.elements, "last_round": rounds}
    metered = structs.replace(server, extensions=[*server.extensions, Metered], elements=elements)
    app = structs.replace(
        app,
        roles={**app.roles, "server": {**app.roles["server"], "coordinator": metered}},
        containers=rc.config.Containers(image=image, nodes={"server": rc.config.PodSettings()} if alone else {}),
    )
    history = rc.run_sync(app, engine=engine, workers=hosts)
    first, last = (metric.values for metric in history.metrics if "sent" in metric.values)
    costs = {name: (last[name] - first[name]) / (rounds - 2) for name in ("wall_s", "cpu_s", "sent")}
    print(json.dumps({"digest": history.digest, **costs}))
