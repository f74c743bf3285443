"""`early_stopping=`: every architecture stops after the right round, also across failures, moves and checkpoints."""

from __future__ import annotations

import math
import os
from dataclasses import dataclass
from functools import partial

import anyio
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import dpsgd, easgd, fedavg, wagma
from rolecall.architectures.base import RoundHooks
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import EarlyStopping, LogisticRegression
from tests.architectures import families
from tests.architectures.small import MODEL, shares

from .test_builder_options import BUILDERS, PEERS

SOAK = "ROLECALL_SOAK" in os.environ
ASYNCHRONOUS = ("gossip", "adpsgd", "edgegossip")
BY_TIMING = ("wagma", "rna", "fedbuff")  # the wait for a verdict changes which updates meet
SAMPLE = (
    "fedavg",
    "fedsgd",
    "hfl",
    "etree",
    "dpsgd",
    "allreduce",
    "wagma",
    "ssp",
    "fedat",
    "hermes",
    "easgd",
    "dedloc",
)
TESTED = [name for name in BUILDERS if name != "fedrep"]  # it refuses this model of one layer
IN_STEP = [name for name in (TESTED if SOAK else SAMPLE) if name not in ASYNCHRONOUS]
F1 = [0.1, 0.5, 0.4, 0.7, 0.7, 0.6, 0.65, 0.9, 0.8, 0.8, 0.8, 0.8, 0.8]
"""With a patience of 3, round 4 is the best and round 7 the last. With 4, these are rounds 8 and 12."""
UPDATING_EACH_ROUND = {
    "fedat": {"tiers": 1},
    "fedbuff": {"buffer_size": 4},
    "hermes": {"gate": False},
    "easgd": {"tau": 1},
}
"""Only tests of an updated model use up patience."""


class Scripted(RoundHooks):
    """Logs `f1`; on four nodes it is F1 only on average, since two of them improve for ever."""

    async def after_round(self, round, params):
        await super().after_round(round, params)
        sign = 0 if self.id.name == "coordinator" else {"node1": 1, "node2": -1, "node3": 1, "node4": -1}[self.id.home]
        self.log(round=round, f1=F1[min(round, len(F1)) - 1] + sign * round / 8)


def build(name, stopping=None, rounds=40, **options):
    options |= {"test_every": 1} if name in PEERS else {}
    options |= families.NEEDS.get((name, "all"), {})
    options |= UPDATING_EACH_ROUND.get(name, {})
    stopping = stopping or EarlyStopping(3, "f1", min_delta=1e-9, mode="max")
    app = BUILDERS[name](MODEL, shares(4), rounds=rounds, early_stopping=stopping, seed=1, **options)
    place = "node*/worker" if name in PEERS else "*/coordinator"
    class_ = next(
        spec.class_ for of in app.roles.values() for key, spec in of.items() if key == place.partition("/")[2]
    )
    app = rc.replace(app, place, rc.RoleSpec(class_, extensions=[Scripted]))
    return structs.replace(app, nodes=dict.fromkeys(app.nodes, rc.NodeSpec(device="edge", network="wifi")))


def last_rounds(history):
    return {metric.role: metric.values["round"] for metric in history.metrics if "f1" in metric.values}


@pytest.mark.sample(12)
@pytest.mark.parametrize("name", IN_STEP)
def test_a_run_ends_with_the_model_of_the_round_in_which_the_patience_ran_out(name):
    history = rc.run_sync(build(name), engine="sim", verify_messages=True)
    assert history.status == "ok" and set(last_rounds(history).values()) == {7}
    assert [metric.values["round"] for metric in history.metrics if "stopped_early" in metric.values] == [7]
    assert [score for _, score in history.curve("stopping_score")] == pytest.approx(F1[:7])
    assert history.best_round == 4
    if name not in BY_TIMING:
        assert history.digest == rc.run_sync(build(name, EarlyStopping(99), rounds=7), engine="sim").digest


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_asynchronous_nodes_all_stop_soon(name):
    history = rc.run_sync(build(name, EarlyStopping(3, min_delta=1.0)), engine="sim", verify_messages=True)
    assert len(last_rounds(history)) == 4 and all(3 <= round < 12 for round in last_rounds(history).values())


