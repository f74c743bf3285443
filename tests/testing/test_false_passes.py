"""A test in a simulation fails or warns when it would otherwise pass without having checked anything."""

from __future__ import annotations

import asyncio
import shlex

import anyio
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import MLP
from rolecall.sim import Crash
from rolecall.testing import InvariantViolated
from rolecall.testing.seeds import SeedRun


class Counter(rc.Role):
    added = rc.Topic(int)
    count = 0

    @rc.service
    async def add(self) -> int:
        self.count += 1
        await self.added.emit(self.count)
        return self.count


class Driver(rc.Role):
    counter: Counter = rc.one()

    async def main(self) -> None:
        for _ in range(10):
            await anyio.sleep(1)
            self.log(count=await self.counter.add())


def app(driver=Driver):
    return rc.App(
        name="counting",
        nodes={"server": rc.NodeSpec(), "worker": rc.NodeSpec()},
        roles={"server": {"driver": rc.RoleSpec(driver)}, "worker": {"counter": rc.RoleSpec(Counter)}},
        relationships={"server": {"counter": "worker/counter"}},
    )


def bug(*_):
    raise ZeroDivisionError("the bug")


class InHandler(Driver):
    @rc.on("counter", Counter.added)
    async def seen(self, source: rc.RoleId, count: int) -> None:
        bug()


class Misspelled(Driver):
    @rc.on("counter", Counter.added)
    async def seen(self, source: rc.RoleId, count: int) -> None:
        await self.counter.ad()


class InTeardown(Driver):
    async def teardown(self) -> None:
        bug()


class InTask(Driver):
    async def setup(self) -> None:
        self.task = asyncio.create_task(self.work())

    async def work(self) -> None:
        await anyio.sleep(1)
        bug()


class InCallback(Driver):
    async def setup(self) -> None:
        asyncio.get_running_loop().call_later(1, bug)


class InMain(Driver):
    async def main(self) -> None:
        await anyio.sleep(1)
        bug()


def finish(application, prepare=lambda sim: None, **options):
    async def main():
        async with rc.simulation(application, **options) as sim:
            prepare(sim)
            await sim.finished()
        return sim

    return rc.simulate(main)


@pytest.mark.parametrize("conductor", ["outside", "node"])
@pytest.mark.parametrize("driver", [InHandler, InTeardown, InTask, InCallback, InMain])
def test_a_strict_simulation_raises_what_a_run_tolerates(driver, conductor):
    with pytest.raises(ZeroDivisionError, match="the bug"):
        finish(app(driver), strict=True, on_failure="continue", conductor=conductor)


def test_a_strict_simulation_raises_a_misuse_of_rolecall():
    with pytest.raises(rc.errors.NotAChannel):
        finish(app(Misspelled), strict=True)


def test_an_error_in_training_is_tolerated_unless_the_simulation_is_strict():
    calls = []

    class Buggy(MLP):
        def train(self, *args, **options):
            calls.append(None)
            return super().train(*args, **options) if len(calls) % 4 else bug()

    assert finish(fedavg.app(Buggy, "digits", clients=4, rounds=2)).metrics
    with pytest.raises(ZeroDivisionError, match="the bug"):
        finish(fedavg.app(Buggy, "digits", clients=4, rounds=2), strict=True)


@pytest.mark.sample(3)
@pytest.mark.parametrize("seed", range(3))
def test_faults_are_no_errors_of_a_strict_simulation(seed):
    def run(strict):
        application = fedavg.app(MLP, "digits", clients=4, devices="edge", rounds=5, seed=seed)
        return finish(application, faults="everything", faults_s=3, spare=["server"], seed=seed, strict=strict).digest

    assert run(strict=True) == run(strict=False)


@pytest.mark.parametrize("moment", ["sent", "arrived"])
def test_an_error_of_a_watcher_fails_the_test(moment):
    with pytest.raises(ZeroDivisionError):
        finish(app(), lambda sim: sim.world.watch(lambda frame: frame.moment == moment and bug()))


@pytest.mark.parametrize("kind", ["always", "eventually"])
def test_a_condition_that_must_be_awaited_is_refused(kind):
    async def never():
        return False

    with pytest.raises(rc.errors.ConfigError, match=r"never.*awaited"):
        finish(app(), lambda sim: getattr(sim, kind)(never))


