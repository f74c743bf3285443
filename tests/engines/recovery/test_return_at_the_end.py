"""A node that returns at an awkward moment is restored before its states are read."""

from __future__ import annotations

import anyio
import msgspec
import pytest

import rolecall as rc
from rolecall.architectures import allreduce, fedavg, wagma
from rolecall.learn import LogisticRegression


class Progress(msgspec.Struct):
    round: int = 0
    total: int = 0


class Counter(rc.Role):
    state = rc.State(Progress)

    async def setup(self):
        await anyio.sleep(3)

    async def main(self):
        while self.state.round < 6:
            await self.safe_point()
            await anyio.sleep(1)
            self.state = Progress(self.state.round + 1, self.state.total + self.state.round)


COUNTERS = rc.App(
    name="counters",
    nodes={name: rc.NodeSpec() for name in "abc"},
    roles={name: {"counter": rc.RoleSpec(Counter)} for name in "ab"},
)


def run(app, faults=lambda sim: None, **options):
    async def main():
        async with rc.simulation(app, heartbeat_timeout_s=2, conductor="node", **options) as sim:
            faults(sim)
            return await sim.finished(), sim.time_s

    return rc.simulate(main, seed=1, threads="inline")


@pytest.mark.sample(2)
@pytest.mark.parametrize("policy", ["rerun", "reassign"])
def test_a_server_that_returns_while_the_states_are_collected_provides_the_model(policy):
    options = {"clients": 4, "rounds": 2, "deadline_s": 3, "devices": "edge", "network": "wifi", "seed": 1}
    app = rc.with_policy(fedavg.app(LogisticRegression, "digits", **options), policy)
    whole, _ = run(app)
    for after_s in 0.005, 0.012, 0.017, 0.022:
        at_s = whole.metrics[-1].time_s + after_s
        history, _ = run(app, lambda sim, at_s=at_s: sim.at(at_s).crash("server", for_s=2.1))
        assert history.final == whole.final


def test_a_finished_role_that_returns_at_the_end_has_its_last_state():
    def faults(sim):
        sim.at(8.872).crash("a")
        sim.at(10.211).crash("a", for_s=1)
        sim.at(14.448).crash("b", for_s=2.3)

    history, _ = run(rc.with_policy(COUNTERS, "rerun"), faults)
    assert history.states == dict.fromkeys(["a/counter", "b/counter"], Progress(6, 15))


@pytest.mark.parametrize("how", ["reset", "silence"])
def test_a_node_that_is_restarted_during_an_isolation_joins_when_that_ends(how):
    def faults(sim):
        sim.at(6.7).crash("a")
        sim.at(8).isolate("a", how=how, for_s=4)

    history, end_s = run(rc.with_policy(COUNTERS, "rerun"), faults)
    assert history.states["a/counter"] == Progress(6, 15)
    assert end_s < 25 and history.failures[-1].restarts == 1


@pytest.mark.parametrize(("builder", "options"), [(wagma, {"tau": 2}), (allreduce, {})])
def test_rolling_restarts_that_delay_the_end_get_a_warning_whose_advice_works(builder, options, caplog):
    def find_end_s(**recovery):
        app = builder.app(LogisticRegression, "digits", clients=8, rounds=2, devices=[0.1, 0.05], seed=1, **options)

        async def main():
            async with rc.simulation(rc.with_policy(app, "rerun", **recovery)) as sim:
                for number in range(12):
                    sim.at(1.0 + 2 * number).crash(f"node{number % 7 + 2}", for_s=3)
                assert (await sim.finished()).final is not None
                return sim.time_s

        return rc.simulate(main, seed=1, threads="inline")

    assert find_end_s(at_limit="resign") < 10 and "at_limit" not in caplog.text
    assert find_end_s() > 25 and caplog.text.count('at_limit="resign"') == 1