@pytest.mark.parametrize("engine", ["local", "processes"])
@pytest.mark.parametrize("name", ["fedavg", "dpsgd", "allreduce"] if SOAK else ["dpsgd"])
def test_other_engines_stop_after_the_same_round(name, engine):
    assert set(last_rounds(rc.run_sync(build(name), engine=engine)).values()) == {7}


def test_an_int_is_the_patience_of_the_test_metric():
    history = rc.run_sync(fedavg.app(MODEL, shares(3), rounds=50, early_stopping=2, seed=1))
    curve = [accuracy for _, accuracy in history.curve("client_accuracy")]
    assert len(curve) < 50 and curve.index(max(curve)) == len(curve) - 3


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", IN_STEP if SOAK else ["fedavg", "scaffold", "dpsgd", "allreduce"])
def test_the_count_survives_checkpoints(name, tmp_path):
    def run(*overrides, **options):
        return last_rounds(rc.run_sync(build(name), engine="sim", overrides=overrides, checkpoint_every=1, **options))

    assert set(run("rounds=6", checkpoints=tmp_path).values()) == {6}
    assert set(run(resume=tmp_path).values()) == {7}
    stopped = rc.run_sync(build(name), engine="sim", resume=tmp_path)
    states = [getattr(state, "state", state) for state in stopped.states.values()]
    assert {state.round for state in states if hasattr(state, "round")} == {7}
    assert set(run("early_stopping.patience=4", resume=tmp_path).values()) == {12}


@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_an_asynchronous_run_that_has_stopped_stays_stopped(name, tmp_path):
    app = build(name, EarlyStopping(3, min_delta=1.0))
    first = rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=2)
    again = rc.run_sync(app, engine="sim", resume=tmp_path)
    for role, round in last_rounds(first).items():
        assert again.states[role].round == round


@pytest.mark.sample(3)
@pytest.mark.parametrize("first_rounds", [2, 4])
@pytest.mark.parametrize("module", [fedavg, dpsgd])
def test_the_extra_test_of_a_last_round_does_not_count_in_an_extended_run(module, first_rounds, tmp_path):
    class Falling(RoundHooks):
        async def after_round(self, round, params):
            await super().after_round(round, params)
            self.log(round=round, own_loss=-min(round, 9))

    def run(rounds, **options):
        stopping = EarlyStopping(1, "own_loss", min_delta=2.5)
        app = module.app(MODEL, shares(2), rounds=rounds, test_every=3, early_stopping=stopping)
        place, kind = ("*/coordinator", fedavg.Coordinator) if module is fedavg else ("*/worker", dpsgd.DPSGDNode)
        app = rc.replace(app, place, rc.RoleSpec(kind, extensions=[Falling]))
        return rc.run_sync(app, engine="sim", seed=1, **options)

    assert not any("stopped_early" in each.values for each in run(first_rounds, checkpoints=tmp_path).metrics)
    extended, whole = run(30, resume=tmp_path), run(30)
    assert extended.digest == whole.digest and whole.curve("own_loss")[-1][0] == 12


def test_a_run_without_early_stopping_resumes_with_it(tmp_path):
    rc.run_sync(dpsgd.app(MODEL, shares(2), rounds=2, test_every=1, lr=0.0), checkpoints=tmp_path)
    history = rc.run_sync(dpsgd.app(MODEL, shares(2), test_every=1, lr=0.0, early_stopping=2), resume=tmp_path)
    assert {state.round for state in history.states.values()} == {5}


