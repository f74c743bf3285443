"""A comparison says when its numbers are not what was asked for."""

from __future__ import annotations

import gc
import os
import shutil
import struct
from functools import partial

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import adpsgd, easgd, fedavg, fedbuff, gossip, local_only
from rolecall.cli.compare import run_specs
from rolecall.comparing import Comparison
from rolecall.comparing.comparison import Amount
from rolecall.comparing.workload import Workload
from rolecall.errors import ConfigError
from rolecall.learn import LogisticRegression, TorchModel, shard
from rolecall.learn.data.loading import forget
from rolecall.learn.privacy import CentralDP

compare = partial(rc.compare, model=LogisticRegression, data="digits", seeds=1, clients=2, points=1, rounds=2)


def pinned(model, data, **options):
    return fedavg.app(model, data, rounds=3, **options)


def test_warning_for_a_builder_that_ignores_the_budget_of_rounds(caplog):
    compare([fedavg, pinned, "gossip", "asp"])
    [warning] = [each.message for each in caplog.records if "rounds instead of" in each.message]
    assert "pinned ran 3 rounds instead of 2" in warning


@pytest.mark.parametrize("rounds", [2, 6])
def test_center_that_lags_is_not_blamed_on_its_builder(rounds, caplog):
    compare(["easgd"], rounds=rounds, options={"easgd": {"tau": 4}})
    assert ("no model was trained" in caplog.text) == (rounds < 4)
    assert "rounds instead of" not in caplog.text


@pytest.mark.parametrize("has_held_out", [False, True])
def test_builders_do_not_warn_of_tests_that_the_comparison_makes(has_held_out, caplog):
    parts = [shard("digits", "iid", index, 4) for index in range(4)]
    data = [(parts[0], parts[1]), (parts[2], parts[3])] if has_held_out else parts[:2]
    comparison = compare(["dpsgd", "easgd"], data=data, rounds=4)
    assert all(row["accuracy"] > 0 for row in comparison.summary())
    assert "tested" not in caplog.text
    easgd.app(LogisticRegression, data)
    assert "tested" in caplog.text


@pytest.mark.parametrize(("test_samples", "warnings"), [(50, 1), (2_000, 0)])
def test_warning_for_a_target_on_a_sample_of_the_test_data(test_samples, warnings, caplog):
    compare([fedavg], target=0.5, test_samples=test_samples)
    assert caplog.text.count("the cost to the target") == warnings


def test_warning_for_joining_global_and_personal_scores(tmp_path, caplog):
    compare([local_only]).save(tmp_path / "personal.json")
    common = compare([fedavg])
    assert len((common + compare(["fedsgd"])).runs) == 2
    assert "not comparable" not in caplog.text
    assert len((common + Comparison.load(tmp_path / "personal.json")).runs) == 2
    assert "not comparable" in caplog.text


def test_swept_numpy_numbers_stay_numbers():
    comparison = compare([fedavg], vary={"lr": [0.5, *np.array([0.25])]})
    assert [row["lr"] for row in comparison.summary()] == [0.5, 0.25]


def test_early_stopping_in_a_partial_is_refused():
    with pytest.raises(ConfigError, match="cannot be set in a comparison"):
        compare([partial(fedavg.app, early_stopping=rc.learn.EarlyStopping(patience=1))])


def test_target_with_a_loader_as_test_data(caplog):
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(samples)

    samples = torch.utils.data.TensorDataset(torch.zeros(30, 1, 8, 8), torch.zeros(30, dtype=torch.long))
    for data in Stream(), samples:
        compare([fedavg], target=0.5, test_samples=10, test=torch.utils.data.DataLoader(data, batch_size=8))
    assert caplog.text.count("10 of the 30 test samples") == 1


