"""Peers that restart, join late, hang or are cut off, and all-reduces that re-form."""

from __future__ import annotations

import anyio
import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import adpsgd, allreduce, dpsgd, epidemic, gossip, gossip_pga, moshpit, prsgd, wagma
from rolecall.learn import EarlyStopping, Objective
from rolecall.sim import Crash, Isolate, Pause
from tests.architectures.peers.test_changing_groups import with_momentum
from tests.architectures.small import MODEL, SEED, assert_same, models, nodes, shares, start
from tests.conftest import SOAK

ROUNDS = 20
OPTIONS = {"rounds": ROUNDS, "batch_size": 4, "lr": 0.2, "seed": SEED, "test_every": 5}
PEERS = {
    "dpsgd": (dpsgd, dpsgd.DPSGDNode, {"topology": "ring"}),
    "epidemic": (epidemic, epidemic.EpidemicNode, {"mode": "local", "fanout": 2}),
    "gossip": (gossip, gossip.GossipNode, {"fanout": 3}),
    "adpsgd": (adpsgd, adpsgd.ADPSGDWorker, {}),
    "prsgd": (prsgd, prsgd.RestartedWorker, {"local_steps": 1}),
    "moshpit": (moshpit, moshpit.MoshpitWorker, {"group_size": 2, "deadline_s": None}),
    "gossip-pga": (gossip_pga, gossip_pga.PGAWorker, {"period": 3}),
    "wagma": (wagma, wagma.WAGMAWorker, {"size": 2, "tau": 3}),
}
FAULTS = {
    "restart": Crash("node1", for_s=4.0, how="reset"),
    "partition": Isolate("node1", for_s=6.0, how="silence"),
    "pause": Pause("node1", for_s=6.0),
    "late": None,
}


def build_peers(name, **options):
    """Return an application of four peers whose rounds take a second."""
    module, worker, own = PEERS[name]

    class Timed(worker):
        async def run_local_steps(self, params, round):
            await anyio.sleep(1)
            return await super().run_local_steps(params, round)

    return rc.with_policy(module.app(MODEL, shares(4), trainer=Timed, **OPTIONS | own | options), "continue")


def simulate(app, *faults, at_s=4.5, late=None, seed=SEED):
    """Run an application with faults, or with a node that joins late; nodes are lost after 2 s of silence."""
    if late is not None:
        app = rc.expand(app)
        app = structs.replace(app, nodes={**app.nodes, late: structs.replace(app.nodes[late], join="later")})

    async def main():
        async with rc.simulation(app, heartbeat_timeout_s=2, seed=SEED) as sim:
            with anyio.fail_after(300):
                await anyio.sleep(at_s)
                for fault in faults:
                    sim.now(fault)
                if late is not None:
                    await sim.join(late)
                return await sim.finished()

    return rc.simulate(main, seed=seed, threads="inline")


def logged(history, name):
    return [(one.role.home, one.values[name]) for one in history.metrics if name in one.values]


def sample(rows, columns):
    """Return all pairs in a soak run, and otherwise each row once."""
    columns = list(columns)
    return [
        (row, column)
        for at, row in enumerate(rows)
        for column in (columns if SOAK else [columns[(at + 1) % len(columns)]])
    ]


@pytest.mark.sample(8)
@pytest.mark.parametrize(("name", "fault"), sample(PEERS, FAULTS))
def test_only_the_peer_that_was_away_catches_up_and_it_ends_with_the_others(name, fault):
    app = build_peers(name)
    history = simulate(app, late="node1") if fault == "late" else simulate(app, FAULTS[fault])
    caught_up = logged(history, "caught_up")
    assert {node for node, _ in caught_up} == {"node1"} and caught_up[-1][1] >= 4
    ends_s = {one.role.home: one.time_s for one in history.metrics if "trained" in one.values}
    assert len(ends_s) == 4 and ends_s.pop("node1") < max(ends_s.values()) + 2
    assert {state.round for who, state in history.states.items() if who.endswith("/worker")} == {ROUNDS}
    if name == "prsgd":
        assert len({vector.tobytes() for vector in models(history).values()}) == 1


def test_a_run_ends_without_a_peer_that_is_frozen_for_good_but_not_yet_lost():
    async def main():
        async with rc.simulation(build_peers("dpsgd", deadline_s=3.0), heartbeat_timeout_s=4000) as sim:
            sim.at(2.5).pause("node3")
            return await sim.finished()

    history = rc.simulate(main, seed=SEED, threads="inline", instant_steps=100_000)
    assert {node for node, round in logged(history, "round") if round == ROUNDS} == {"node1", "node2", "node4"}