@pytest.mark.sample(6)
@pytest.mark.parametrize("lost", ["node1", "node3"])
@pytest.mark.parametrize("name", ["dpsgd", "gossip"])
@pytest.mark.filterwarnings("ignore:the simulation ended at")  # the last moment may be after the end
def test_the_others_stop_together_whenever_a_node_is_lost(name, lost):
    pace = {"period_s": 1.0} if name == "gossip" else {}  # or the others end before the loss is noticed
    app = build(name, EarlyStopping(3, min_delta=1.0), topology="ring", **pace)
    whole_s = rc.run_sync(app, engine="sim").metrics[-1].time_s

    async def crash(at_s):
        async with rc.simulation(app, heartbeat_timeout_s=2.0) as sim:
            sim.at(at_s).crash(lost)
            return await sim.finished()

    moments = 60 if SOAK else 6
    for moment in range(1, moments + 1):
        rounds = last_rounds(rc.simulate(partial(crash, whole_s * moment / moments)))
        left = [round for role, round in rounds.items() if role.home != lost]
        assert left == [4] * 3 if name == "dpsgd" else len(left) == 3 and max(left) < 12


@pytest.mark.parametrize("module", [fedavg, dpsgd])
def test_a_stop_is_forgotten_once_the_run_has_continued_without_early_stopping(module, tmp_path):
    def run(rounds, stopping):
        app = module.app(MODEL, shares(2), rounds=rounds, test_every=1, lr=0.0, early_stopping=stopping, seed=1)
        history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last")
        return max(metric.values.get("round", 0) for metric in history.metrics)

    assert [run(20, 2), run(6, None), run(20, 2)] == [3, 6, 9]


@pytest.mark.sample(2)
@pytest.mark.parametrize("round", [3, 10])
def test_workers_of_easgd_do_not_stop_the_run_while_the_center_is_away(round):
    options = {"clients": 4, "rounds": 24, "test_every": 1, "tau": 8, "lr": 2.0, "devices": "edge", "network": "wifi"}
    app = easgd.app(LogisticRegression, "digits", early_stopping=EarlyStopping(3, "loss"), seed=1, **options)

    async def main():
        async with rc.simulation(app, heartbeat_timeout_s=2, on_failure="rerun") as sim:
            while not any(metric.values.get("round", 0) >= round for metric in sim.metrics):  # noqa: ASYNC110
                await anyio.sleep(0.01)
            sim.at(sim.time_s).crash("center", for_s=4)
            return await sim.finished()

    history = rc.simulate(main, seed=1)
    assert not any(metric.values.get("stopped_early") for metric in history.metrics)
    assert {state.round for state in history.states.values()} == {24}


@pytest.mark.parametrize("module", [easgd, dpsgd])
@pytest.mark.filterwarnings("ignore:the simulation ended at")  # the last moment may be after the end
def test_all_end_together_if_the_judge_crashes_around_its_decision(module, count):
    options = {"clients": 3, "rounds": 300, "test_every": 1, "devices": "edge", "network": "wifi", "seed": 1}
    options |= {"tau": 2} if module is easgd else {}
    app = module.app(LogisticRegression, "digits", early_stopping=EarlyStopping(2, min_delta=1.0), **options)
    stop_s = next(each.time_s for each in rc.run_sync(app, engine="sim").metrics if "stopped_early" in each.values)

    async def crash(at_s):
        async with rc.simulation(app, heartbeat_timeout_s=2, on_failure="rerun") as sim:
            sim.at(at_s).crash("center" if module is easgd else "node1", for_s=4)
            with anyio.fail_after(20):
                return await sim.finished()

    for delay_s in (0.0005, -0.0005, 0.02, -0.02, 0.04, -0.1)[: count(1, 6)]:
        history = rc.simulate(partial(crash, stop_s + delay_s), seed=1)
        (last,) = {state.round for state in history.states.values()}
        assert last < 300


