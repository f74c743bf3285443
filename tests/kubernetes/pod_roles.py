"""Roles that tell in which pod they run."""
# ruff: noqa: T201

from __future__ import annotations

import os
import signal
import socket

import anyio

import rolecall as rc
from rolecall.engines.placement import OffloadPolicy, PlannedMove
from rolecall.errors import RolecallError


class Resident(rc.Role):
    @rc.service
    async def locate(self) -> str:
        if os.environ.get("FAULT") == "memory":
            self.ballast = b"x" * 2**29
        if os.environ.get("FAULT") == "exit":
            print("giving up", flush=True)
            os._exit(7)
        if os.environ.get("FAULT") == "freeze":
            os.kill(os.getpid(), signal.SIGSTOP)
        return socket.gethostname()


class LeaveClients(OffloadPolicy):
    window_s = 5

    def plan(self, cluster):
        for name, node in cluster.nodes.items():
            for role in cluster.movable(node) if name.startswith("client") else ():
                yield PlannedMove(role.role, "spare", "to test it")


class Census(rc.Role):
    """Prints the pod of its residents, and ends when all of them answer from another one."""

    residents: rc.Group[Resident] = rc.many()

    @rc.service
    async def run(self) -> None:
        before = dict(await self.residents.call(Resident.locate))
        print("before", len(before), *set(before.values()), flush=True)
        after = before
        while after.keys() != before.keys() or set(after.values()) & set(before.values()):
            await anyio.sleep(0.2)
            try:
                after = dict(await self.residents.call(Resident.locate))
            except RolecallError:
                continue
        print("after", len(after), *set(after.values()), flush=True)
