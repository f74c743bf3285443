"""An application whose times and bytes can be computed by hand."""

from __future__ import annotations

import os
import time

import anyio
import numpy as np

import rolecall as rc
from rolecall.config import LinkSpec
from rolecall.core.context import Flops
from rolecall.learn import ArrayDataset, Dataset

ROUNDS = 3
PAYLOAD_BYTES = 200_000
FLOPS = 0.6e9
LABELS = {"client1": [0, 0, 2], "client2": [1, 7, 7, 7]}


def labelled(node):
    return ArrayDataset(np.zeros((len(LABELS[node]), 1)), LABELS[node])


def make_reply(size):
    time.sleep(0.003)  # uvloop's clock counts milliseconds, and a wait without a duration is not recorded
    return bytes(size)


class Client(rc.Role):
    data: Dataset = rc.element()
    secure: str | None = rc.element(optional=True)

    @rc.task
    async def work(self, payload: bytes, round: int) -> bytes:
        result = await self.compute(make_reply, len(payload) // 2, cost=Flops(FLOPS))
        self.log(round=round, trained=len(self.data))
        return result


class Crashing(rc.Role):
    """Ends its process, the first time that it runs."""

    def __init__(self, marker: str) -> None:
        self.marker = marker

    async def main(self) -> None:
        if not await anyio.Path(self.marker).exists():
            await anyio.Path(self.marker).touch()
            os._exit(1)


class Server(rc.Role):
    clients: rc.Group[Client] = rc.many()

    def __init__(self, pause_s: float = 0.0) -> None:
        self.pause_s = pause_s

    async def main(self) -> None:
        for round in range(1, ROUNDS + 1):
            await self.clients.call(Client.work, bytes(PAYLOAD_BYTES), round)
            self.log(round=round, loss=1 / round)
            await anyio.sleep(self.pause_s)


def make_app(pause_s=0.0, **elements):
    data = rc.ElementSpec(factory=labelled, options={"node": "$node"})
    return rc.App(
        name="traced",
        nodes={
            "server": rc.NodeSpec(network="direct"),
            "client1": rc.NodeSpec(device="sensor", network="direct"),  # 0.3e9 operations per second
            "client2": rc.NodeSpec(device="edge", network="direct"),  # 3e9
        },
        roles={
            "server": {"server": rc.RoleSpec(Server, {"pause_s": pause_s})},
            "client*": {"client": rc.RoleSpec(Client, elements={"data": data, **elements})},
        },
        relationships={"server": {"clients": "client*/client"}},
        paths=[LinkSpec(between=["server", "client*"], latency_s=0.01, bandwidth_bps=8e6)],
        seed=1,
    )
