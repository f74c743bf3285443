"""Draws on a GPU follow the seed from the first one on, and leave the user's generator alone."""

from __future__ import annotations

import anyio.lowlevel
import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.learn import ArrayDataset, TorchModel
from rolecall.learn.pytorch import training
from tests import emulated_gpu
from tests.emulated_gpu import DEVICE


def on_device():
    return nn.Linear(4, 2, device=DEVICE)


def draw():
    return torch.rand(3, device=DEVICE).tolist()


class Drawing(rc.Role):
    async def setup(self) -> None:
        await anyio.lowlevel.checkpoint()
        self.drawn = draw()[0]

    async def main(self) -> None:
        self.log(value=self.drawn)


def test_the_first_weights_of_a_process_follow_the_seed():
    with emulated_gpu.not_started():
        first, second, other = (TorchModel(on_device, seed=seed).parameters() for seed in (7, 7, 8))
    assert first == second != other


def test_the_first_weights_of_a_process_follow_the_seed_of_the_run():
    with emulated_gpu.not_started():
        model = TorchModel(on_device)
    assert model.for_run(3).parameters() == TorchModel(on_device, seed=3).parameters() != model.parameters()


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_the_first_draw_of_a_role_follows_the_seed(engine):
    app = rc.App(name="drawing", nodes={"a": rc.NodeSpec()}, roles={"a": {"drawing": rc.RoleSpec(Drawing)}})
    with emulated_gpu.not_started():
        first, second, other = (rc.run_sync(app, engine=engine, seed=seed).last("value") for seed in (1, 1, 2))
    assert first == second != other


@pytest.mark.parametrize("make", [on_device, lambda: nn.Linear(4, 2)])
def test_a_seed_that_the_user_has_set_before_the_device_starts_is_kept(make):
    with emulated_gpu.not_started():
        torch.manual_seed(5)
        TorchModel(make, seed=1, device="cpu")
        found = draw()
    torch.manual_seed(5)
    assert found == draw()


def test_a_model_on_the_cpu_does_not_start_the_device():
    with emulated_gpu.not_started():
        model = TorchModel(lambda: nn.Sequential(nn.Dropout(), nn.Linear(4, 2)), device="cpu")
        model.fit(model.parameters(), ArrayDataset(np.ones((4, 4), np.float32), np.arange(4) % 2))
        assert not torch.emu.is_initialized()


def test_the_trial_pass_runs_on_the_chosen_device():
    seen = set()

    class Noting(nn.Linear):
        def forward(self, x):
            seen.add((x.device.type, self.weight.device.type))
            return super().forward(x)

    model = TorchModel(Noting(4, 2))
    model.fit(model.parameters(), ArrayDataset(np.ones((3, 4), np.float32), np.arange(3) % 2), batch_size=2)
    assert seen == {("emu", "emu")}


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(2, 2, num_layers=2, dropout=0.5, batch_first=True)

    def forward(self, x):
        return self.lstm(x)[0][:, -1]


def test_the_generator_is_not_set_for_each_batch_of_a_recurrent_module(monkeypatch):
    """cuDNN would rebuild its dropout state each time."""
    model = TorchModel(Recurrent)
    data = ArrayDataset(np.random.default_rng(0).normal(size=(8, 1, 2)).astype("float32"), np.arange(8) % 2)
    expected = model.fit(model.parameters(), data, batch_size=1)
    for batches, turns in ((training.RECURRENT_BATCHES, 1), (3, 3)):
        monkeypatch.setattr(training, "RECURRENT_BATCHES", batches)
        emulated_gpu.counts.clear()
        assert model.fit(model.parameters(), data, batch_size=1) == expected
        assert emulated_gpu.counts["generator sets"] == 2 * turns
    assert model.fit(model.parameters(), data, batch_size=8, seed=1).loss != expected.loss


class LateNoise(nn.Linear):
    """Has dropout, and uses numpy's generator only for a batch of three, which a trial pass does not have."""

    def forward(self, x):
        draw = vars(np.random)["rand"]  # by a name that only a run can resolve
        return super().forward(nn.functional.dropout(x) + (draw() if len(x) == 3 else 0))


def test_late_draw_from_numpy_beside_dropout_follows_the_seed(caplog):
    data = ArrayDataset(np.ones((8, 4), np.float32), np.arange(8) % 2)
    models = (TorchModel(lambda: LateNoise(4, 2), seed=0, uses_rng=uses_rng) for uses_rng in (None, True))
    found, expected = (model.fit(model.parameters(), data, batch_size=3).params for model in models)
    assert found == expected
    assert caplog.text.count("are repeated") == 1
