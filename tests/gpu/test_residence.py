"""Parameters and optimizer state stay on the GPU between steps, within a limit, and give the same bits as the host."""

from __future__ import annotations

import gc
import pickle
from importlib import import_module

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.core.running_mean import RunningMean
from rolecall.learn import ArrayDataset, TorchModel
from rolecall.learn.pytorch.residence import capture
from tests import emulated_gpu
from tests.gpu.test_transfers import measure

RANDOM = np.random.default_rng(0)
TEST, *SITES = [ArrayDataset(RANDOM.normal(size=(4, 128)).astype("float32"), np.arange(4) % 2) for _ in range(4)]
MODEL_BYTES = (129 * 128 + 129 * 2) * 4
ONE_THREAD = ["limits.compute_threads=1"]  # each further thread uploads a module of its own, once


def network():
    return nn.Sequential(nn.Linear(128, 128), nn.Linear(128, 2))


def build(name, rounds, device="auto", sites=SITES, **options):
    model = TorchModel(network, device=device, optimizer="adam", seed=0)
    app = import_module(f"rolecall.architectures.{name}").app
    return app(model, sites, test=TEST, rounds=rounds, batch_size=4, lr=0.01, **options)


def count_copies(name, engine, **options):
    """Return how many models are copied to the device and to the host in a round, for each worker."""
    # At the end of an asynchronous run, timing decides whether each worker's last model is copied.
    more = 24 if name in ("asp", "fedasync") else 6
    short, long = (
        measure(
            lambda rounds=rounds: rc.run_sync(
                build(name, rounds, **options), engine=engine, seed=1, overrides=ONE_THREAD
            )
        )[0]
        for rounds in (2, 2 + more)
    )
    return tuple(
        (long[key] - short[key]) / MODEL_BYTES / more / len(SITES) for key in ("bytes to device", "bytes to host")
    )


@pytest.mark.parametrize(
    ("name", "engine", "options", "copies"),
    [
        ("dpsgd", "local", {}, 0),
        ("dpsgd", "local", {"local_steps": 2, "adapt_first": True}, 0),
        ("ps", "local", {}, 0),
        ("asp", "local", {}, 0),
        ("fedasync", "local", {"keep_optimizer": True}, 0),
        ("fedavg", "local", {"keep_optimizer": True, "fraction": 1.0}, 0),
        ("allreduce", "local", {}, 1),  # the gradient is sent in chunks of a vector
        ("prsgd", "local", {"local_steps": 2}, 1),
        ("dpsgd", "sim", {}, 1),  # every message is encoded, as between processes
        ("allreduce", "sim", {}, 1),
        ("ps", "sim", {}, 1 + 1 / len(SITES)),  # the server also uploads the mean gradient and sends the model
    ],
    ids=str,
)
def test_only_what_is_sent_is_copied(name, engine, options, copies):
    assert count_copies(name, engine, **options) == pytest.approx((copies, copies), abs=0.1)


@pytest.mark.parametrize("options", [{}, {"clip_norm": 0.1}], ids=str)
def test_the_optimizer_steps_on_the_device(options):
    devices = set()

    def make_optimizer(parameters, lr):
        optimizer = torch.optim.Adam(parameters, lr)
        optimizer.register_step_pre_hook(lambda *_: devices.update(each.grad.device for each in parameters))
        return optimizer

    model = TorchModel(network, optimizer=make_optimizer, **options)
    gradient = model.gradient(model.parameters(), TEST)
    first = model.apply_gradient(model.parameters(), gradient)
    counts, _ = measure(lambda: model.apply_gradient(first.update.params, gradient, memory=first.memory))
    assert devices == {emulated_gpu.DEVICE}
    assert counts["bytes to device"] + counts["bytes to host"] < 100


def test_a_server_without_the_workers_gpu_steps_on_its_cpu():
    on_cpu, elsewhere = (TorchModel(network, device=device, seed=0) for device in ("cpu", "cuda:7"))
    step = on_cpu.parameters(), on_cpu.gradient(on_cpu.parameters(), TEST)
    assert elsewhere.apply_gradient(*step) == on_cpu.apply_gradient(*step)


@pytest.mark.parametrize("name", ["dpsgd", "allreduce", "ps", "prsgd", "fedavg"])
def test_one_process_gives_the_bits_of_the_cpu(name):
    on_cpu, on_gpu = (rc.run_sync(build(name, 3, device), seed=1) for device in ("cpu", "auto"))
    assert (on_gpu.final, dict(on_gpu.models)) == (on_cpu.final, dict(on_cpu.models))


