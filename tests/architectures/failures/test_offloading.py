"""Rounds are as long as before once the roles of a machine that is busy with something else have moved away."""

from __future__ import annotations

import os
from itertools import pairwise
from statistics import median

import pytest
from msgspec.structs import replace

import rolecall as rc
from rolecall.architectures import etree
from rolecall.core.records import Metric
from tests.architectures.small import MODEL, SEED, shares

COUNTS = (6, 1_000) if os.environ.get("ROLECALL_SOAK") else (6,)


class Operator(rc.Role):
    nodes: rc.Group[rc.NodeRole] = rc.many()

    @rc.service(concurrent=True)
    async def empty(self, node: str, to: str) -> None:
        """Move all roles of a node to another."""
        agent = self.nodes[rc.RoleId(f"{node}/node")]
        for info in await agent.roles():
            if info.role.name != "node":
                await agent.move(info.role, to)


def operated(count: int) -> rc.App:
    """Return an E-Tree, a node that may join, and somebody who moves roles there."""
    app = etree.app(MODEL, shares(count), clusters=(2,), steps=(1,), rounds=20, epochs=1, seed=SEED)
    nodes = {name: rc.NodeSpec(device="edge") for name in app.nodes}
    relationships = {**app.relationships, "ops/operator": {"nodes": "*/node"}, "*/node": {"manager": "ops/operator"}}
    return replace(
        app,
        nodes={**nodes, "spare": rc.NodeSpec(device="edge", join="later"), "ops": rc.NodeSpec()},
        roles={**app.roles, "ops": {"operator": rc.RoleSpec(Operator)}},
        relationships=relationships,
    )


class Rounds:
    """Notes when each round ended; looking through `sim.metrics` after every event takes longer than the events."""

    def __init__(self) -> None:
        self.ends_s: list[float] = []

    def __call__(self, record: object) -> None:
        if isinstance(record, Metric) and record.role == "node1/coordinator" and "train_loss" in record.values:
            self.ends_s.append(record.time_s)

    def are(self, count: int) -> bool:
        return len(self.ends_s) >= count


@pytest.mark.simulation
@pytest.mark.parametrize("count", COUNTS)
async def test_offloading_a_busy_machine_makes_rounds_as_short_as_before(count: int) -> None:
    done = Rounds()
    async with rc.simulation(operated(count), observers=[done]) as sim:
        await sim.until(lambda: done.are(8), within_s=1e6)
        sim.at(sim.time_s).slow("node1", 20.0)
        await sim.until(lambda: done.are(14), within_s=1e6)
        await sim.proxy("ops/operator", of="ops").empty("node1", "spare")
        moved = len(done.ends_s)
        await sim.finished()
    took = [end - begin for begin, end in pairwise(done.ends_s)]
    before, busy, after = median(took[:6]), median(took[8:13]), median(took[moved + 1 :])
    print(f"a round takes {before:.4f} s, {busy:.4f} s with a busy machine, {after:.4f} s after offloading")  # noqa: T201
    assert busy > 2 * before
    assert after <= 1.2 * before
