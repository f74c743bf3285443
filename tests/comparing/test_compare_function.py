"""`rc.compare`: the same work for all, true points, and options that go where they are meant."""

from __future__ import annotations

import re
from functools import partial

import anyio
import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, fedavg, fedprox, fedsgd, hfl
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import MLP, ArrayDataset, load, test_set
from rolecall.learn.codecs import Sparsify

pytest.importorskip("torch")
pytest.importorskip("sklearn")

compare = partial(rc.compare, model=MLP, data="digits", seeds=1, clients=2, points=1)
MODEL_BYTES = 4 * 4_810


def final_points(comparison):
    return {run.name: run.points[-1] for run in comparison.runs}


@pytest.mark.parametrize("builder", [fedsgd.app, partial(dpsgd.app, topology="complete")], ids=["server", "peers"])
def test_a_point_is_the_model_that_a_plain_run_has_after_so_many_samples(builder):
    [run] = compare({"one": builder}, samples=192, points=3, seeds=[5], batch_size=32, network="direct").runs
    assert [(point.round, point.samples) for point in run.points] == [(1, 64), (2, 128), (3, 192)]
    app = builder(MLP, "digits", clients=2, rounds=3, test_every=1, batch_size=32)
    history = rc.run_sync(app, engine="sim", seed=5)
    assert [point.loss for point in run.points] == pytest.approx([loss for _, loss in history.curve("loss")])
    assert run.points[-1].accuracy == pytest.approx(history.last("accuracy"))
    assert run.points[-1].time_s == pytest.approx(3 * 32 * 0.002, rel=0.3)


def test_peers_that_report_rarely_are_tested_as_they_were_at_their_reports():
    [run] = compare([dpsgd.app], samples=1, topology="complete", test_every=5).runs
    assert (run.points[0].samples, run.points[0].round) == (5 * 32, 2.5)


def test_a_model_beside_the_worker_is_found():
    [run] = compare([adpsgd.app], samples=128, topology="complete").runs
    assert (run.name, run.points[0].samples, run.points[0].round) == ("adpsgd", 128, 2)


def test_time_and_bytes_end_with_the_last_model_within_the_budget():
    by_bytes = final_points(compare([fedsgd], bytes=11 * MODEL_BYTES))["fedsgd"]  # a round sends four
    assert (by_bytes.round, by_bytes.messages) == (2, 8)
    assert by_bytes.bytes == pytest.approx(8 * MODEL_BYTES, rel=0.02)
    assert final_points(compare([fedsgd], seconds=1.4 * by_bytes.time_s))["fedsgd"] == by_bytes
    assert final_points(compare([fedsgd], rounds=2))["fedsgd"] == by_bytes


def test_the_number_of_points_does_not_change_a_run():
    few, many = (compare(["gossip"], clients=5, samples=480, points=points).runs[0].points for points in (1, 5))
    assert few[-1] == many[-1] and len(many) == 5


def test_a_builder_without_the_common_options_gets_the_same_partitions_weights_and_devices():
    def plain(model, data, rounds, test):
        return fedavg.app(model, data, rounds=rounds, test=test)

    work = {"partition": "dirichlet(0.5)", "devices": [1, 0.1], "samples": 1, "seeds": [3]}
    points = final_points(compare({"plain": plain, "ours": fedavg.app}, **work))
    assert points["plain"] == points["ours"]


class Idle(rc.Role):
    data: object = rc.element()


def idle_app(data):
    role = rc.RoleSpec(Idle, elements={"data": data[0]})
    return rc.App(name="idle", nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()}, roles={"*": {"idle": role}})


class SilentState(msgspec.Struct):
    params: rc.Tensors | None = None


class Silent(Idle):
    state = rc.State(SilentState)

    async def main(self) -> None:
        while True:
            self.state.params = rc.Tensors({"w": np.zeros(1)})
            await anyio.sleep(1)


def test_an_architecture_without_a_model_or_without_reports_is_stopped():
    with pytest.raises(ConfigError, match="no role holds a model"):
        compare({"idle": lambda model, data: idle_app(data)}, samples=10)
    with pytest.raises(ConfigError, match="must log `trained`"):
        compare({"silent": lambda model, data: rc.replace(idle_app(data), "*/idle", Silent)}, samples=10)


def test_a_sweep_runs_beside_a_baseline_and_options_go_to_their_contender():
    contenders = {"prox": fedprox.app, "fixed": partial(fedavg.app, lr=0.0), "avg": fedavg.app}
    vary = {"mu": [0.0, 1.0], "avg:epochs": [1, 2]}
    found = compare(contenders, samples=1, vary=vary, lr=0.3, batch_size=256, options={"prox": {"fraction": 0.5}})
    points = final_points(found)
    samples = {"prox mu=0.0": 721, "prox mu=1.0": 721, "fixed": 1442, "avg epochs=1": 1442, "avg epochs=2": 2884}
    assert {name: point.samples for name, point in points.items()} == samples
    assert points["fixed"].loss > points["avg epochs=1"].loss > points["avg epochs=2"].loss
    assert [run.name for run in found.best("loss").runs] == ["prox mu=0.0", "fixed", "avg epochs=2"]
    assert found.records()[1]["mu"] == 1.0


def test_the_option_of_one_builder_does_not_reach_a_role_of_another(caplog):
    def tree(model, data, rounds, test, batch_size):  # its selector has a `fraction`
        return msgspec.structs.replace(
            rc.expand(hfl.app(model, data, rounds=rounds, test=test, batch_size=batch_size)), parameters={}
        )

    points = final_points(compare({"fedavg": fedavg, "hfl": tree}, samples=1, fraction=0.5, batch_size=16))
    assert (points["fedavg"].samples, points["hfl"].samples) == (721, 2 * 4 * 16)  # both cells
    assert "fraction applies to fedavg, and not to hfl" in caplog.text