@pytest.mark.parametrize("kind", ["always", "eventually"])
def test_a_lambda_that_finds_nothing_gets_one_warning(kind):
    with pytest.warns(RuntimeWarning, match="returned None, which counts as true") as warned:
        finish(app(), lambda sim: getattr(sim, kind)(lambda: {}.get("key")))
    assert len(warned) == 1


def test_an_invariant_is_checked_on_leaving():
    async def main():
        async with rc.simulation(app()) as sim:
            counter = sim.role("worker/counter")
            sim.always(lambda: counter.count == 0)
            await sim.proxy("worker/counter").add()

    with pytest.raises(InvariantViolated):
        rc.simulate(main)


def test_an_unmet_condition_names_the_failure_of_the_application():
    async def main():
        async with rc.simulation(app(InMain)) as sim:
            await sim.until(lambda: len(sim.metrics) > 3)

    with pytest.raises(InvariantViolated) as raised:
        rc.simulate(main)
    assert "the bug" in "".join(raised.value.__notes__)


def test_an_immediate_fault_of_an_unknown_node_is_refused():
    with pytest.raises(rc.errors.ConfigError, match="no node 'wroker'"):
        finish(app(), lambda sim: sim.now(Crash("wroker")))


def test_a_simulation_that_ends_before_its_first_fault_gets_a_warning():
    with pytest.warns(RuntimeWarning, match=r"before its first fault \(30 s: crash worker"):
        finish(app(), lambda sim: sim.at(30).crash("worker"))
    with pytest.warns(RuntimeWarning, match="faults_s"):
        finish(app(), faults="gentle", faults_s=1e6)


@pytest.mark.parametrize("conductor", ["outside", "node"])
def test_leaving_ends_a_pause(conductor):
    async def main():
        async with rc.simulation(app(), conductor=conductor) as sim:
            sim.at(1.5).pause("worker")
            await anyio.sleep(2)
        return sim.metrics

    assert len(rc.simulate(main, instant_steps=100_000)) > 1  # the call that waited for the node is answered


def fail(test, faults=None):
    """Return the error of a test, and the faults of the command that replays it."""
    run = SeedRun(test, seed=0, order="shuffled", threads="inline", node="t", twice=False, faults=faults, runs_max=20)
    with pytest.raises(AssertionError) as raised:
        run.run()
    return str(raised.value), shlex.split(raised.value.__notes__[0].splitlines()[0])[-1]


@pytest.mark.filterwarnings("ignore:.*is in the past")
def test_a_fault_in_the_past_is_replayed_when_it_happened():
    async def test():
        async with rc.simulation(app()) as sim:
            await sim.until(lambda: len(sim.metrics) == 5)
            sim.at(1.5).pause("worker", for_s=2.0)
            await anyio.sleep(1.5)
            assert len(sim.metrics) == 6

    _, faults = fail(test)
    assert '"at_s":5.' in faults and fail(test, faults)[1] == faults
    with pytest.warns(RuntimeWarning, match="is in the past"), pytest.raises(AssertionError):
        rc.simulate(test)


def test_shrinking_keeps_to_the_same_failure():
    async def test():
        async with rc.simulation(app()) as sim:
            sim.at(2.5).pause("worker", for_s=3)
            await sim.finished()
            assert sim.time_s > 11, "the pause had no effect"
            assert len(sim.metrics) == 11, "the bug"

    assert "the bug" in fail(test, fail(test)[1])[0]


@pytest.mark.parametrize(("of_loop", "of_simulation", "warnings"), [(0, None, 1), (3, None, 0), (0, 3, 0)])
def test_a_replaced_seed_of_the_application_is_named(of_loop, of_simulation, warnings, caplog):
    async def main():
        async with rc.simulation(fedavg.app(MLP, "digits", clients=2, rounds=1, seed=3), seed=of_simulation) as sim:
            await sim.finished()

    rc.simulate(main, seed=of_loop)
    assert sum("seed 3 is replaced by 0" in text for text in caplog.messages) == warnings
