"""Objectives that freeze layers or run the module themselves, and attacks on gradients, against plain torch."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

import rolecall as rc
from rolecall.architectures import allreduce, ditto, dpsgd, fedavg, fedprox, fedrep, fedsgd, ps, scaffold
from rolecall.core.notices import forget_warnings
from rolecall.learn import ArrayDataset, Objective, Scale, SignFlip, TorchModel
from tests.architectures.options import lightning_wrapper

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)
DATA = ArrayDataset(X.numpy(), Y.numpy())


def make_layers(width=4):
    return nn.Sequential(*(nn.Linear(*shape, bias=False) for shape in [(4, 4), (4, width), (width, 4)]))


def run(builder, model, clients=1, **options):
    return rc.run_sync(builder.app(model, [DATA] * clients, test=DATA, **options), engine="sim", seed=1).final.torch()


def step(net, optimizer):
    optimizer.zero_grad()
    cross_entropy(net(X), Y).backward()
    optimizer.step()


def assert_equal_weights(found, net):
    torch.testing.assert_close(found, {name: net.state_dict()[name] for name in found})


class Alternate(Objective):
    def on_start(self, net, context):
        [*net.parameters()][1 + context.round % 2].requires_grad_(False)


def alternate_in_torch(net):
    net = copy.deepcopy(net)
    optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
    for round in range(1, 5):
        for at in (1, 2):
            net[at].requires_grad_(at != 1 + round % 2)
        for _ in range(3):
            step(net, optimizer)
    return net


def of_trainable(parameters, lr, momentum=0.9):
    return torch.optim.SGD([each for each in parameters if each.requires_grad], lr, momentum)


ALTERNATING = {"rounds": 4, "epochs": 3, "lr": 0.1, "keep_optimizer": True, "objective": Alternate()}


@pytest.mark.parametrize("optimizer", ["sgd", of_trainable])
@pytest.mark.parametrize(("builder", "clients", "width"), [(fedavg, 1, 4), (fedavg, 1, 2), (dpsgd, 3, 4)])
def test_each_layer_keeps_its_momentum_while_another_is_frozen(builder, clients, width, optimizer):
    net = make_layers(width)
    net[0].requires_grad_(False)
    found = run(builder, TorchModel(net, optimizer=optimizer, momentum=0.9), clients, **ALTERNATING)
    assert_equal_weights(found, alternate_in_torch(net))


def as_lightning(layers, **methods):
    own = {"configure_optimizers": lambda self: of_trainable(self.parameters(), 0.1)}
    return lightning_wrapper.as_lightning(layers, **own | methods)


@pytest.mark.parametrize("options", [{}, {"optimizer": "sgd", "momentum": 0.9}], ids=["its own", "replaced"])
def test_so_does_each_layer_of_a_lightning_module(options):
    net = make_layers()
    found = run(fedavg, TorchModel(as_lightning(net), **options), **ALTERNATING)
    assert_equal_weights(found, as_lightning(alternate_in_torch(net)))


class InEvenRounds(Objective):
    def on_start(self, net, context):
        next(net.parameters()).requires_grad_(context.round % 2 == 0)


@pytest.mark.parametrize("options", [{}, {"optimizer": of_trainable}, {"momentum": 0.9}], ids=["own", "given", "sgd"])
def test_also_if_its_optimizer_has_a_layer_in_some_rounds_only(options):
    net = make_layers()
    net[0].requires_grad_(False)
    model = TorchModel(as_lightning(net), exchange="*", **options)
    found = run(fedavg, model, **ALTERNATING | {"objective": InEvenRounds()})
    optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
    for round in range(1, 5):
        net[0].requires_grad_(round % 2 == 0)
        for _ in range(3):
            step(net, optimizer)
    assert_equal_weights(found, as_lightning(net))


@pytest.mark.parametrize("clip_norm", [None, 1e6])
@pytest.mark.parametrize("options", [{}, {"optimizer": of_trainable}, {"momentum": 0.9}], ids=["own", "given", "sgd"])
def test_training_and_applied_gradients_of_a_lightning_module_share_their_momentum(options, clip_norm):
    net = make_layers()
    net[0].requires_grad_(False)
    model = TorchModel(as_lightning(copy.deepcopy(net)), clip_norm=clip_norm, **options)
    params, memory = model.parameters(), None
    for _ in range(2):
        trained = model.train(params, DATA, lr=0.1, keep_optimizer=True, memory=memory)
        gradient = model.gradient(trained.update.params, DATA)
        stepped = model.apply_gradient(trained.update.params, gradient, lr=0.1, memory=trained.memory)
        params, memory = stepped.update.params, stepped.memory
    optimizer = of_trainable(net.parameters(), 0.1)
    for _ in range(4):
        step(net, optimizer)
    assert_equal_weights(params.torch(), as_lightning(net))


def test_momentum_that_was_saved_by_its_position_in_the_optimizer_is_resumed():
    net = make_layers()
    net[0].requires_grad_(False)
    optimizer = of_trainable(net.parameters(), 0.1)
    step(net, optimizer)
    saved = optimizer.state_dict()["state"]
    memory = rc.Tensors({f"optimizer.{at}.momentum_buffer": saved[at]["momentum_buffer"].clone() for at in saved})
    model = TorchModel(as_lightning(copy.deepcopy(net)))
    params = model.parameters()
    for _ in range(2):
        trained = model.train(params, DATA, lr=0.1, keep_optimizer=True, memory=memory)
        params, memory = trained.update.params, trained.memory
        step(net, optimizer)
    assert_equal_weights(params.torch(), as_lightning(net))


class WithoutGroups:
    def __init__(self, parameters, lr):
        inner = of_trainable(parameters, lr)
        for name in "step", "zero_grad", "state_dict", "load_state_dict":
            setattr(self, name, getattr(inner, name))


class WithoutPositions(torch.optim.SGD):
    def __init__(self, parameters, lr):
        super().__init__(parameters, lr, momentum=0.9)

    def state_dict(self):
        return super().state_dict() | {"param_groups": [{}]}

    def load_state_dict(self, state_dict):
        super().load_state_dict(super().state_dict() | {"state": state_dict["state"]})


@pytest.mark.parametrize(
    ("builder", "optimizer", "options"),
    [(fedsgd, WithoutGroups, {}), (fedavg, WithoutPositions, {"keep_optimizer": True})],
)
def test_an_optimizer_that_does_not_tell_its_parameters_keeps_its_state_by_position(builder, optimizer, options):
    net = make_layers()
    found = run(builder, TorchModel(as_lightning(net), optimizer=optimizer), rounds=3, lr=0.1, **options)
    plain = of_trainable(net.parameters(), 0.1)
    for _ in range(3):
        step(net, plain)
    assert_equal_weights(found, as_lightning(net))


def test_sgd_warns_of_a_layer_that_a_lightning_module_unfreezes_and_the_advice_works(caplog):
    def train(**options):
        forget_warnings()
        module = as_lightning(net, on_train_epoch_start=lambda self: self.net[0].requires_grad_(self.current_epoch > 0))
        model = TorchModel(module, exchange="*", momentum=0.9, **options)
        return run(fedavg, model, rounds=2, epochs=3, lr=0.1, keep_optimizer=True)

    net = make_layers()
    net[0].requires_grad_(False)
    found = train(optimizer=torch.optim.SGD)
    assert "has unfrozen" not in caplog.text
    assert train()["net.0.weight"].equal(net[0].weight)
    assert "has unfrozen 'net.0.weight'" in caplog.text and "optimizer=torch.optim.SGD" in caplog.text
    optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
    for epoch in [0, 1, 2] * 2:
        net[0].requires_grad_(epoch >= 1)
        step(net, optimizer)
    assert_equal_weights(found, as_lightning(net))


def test_fedrep_clips_only_the_part_that_it_trains_also_if_the_loop_unfreezes_the_other():
    net = make_layers()
    module = as_lightning(
        net,
        on_train_start=lambda self: self.requires_grad_(True),
        on_after_backward=lambda self: self.log("norm", sum(each.grad.norm() for each in self.parameters())),
    )
    model = TorchModel(module, local="net.2.*", optimizer=torch.optim.SGD, clip_norm=0.01)
    app = fedrep.app(model, [(DATA, DATA)], rounds=1, head_epochs=1, lr=1.0)
    found = rc.run_sync(app, engine="sim", seed=1).models["client1/trainer"].torch()
    for part in net[2], net[:2]:
        net.zero_grad()
        cross_entropy(net(X), Y).backward()
        assert nn.utils.clip_grad_norm_(part.parameters(), 0.01) > 0.01
        torch.optim.SGD(part.parameters(), 1.0).step()
    assert_equal_weights(found, module)


@pytest.mark.parametrize("builder", [ditto, scaffold])
def test_only_scaffold_warns_of_lbfgs(builder, caplog):
    def train(net, loader, context):
        def closure():
            net.zero_grad()
            (loss := cross_entropy(net(X), Y)).backward()
            return loss

        torch.optim.LBFGS(net.parameters(), context.lr, max_iter=2).step(closure)

    forget_warnings()
    run(builder, TorchModel(make_layers(), train=train), rounds=1)
    assert ("With LBFGS" in caplog.text) == (builder is scaffold)


@pytest.mark.parametrize("options", [{"mu": 1e-9}, {"mu": 0, "objective": Objective()}])
def test_what_a_callback_has_frozen_stays_out_of_the_optimizer(options):
    class Finetuning(pytest.importorskip("pytorch_lightning").callbacks.BaseFinetuning):
        def freeze_before_training(self, module):
            self.freeze(module.net[0])

        def finetune_function(self, module, epoch, optimizer):
            if epoch == 1:
                self.unfreeze_and_add_param_group(module.net[0], optimizer)  # at a tenth of the rate

    net = as_lightning(make_layers(), configure_callbacks=lambda self: [Finetuning()])
    common = {"rounds": 1, "epochs": 3, "lr": 0.1}
    torch.testing.assert_close(run(fedprox, net, **common, **options), run(fedavg, net, **common))


@pytest.mark.filterwarnings("ignore:Secure RNG turned off", "ignore:Full backward hook")
def test_opacus_may_be_attached_while_a_layer_is_frozen():
    def configure_optimizers(self):
        self.private = (
            pytest.importorskip("opacus")
            .PrivacyEngine()
            .make_private(
                module=self,
                optimizer=torch.optim.SGD(self.parameters(), 0.1),
                data_loader=torch.utils.data.DataLoader([*zip(X, Y, strict=True)], len(X)),
                noise_multiplier=0.0,
                max_grad_norm=1e6,
                poisson_sampling=False,
            )
        )
        return self.private[1]

    net = make_layers()
    module = as_lightning(net, configure_optimizers=configure_optimizers)
    app = fedrep.app(TorchModel(module, local="net.2.*"), [(DATA, DATA)], rounds=1, lr=0.1)  # holds nothing out
    found = rc.run_sync(app, engine="sim", seed=1).models["client1/trainer"].torch()
    for part in [net[2]] * 5 + [net[:2]]:
        step(net, torch.optim.SGD(part.parameters(), 0.1))
    assert_equal_weights(found, module)


def test_a_layer_trains_from_the_step_at_which_an_objective_unfreezes_it_again():
    class HeadFirst(Objective):
        def on_start(self, net, context):
            net[0].requires_grad_(False)

        def penalty(self, net, inputs, outputs, context):
            net[0].requires_grad_(context.step >= 1)  # for the next forward pass

    net = make_layers()
    found = run(fedavg, net, rounds=1, epochs=6, lr=0.5, objective=HeadFirst())
    optimizer = torch.optim.SGD(net.parameters(), 0.5)
    for at in range(6):
        net[0].requires_grad_(at >= 2)
        step(net, optimizer)
    assert_equal_weights(found, net)


class FromRoundTwo(Objective):
    def on_start(self, net, context):
        net[0].requires_grad_(context.round > 1)


@pytest.mark.parametrize("builder", [fedavg, fedsgd, allreduce, ps])
def test_an_exchanged_layer_that_was_given_frozen_is_not_unfrozen_and_the_advice_works(builder):
    net, options = make_layers(), {"rounds": 3, "lr": 0.5, "objective": FromRoundTwo()}
    net[0].requires_grad_(False)
    with pytest.raises(rc.errors.ApplicationFailed, match=r"'0.weight' has a gradient.*freeze it in on_start"):
        run(builder, TorchModel(net, exchange="*"), 2, **options)
    found = run(builder, TorchModel(net.requires_grad_(True), exchange="*"), 2, **options)
    optimizer = torch.optim.SGD(net.parameters(), 0.5)
    for round in (1, 2, 3):
        net[0].requires_grad_(round > 1)
        step(net, optimizer)
    assert_equal_weights(found, net)


@pytest.mark.parametrize("builder", [fedavg, fedsgd])
def test_a_gradient_of_a_layer_that_is_not_exchanged_gets_a_warning(caplog, builder):
    class Unfreezing(Objective):
        def penalty(self, net, inputs, outputs, context):
            net.requires_grad_(True)  # as peft's disable_adapter() does for adapters when it ends
            return cross_entropy(net(inputs), context.targets)

    forget_warnings()
    net = make_layers()
    found = run(builder, TorchModel(net, exchange="2.*"), rounds=1, lr=0.25, objective=Unfreezing())
    step(net, torch.optim.SGD(net[2].parameters(), 0.5))
    assert_equal_weights(found, net)
    assert "'0.weight' has a gradient, but is not sent" in caplog.text


def test_a_penalty_under_autocast_sees_the_weights_that_it_has_changed():
    def cast():
        return torch.autocast("cpu", torch.bfloat16)

    def compare_with_halved(net):
        with cast():
            whole = net(X).float()
        net[0].weight.data.mul_(0.5)
        with cast(), torch.no_grad():
            halved = net(X).float()
        net[0].weight.data.mul_(2)
        return 10 * mse_loss(whole, halved)

    class Consistency(Objective):
        def penalty(self, net, inputs, outputs, context):
            return compare_with_halved(net)

    net = make_layers()
    found = run(fedavg, TorchModel(net, autocast="bfloat16"), rounds=1, lr=1.0, objective=Consistency())
    with cast():
        outputs = net(X).float()
    (cross_entropy(outputs, Y) + compare_with_halved(net)).backward()
    gradient = net[0].weight.grad
    assert (net[0].weight - found["0.weight"] - gradient).norm() < 0.01 * gradient.norm()  # bfloat16 has 8 bits


@pytest.mark.parametrize("attack", [SignFlip([1], 2), Scale([1], -2)])
@pytest.mark.parametrize("builder", [fedsgd, allreduce, ps])
def test_an_attack_does_not_make_an_unused_parameter_decay(builder, attack):
    net = nn.Linear(4, 4)
    net.unused = nn.Parameter(torch.ones(3))
    found = run(builder, TorchModel(net, weight_decay=0.1), 3, rounds=3, lr=0.5, transforms=[attack])
    torch.testing.assert_close(found["weight"], net.weight * 0.95**3)  # the gradients cancel
    assert found["unused"].equal(net.unused)
