"""Opacus beside the options of `TorchModel` and of the builders, compared with plain Opacus."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import diloco, dpsgd, fedavg, fedbuff, fedprox, fedrep
from rolecall.core.notices import forget_warnings
from rolecall.learn import TorchModel
from tests.architectures.options.lightning_wrapper import as_lightning

pytestmark = pytest.mark.filterwarnings("ignore:Full backward hook", "ignore:Secure RNG")

X = torch.randn(12, 3, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X[:, :1] * 2 + 1)


def make_net():
    from opacus import GradSampleModule

    net = nn.Linear(3, 1)
    for parameter in net.parameters():
        nn.init.constant_(parameter, 0.3)
    return GradSampleModule(net)


def make_optimizer(parameters, lr):
    from opacus.optimizers import DPOptimizer

    return DPOptimizer(torch.optim.SGD(parameters, lr), noise_multiplier=0, max_grad_norm=3.0, expected_batch_size=4)


def run(builder, model, **options):
    return rc.run_sync(builder.app(model, [DATA] * 2, test=DATA, rounds=1, lr=0.1, seed=1, **options), engine="sim")


def make_model(loop, **options):
    if loop == "built-in":
        return TorchModel(make_net, optimizer=make_optimizer, loss="mse", **options)

    def clip(self, optimizer, gradient_clip_val, gradient_clip_algorithm):
        nn.utils.clip_grad_norm_(self.parameters(), gradient_clip_val)

    module = as_lightning(
        make_net(),
        training_step=lambda self, batch, index: nn.functional.mse_loss(self(batch[0]), batch[1]),
        configure_optimizers=lambda self: make_optimizer(self.parameters(), 0.1),
        **({"configure_gradient_clipping": clip} if "clip_norm" in options else {}),
    )
    return TorchModel(module, **options | ({} if loop == "Lightning" else {"optimizer": make_optimizer}))


def assert_equal_weights(found, net):
    for value, expected in zip(found.values(), net.parameters(), strict=True):
        assert value == pytest.approx(expected.detach().numpy(), abs=1e-6)


LOOPS = pytest.mark.parametrize("loop", ["built-in", "Lightning", "Lightning with optimizer="])


@LOOPS
def test_accumulated_batches_make_the_step_of_plain_opacus(loop):
    net = make_net()
    optimizer = make_optimizer(net.parameters(), 0.1)
    for inputs, targets in zip(*(each.split(4) for each in DATA.tensors), strict=True):
        nn.functional.mse_loss(net(inputs), targets).backward()
    optimizer.step()
    assert_equal_weights(run(fedavg, make_model(loop, accumulate=3), batch_size=4).final, net)


@LOOPS
def test_clip_norm_acts_after_opacus_and_before_the_proximal_term(loop):
    net = make_net()
    optimizer = make_optimizer(net.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.mse_loss(net(X), DATA.tensors[1]).backward()
        optimizer.pre_step()
        assert nn.utils.clip_grad_norm_(net.parameters(), 0.5) > 0.5
        for parameter in net.parameters():
            parameter.grad += 2.0 * (parameter.detach() - 0.3)
        optimizer.original_optimizer.step()
    assert_equal_weights(run(fedprox, make_model(loop, clip_norm=0.5), batch_size=12, epochs=3, mu=2.0).final, net)


@pytest.mark.parametrize("is_lightning", [False, True])
def test_unequal_bounds_for_each_layer_are_refused_while_some_layers_are_frozen(is_lightning):
    from opacus import GradSampleModule
    from opacus.optimizers import DPPerLayerOptimizer

    def train(builder, bounds=(5, 5, 0.01, 0.01)):
        def per_layer(parameters, lr):
            settings = {"noise_multiplier": 0, "max_grad_norm": [*bounds], "expected_batch_size": 12}
            return DPPerLayerOptimizer(torch.optim.SGD(parameters, lr), **settings)

        net = GradSampleModule(nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2)))
        model = TorchModel(as_lightning(net) if is_lightning else net, optimizer=per_layer, local="*.1.*")
        data = TensorDataset(X, (X[:, 0] > 0).long())
        return rc.run_sync(builder.app(model, [(data, data)], rounds=1), engine="sim", seed=1)

    assert train(fedavg).status == train(fedrep, [0.5] * 4).status == "ok"
    with pytest.raises(rc.errors.RolecallError, match="4 bounds, but 2 of its parameters are trainable"):
        train(fedrep)


def test_clip_norm_ignores_the_raw_gradients_of_layers_that_opacus_does_not_train():
    from opacus import GradSampleModule

    def train(clip_norm):
        model = TorchModel(
            lambda: GradSampleModule(nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 1))),
            optimizer=lambda parameters, lr: make_optimizer([*parameters][2:], lr),
            loss="mse",
            clip_norm=clip_norm,
            seed=1,
        )
        return model.fit(model.parameters(), TensorDataset(X, X[:, :1] * 1e4), batch_size=12).params

    assert train(clip_norm=10.0) == train(clip_norm=None)  # Opacus's gradient is at most 12 * 3 / 4


def test_ghost_clipping_is_refused_in_the_built_in_loop():
    from opacus.grad_sample import GradSampleModuleFastGradientClipping
    from opacus.optimizers import DPOptimizerFastGradientClipping

    def make_ghost(parameters, lr):
        inner = torch.optim.SGD(parameters, lr)
        return DPOptimizerFastGradientClipping(inner, noise_multiplier=0, max_grad_norm=1.0, expected_batch_size=4)

    model = TorchModel(lambda: GradSampleModuleFastGradientClipping(nn.Linear(3, 1)), optimizer=make_ghost, loss="mse")
    with pytest.raises(rc.errors.ConfigError, match="ghost clipping"):
        model.fit(model.parameters(), DATA)


def test_the_accountant_of_an_optimizer_counts_each_step_once():
    steps = []

    def make_counted(parameters, lr):
        optimizer = make_optimizer(parameters, lr)
        optimizer.attach_step_hook(steps.append)
        return optimizer

    model = TorchModel(make_net, optimizer=make_counted, loss="mse", clip_norm=0.5)
    model.fit(model.parameters(), DATA, batch_size=4, epochs=2)
    assert len(steps) == 6


def test_stacking_is_refused():
    with pytest.raises(rc.errors.ConfigError, match="batched=True does not work with DPOptimizer"):
        TorchModel(make_net, optimizer=make_optimizer, loss="mse", batched=True)


def train_privately(net, loader, context):
    from opacus import PrivacyEngine

    net, optimizer, loader = PrivacyEngine().make_private(
        module=net,
        optimizer=torch.optim.SGD(net.parameters(), context.lr),
        data_loader=loader,
        noise_multiplier=1.0,
        max_grad_norm=1.0,
    )
    for _ in range(context.epochs):
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(net(inputs), targets, reduction="sum").backward()
            optimizer.step()


@pytest.mark.sample(3)
@pytest.mark.parametrize("builder", [fedavg, diloco, dpsgd, fedbuff])
@pytest.mark.parametrize(
    ("length", "is_repeated"), [({"local_steps": 3}, False), ({"local_steps": 7}, True), ({"epochs": 3}, False)]
)
def test_a_loader_that_repeats_samples_warns_of_the_epsilon(builder, length, is_repeated, caplog):
    forget_warnings()
    run(builder, TorchModel(nn.Linear(3, 1), train=train_privately, loss="mse"), batch_size=4, **length)
    assert caplog.text.count("Opacus's epsilon may be too small") == is_repeated
