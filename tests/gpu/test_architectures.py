"""The emulated GPU computes with the CPU's kernels, so every architecture must give the same bits on both."""

from __future__ import annotations

from importlib import import_module

import numpy as np
import pytest
from torch import nn

import rolecall as rc
from rolecall.architectures import CATALOGUE, fedavg, fedsgd, scaffold
from rolecall.learn import ArrayDataset, Objective, TorchModel
from tests import emulated_gpu
from tests.architectures.families import MATRIX
from tests.gpu.test_transfers import own_loop

RANDOM = np.random.default_rng(0)
TEST, *SITES = [ArrayDataset(RANDOM.normal(size=(8, 4)).astype("float32"), np.arange(8) % 2) for _ in range(5)]
SHORT = {"easgd": {"tau": 1}, "cosgd": {"tau": 1}, "diloco": {"local_steps": 2}, "hermes": {"gate": False}}


def network():
    return nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Linear(4, 2, bias=False))


def run_on_both(build, **options):
    """Check that the CPU and the device agree on the final model and its scores."""
    found = []
    for device in ("cpu", "auto"):
        emulated_gpu.counts.clear()
        model = TorchModel(network, device=device, seed=0, channels_last=False, **options)
        history = rc.run_sync(build(model), engine="sim", seed=1)
        assert bool(emulated_gpu.counts["bytes to device"]) == (device == "auto")
        found.append((history.final, dict(history.models), history.last("loss"), history.last("accuracy")))
    assert found[0] == found[1]
    heads = [
        each["2.weight"] for each in (history.final, *history.models.values())
    ]  # only clients train a personal one
    assert not all(np.array_equal(head, model.parameters()["2.weight"]) for head in heads)


@pytest.mark.parametrize("name", CATALOGUE)
def test_an_architecture_gives_the_same_bits(name):
    demo = CATALOGUE[name]
    options = MATRIX[name] | SHORT.get(demo.module, {}) | {key: demo.fixed[key] for key in demo.fixed.keys() & {"kind"}}
    options |= {"rounds": 2, "batch_size": 8, "lr": 0.1}
    app = import_module(f"rolecall.architectures.{demo.module}").app
    run_on_both(lambda model: app(model, SITES, test=TEST, **options))


@pytest.mark.parametrize("builder", [fedavg, scaffold])
@pytest.mark.parametrize(
    "options", [{"train": own_loop}, {"accumulate": 2, "clip_norm": 0.1}, {"weight_decay": 0.1}], ids=",".join
)
def test_options_of_the_model_give_the_same_bits_without_float64(builder, options, monkeypatch):
    monkeypatch.setattr(emulated_gpu, "has_float64", False)  # as on Apple's GPUs
    run_on_both(lambda model: builder.app(model, SITES[:2], test=TEST, rounds=2, batch_size=4), **options)


class Remembering(Objective):
    def penalty(self, net, inputs, outputs, context):
        earlier = context.load_model("earlier") or context.received
        context.state["mean"] = context.state.get("mean", 0) + outputs.detach().mean(0)
        return (outputs - earlier(inputs) - context.state["mean"]).square().mean()

    def on_end(self, net, context):
        context.keep_model("earlier", net)


@pytest.mark.parametrize("builder", [fedavg, fedsgd])
def test_an_objective_with_state_gives_the_same_bits(builder, monkeypatch):
    monkeypatch.setattr(emulated_gpu, "has_float64", False)
    options = {"rounds": 3, "batch_size": 4, "fraction": 1.0, "lr": 0.01, "objective": Remembering()}
    run_on_both(lambda model: builder.app(model, SITES[:2], test=TEST, **options))