def test_a_judge_that_returns_accepts_the_stop_of_its_successor():
    class ImprovingOnce(RoundHooks):
        async def after_round(self, round, params):
            await super().after_round(round, params)
            self.log(round=round, f1=float((self.id.home, round) == ("node1", 3)))

    options = {"rounds": 30, "test_every": 1, "devices": "edge", "network": "wifi", "seed": 1}
    app = dpsgd.app(MODEL, shares(4), early_stopping=EarlyStopping(2, "f1", mode="max"), **options)
    app = rc.replace(app, "*/worker", rc.RoleSpec(dpsgd.DPSGDNode, extensions=[ImprovingOnce]))
    verdicts_s = [each.time_s for each in rc.run_sync(app, engine="sim").metrics if "stopping_score" in each.values]

    async def main():
        async with rc.simulation(app, heartbeat_timeout_s=2, on_failure="rerun") as sim:
            sim.at(verdicts_s[2] + 0.0001).crash("node1", for_s=4)
            with anyio.fail_after(20):
                return await sim.finished()

    assert {state.round for state in rc.simulate(main, seed=1).states.values()} == {3}


@pytest.mark.parametrize(("rounds_without_score", "best"), [([4], 5), (range(1, 7), 4)])
def test_a_round_in_which_the_returned_peer_has_lost_its_score_is_not_the_best(rounds_without_score, best):
    class Diverging(RoundHooks):
        async def after_round(self, round, params):
            await super().after_round(round, params)
            has_none = self.id.home == "node1" and round in rounds_without_score
            self.log(round=round, f1=math.nan if has_none else F1[round - 1] - round / 1e3)

    app = dpsgd.app(MODEL, shares(3), rounds=6, test_every=1, early_stopping=EarlyStopping(4, "f1", mode="max"))
    app = rc.replace(app, "*/worker", rc.RoleSpec(dpsgd.DPSGDNode, extensions=[Diverging]))
    assert rc.run_sync(app, engine="sim", seed=1).best_round == best


@pytest.mark.parametrize(("metric", "main_metric"), [(None, "min client_loss"), ("client_loss", None)])
def test_a_subclass_shares_its_metric_with_the_run(metric, main_metric):
    @dataclass(frozen=True, slots=True)
    class Unchanged(EarlyStopping):
        pass

    plain, own = (
        rc.run_sync(fedavg.app(MODEL, shares(3), rounds=6, early_stopping=rule, main_metric=main_metric), seed=1)
        for rule in (EarlyStopping(2, metric), Unchanged(2, metric))
    )
    assert own.curve("stopping_score") == plain.curve("stopping_score")
    assert own.main_metric == plain.main_metric == "client_loss"


def test_a_score_that_a_subclass_computes_is_not_the_main_metric():
    class Balanced(EarlyStopping):
        def score(self, values):
            return "balanced", values["client_accuracy"] - values["client_loss"]

    app = fedavg.app(MODEL, shares(3), rounds=4, early_stopping=Balanced(2, "balanced", mode="max"))
    assert rc.run_sync(app, seed=1).main_metric == "client_accuracy"


def test_a_subclass_may_stop_peers_at_their_first_test():
    class AtOnce(EarlyStopping):
        def should_stop(self, state):
            return state.best > 0

    assert set(last_rounds(rc.run_sync(build("dpsgd", AtOnce(3, "f1", mode="max")), engine="sim")).values()) == {1}


def test_wagma_names_the_lost_link_of_a_partition():
    options = {"clients": 4, "rounds": 20, "test_every": 1, "devices": "edge", "network": "wifi", "seed": 1}

    async def main():
        app = wagma.app(LogisticRegression, "digits", early_stopping=5, **options)
        async with rc.simulation(app, heartbeat_timeout_s=2) as sim:
            sim.at(0.5).partition(["node1", "node2"], ["node3", "node4"], for_s=10)
            await sim.finished()

    with pytest.raises(ApplicationFailed, match="the link between"):
        rc.simulate(main, seed=1)