@pytest.mark.parametrize("limit", ["free memory", "0", "1"])
def test_many_peers_stay_within_the_limit_and_a_run_leaves_nothing(limit, monkeypatch):
    sites = SITES * 4  # with Adam, they would take over 36 models
    expected = rc.run_sync(build("dpsgd", 2, "cpu", sites), engine="sim", seed=1).final
    gc.collect()
    before, found = emulated_gpu.memory["used"], []
    if limit == "free memory":
        monkeypatch.setattr(emulated_gpu, "capacity", before + 2 * 10**6)
    else:
        monkeypatch.setenv("ROLECALL_RESIDENT_MB", limit)
    _, peak = measure(lambda: found.append(rc.run_sync(build("dpsgd", 2, sites=sites), engine="sim", seed=1)))
    gc.collect()
    assert peak < (0 if limit == "0" else 10**6) + 10 * MODEL_BYTES  # one job's module, gradients and optimizer
    assert emulated_gpu.memory["used"] - before < 2 * MODEL_BYTES
    assert found[0].final == expected


def test_a_device_without_an_index_or_a_report_of_its_memory_keeps_results(monkeypatch):
    monkeypatch.delattr(emulated_gpu._Backend, "mem_get_info")
    model = TorchModel(network, device="emu")
    params = model.fit(model.parameters(), TEST).params
    counts, _ = measure(lambda: model.fit(params, TEST))
    assert counts["bytes to device"] + counts["bytes to host"] < MODEL_BYTES / 10


def test_a_wrong_limit_is_refused(monkeypatch):
    monkeypatch.setenv("ROLECALL_RESIDENT_MB", "2GB")
    model = TorchModel(network)
    with pytest.raises(rc.errors.ConfigError, match=r"ROLECALL_RESIDENT_MB.*'2GB'.*megabytes"):
        model.fit(model.parameters(), TEST)


@pytest.mark.parametrize("name", ["dpsgd", "ps"])
def test_a_checkpoint_holds_the_resident_state(name, tmp_path):
    whole = rc.run_sync(build(name, 4), seed=1)
    rc.run_sync(build(name, 2), seed=1, checkpoints=tmp_path / "run", checkpoint_every=2)
    assert rc.run_sync(build(name, 4), seed=1, resume=tmp_path / "run").final == whole.final


PARTS = {"frozen": "frozen", "mean": "statistics", "count": "counter"}


def make_values(seed):
    generator = torch.Generator().manual_seed(seed)
    shapes = {"weight": (7, 9), "scalar": (), "empty": (0, 2), "frozen": (3,), "mean": (4,), "half": (50,)}
    values = {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}
    return values | {"half": values["half"].bfloat16(), "weight": values["weight"].T, "count": torch.tensor(seed)}


def find_running_mean(models, weights):
    mean = RunningMean()
    for model, weight in zip(models, weights, strict=True):
        mean.add(model, weight)
    return mean.result()


OPERATIONS = {
    "mean": lambda *all: rc.Tensors.mean(all),
    "weighted mean": lambda *all: rc.Tensors.mean(all, [0.3, 1, 7]),
    "mean in float32": lambda *all: rc.Tensors.mean(all, [0, 0.1, 0.7], dtype="float32"),
    "running mean": lambda *all: find_running_mean(all, [3, 3, 3]),
    "weighted running mean": lambda *all: find_running_mean(all, [0.3, 0.3, 7]),
    "add_difference": lambda a, b, c: a.add_difference(b, c),
    "arithmetic": lambda a, b, c: (0.1 - a * 0.3) / 7 + b * -c,
    "only and replace": lambda a, b, c: a.replace(b.only("statistics", "counter")),
    "select and or": lambda a, b, c: a | b.select({"weight": "other", "count": "scalar"}),
}


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("resident", [1, 2, 3])
def test_an_operation_gives_the_bits_of_the_host(operation, resident):
    hosted = [rc.Tensors(make_values(seed), PARTS) for seed in (1, 3, 2)]
    moved = [{name: value.to("emu") for name, value in make_values(seed).items()} for seed in (1, 3, 2)]
    operands, found = [*(capture(values, PARTS) for values in moved[:resident]), *hosted[resident:]], []
    moved[0]["weight"].zero_()  # a module that trains on
    counts, _ = measure(lambda: found.append(OPERATIONS[operation](*operands)))
    assert resident < 3 or counts["bytes to host"] == 0
    assert found[0].isfinite()
    expected = OPERATIONS[operation](*hosted)
    assert (found[0].digest(), found[0].spec) == (expected.digest(), expected.spec)


@pytest.mark.parametrize("name", ["weight", "scalar"])
def test_a_resident_value_that_is_not_finite_is_found(name):
    values = make_values(1) | {name: make_values(1)[name] / 0}
    assert not capture({name: value.to("emu") for name, value in values.items()}).isfinite()


def test_resident_tensors_can_be_pickled_by_their_user():
    found = capture({name: value.to("emu") for name, value in make_values(1).items()}, PARTS)
    assert pickle.loads(pickle.dumps(found)).digest() == rc.Tensors(make_values(1)).digest()


def test_a_mean_in_float32_keeps_a_mask_of_the_smallest_float32():
    mask = torch.tensor([0.0, torch.finfo(torch.float32).min])
    models = [capture({"mask": mask.to(emulated_gpu.DEVICE)}, {"mask": "statistics"}) for _ in range(3)]
    assert rc.Tensors.mean(models, dtype="float32")["mask"].tolist() == mask.tolist()