def test_a_diverging_run_is_raised_or_recorded():
    sweep = partial(compare, [fedsgd], samples=256, batch_size=16, vary={"lr": [1e30, 0.1]})
    with pytest.raises(ApplicationFailed):
        sweep()
    found = sweep(keep_going=True)
    assert [row["failed"] for row in found.summary()] == [1, 0]
    assert [run.name for run in found.best().runs] == ["fedsgd lr=0.1"]


def test_a_run_stops_at_the_target_and_small_tests_cover_sorted_test_data():
    test = test_set("digits")
    order = np.argsort(test.y, kind="stable")
    test = ArrayDataset(test.x[order], test.y[order])
    settings = {"points": 20, "test_samples": 36, "target": 0.8, "stop_at_target": True, "lr": 0.3}
    found = compare([fedavg], data=load("digits"), test=test, **settings)
    *before, last = found.runs[0].points
    assert last.accuracy >= 0.8 > max((point.accuracy for point in before), default=0)
    assert last.accuracy * len(test) == pytest.approx(round(last.accuracy * len(test)))  # confirmed on all
    assert found.summary()[0]["samples_to_target"] == last.samples < 10 * 1442


@pytest.mark.parametrize(
    ("contenders", "settings", "message"),
    [
        (["hfl", "fedavg"], {"fractoin": 0.5}, "no parameter or option 'fractoin'. Did you mean 'fraction'"),
        (["hfl", "ssp", "wagma"], {"vary": {"tau": "abc"}}, "expected a list of values"),
        (["ssp", "ebsp", "fedavg"], {"options": {"sp": {"lr": 1}}}, "'sp' is not compared"),
        (["gossip", "adpsgd"], {"vary": {"seed": [1]}}, "Give `seeds`"),
        (["fedavg"], {"samples": 1, "seconds": 1}, "several budgets"),
        (["fedavg"], {"seconds": 0}, "the budget is 0"),
        (["fedavg"], {"target": 90}, "the target is 90"),
        (["fedavg"], {"vary": {"lr": [0.1, -1]}}, "lr is -1"),
        ({"a": fedavg.app, "b": partial(fedavg.app, test="digits")}, {"data": load("digits")}, "no test data"),
        (["fedavg", fedavg], {}, "two contenders are called 'fedavg'"),
        ([fedavg.app(MLP, "digits")], {}, "found App, expected a builder"),
    ],
)
def test_what_is_invalid_is_refused_before_the_first_run(contenders, settings, message):
    with pytest.raises(ConfigError, match=message):
        compare(contenders, on_run=pytest.fail, **settings)


def test_an_option_that_packaged_builders_each_define_needs_a_name():
    with pytest.raises(ConfigError, match=r"hfl, etree each have an option 'steps'.*hfl:steps"):
        compare(["hfl", "etree"], clients=4, steps=(2,))


def test_mu_is_shared_only_among_builders_in_which_it_means_the_same():
    with pytest.raises(ConfigError, match=r"fedprox, moon each have an option 'mu'.*fedprox:mu"):
        compare(["fedprox", "moon"], mu=0.01)
    shared = compare(["fedprox", "fedbuff"], rounds=5, mu=2)
    named = compare(["fedprox", "fedbuff"], rounds=5, options={"fedprox": {"mu": 2}, "fedbuff": {"mu": 2}})
    assert final_points(shared) == final_points(named)


def test_epsilon_stands_beside_the_accuracy():
    privacy = "central(1, noise_seed=0)"
    contenders = {"plain": fedavg.app, "private": partial(fedavg.app, privacy=privacy)}
    comparison = compare(contenders, rounds=2)
    expected = rc.run_sync(fedavg.app(MLP, "digits", clients=2, rounds=2, privacy=privacy)).last("epsilon")
    assert [row["epsilon"] for row in comparison.summary()] == [None, expected]
    assert "epsilon" in str(comparison)


def test_joining_comparisons_drops_no_run():
    first, second = (compare({"fedavg": fedavg.app}, rounds=rounds) for rounds in (1, 2))
    assert len((first + first).runs) == 1
    with pytest.raises(ConfigError, match="different names"):
        first + second


def test_objects_of_a_sweep_are_named_by_their_settings():
    comparison = compare(["fedavg"], rounds=1, vary={"upload": [Sparsify(0.1), Sparsify(0.5)]})
    assert ["fraction=0.1" in run.name for run in comparison.runs] == [True, False]


def test_a_budget_below_one_round_is_reported(caplog):
    compare(["fedavg"], bytes=100)
    assert "no model was trained within the budget" in caplog.text


def decay(round, gamma=0.5, note=None):
    return 0.5 * gamma**round


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("name", "values", "label"),
    [
        ("gamma", (0.1, 0.9), r"decay\(gamma=0.[19]\)"),
        ("note", ("hunter2", "other"), r"decay\(#\w{4}\)"),
        ("note", (np.full(2, 0.1), np.full(2, 0.9)), r"decay\(#\w{4}\)"),
        ("note", (range(2), range(3)), r"decay\(#\w{4}\)"),
        ("note", ([0.125] * 30, [0.375] * 30), r"decay\(#\w{4}\)"),
    ],
)
def test_schedules_with_other_arguments_are_not_pooled_as_seeds(name, values, label):
    first, second = (
        compare([fedsgd], seeds=[seed], rounds=2, vary={"lr": [partial(decay, **{name: value})]})
        for seed, value in enumerate(values)
    )
    rows = (first + second).summary()
    assert len(rows) == 2 and all(re.fullmatch(label, row["lr"]) for row in rows)