def test_neighbours_that_restart_together_from_different_rounds_do_not_wait_for_each_other():
    faults = Crash("node1", for_s=3.0, how="reset"), Crash("node2", for_s=3.0, how="reset", state="kept")
    history = simulate(build_peers("dpsgd"), *faults)
    assert {node for node, _ in logged(history, "caught_up")} == {"node1", "node2"}
    assert history.metrics[-1].time_s < ROUNDS + 4


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", ["dpsgd", "adpsgd", "prsgd"])
def test_a_restarted_peer_with_an_objective_reports_its_earlier_work_before_it_trains_again(name):
    class Decay(Objective):
        def penalty(self, net, inputs, outputs, context):
            return 0.01 * outputs.square().mean()

    app = rc.with_policy(build_peers(name, objective=Decay(), rounds=5), "rerun")
    history = simulate(app, Crash("node2", for_s=8.0, how="reset"), at_s=3.5)
    assert {failure.cause for failure in history.failures} == {"lost"}
    assert logged(history, "caught_up") == [("node2", 5)] and len(history.models) == 4


def test_adpsgd_peers_that_all_restart_together_keep_what_they_have_learned():
    def learning_rate(round):
        return 0.2 if round <= 2 else 0.0

    class Uneven(adpsgd.ADPSGDWorker):
        async def run_local_steps(self, params, round):
            await anyio.sleep(1 if self.id.home == "node1" else 2)
            return await super().run_local_steps(params, round)

    app = adpsgd.app(MODEL, shares(2), trainer=Uneven, **OPTIONS | {"lr": learning_rate})
    app = rc.with_policy(app, "rerun")
    history = simulate(app, Crash("node1", how="reset"), Crash("node2", how="reset"), at_s=8.5)
    assert logged(history, "caught_up")
    # By the time of the crash the learning rate is 0 and the two models are equal, so nothing may change them.
    expected = simulate(app).final.flat
    for model in history.models.values():
        np.testing.assert_allclose(model.flat, expected, rtol=1e-9)


def test_a_returning_neighbour_does_not_see_a_model_that_secure_mixing_hides():
    seen = []

    class Curious(dpsgd.DPSGDNode):
        async def run_local_steps(self, params, round):
            await anyio.sleep(1)
            return params

        async def adopt_model(self, found):
            seen.append((found.params, await self.neighbours.others.at(0).provide_model()))
            await super().adopt_model(found)

    app = dpsgd.app(MODEL, shares(4), trainer=Curious, secure="secagg", **OPTIONS | {"rounds": 6})
    simulate(app, Crash("node1", for_s=2.0, how="reset"), at_s=1.5)
    adopted, provided = seen[0]
    assert provided.params is None and np.array_equal(adopted.flat, start())


@pytest.mark.parametrize("name", ["gossip", "adpsgd"] if SOAK else ["adpsgd"])
def test_the_model_of_a_run_is_not_that_of_a_peer_that_stays_cut_off(name):
    history = simulate(build_peers(name), Isolate("node1", how="silence"), at_s=2.5)
    held = models(history, "aggregator" if name == "adpsgd" else "worker")
    assert np.array_equal(history.final.flat, held["node2"]) and not np.array_equal(held["node1"], held["node2"])


@pytest.mark.parametrize("has_peer_replicas", [False, True])
def test_wagma_with_a_policy_warns_if_its_workers_cannot_catch_up(has_peer_replicas, caplog):
    app = build_peers("wagma", rounds=1)
    if not has_peer_replicas:  # as in the application files of earlier releases
        relationships = {roles: named for roles, named in app.relationships.items() if roles != "node*/worker"}
        app = structs.replace(app, relationships=relationships)
    simulate(app, at_s=0)
    assert ("Add `peer_replicas: node*/worker`" in caplog.text) != has_peer_replicas


def test_wagma_with_a_deadline_keeps_its_numbers_while_nothing_fails():
    options = OPTIONS | {"rounds": 3, "tau": 1}
    apps = [wagma.app(MODEL, shares(3), deadline_s=deadline_s, **options) for deadline_s in (None, 5.0)]
    assert len({rc.run_sync(app, engine="sim").digest for app in apps}) == 1


# ------------------------------------------------------------------------------------------------ all-reduce

KINDS = {"ring": allreduce.RingAllReduce, "butterfly": allreduce.ButterflyAllReduce, "tree": allreduce.TreeAllReduce}
STEP_FAULTS = {
    "dies": Crash("node3", how="silence"),
    "restart": Crash("node2", for_s=3.0, how="reset"),
    "late": None,
    "partition": Isolate("node4", for_s=5.0, how="silence"),
    "coordinator cut off": Isolate("node1", for_s=5.0, how="silence"),
}


class TimedWorker(allreduce.AllReduceWorker):
    async def gradient(self, params, step, data=None):
        await anyio.sleep(0.5)
        return await super().gradient(params, step, data)


class HangingWorker(TimedWorker):
    async def gradient(self, params, step, data=None):
        if self.id.home == "node1" and step >= 3:
            await anyio.sleep_forever()
        return await super().gradient(params, step, data)


def build_allreduce(kind, trainer=TimedWorker, **options):
    class Witness(KINDS[kind]):
        async def _average(self, mine, step, weight):
            mean = await super()._average(mine, step, weight)
            self.log(step=step, members=" ".join(who.home for who in self.ring))
            return mean

    model = rc.ElementSpec(factory=with_momentum)
    return allreduce.app(model, shares(5), kind=kind, trainer=trainer, aggregator=Witness, **OPTIONS | options)


