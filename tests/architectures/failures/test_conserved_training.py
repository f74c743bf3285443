"""With a constant gradient, a fault either costs none of the training, or gets a warning."""

from __future__ import annotations

from importlib import import_module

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


@pytest.mark.parametrize("fault", ["pause", "isolate"])
def test_the_sums_of_feddyn_agree_after_a_late_confirmation(fault, caplog):
    options = {"rounds": 7, "devices": [1, 1, 0.8, 0.7, 1], "deadline_s": 1.0}
    states = run(feddyn, 1, lambda at: getattr(at, fault)("client2", for_s=1.7), **options).states
    sums = [state.own_sum.total for role, state in states.items() if role.endswith("trainer")]
    total = sum(value.item() for each in sums for name, value in each.items() if name.endswith("bias"))
    assert total == pytest.approx(states["server/coordinator"].changes.total["bias"].item())
    assert "missed a confirmation" in caplog.text


@pytest.mark.sample(2)
@pytest.mark.parametrize(("secure", "policy"), [("secagg", None), ("secagg", "rerun"), (None, None)])
def test_a_peer_that_skips_ahead_with_its_initial_model_warns(secure, policy, caplog):
    options = {"rounds": 14, "devices": [1], "deadline_s": 3.0, "secure": secure}
    run(dpsgd, 5, lambda at: at.crash("node2", how="reset", for_s=0.3), policy, **options)
    assert ("with its initial model" in caplog.text) == (secure is not None and policy is None)


@pytest.mark.sample(8)
@pytest.mark.parametrize("name", ["allreduce", "wagma", "rna", "dedloc", "moshpit", "gossip_pga", "selsync", "ps"])
def test_a_mask_of_the_smallest_float_does_not_overflow(name):
    net = nn.Linear(1, 1)
    net.register_buffer("mask", torch.tensor([0, 1, torch.finfo(torch.float32).min]))
    builder = import_module(f"rolecall.architectures.{name}")
    app = builder.app(TorchModel(net, loss="mse"), [DATA] * 4, rounds=12, lr=0.01, seed=0)
    torch.testing.assert_close(rc.run_sync(app, engine="sim").final.torch()["mask"], net.mask)
