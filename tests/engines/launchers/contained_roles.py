"""Roles that look at the container they are in."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import anyio
import msgspec
import numpy as np

import rolecall as rc


class Inside(rc.Role):
    """Says what it may do, or does what `does` says."""

    def __init__(self, does: str = "") -> None:
        self.does = does

    async def main(self) -> None:
        self.log(begins=1)
        if self.does == "take memory":
            np.ones(1 << 28)
        if self.does == "fail":
            sys.stderr.write("out of luck\n")
            os._exit(3)
        if self.does == "wait":
            await anyio.sleep_forever()
        try:
            await anyio.Path("/root/file").write_text("")
            is_writable = 1
        except OSError:
            is_writable = 0
        cgroups = Path("/sys/fs/cgroup")
        quota = next(path for name in ("cpu.max", "cpu/cpu.cfs_quota_us") if (path := cgroups / name).exists())
        self.log(user=os.getuid(), is_writable=is_writable, quota=int(quota.read_text().split()[0]))
        self.log(gpus=os.environ.get("NVIDIA_VISIBLE_DEVICES", ""))


class Places(msgspec.Struct):
    seen: set[str] = set()


class Mortal(rc.Role):
    """Ends its container when asked; the run goes on."""

    on_failure = "continue"
    state = rc.State(Places)

    @rc.service
    async def die(self) -> None:
        os._exit(3)

    @rc.service
    async def places(self) -> int:
        self.state.seen.add(os.getcwd())  # every worker has another
        return len(self.state.seen)


class Survivor(rc.Role):
    """Returns in how many places a role has answered, before its end and after."""

    mortals: rc.Group[Mortal] = rc.many()
    state = rc.State(Places)

    async def setup(self) -> None:
        self.gone = anyio.Event()

    @mortals.on_leave
    async def left(self, who: rc.RoleId) -> None:
        self.gone.set()

    @rc.task
    async def run(self) -> int:
        self.log(shared_mb=shutil.disk_usage("/dev/shm").total >> 20)
        await self.mortals.at(0).places()
        for _ in range(3):  # the first checkpoint is written when the second is taken
            await self.safe_point()
        await self.mortals.within(quorum=0).call(Mortal.die)
        await self.gone.wait()
        await self.mortals.wait(1)
        return await self.mortals.at(0).places()


class Collector(rc.Role):
    """Keeps what it finds by a relative path and in the environment."""

    found: list[str] = rc.element()

    async def main(self) -> None:
        self.found += [await anyio.Path("out/given").read_text(), os.environ["GREETING"]]


class Offloader(rc.Role):
    """Moves a role into a container whose mount is missing at first, and back; then the container ends."""

    nodes: rc.Group[rc.NodeRole] = rc.many()

    async def setup(self) -> None:
        self.gone = anyio.Event()

    @nodes.on_leave
    async def left(self, who: rc.RoleId) -> None:
        self.gone.set()

    @rc.task
    async def run(self, mount: str) -> None:
        role, home = rc.RoleId("a/mortal"), self.nodes[rc.RoleId("a/node")]
        try:
            await home.move(role, "containers")
        except rc.errors.ConfigError:
            await anyio.Path(mount).mkdir()
        await home.move(role, "containers")
        await self.nodes[rc.RoleId("spare/node")].move(role, "a")
        self.log(is_back=1)
        await self.gone.wait()


class Witness(rc.Role):
    """Logs `ready` when the states of the mortals are saved, and waits until one has left and all are there again."""

    mortals: rc.Group[Mortal] = rc.many()
    state = rc.State(Places)

    async def setup(self) -> None:
        self.gone = anyio.Event()

    @mortals.on_leave
    async def left(self, who: rc.RoleId) -> None:
        self.gone.set()

    @rc.task
    async def run(self) -> dict[str, int]:
        count = len(await self.mortals.call(Mortal.places))
        for _ in range(3):  # the first checkpoint is written when the second is taken
            await self.safe_point()
        self.log(ready=1)
        await self.gone.wait()
        await self.mortals.wait(count)
        return {role.home: places for role, places in (await self.mortals.call(Mortal.places)).items()}


class Progress(msgspec.Struct):
    rounds: list[int] = []
    places: set[str] = set()


class Leader(rc.Role):
    """Runs six rounds; in the fourth it logs `ready` and waits to be killed, unless it has been elsewhere before."""

    mortals: rc.Group[Mortal] = rc.many()
    state = rc.State(Progress)

    @rc.task(resumable=True)
    async def run(self) -> Progress:
        self.state.places.add(os.getcwd())
        while (round := len(self.state.rounds) + 1) <= 6:
            await self.safe_point()
            await self.mortals.call(Mortal.places)
            if round == 4 and len(self.state.places) == 1:
                self.log(ready=1)
                await anyio.sleep_forever()
            self.state.rounds.append(round)
            self.log(round=round, done=round)
        return self.state


class Spinner(rc.Role):
    """Computes until it finds itself in another container."""

    state = rc.State(Progress)

    async def main(self) -> None:
        self.log(ready=1)
        while len(self.state.places) < 2:
            await self.safe_point()
            await self.compute(sum, range(200_000))
            self.state.places.add(os.getcwd())
