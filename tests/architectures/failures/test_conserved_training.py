"""With a constant gradient, a fault either costs none of the training, or gets a warning."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import dpsgd, feddyn
from rolecall.learn import TorchModel

DATA = TensorDataset(torch.ones(40, 1), torch.zeros(40, 1))


def run(builder, round, add_fault, policy=None, **options):
    model = TorchModel(lambda: nn.Linear(1, 1), loss=lambda outputs, targets: -outputs.mean(), seed=0)
    app = builder.app(model, [DATA] * 5, test=DATA, test_every=1, lr=0.3, batch_size=20, **options)

    async def main():
        async with rc.simulation(rc.with_policy(app, policy) if policy else app, heartbeat_timeout_s=2) as sim:
            await sim.until(lambda: any(each.values.get("round", 0) >= round for each in sim.metrics))
            add_fault(sim.at(sim.time_s + 0.003))
            return await sim.finished()

    return rc.simulate(main, seed=1, threads="inline")


def test_feddyn_keeps_its_sums_if_a_confirmation_is_late(caplog):
    options = {"rounds": 3, "devices": [1, 1, 0.8, 0.7, 1], "deadline_s": 1.0}
    paused = run(feddyn, 1, lambda at: at.pause("client2", for_s=1.7), **options)
    assert paused.final.allclose(run(feddyn, 1, lambda at: None, **options).final)
    assert "lost its sum" not in caplog.text


@pytest.mark.parametrize(("secure", "policy"), [("secagg", None), ("secagg", "rerun"), (None, None)])
def test_a_peer_that_skips_ahead_with_its_initial_model_warns(secure, policy, caplog):
    options = {"rounds": 14, "devices": [1], "deadline_s": 3.0, "secure": secure}
    run(dpsgd, 5, lambda at: at.crash("node2", how="reset", for_s=0.3), policy, **options)
    assert ("with its initial model" in caplog.text) == (secure is not None and policy is None)
