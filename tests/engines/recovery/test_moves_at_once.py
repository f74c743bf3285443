"""What happens to a role that moves when somebody else wants something of it, or of its nodes, at the same time."""

from __future__ import annotations

from typing import Any, ClassVar

import anyio
import msgspec
import pytest

import rolecall as rc


class Count(msgspec.Struct):
    value: int = 0


class Counter(rc.Role):
    """Counts, and holds something that nobody else may have at the same time."""

    state = rc.State(Count)
    held: ClassVar[set[str]] = set()

    async def setup(self) -> None:
        if self.id in self.held:
            raise FileExistsError("its lock is taken")
        self.held.add(self.id)

    async def teardown(self) -> None:
        await anyio.sleep(0.05)
        self.held.discard(self.id)

    @rc.service
    async def add(self) -> int:
        self.state.value += 1
        return self.state.value


class Tally(rc.Role):
    """On a node that falls silent: notes what it is told, and calls who tells it."""

    counter: Counter = rc.one()
    inbox = rc.Inbox(int)

    async def setup(self) -> None:
        self.told: list[int] = []

    async def main(self) -> None:
        added = [await self.counter.add() for _ in range(300)]
        assert added == sorted(set(added))

    @rc.service
    async def tell(self, number: int) -> None:
        self.told.append(number)

    @rc.service
    async def read(self) -> list[int]:
        return [*self.told, *(number for _, number in self.inbox.drain())]


class Teller(Counter):
    """Calls a role on a node that has not heard yet where this one is."""

    news = rc.Topic(int)
    tally: Tally = rc.one()
    called: ClassVar[list[int]] = []
    sent: ClassVar[list[int]] = []

    @rc.service(concurrent=True)
    async def tell(self, number: int) -> None:
        self.called.append(number)
        await self.tally.tell(number)
        self.sent.append(number)
        await self.tally.inbox.put(number)


class Fragile(Counter):
    """Can be set up once."""

    async def setup(self) -> None:
        if self.state.value:
            raise OSError("the disk is full")
        self.state.value = 1


class Mover(rc.Role):
    nodes: rc.Group[rc.NodeRole] = rc.many()
    counter: Counter = rc.one()

    async def move(self, to: str, at: str = "a") -> None:
        await self.nodes[rc.RoleId(f"{at}/node")].move(self.counter.id, to)

    @rc.task
    async def twice(self, after_s: float) -> list[int]:
        """Move it to two nodes at once, and resume it, while it is called."""

        async def later() -> None:
            await anyio.sleep(after_s)
            try:
                await self.move("c")
            except rc.errors.UnknownRole as error:
                assert "It is on node 'b'" in str(error)
            await self.resume_if_there()

        found: list[int] = []
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.move, "b")
            tasks.start_soon(later)
            while len(found) < 60:
                found.append(await self.counter.add())
        return found

    async def resume_if_there(self) -> None:
        try:
            await self.nodes[rc.RoleId("a/node")].resume(self.counter.id)
        except rc.errors.RolecallError as error:
            self.log(refused=type(error).__name__)

    @rc.task
    async def fragile(self) -> str:
        """Lose a role that was assigned, since it cannot be set up on another node; return how that is told."""
        role = await self.nodes[rc.RoleId("a/node")].assign(rc.RoleSpec(Fragile, on_failure="continue"), "fragile")
        try:
            await self.nodes[rc.RoleId("a/node")].move(role, "b")
        except OSError as error:
            return str(error)
        return "it has moved"

    @rc.task
    async def offload(self) -> list[str]:
        """Move it to a node that is not there yet."""
        await self.counter.add()
        await self.move("spare")
        assert await self.counter.add() == 2
        return [info.role for info in await self.nodes[rc.RoleId("spare/node")].roles()]

    @rc.task
    async def away(self) -> int:
        """Move it, wait until a node is off, and call it."""
        await self.move("b")
        await anyio.sleep(8)
        return await self.counter.add()


class Listener(rc.Role):
    """On a node that falls silent: hears events of a role that moves."""

    teller: Teller = rc.one("counter")

    async def setup(self) -> None:
        self.heard: list[int] = []

    @teller.on(Teller.news)
    async def note(self, source: rc.RoleId, number: int) -> None:
        self.heard.append(number)


class PatientMover(Mover):
    """Moves a role that has to do with a third node."""

    teller: Teller = rc.one("counter")
    tally: Tally = rc.one()

    @rc.task
    async def past_silence(self) -> list[int]:
        """Move it while a third node is silent, have it call that one, and move it back."""
        await anyio.sleep(1.1)
        with anyio.fail_after(0.5):
            await self.move("b")
            await self.counter.add()
        async with anyio.create_task_group() as tasks:
            for number in range(100):
                tasks.start_soon(self.teller.tell, number)
        await self.move("a", "b")
        await self.teller.tell(100)
        return await self.tally.read()

    @rc.task
    async def beside_silence(self) -> int:
        """Move it while a node that hears its events is silent; return how often it was called meanwhile."""
        await anyio.sleep(1.1)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.move, "b")
            with anyio.fail_after(2.5):
                for _ in range(100):
                    await anyio.sleep(0.01)
                    count = await self.counter.add()
        return count


