"""Roles for jobs that tests steer through files in the working directory."""

# ruff: noqa: T201
from __future__ import annotations

import json
import os
import socket
from pathlib import Path

import anyio
import msgspec

import rolecall as rc


class Sum(msgspec.Struct):
    round: int = 0
    total: int = 0


class Client(rc.Role):
    @rc.service
    async def work(self, round: int) -> int:
        if round == 1:
            place = [socket.gethostname(), os.environ.get("CUDA_VISIBLE_DEVICES"), os.getpid()]
            print("place", json.dumps(place))
        if Path("fail").exists():  # noqa: ASYNC240
            raise RuntimeError("no data")
        return round


class Server(rc.Role):
    """Adds up the answers of whichever clients are left. Round 3 waits for the file `go`."""

    state = rc.State(Sum)
    clients: rc.Group[Client] = rc.many()

    async def teardown(self) -> None:
        while Path("hold").exists():  # noqa: ASYNC240
            print("tearing down")
            await anyio.sleep(0.1)

    @rc.task(resumable=True)
    async def run(self) -> int:
        while self.state.round < 5:
            await self.safe_point()
            print(f"begins round {self.state.round + 1}")
            while self.state.round == 2 and not Path("go").exists():  # noqa: ASYNC110, ASYNC240
                await anyio.sleep(0.1)
            answers = await self.clients.call(Client.work, self.state.round + 1)
            self.state.round += 1
            self.state.total += sum(answers.values()) * int(os.environ.get("SLURM_ARRAY_TASK_ID", "1"))
        print(f"total {self.state.total}.")
        return self.state.total
