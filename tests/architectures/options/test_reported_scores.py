"""Which model and which data a reported score belongs to."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import asp, dpsgd, easgd, fedat, fedavg, fedbuff, ps
from rolecall.learn import ArrayDataset, EarlyStopping, TorchModel, mapped
from rolecall.observe.curve import Series
from tests.architectures.conftest import small_net, small_shards

DATA = [ArrayDataset(x, y) for x, y in small_shards((8, 8, 8))]
CLEAN = ArrayDataset(*small_shards((40,))[0])
TRIGGERED = mapped(CLEAN, x=lambda x: x + 1, y=lambda y: y * 0)
MODEL = TorchModel(small_net())
NEVER_IMPROVING = EarlyStopping(2, "loss", min_delta=100.0)


def run(builder: Any, engine: str = "sim", **options: Any) -> rc.History:
    return rc.run_sync(builder.app(MODEL, DATA, **{"test": CLEAN, "rounds": 2, "seed": 1, **options}), engine=engine)


@pytest.mark.parametrize(
    ("builder", "engine"),
    [(fedavg, "local"), (ps, "sim"), (easgd, "sim"), pytest.param(fedavg, "processes", marks=pytest.mark.integration)],
)
def test_each_named_test_set_gets_its_scores(builder: Any, engine: str) -> None:
    history = run(builder, engine, test={"clean": CLEAN, "backdoor": TRIGGERED}, rounds=4)
    for prefix, data in ("", CLEAN), ("clean_", CLEAN), ("backdoor_", TRIGGERED):
        score = MODEL.evaluate(history.final, data)
        assert (history.last(f"{prefix}accuracy"), history.last(f"{prefix}loss")) == (score.accuracy, score.loss)


def test_the_test_sets_of_a_list_are_numbered() -> None:
    history = run(dpsgd, test=[CLEAN, TRIGGERED, DATA[0]], topology="ring")
    model = history.models["node2/worker"]
    losses = [history.last(f"test{number}_loss", "node2/worker") for number in (1, 2, 3)]
    assert losses == [MODEL.evaluate(model, data).loss for data in (CLEAN, TRIGGERED, DATA[0])]


@pytest.mark.parametrize(
    ("test", "says"),
    [([], "list is empty"), ({"client": CLEAN}, "name 'client'"), ([(CLEAN, TRIGGERED)], "test1 is a tuple")],
)
def test_ambiguous_test_sets_are_refused(test: Any, says: str) -> None:
    with pytest.raises(rc.errors.ConfigError, match=says):
        fedavg.app(MODEL, DATA, test=test)


@pytest.mark.parametrize(
    ("builder", "options", "last_round"),
    [
        (fedbuff, {"buffer_size": 10}, 7),  # its steps are in rounds 4 and 7
        (easgd, {"tau": 5, "test_every": 1}, 10),
    ],
)
def test_early_stopping_counts_only_updated_models(builder: Any, options: dict[str, Any], last_round: int) -> None:
    history = run(builder, rounds=30, early_stopping=NEVER_IMPROVING, **options)
    assert history.curve("loss")[-1][0] == last_round and history.final != MODEL.parameters()


def test_early_stopping_waits_for_the_slowest_tier() -> None:
    history = run(fedat, rounds=200, tiers=2, devices=[1, 1, 0.1], early_stopping=NEVER_IMPROVING, upload=None)
    assert sum(metric.values.get("merged_tier") == 2 for metric in history.metrics) == 2


def test_the_scores_of_easgd_are_those_of_its_center() -> None:
    history = run(easgd, tau=2, rounds=6, test_every=2, early_stopping=EarlyStopping(9, "loss"))
    score = MODEL.evaluate(history.final, CLEAN)
    assert history.last("loss") == Series(history.metrics).last("loss") == -history.last("stopping_score") == score.loss
    assert history.last("loss", "node*/worker") != score.loss


@pytest.mark.parametrize("builder", [ps, asp, fedbuff])
def test_the_point_of_a_round_has_the_model_that_the_server_tests_in_it(builder: Any) -> None:
    [found] = rc.compare({"it": builder.app}, MODEL, DATA, test=CLEAN, seeds=[1], rounds=5, points=5).runs
    expected = run(builder, rounds=5, devices="edge", network="wifi").curve("loss")
    assert np.allclose([(point.round, point.loss) for point in found.points], expected, rtol=1e-12)


def test_the_last_point_of_a_budget_of_samples_has_its_round() -> None:
    [found] = rc.compare({"ps": ps.app}, MODEL, DATA, test=CLEAN, seeds=1, samples=72, points=3).runs
    assert [(point.round, point.samples) for point in found.points] == [(1, 24), (2, 48), (3, 72)]


@pytest.mark.parametrize(
    ("settings", "options"),
    [({"momentum": 0.9}, {"keep_optimizer": True}), ({"local": "2.*"}, {}), ({}, {"upload": "ef(topk(0.2))"})],
)
def test_the_timed_job_of_fedat_leaves_no_state(settings: dict[str, Any], options: dict[str, Any]) -> None:
    model, data = TorchModel(small_net(), **settings), [(DATA[0], CLEAN)]
    options = {"rounds": 2, "upload": None, "download": None, "seed": 1, **options}
    tiered = rc.run_sync(fedat.app(model, data, mu=0.0, **options), engine="sim").final
    plain = rc.run_sync(fedavg.app(model, data, **options), engine="sim").final
    assert np.allclose(tiered.flat, plain.flat, rtol=1e-9) and tiered != model.parameters()
