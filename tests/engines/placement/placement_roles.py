"""Applications for the tests of automatic offloading."""

from __future__ import annotations

import time

import anyio
import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures import etree
from rolecall.learn.models import MLP


class Done(msgspec.Struct):
    count: int = 0


def spin(cpu_s: float) -> None:
    end_s = time.thread_time() + cpu_s
    while time.thread_time() < end_s:
        pass


class Worker(rc.Role):
    """Computes `flops` (in a simulation) or for `cpu_s` (on a real machine), rests, and repeats."""

    state = rc.State(Done)

    def __init__(self, flops: float = 3e8, cpu_s: float = 0.0, rest_s: float = 0.0) -> None:
        self.flops = flops
        self.cpu_s = cpu_s
        self.rest_s = rest_s

    async def main(self) -> None:
        while True:
            await self.safe_point()
            await self.compute(spin, self.cpu_s, cost=rc.Flops(self.flops))
            self.state.count += 1
            await anyio.sleep(self.rest_s)


class Fixed(Worker):
    movable = False


class WithData(Worker):
    data: list[int] = rc.element()


class Ballast:
    def __init__(self, megabytes: int) -> None:
        self.array = np.zeros(megabytes << 20, np.uint8)


class Large(Worker):
    ballast: Ballast = rc.element()


def large(megabytes: int) -> rc.RoleSpec:
    return rc.RoleSpec(Large, {"flops": 1e7}, {"ballast": rc.ElementSpec(Ballast, options={"megabytes": megabytes})})


class Blocked(rc.Role):
    async def main(self) -> None:
        await anyio.Event().wait()


class Stubborn(Worker):
    async def main(self) -> None:
        while True:
            await self.compute(spin, 0.0, cost=rc.Flops(self.flops))


def workers(roles: dict[str, rc.RoleSpec], seconds: float = 600, **nodes: str | rc.NodeSpec) -> rc.App:
    """Return an application with these roles, by id, on nodes with these devices."""
    by_node: dict[str, dict[str, rc.RoleSpec]] = {}
    for role, spec in roles.items():
        node, name = role.split("/")
        by_node.setdefault(node, {})[name] = spec
    specs = {name: rc.NodeSpec(device=node) if isinstance(node, str) else node for name, node in nodes.items()}
    return rc.App(name="workers", nodes=specs, roles=by_node, until=rc.config.StopAfter(seconds), seed=0)


def etree_with_root(rounds: int, device: str = "sensor") -> rc.App:
    """Return an E-Tree of four leaves whose coordinator and top cluster have a node `root` without data."""
    app = rc.expand(etree.app(MLP, "digits", nodes=4, steps=(1,), rounds=rounds, seed=0))
    roles = {node: dict(there) for node, there in app.roles.items()}
    roles["root"] = {name: roles["node1"].pop(name) for name in ("coordinator", "cluster2")}
    relationships = {key: there for key, there in app.relationships.items() if key.startswith("node") and "/" in key}
    relationships.pop("node1/coordinator")
    relationships["root/coordinator"] = {"root": "root/cluster2"}
    relationships["root/cluster2"] = relationships.pop("node1/cluster2")
    nodes = dict.fromkeys([*app.nodes, "root"], rc.NodeSpec(device=device))
    nodes["spare"] = rc.NodeSpec(device=device, join="later")
    return msgspec.structs.replace(
        app,
        nodes=nodes,
        roles=roles,
        relationships=relationships,
        start="root/coordinator.run",
        model="root/coordinator",
    )
