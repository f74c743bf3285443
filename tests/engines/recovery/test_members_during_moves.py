"""A role hears of the members that come and go while it moves."""

from __future__ import annotations

import anyio
import numpy as np
import pytest

import rolecall as rc


class Member(rc.Role):
    async def main(self) -> None:
        await anyio.sleep_forever()


class Watcher(rc.Role):
    members: rc.Group[Member] = rc.many()

    async def setup(self) -> None:
        self.present = set()

    async def main(self) -> None:
        while True:
            await self.safe_point()
            await anyio.sleep(0.01)

    @members.on_join
    async def add(self, who: rc.RoleId) -> None:
        assert who not in self.present
        self.present.add(who)

    @members.on_late_join
    async def note_join(self, who: rc.RoleId) -> None:
        self.log(change=f"+{who.home}")

    @members.on_leave
    async def remove(self, who: rc.RoleId) -> None:
        self.present.remove(who)
        self.log(change=f"-{who.home}")


def build():
    roles = {"server": {"watcher": rc.RoleSpec(Watcher)}} | {node: {"member": rc.RoleSpec(Member)} for node in "ab"}
    nodes = dict.fromkeys([*roles, "spare"], rc.NodeSpec(network="lte"))
    app = rc.App(name="watch", nodes=nodes, roles=roles, relationships={"server": {"members": "*/member"}})
    return rc.with_policy(app, "continue", "*/member")


@pytest.mark.parametrize(("down_s", "expected"), [((1.5, None), ["-a"]), ((0.3, 1.2), ["-a", "+a"])])
def test_each_change_is_delivered_once(down_s, expected):
    async def main(move_s):
        async with rc.simulation(build()) as sim:
            sim.at(down_s[0]).crash("a", for_s=down_s[1], how="reset")
            await anyio.sleep(move_s - sim.time_s)
            await sim.proxy("server/node").move(rc.RoleId("server/watcher"), "spare")
            await anyio.sleep(5)
            watcher = sim.role("server/watcher")
            assert watcher.present == set(watcher.members)
            return [metric.values["change"] for metric in sim.metrics if "change" in metric.values]

    for move_s in np.linspace(0.5, 1.7, 25):
        assert rc.simulate(lambda at_s=move_s: main(at_s), seed=1) == expected, move_s