def test_a_deadline_bounds_the_wait_for_a_slow_node():
    async def main():
        async with rc.simulation(build("dpsgd", EarlyStopping(3, min_delta=1.0), deadline_s=0.5)) as sim:
            sim.at(0.0).slow("node3", 1000)
            return await sim.finished()

    history = rc.simulate(main)
    assert set(last_rounds(history).values()) == {4}
    ended = {metric.role.home: metric.time_s for metric in history.metrics}
    assert ended["node1"] < ended["node3"] / 2


def test_the_judge_may_move():
    async def main():
        async with rc.simulation(build("dpsgd")) as sim:
            await anyio.sleep(0.1)
            await sim.proxy("node1/node").move(rc.RoleId("node1/worker"), "node2")
            assert max(metric.values.get("round", 0) for metric in sim.metrics) < 7
            return await sim.finished()

    assert set(last_rounds(rc.simulate(main)).values()) == {7}


@pytest.mark.sample(6)
@pytest.mark.parametrize("name", [*IN_STEP, *ASYNCHRONOUS])
def test_a_metric_that_is_not_logged_is_an_error(name):
    with pytest.raises(ApplicationFailed, match=r"the metric 'val_loss' was not logged in round .*client_loss, .*f1"):
        rc.run_sync(build(name, EarlyStopping(3, "val_loss")), engine="sim")


def test_nodes_without_any_test_are_told_what_to_give():
    data = [share.subset(range(3)) for share in shares(2)]
    with pytest.raises(ApplicationFailed, match=r"no finite accuracy or loss of a test\. Give test data.*train_loss"):
        rc.run_sync(dpsgd.app(MODEL, data, early_stopping=2))


def last_round(stopping, name, values):
    state = None
    for round, value in enumerate(values, 1):
        state = stopping.update(state, round, {} if value is None else {name: value})
        if stopping.should_stop(state):
            return round
    return None


@pytest.mark.parametrize(
    ("stopping", "name", "values", "expected"),
    [
        (EarlyStopping(2), "accuracy", [0.1, 0.2, 0.2, 0.2, 0.9], 4),
        (EarlyStopping(2), "client_loss", [3, 2, 2.5, 1, 1, 1], 6),
        (EarlyStopping(2, "train_loss", min_delta=0.5), "train_loss", [3, 2.8, 2.4, 2.3, 2.0, 0], 5),
        (EarlyStopping(1, "loss", mode="max"), "loss", [1, 2, 3], None),
        (EarlyStopping(2, "rmse", mode="min"), "rmse", [3, math.nan, -math.inf], 3),
        (EarlyStopping(2, "rmse", mode="min"), "rmse", [3, None, None, 4, None, 4], 6),
    ],
)
def test_the_rule(stopping, name, values, expected):
    assert last_round(stopping, name, values) == expected


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"patience": 0}, "patience is 0"),
        ({"patience": True}, "patience is True"),
        ({"patience": 2.5}, "patience is 2.5"),
        ({"min_delta": -1}, "min_delta is -1"),
        ({"min_delta": math.nan}, "min_delta is nan"),
        ({"metric": "f1"}, "whether 'f1' should rise or fall"),
        ({"metric": "f1", "mode": "up"}, "mode is 'up'"),
        ({"mode": "min"}, "no metric is named"),
    ],
)
def test_invalid_settings_are_refused(options, problem):
    with pytest.raises(ConfigError, match=problem):
        EarlyStopping(**options)


def test_an_invalid_override_is_refused():
    with pytest.raises(rc.errors.CallerError, match="patience is 0"):
        rc.run_sync(build("fedavg"), overrides=["early_stopping.patience=0"])


@pytest.mark.parametrize("metric", [None, "client_accuracy", "accuracy"])
def test_stopping_by_the_test_data_beside_validation_data_is_reported(metric, caplog):
    train, validation, test = shares(3)
    rc.run_sync(fedavg.app(MODEL, [(train, validation)], test=test, rounds=2, early_stopping=EarlyStopping(2, metric)))
    assert caplog.text.count("metric='client_accuracy'") == (metric is None)
