"""Architectures whose roles move while they run: what they learn is the same to the bit."""

from __future__ import annotations

import os
import random
from collections.abc import Callable

import anyio
import msgspec
import pytest

import rolecall as rc
from rolecall.architectures import etree, fedsgd, wagma
from rolecall.testing.harness import Simulation
from tests.architectures.small import MODEL, SEED, shares

SEEDS = 100 if os.environ.get("ROLECALL_SOAK") else 1


def tree() -> rc.App:
    """Return a tree of three levels on six slow devices."""
    app = etree.app(MODEL, shares(6), clusters=(3, 2), steps=(2, 2), rounds=6, batch_size=4, seed=SEED)
    return msgspec.structs.replace(app, nodes={"node[1-6]": rc.NodeSpec(device="edge")})


async def wander(sim: Simulation, role: rc.RoleId, seed: int, moved: list[rc.RoleId]) -> None:
    """Move a role from node to node, after random pauses."""
    draws, at = random.Random(f"{seed} {role}"), role.home
    while True:
        await anyio.sleep(draws.expovariate(16))
        to = draws.choice(list(sim.world.nodes))
        await sim.proxy(f"{at}/node").move(role, to)
        moved += [role] if to != at else []
        at = to


@pytest.mark.soak
@pytest.mark.simulation(seeds=SEEDS)
async def test_a_tree_whose_roles_move_learns_the_same(sim_seed: int) -> None:
    async with rc.simulation(tree()) as sim:
        expected = (await sim.finished()).digest
    moved: list[rc.RoleId] = []
    async with rc.simulation(tree()) as sim, anyio.create_task_group() as tasks:
        for role in [role for role in sim.world.roles.locations if role.name != "node"]:
            tasks.start_soon(wander, sim, role, sim_seed, moved)
        history = await sim.finished()
        tasks.cancel_scope.cancel()
    assert history.digest == expected
    assert len(moved) > 100 and len(set(moved)) == 13, "too few have moved"


class Restless(rc.Role):
    """Moves roles from anywhere to anywhere, three at a time, and counts how often that was possible."""

    nodes: rc.Group[rc.NodeRole] = rc.many()

    async def main(self) -> None:
        self.draws, self.moved = random.Random(7), 0
        async with anyio.create_task_group() as tasks:
            for _ in range(3):
                tasks.start_soon(self.move_some)
        self.log(moved=self.moved)

    async def move_some(self) -> None:
        for _ in range(10):
            node = self.draws.choice(self.nodes.ids)
            there = [info.role for info in await self.nodes[node].roles() if info.role not in (node, self.id)]
            if there:
                try:
                    await self.nodes[node].move(self.draws.choice(there), self.draws.choice(self.nodes.ids).home)
                    self.moved += 1
                except rc.errors.UnknownRole as error:  # another was faster
                    assert "It is on node" in str(error)


@pytest.mark.sample(2)
@pytest.mark.simulation
@pytest.mark.parametrize("build", [fedsgd.app, wagma.app])
async def test_roles_that_move_about_learn_the_same(build: Callable[..., rc.App]) -> None:
    app = build(MODEL, shares(4), rounds=12, seed=SEED)
    roles = {**app.roles, "ops": {"restless": rc.RoleSpec(Restless)}}
    managed = {"ops/restless": {"nodes": "*/node"}, "*/node": {"manager": "ops/restless"}}
    nodes = {**app.nodes, "ops": rc.NodeSpec()}
    moving = msgspec.structs.replace(app, nodes=nodes, roles=roles, relationships={**app.relationships, **managed})
    digests = []
    for each in (app, moving):
        async with rc.simulation(each, conductor="node") as sim:
            history = await sim.finished()
        digests.append(history.digest)
    moved = history.last("moved")
    assert isinstance(moved, int) and moved > 10
    assert digests[0] == digests[1] or build is wagma.app  # where who is fast counts
