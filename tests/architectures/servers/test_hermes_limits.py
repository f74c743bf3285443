"""Options of Hermes that apply to every worker, and its choice of a batch size."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.architectures import hermes
from rolecall.architectures.hermes.allocation import RoundTiming, WorkerLoad, predict_step_s
from rolecall.architectures.hermes.shards import measure_sample_bytes
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import dataset_of
from tests.architectures.servers.test_hermes import DATA, PARTS, build, logged


@pytest.mark.sample(3)
@pytest.mark.parametrize("data_server", [False, True])
@pytest.mark.parametrize("shard_size", [None, 30])
def test_no_shard_exceeds_the_limit(data_server, shard_size):
    allocation = hermes.Allocator(max_shard_size=20)
    app = build(allocation=allocation, shard_size=shard_size, data_server=data_server, devices=[1, 1, 1, 3], rounds=4)
    assert max(logged(rc.run_sync(app, engine="sim"), "shard_size")) == 20


@pytest.mark.sample(3)
@pytest.mark.parametrize("data_server", [False, True])
@pytest.mark.parametrize(
    ("built", "overridden", "expected"), [(False, False, 40), (True, False, 40), (False, True, 36)]
)
def test_samples_are_reserved_only_for_loss_weights(data_server, built, overridden, expected):
    app = build(data=PARTS, loss_weights=built, data_server=data_server, gate=False, rounds=1)
    history = rc.run_sync(app, engine="sim", overrides=[f"loss_weights={overridden}"])
    assert set(logged(history, "shard_size")) == {expected}


def test_fast_worker_without_more_data_settles_on_smaller_batches():
    # A sample takes 1 + 32 / batch_size ms on `edge`: the others need 3 ms, and so does this one with batches of 4.
    options = {"allocation": True, "batch_size": 16, "devices": [1, 1, 1, 3], "network": "lan", "gate": False}
    history = rc.run_sync(build(data=PARTS, **options), engine="sim")
    assert set(logged(history, "batch_size", "client4/trainer")[-5:]) == {4}
    assert logged(history, "compute_s", "client4/trainer")[-1] == pytest.approx(history.last("target_s"), rel=0.05)


@pytest.mark.parametrize(("slope", "expected"), [(0.0, 1.0), (0.5, 0.625), (1.0, 0.25), (-0.5, 1.0), (1.5, 0.25)])
def test_step_time_is_extrapolated_between_constant_and_proportional(slope, expected):
    latest = RoundTiming(10.0, 1, WorkerLoad(160, 16))  # 1 s a step
    assert predict_step_s({16: 1.0, 32: 1.0 + slope}, latest, 4) == pytest.approx(expected)


def test_options_of_the_wrong_kind_are_refused():
    with pytest.raises(ConfigError, match="data_server is 'false'"):
        build(data_server="false")
    with pytest.raises(ConfigError, match="validation is a pair"):
        build(validation=PARTS[:2])
    with pytest.raises(ConfigError, match="batch_sizes is 8"):
        hermes.Allocator(batch_sizes=8)


@pytest.mark.parametrize(
    ("options", "text"),
    [({"loss_weights": False}, "validation"), ({"prefetch": False, "data_server": False}, "prefetch=False")],
)
def test_option_without_effect_is_reported(options, text, caplog):
    build(**options)
    assert f"{text} has no effect" in caplog.text


@pytest.mark.parametrize(("data_server", "copies"), [(False, 2), (True, 3)])
@pytest.mark.parametrize("allocation", [False, True])
def test_shards_fit_in_the_memory_of_each_worker(data_server, copies, allocation):
    devices = ["edge", "edge", "edge", "sensor"]  # 4 GiB and 512 MiB
    fraction = 12.3 * copies * (DATA.x[0].nbytes + DATA.y[0].nbytes) / 2**29
    options = {"data_server": data_server, "allocation": allocation, "shard_size": 30, "rounds": 5}
    history = rc.run_sync(build(devices=devices, shard_memory=fraction, **options), engine="sim")
    assert sorted(logged(history, "max_shard_size")) == [12, 98, 98, 98]
    assert max(logged(history, "shard_size", "client4/trainer")) == 12
    assert set(logged(history, "shard_size", "client1/trainer")) == {30}


def test_allocator_gives_a_fast_worker_smaller_batches_if_its_memory_is_full():
    fraction = 40.5 * 2 * (DATA.x[0].nbytes + DATA.y[0].nbytes) / 2**32
    options = {"allocation": True, "batch_size": 16, "devices": [1, 1, 1, 3], "network": "lan", "gate": False}
    history = rc.run_sync(build(shard_size=40, shard_memory=fraction, **options), engine="sim")
    assert [history.last(name, "client4/trainer") for name in ("shard_size", "batch_size")] == [40, 4]


def test_real_memory_that_holds_no_shard_is_an_error():
    with pytest.raises(ApplicationFailed, match=r"free bytes hold no shard .* Raise shard_memory"):
        rc.run_sync(build(shard_memory=1e-15, devices=None, network=None))


def test_size_of_torch_items_is_measured():
    import torch

    items = torch.utils.data.TensorDataset(torch.zeros(16, 1000), torch.zeros(16))
    assert measure_sample_bytes(dataset_of(items)) == pytest.approx(4004, rel=0.01)


@pytest.mark.sample(2)
@pytest.mark.parametrize("changed", [{"shard_size": 10}, {"shard_size": 20, "epochs": 4}])
def test_the_allocator_keeps_sizes_that_are_changed_on_resume(changed, tmp_path):
    rc.run_sync(build(shard_size=20, devices="edge", rounds=5), engine="sim", checkpoints=tmp_path)
    app = build(devices="edge", rounds=15, **changed)
    resumed = rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last")
    assert set(logged(resumed, "shard_size")[-12:]) == {changed["shard_size"]}
