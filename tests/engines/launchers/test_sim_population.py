"""A large population on `sim`: clients are dormant, idle ones have no link, and neither changes what faults do."""

from __future__ import annotations

import anyio
import msgspec
import pytest

import rolecall as rc
from rolecall.engines.launchers import local
from rolecall.errors import RolecallError
from rolecall.runtime.hosting import idle_nodes
from rolecall.sim import idle
from rolecall.sim.faults.faults import Crash, Cut, Isolate, Partition, Pause, Slow

TIMEOUT_S = 6.0


class Calls(msgspec.Struct):
    count: int = 0


class Client(rc.Role):
    activate_on_call = True
    state = rc.State(Calls)

    @rc.service
    async def work(self, payload: bytes) -> int:
        await self.compute(len, payload, cost=10)
        self.state = Calls(self.state.count + 1)
        return self.state.count


class Server(rc.Role):
    clients: rc.Group[Client] = rc.many()
    reconnects = True

    def __init__(self) -> None:
        self.changes: list[tuple[str, str, float]] = []

    @rc.service
    async def ask(self, numbers: list[int], size: int = 10) -> list[int]:
        cohort = [rc.RoleId(f"client{number}/client") for number in numbers]
        return list((await self.clients.only(cohort).call(Client.work, bytes(size))).values())

    @rc.service
    async def members(self) -> list[str]:
        return list(self.clients.ids)

    async def main(self) -> None:
        await anyio.sleep_forever()


def make_app(clients: int, network: str = "wan", device: str = "edge") -> rc.App:
    return rc.App(
        name="population",
        nodes={"server": rc.NodeSpec(), f"client[1-{clients}]": rc.NodeSpec(device=device, network=network)},
        roles={"server": {"server": rc.RoleSpec(class_=Server)}, "client*": {"client": rc.RoleSpec(class_=Client)}},
        relationships={"server": {"clients": "*/client"}},
        on_failure="continue",
        heartbeat_timeout_s=TIMEOUT_S,
    )


def simulate(app: rc.App, script):
    async def main():
        async with rc.simulation(app) as sim:
            return await script(sim, sim.proxy("server/server"))

    return rc.simulate(main, order="fifo")


def test_rounds_cost_the_same_in_a_small_and_a_large_population():
    async def script(sim, server):
        steps = []
        for first in range(1, 121, 10):
            before = sim.world.loop.scheduler.steps
            assert await server.ask(list(range(first, first + 10))) == [1] * 10
            await anyio.sleep(5)
            steps.append(sim.world.loop.scheduler.steps - before)
            assert len(sim.world.nodes["server"].links.manager.links) == 1  # to client1, which is not dormant
        assert sum(steps[-4:]) < 1.2 * sum(steps[:4])  # clients that were used earlier cost nothing
        world = sim.world
        return steps, len(world.open_nodes), len(world.network.connections), len(sim.events), sim.time_s

    small, large = (simulate(make_app(clients), script) for clients in (150, 5_000))
    assert small == large
    assert small[1] <= 121


@pytest.mark.soak
def test_a_server_may_have_more_links_than_a_real_one():
    async def script(sim, server):
        return await server.ask(list(range(1, 1_031)))

    assert simulate(make_app(1_030), script) == [1] * 1_030


def test_an_idle_client_keeps_its_state_and_is_charged_as_if_its_link_had_stayed(monkeypatch):
    async def script(sim, server):
        times_s = []
        for _ in range(3):
            began_s = sim.time_s
            counts = await server.ask(list(range(1, 41)), 100_000)
            times_s.append(sim.time_s - began_s)
            await anyio.sleep(10)
        return counts, times_s, sim.world.sent_bytes, len(sim.world.network.connections)

    counts, times_s, sent_bytes, connections = simulate(make_app(40, "fibre"), script)
    monkeypatch.setattr(idle, "FEW_NODES", 100)
    assert simulate(make_app(40, "fibre"), script) == (counts, pytest.approx(times_s, abs=2e-3), sent_bytes, 40)
    assert counts == [3] * 40 and connections == 1 and sent_bytes > 3 * 40 * 100_000