def test_results_are_reused_only_for_the_same_data(monkeypatch, tmp_path):
    def find_key(directory, label):
        (files := tmp_path / directory / "mnist").mkdir(parents=True)
        for part, count in ("train", 60_000), ("t10k", 10_000):
            images = struct.pack(">4i", 2051, count, 28, 28) + bytes(count * 784)
            (files / f"{part}-images-idx3-ubyte").write_bytes(images)
            (files / f"{part}-labels-idx1-ubyte").write_bytes(struct.pack(">2i", 2049, count) + bytes([label]) * count)
        monkeypatch.setenv("ROLECALL_DATA", os.fspath(tmp_path / directory))
        work = Workload(dataset="mnist", model="mlp", clients=2, partition="iid")
        key = run_specs(["fedavg"], [], [], [0], work, Amount(budget=10, every=10, test_samples=10))[0].key
        shutil.rmtree(files)
        forget()
        return key

    assert find_key("first", 0) == find_key("copy", 0) != find_key("other", 1)


@pytest.mark.parametrize(("noise_seed", "seeds", "warns"), [(1, 2, True), (1, 1, False), (None, 2, False)])
def test_seeds_that_share_their_noise_get_a_warning(noise_seed, seeds, warns, caplog):
    compare([fedavg.app], seeds=seeds, privacy=CentralDP(1.0, clip=1.0, noise_seed=noise_seed))
    assert caplog.text.count("all seeds get the same noise") == warns


def test_warning_for_peers_that_report_rarely(caplog):
    compare([fedavg, "gossip"], test_every=1)
    compare([fedavg, "easgd"], test_every=2)
    assert "are read only every" not in caplog.text
    compare({"rare": partial(gossip.app, test_every=2)})
    assert "rare, seed 0: its models are read only every 2 rounds" in caplog.text


def test_a_budget_of_bytes_is_refused_without_models_to_send():
    finished = []
    with pytest.raises(ConfigError, match="it sends no model"):
        compare([fedavg, local_only], rounds=None, bytes=2e3, on_run=finished.append)
    assert not finished


@pytest.mark.sample(3)
@pytest.mark.parametrize("budget", [{"samples": 10**5}, {"seconds": 1e3}, {"bytes": 1e9}])
def test_a_run_ends_at_its_last_model_when_its_privacy_budget_is_spent(budget, caplog):
    privacy = CentralDP(1.0, epsilon=7, noise_seed=1)
    last = compare([fedavg], rounds=None, privacy=privacy, **budget).runs[0].points[-1]
    assert "fedavg, seed 0: it ended after" in caplog.text
    app = fedavg.app(LogisticRegression, "digits", clients=2, rounds=100, privacy=privacy)
    history = rc.run_sync(app, engine="sim", seed=0)
    assert (last.round, last.epsilon, last.loss) == pytest.approx(
        [history.last(n) for n in ("round", "epsilon", "loss")]
    )


def test_personal_layers_count_while_an_asynchronous_server_fills_its_buffer():
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 16), torch.nn.Linear(16, 10))
    model = TorchModel(net, local="2.*")
    options = {"clients": 4, "rounds": 2, "partition": "shards(2)", "devices": "edge", "network": "wifi"}
    [run] = compare([fedbuff], model=model, points=2, **options).runs
    plain = rc.run_sync(fedbuff.app(model, "digits", **options), engine="sim", seed=0)
    assert [point.loss for point in run.points] == pytest.approx([loss for _, loss in plain.curve("client_loss")])


def test_warning_for_a_target_beyond_that_of_stopped_runs(caplog):
    options = {"rounds": 6, "points": 6, "target": 0.5}
    stopped, whole = compare([fedavg], stop_at_target=True, **options), compare({"whole": fedavg}, **options)
    stopped.summary(0.4), whole.summary(0.999), whole + stopped
    assert "might have reached" not in caplog.text
    for ask in lambda: stopped.summary(0.999), lambda: Comparison(whole.runs, 0.999) + stopped:
        caplog.clear()
        ask()
        assert "'fedavg' ends where it reaches 0.5, and might have reached 0.999" in caplog.text


def test_the_table_shows_times_far_below_a_second():
    found = compare([fedavg], devices="gpu", network="datacenter")
    assert (time_s := found.summary()[0]["time_s"]) < 0.05 and f" {time_s:#.2g} " in repr(found)


def test_tasks_that_the_budget_cuts_off_are_not_reported_as_errors(caplog):
    compare([adpsgd], rounds=None, seconds=0.3, clients=4)
    gc.collect()
    assert "never retrieved" not in caplog.text