def app(start: str, **options: Any) -> rc.App:
    for kept in (Counter.held, Teller.called, Teller.sent):  # of a run before
        kept.clear()
    return rc.App(
        name="at once",
        nodes={**{name: rc.NodeSpec() for name in "abcd"}, "spare": rc.NodeSpec(join="later")},
        roles={"a": {"counter": rc.RoleSpec(Counter)}, "d": {"mover": rc.RoleSpec(Mover)}},
        relationships={"d": {"nodes": "*/node", "counter": "a/counter"}, "*/node": {"manager": "d/mover"}},
        start=rc.Call(f"d/mover.{start}", options),
        heartbeat_timeout_s=2.0,
    )


@pytest.mark.sample(3)
@pytest.mark.simulation
@pytest.mark.parametrize("conductor", ["outside", "node"])
@pytest.mark.parametrize("after_s", [0.0, 0.002, 0.01, 0.06])
async def test_two_moves_and_a_resume_come_one_after_the_other(conductor: Any, after_s: float) -> None:
    async with rc.simulation(app("twice", after_s=after_s), conductor=conductor) as sim:
        history = await sim.finished()
    assert history.returned == {"d/mover.twice": list(range(1, 61))}


@pytest.mark.simulation
async def test_a_node_whose_roles_have_moved_away_may_be_switched_off() -> None:
    async with rc.simulation(app("away"), conductor="node") as sim:
        sim.at(3.0).crash("a")
        assert (await sim.finished()).returned == {"d/mover.away": 1}


@pytest.mark.simulation
async def test_a_node_to_which_a_role_has_moved_is_needed_for_it() -> None:
    async with rc.simulation(app("away"), conductor="node") as sim:
        sim.at(3.0).crash("b")
        with pytest.raises(rc.errors.ApplicationFailed, match="node b failed"):
            await sim.finished()


@pytest.mark.sample(3)
@pytest.mark.simulation(seeds=3)
async def test_a_third_node_that_is_silent_holds_nothing_up(sim_seed: int) -> None:
    """What the role wants of it waits there, and what it wants of the role comes after it has heard of the move."""
    told = app("past_silence")
    told.roles["a"]["counter"] = rc.RoleSpec(Teller)
    told.roles["d"]["mover"] = rc.RoleSpec(PatientMover)
    told.roles["c"] = {"tally": rc.RoleSpec(Tally)}
    told.relationships["*/*"] = {"counter": "a/counter", "tally": "c/tally"}
    async with rc.simulation(msgspec.structs.replace(told, heartbeat_timeout_s=20.0), conductor="node") as sim:
        sim.at(1.0).pause("c", for_s=3.0)
        assert (await sim.finished()).returned == {"d/mover.past_silence": Teller.called + Teller.sent}
    assert sorted(Teller.called) == sorted(Teller.sent) == list(range(101))


@pytest.mark.simulation
async def test_a_role_works_while_its_move_waits_for_a_node_that_hears_its_events() -> None:
    waiting = app("beside_silence")
    waiting.roles["a"]["counter"] = rc.RoleSpec(Teller)
    waiting.roles["d"]["mover"] = rc.RoleSpec(PatientMover)
    waiting.roles["c"] = {"tally": rc.RoleSpec(Tally), "listener": rc.RoleSpec(Listener)}
    waiting.relationships["*/*"] = {"counter": "a/counter", "tally": "c/tally"}
    async with rc.simulation(msgspec.structs.replace(waiting, heartbeat_timeout_s=20.0), conductor="node") as sim:
        sim.at(1.0).pause("c", for_s=3.0)
        history = await sim.finished()
        assert sim.time_s < 5
    assert history.returned["d/mover.beside_silence"] >= 100


@pytest.mark.simulation
async def test_the_application_goes_on_without_a_role_as_it_was_assigned() -> None:
    async with rc.simulation(app("fragile"), conductor="node") as sim:
        assert (await sim.finished()).returned == {"d/mover.fragile": "the disk is full"}


@pytest.mark.parametrize("engine", ["local", "sim", "processes"])
async def test_a_node_that_joins_later_is_started_for_a_role_that_moves_there(engine: str) -> None:
    history = await rc.run(app("offload"), engine=engine)
    assert history.returned == {"d/mover.offload": ["spare/node", "a/counter"]}