@pytest.mark.parametrize("network", ["lan", "dsl", "satellite"])
def test_the_first_call_of_a_client_takes_as_long_as_with_a_real_handshake(network, monkeypatch):
    async def script(sim, server):
        await server.ask([2, 3])
        return sim.time_s, len([event for event in sim.events if event.kind == "linked"])

    time_s, events = simulate(make_app(3, network), script)
    monkeypatch.setattr(idle, "FEW_NODES", 0)
    assert simulate(make_app(3, network), script) == (pytest.approx(time_s, rel=0.002), events)


def close_early(monkeypatch):
    monkeypatch.setattr(local, "LARGE", 0)
    monkeypatch.setattr(idle_nodes, "OPEN_NODES", 0)


def test_closing_idle_clients_changes_no_time_and_no_state(monkeypatch):
    async def script(sim, server):
        seen = []
        for cohort in ([2, 3], [4, 5], [2, 6], [3, 7], [2, 4]):
            seen.append((await server.ask(cohort, 100_000), sim.time_s, await server.members()))
            await anyio.sleep(5)
        return seen, len(sim.world.open_nodes), len(sim.world.nodes["server"].links.network.roles)

    monkeypatch.setattr(idle, "FEW_NODES", 0)
    seen, *kept = simulate(make_app(8, "edge-mixed", "phone"), script)
    close_early(monkeypatch)
    assert simulate(make_app(8, "edge-mixed", "phone"), script) == (seen, 4, 3)
    assert kept == [8, 7] and seen[-1][0] == [3, 2]


def list_faults(node: str):
    return [
        Crash(node, 12.0),
        Crash(node, 12.0, "kept", "reset"),
        Pause(node, 2.0),
        Pause(node, 12.0),
        Isolate(node, 12.0),
        Isolate(node, 12.0, "silence"),
        Cut("server", node, 12.0),
        Partition(((node, "client3"),), 12.0),
        Slow(node, 100.0, 30.0),
    ]


IDLE, DORMANT = "client2", "client8"


@pytest.mark.sample(20)
@pytest.mark.parametrize(
    "fault", [*list_faults(IDLE), *list_faults(DORMANT), Isolate("server", 12.0), Pause("server", 12.0)], ids=str
)
def test_a_fault_has_the_effect_that_it_has_with_all_nodes_open(fault, monkeypatch):
    async def script(sim, server):
        await server.ask([1, 2, 3, 4])
        await anyio.sleep(3)
        await server.ask([5])  # for which others are closed
        await anyio.sleep(3)
        before = len(sim.world.open_nodes), len(sim.world.network.connections)
        sim.now(fault)
        seen = []
        for pause_s in (0.1, 4.0, 3.0, 15.0):  # at once, before and after the timeout, and after the fault
            await anyio.sleep(pause_s)
            seen.append(list(sim.role("server/server").clients.ids))
        for number in (2, 4, 8):
            began_s = sim.time_s
            try:
                seen.append((await server.ask([number]), round(sim.time_s - began_s, 1)))
            except RolecallError as error:
                seen.append(type(error))
        return before, seen, sorted(sim._run.lost_nodes)

    opened = simulate(make_app(8), script)
    monkeypatch.setattr(idle, "FEW_NODES", 0)
    dormant = simulate(make_app(8), script)
    close_early(monkeypatch)
    closed = simulate(make_app(8), script)
    assert (opened[0], dormant[0], closed[0]) == ((9, 5), (6, 1), (4, 1))  # client1 is open from the start
    assert dormant[1:] == closed[1:] == opened[1:]


def test_a_crash_is_announced_only_to_the_nodes_that_it_concerns():
    async def script(sim, server, used):
        await server.ask(list(range(1, used)))
        await anyio.sleep(10)
        timers = sim.world.loop.scheduler.timers
        before = timers.size
        sim.now(Crash("client99", how="reset"))
        await anyio.sleep(1e-6)
        added = timers.size - before
        await anyio.sleep(1)
        assert len(await server.members()) == 99
        return added

    few, many = (simulate(make_app(100), lambda sim, server, n=n: script(sim, server, n)) for n in (40, 90))
    assert few == many < 10


def test_a_restarted_node_has_its_memory_back():
    async def script(sim, server):
        sim.world.nodes["client2"].spec.device.claim("a model", 3 << 30)
        sim.now(Crash("client2", 1.0))
        await anyio.sleep(2)
        return sim.world.nodes["client2"].spec.device.claimed_bytes

    assert simulate(make_app(2), script) == 0