def check_against_serial_loop(history, rounds=ROUNDS):
    """Assert that all workers hold the result of SGD with momentum; return the members of each step."""
    members = {one.values["step"]: one.values["members"].split() for one in history.metrics if "members" in one.values}
    reference, params, velocity = nodes(5, lr=0.2), start(), 0.0
    for step in range(rounds):
        velocity = 0.9 * velocity + np.mean([reference[node].gradient(params, step) for node in members[step]], 0)
        params = params - 0.2 * velocity
    found = models(history)
    assert_same(found, dict.fromkeys(found, params))
    assert len({vector.tobytes() for vector in found.values()} | {history.final.flat.tobytes()}) == 1
    return [members[step] for step in range(rounds)]


@pytest.mark.sample(4)
@pytest.mark.parametrize(("fault", "kind"), sample(STEP_FAULTS, KINDS))
@pytest.mark.parametrize("seed", range(2 if SOAK else 1))
def test_an_allreduce_that_reforms_equals_a_serial_loop(fault, kind, seed):
    app = build_allreduce(kind, network="wifi", deadline_s=1.5 if seed else None)
    at_s = np.random.default_rng([seed, len(fault), len(kind)]).uniform(2.0, 2.6)
    faults = [] if fault == "late" else [STEP_FAULTS[fault]]
    history = simulate(rc.with_policy(app, "continue"), *faults, at_s=at_s, late=None if faults else "node3", seed=seed)
    sizes = [len(members) for members in check_against_serial_loop(history)]
    assert min(sizes) >= 3 if fault == "coordinator cut off" else min(sizes) == 4
    assert sizes[-1] == len(models(history)) == (4 if fault == "dies" else 5)


def test_a_step_that_only_some_workers_have_made_is_not_repeated():
    class Interrupted(TimedWorker):
        async def compute(self, function, *args, cost=None):
            if cost == 0 and self.id.home == "node2" and self.state.round == 2:
                self.leave()
            if cost == 0 and self.id.home == "node4" and self.state.round == 2:
                await anyio.sleep(0.2)
            return await super().compute(function, *args, cost=cost)

    history = simulate(rc.with_policy(build_allreduce("ring", Interrupted, rounds=5), "continue"))
    history.states.pop("node2/worker", None)
    assert [len(members) for members in check_against_serial_loop(history, 5)] == [5, 5, 5, 4, 4]
    assert ("node4", 3) in logged(history, "caught_up")


def test_a_hung_worker_is_named_and_tried_ever_more_rarely():
    history = simulate(build_allreduce("tree", HangingWorker, deadline_s=1.0))
    assert [len(members) for members in check_against_serial_loop(history)] == [5] * 3 + [4] * (ROUNDS - 3)
    excluded = [(one.values["round"], one.values["left_out"]) for one in history.metrics if "left_out" in one.values]
    assert excluded == [(round, "node1/worker") for round in (4, 5, 7, 11, 19)]


def test_an_allreduce_stops_early_without_its_hung_judge():
    stopping = EarlyStopping(patience=2, min_delta=10.0)
    history = simulate(build_allreduce("ring", HangingWorker, deadline_s=1.0, early_stopping=stopping, test_every=3))
    assert history.states["node1/coordinator"].round == 9
    check_against_serial_loop(history, 9)


def test_without_a_policy_or_a_deadline_a_lost_worker_ends_an_allreduce():
    with pytest.raises(rc.errors.ApplicationFailed, match="node2"):
        simulate(build_allreduce("ring"), Crash("node2", how="reset"), at_s=1.2)


def test_a_policy_does_not_change_the_numbers_of_an_allreduce():
    app = allreduce.app(MODEL, shares(3), **OPTIONS | {"rounds": 3})
    assert len({rc.run_sync(each, engine="sim").digest for each in (app, rc.with_policy(app, "continue"))}) == 1


# ------------------------------------------------------------------------------------------------ checkpoints


@pytest.mark.parametrize("name", ["dpsgd", "prsgd", "wagma"] if SOAK else ["dpsgd"])
def test_checkpoints_do_not_stall_after_a_peer_has_skipped_rounds(name, tmp_path, caplog):
    module, worker, own = PEERS[name]
    failed = []

    class FailsOnce(worker):
        async def run_local_steps(self, params, round):
            await anyio.sleep(1)
            if self.id.home == "node2" and round == 3 and not failed:
                failed.append(round)
                raise MemoryError
            return await super().run_local_steps(params, round)

    app = rc.with_policy(module.app(MODEL, shares(4), trainer=FailsOnce, **OPTIONS | own), "rerun", backoff_s=3.5)
    history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=3)
    assert {node for node, _ in logged(history, "caught_up")} == {"node2"}
    assert history.metrics[-1].time_s < ROUNDS + 5 and "for others to end round" not in caplog.text
    longer = rc.run_sync(app, engine="sim", resume=tmp_path, overrides=[f"rounds={ROUNDS + 2}"])
    assert {state.round for state in longer.states.values()} == {ROUNDS + 2}
