"""A user's objectives and tensors in architectures that have their own."""

from __future__ import annotations

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg, feddyn, ifca, moon, scaffold
from rolecall.learn import MLP, Objective, ProximalTerm, TorchModel, Update

GENERATOR = torch.Generator().manual_seed(0)
X = [torch.randn(16, 2, generator=GENERATOR) * scale for scale in (0.7, 1.3)]
Y = [3 * X[0].sum(1, keepdim=True), -X[1].sum(1, keepdim=True)]
SMALL = {"clients": 3, "rounds": 3, "seed": 1}


class Recompute(Objective):
    """Replaces the gradient by a new one of the batch, as sharpness-aware minimization does."""

    def penalty(self, net, inputs, outputs, context):
        context.compute_loss = lambda: nn.functional.mse_loss(net(inputs), context.targets)

    def adjust_gradients(self, parameters, context):
        with torch.enable_grad():
            (parameters["weight"].grad,) = torch.autograd.grad(context.compute_loss(), parameters["weight"])


class LimitChange(Objective):
    def on_end(self, net, context):
        start = context.received_parameters["weight"]
        net.weight.data = start + (net.weight.data - start).clamp(-0.3, 0.3)


@pytest.mark.sample(2)
@pytest.mark.parametrize("objective", [Recompute(), LimitChange()])
def test_feddyn_reaches_the_optimum_beside_an_objective_that_replaces_gradients_or_weights(objective):
    torch.manual_seed(0)
    model = TorchModel(nn.Linear(2, 1, bias=False), loss="mse")
    data = [DataLoader(TensorDataset(x, y), 16) for x, y in zip(X, Y, strict=True)]
    options = {"rounds": 60, "test_every": 60, "epochs": 5, "lr": 0.1, "alpha": 2.0, "objective": objective}
    found = rc.run_sync(feddyn.app(model, data, test=data[0], **options), engine="sim").final.torch()["weight"]
    torch.testing.assert_close(found.T, torch.linalg.lstsq(torch.cat(X), torch.cat(Y)).solution, atol=5e-3, rtol=0)


class SecondPass(Objective):
    def penalty(self, net, inputs, outputs, context):
        return 0 * net(inputs.flip(0)).sum()


def test_moon_takes_the_representation_of_the_batch_although_another_penalty_runs_the_module():
    expected = rc.run_sync(moon.app(MLP, "digits", **SMALL), engine="sim").final.torch()
    for builder, objective in (moon, SecondPass()), (fedavg, [SecondPass(), moon.Contrastive()]):
        found = rc.run_sync(builder.app(MLP, "digits", objective=objective, **SMALL), engine="sim").final.torch()
        torch.testing.assert_close(found, expected)


def test_a_subclass_of_contrastive_may_pass_it_another_forward_pass():
    class OnView(moon.Contrastive):
        def penalty(self, net, inputs, outputs, context):
            return super().penalty(net, inputs.flip(0), net(inputs.flip(0)), context)  # the mean is the same

    expected = rc.run_sync(moon.app(MLP, "digits", **SMALL), engine="sim").final.torch()
    found = rc.run_sync(fedavg.app(MLP, "digits", objective=OnView(), **SMALL), engine="sim").final.torch()
    torch.testing.assert_close(found, expected)


def test_a_penalty_that_calls_the_head_gets_no_warning_from_moon(caplog):
    class OnPrototypes(Objective):
        def penalty(self, net, inputs, outputs, context):
            return net[-1](torch.ones(1, 8)).square().mean()

    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 10))
    history = rc.run_sync(moon.app(net, "digits", objective=OnPrototypes(), **SMALL), engine="sim")
    assert history.last("clients") == 3 and "MOON" not in caplog.text


class Clip(Objective):
    def adjust_gradients(self, parameters, context):
        nn.utils.clip_grad_norm_(parameters.values(), 0.1)


@pytest.mark.parametrize("builder", [feddyn, scaffold])
@pytest.mark.parametrize(("objective", "warns"), [(Clip(), True), (ProximalTerm(0.1), False)])
def test_an_objective_that_may_clip_before_the_correction_gets_a_warning(builder, objective, warns, caplog):
    rc.run_sync(builder.app(MLP, "digits", clients=2, rounds=1, objective=objective), engine="sim")
    assert ("adjust_gradients acts before the correction" in caplog.text) == warns


@pytest.mark.parametrize("builder", [feddyn, scaffold])
def test_an_optimizer_that_masks_gradients_also_masks_the_correction(builder):
    class Masking(torch.optim.SGD):
        def step(self, closure=None):
            self.param_groups[0]["params"][0].grad[0, 0] = 0
            super().step()

    net = nn.Linear(2, 1, bias=False)
    data = [TensorDataset(x, y) for x, y in zip(X, Y, strict=True)]
    app = builder.app(TorchModel(net, loss="mse", optimizer=Masking), data, test=data[0], rounds=3, epochs=2)
    moved = rc.run_sync(app, engine="sim").final.torch()["weight"] != net.weight
    assert moved.tolist() == [[False, True]]


def test_scaffold_passes_on_further_tensors_beside_its_control_variate():
    class Adding(scaffold.ControlledTrainer):
        async def fitted(self, params, step, seed):
            update = await super().fitted(params, step, seed)
            return msgspec.structs.replace(update, extra=rc.Tensors({"prototype": [2.0]}) | update.extra)

    class Reading(scaffold.ControlledCoordinator):
        async def merged(self, sent, params):
            self.log(prototypes=sum(float(update.extra["prototype"][0]) for update in sent.values()))
            return await super().merged(sent, params)

    found = rc.run_sync(scaffold.app(MLP, "digits", trainer=Adding, coordinator=Reading, **SMALL), engine="sim")
    assert found.last("prototypes") == 6
    assert found.final == rc.run_sync(scaffold.app(MLP, "digits", **SMALL), engine="sim").final


def test_ifca_names_an_override_that_skips_the_choice_of_clusters():
    class Skipping(ifca.ClusterCoordinator):
        async def ask(self, chosen, round, params) -> rc.Replies[Update]:
            return await self.call_round(self.trainers.only(chosen), ifca.ClusterTrainer.train, params, round)

    with pytest.raises(rc.errors.ApplicationFailed, match="override of `ask` must call super"):
        rc.run_sync(ifca.app(MLP, "digits", coordinator=Skipping, **SMALL), engine="sim")
