"""Where gradients are exchanged, the optimizer skips the parameters that no worker has used, and no others."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import allreduce, apdp, asp, dedloc, fedsgd, pdp, ps, rna, selsync
from rolecall.learn import TorchModel, mean_gradient


class Branches(nn.Module):
    """`spare` is never used, `rare` only for positive inputs, and `flat` always, with a gradient of -0.0."""

    def __init__(self):
        super().__init__()
        self.used = nn.Linear(2, 2)
        self.spare, self.rare, self.flat = (nn.Parameter(torch.ones(2)) for _ in range(3))
        self.flat.register_hook(lambda gradient: -gradient.abs())

    def forward(self, x):
        return self.used(x) + 0 * self.flat + (self.rare if x.sum() > 0 else 0)


def samples(value):
    return TensorDataset(torch.full((4, 2), value), torch.zeros(4, dtype=torch.long))


@pytest.mark.parametrize("options", [{}, {"clip_norm": 100.0}])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_step_along_the_mean_decays_what_any_worker_has_used(options, dtype):
    model = TorchModel(lambda: Branches().to(dtype), weight_decay=0.5, **options)
    params = model.parameters()

    def step(*values):
        mean = mean_gradient(model.gradient(params, samples(value), batch_size=4) for value in values)
        return model.apply_gradient(params, mean, lr=0.5).update.params.torch()

    nobody, somebody = step(-1.0, -2.0), step(-1.0, 1.0)
    assert nobody["spare"].tolist() == nobody["rare"].tolist() == somebody["spare"].tolist() == [1, 1]
    assert nobody["flat"].tolist() == [0.75, 0.75]
    assert somebody["rare"].sum().item() == pytest.approx(1.5, abs=0.01)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("architecture", "options"),
    [
        (fedsgd, {}),
        (allreduce, {}),
        (ps, {"shards": 2}),
        (ps, {"upload": "half"}),
        (asp, {}),
        (pdp, {"samples": 16}),
        (apdp, {"samples": 16}),
        (dedloc, {"target_batch_size": 24}),
        (rna, {}),
        (selsync, {}),
    ],
)
def test_an_unused_parameter_is_not_decayed(architecture, options):
    model, data = TorchModel(Branches, weight_decay=0.1, momentum=0.9), [samples(-1.0), samples(1.0), samples(-2.0)]
    app = architecture.app(model, data, test=data[0], rounds=3, batch_size=4, devices=[1, 0.5, 0.3], seed=1, **options)
    final = rc.run_sync(app, engine="sim").final
    assert final["spare"].tolist() == [1, 1] and final["flat"].max() < 1


@pytest.mark.parametrize("rule", ["median", "trimmed_mean(0.2)", "krum(1, 2)", "bulyan(1)"])
def test_a_robust_rule_does_not_decay_an_unused_parameter(rule):
    model, data = TorchModel(Branches, weight_decay=0.1), [samples(value - 3.0) for value in range(7)]
    final = rc.run_sync(fedsgd.app(model, data, test=data[0], rounds=2, rule=rule, seed=1), engine="sim").final
    assert final["spare"].tolist() == [1, 1] and final["flat"].max() < 1
