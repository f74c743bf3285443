"""Objectives and `context.state` on one model, against plain torch."""

from __future__ import annotations

import copy
import importlib
import math
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import rolecall as rc
from rolecall import learn
from rolecall.errors import CallerError, ConfigError, DeclarationError
from rolecall.learn import ArrayDataset, ClipNorm, Objective, ProximalTerm, TorchModel, TrainingContext

RANDOM = np.random.default_rng(0)
DATA = ArrayDataset(RANDOM.normal(size=(11, 4)), RANDOM.integers(0, 3, 11), 3)
X, Y = torch.tensor(DATA.x), torch.tensor(DATA.y)


def network(*middle):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(4, 5), *middle, nn.Tanh(), nn.Linear(5, 3)).double()


def train(model, data=DATA, **settings):
    return learn.train(model, model.parameters(), data, **{"batch_size": 4, "lr": 0.3, **settings})


def loop(net, loader, context, make=torch.optim.SGD):
    optimizer = make(net.parameters(), lr=context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        cross_entropy(net(x), y).backward()
        optimizer.step()


class Mixed(Objective):
    """One term of the outputs, the targets and the received model, and one of the weights."""

    def penalty(self, net, inputs, outputs, context):
        return self.compute(net, context.received, inputs, outputs, context.targets)

    def compute(self, net, received, inputs, outputs, targets):
        distances = (outputs - received(inputs).flip(1)).square().mean(1)
        return (distances * (1 + targets)).mean() + net[0].weight.square().sum()


@pytest.mark.parametrize(("accumulate", "size"), [(1, 11), (3, 4)])
@pytest.mark.parametrize(("reduction", "clip_norm"), [("mean", None), ("mean", 0.5), ("sum", None)])
def test_penalty_equals_plain_torch(accumulate, size, reduction, clip_norm):
    net, received, loss = network(), network().requires_grad_(False), nn.CrossEntropyLoss(reduction=reduction)
    model = TorchModel(net, loss=loss, accumulate=accumulate, clip_norm=clip_norm)
    found = train(model, epochs=3, batch_size=size, lr=0.05, mu=0.7, objective=Mixed()).update
    for _ in range(3):
        net.zero_grad()
        plain = loss(net(X), Y)
        (plain + Mixed().compute(net, received, X, net(X), Y)).backward()
        nn.utils.clip_grad_norm_(net.parameters(), clip_norm or math.inf)
        for value, start in zip(net.parameters(), received.parameters(), strict=True):
            value.data -= 0.05 * (value.grad + 0.7 * (value.data - start))
    assert found.params.distance(rc.Tensors(net.state_dict())) < 1e-12
    assert found.loss == pytest.approx(plain.item())


def test_penalty_runs_under_autocast():
    net, received = network().float(), network().float().requires_grad_(False)
    data = ArrayDataset(DATA.x[:1].astype("float32"), DATA.y[:1], 3)
    found = train(TorchModel(net, autocast="bfloat16"), data, objective=Mixed()).update.params
    with torch.autocast("cpu", torch.bfloat16):
        outputs = net(X[:1].float()).float()
        total = cross_entropy(outputs, Y[:1]) + Mixed().compute(net, received, X[:1].float(), outputs, Y[:1])
    total.backward()
    assert found.distance(rc.Tensors({name: each - 0.3 * each.grad for name, each in net.named_parameters()})) < 1e-6


def test_received_model_is_frozen_and_objectives_have_their_own_random_numbers():
    draws = []

    class Looking(Objective):
        def penalty(self, net, inputs, outputs, context):
            draws.append(torch.rand(1).item())
            assert not context.received.training
            assert not context.received(inputs).requires_grad
            assert rc.Tensors(context.received.state_dict()).digest() == model.parameters().digest()

    model = TorchModel(network(nn.Dropout(0.5), nn.BatchNorm1d(5)))
    assert train(model, objective=Looking()).update == train(model, objective=Looking()).update == train(model).update
    assert draws[:3] == draws[3:]
    assert len(set(draws)) == 3


def test_hooks_of_an_objective_do_not_reach_later_calls():
    class Doubling(Objective):
        def on_start(self, net, context):
            net.register_forward_hook(lambda layer, inputs, outputs: 2 * outputs)

    model = TorchModel(network())
    plain = train(model).update
    assert train(model, objective=Doubling()).update != plain
    assert train(model).update == plain


@pytest.mark.parametrize("own", [None, loop])
def test_proximal_term_equals_mu_in_any_loop(own):
    model = TorchModel(network(), train=own)
    assert train(model, objective=[ProximalTerm(0.5)]).update == train(model, mu=0.5).update != train(model).update


def test_lightning_takes_gradient_changes_and_refuses_a_penalty():
    model = TorchModel(importlib.import_module(".lightning_modules", __package__).Weighted)
    data = ArrayDataset(DATA.x.astype("float32"), DATA.y % 2, 2)

    class Freezing(Objective):
        def adjust_gradients(self, parameters, context):
            parameters["layer.bias"].grad = None

    moved = train(model, data, objective=Freezing()).update.params - model.parameters()
    assert moved["layer.weight"].all()
    assert not moved["layer.bias"].any()
    with pytest.raises(ConfigError, match=r"Mixed\.penalty needs the built-in loop, which Weighted\.training_step"):
        train(model, data, objective=Mixed())


def test_state_keeps_every_kind_of_value():
    values = {"count": 3, "rate": 0.1, "flag": True, "all": rc.Tensors({"a/b": np.ones(2)}, {"a/b": "statistics"})}
    seen = []

    def remember(net, loader, context):
        seen.append(copy.deepcopy(context._replace(lr=0).state))
        context.state.update(values, half=torch.ones(2, dtype=torch.bfloat16), model=net.state_dict())
        loop(net, loader, context)

    model = TorchModel(network(), train=remember)
    first = train(model)
    train(model, memory=train(TorchModel(network()), memory=first.memory).memory)
    assert seen[0] == {}
    assert rc.Tensors(seen[1].pop("model")) == first.update.params
    assert seen[1].pop("half").dtype == torch.bfloat16
    assert seen[1] == values
    assert [type(seen[1][key]) for key in values] == [int, float, bool, rc.Tensors]


def test_training_context_is_still_seven_values():
    context = TrainingContext(1, 2, 3, 0.1, 4, torch.device("cpu"), client="a")
    assert context == (1, 2, 3, 0.1, 4, torch.device("cpu"), "a")
    assert context.state == {}


@pytest.mark.parametrize(
    ("state", "message"),
    [
        ({"a": [1]}, "is a list"),
        ({"a": {"b": 1.0}}, r"\['b'\] is a float"),
        ({"a/b": 1}, "has the key"),
        ({"a": math.inf}, "infinite"),
    ],
)
def test_state_that_cannot_be_kept_is_refused(state, message):
    class Storing(Objective):
        def on_end(self, net, context):
            context.state.update(state)

    with pytest.raises(CallerError, match=message):
        train(TorchModel(network()), objective=Storing())


@pytest.mark.parametrize(("compute", "message"), [(lambda x: x, "shape"), (lambda x: x.sum().detach(), "no gradient")])
def test_useless_penalty_is_refused(compute, message):
    class Wrong(Objective):
        def penalty(self, net, inputs, outputs, context):
            return compute(outputs)

    with pytest.raises(CallerError, match=message):
        train(TorchModel(network()), objective=Wrong())


def test_model_subclass_applies_the_objective_or_fails():
    class Old(TorchModel):
        def train(
            self, params, data, *, epochs, steps, batch_size, lr, mu, seed, round, keep_optimizer, memory, control
        ):
            return super().train(params, data, batch_size=batch_size, lr=lr)

    class Dropping(TorchModel):
        def train(self, params, data, **settings):
            return super().train(params, data, batch_size=settings["batch_size"], lr=settings["lr"])

    class Passing(TorchModel):
        def train(self, params, data, **settings):
            return super().train(params, data, **settings)

    plain = TorchModel(network())
    assert train(Passing(network()), objective=Mixed()) == train(plain, objective=Mixed())
    for kind in (Old, Dropping):
        assert train(kind(network())) == train(plain)
        with pytest.raises(ConfigError, match=rf"{kind.__name__}\.train bypasses it"):
            train(kind(network()), objective=Mixed())


class Wrapper(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})
        self.inner = torch.optim.SGD(self.param_groups, lr=lr)

    def step(self, closure=None):
        return self.inner.step(closure)


def wrapped(net, loader, context):
    loop(net, loader, context, Wrapper)


def wrapped_with_closure(net, loader, context):
    optimizer = Wrapper(net.parameters(), context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        optimizer.step(lambda x=x, y=y: cross_entropy(net(x), y).backward())


def several(groups, factor):
    def function(net, loader, context):
        optimizers = [torch.optim.SGD(each.parameters(), context.lr * factor) for each in groups(net)]
        for x, y in loader:
            net.zero_grad()
            cross_entropy(net(x), y).backward()
            for optimizer in optimizers:
                optimizer.step()

    return function


@pytest.mark.parametrize(
    "function",
    [wrapped, wrapped_with_closure, several(lambda net: (net[0], net[2]), 1), several(lambda net: (net, net), 0.5)],
    ids=["wrapper", "closure", "one for each layer", "two for all layers"],
)
def test_gradients_are_corrected_once_with_any_arrangement_of_optimizers(function):
    plain = TorchModel(network(), train=loop)
    settings = {"mu": 1.0, "control": plain.parameters() * 0.1}
    found, expected = train(TorchModel(network(), train=function), **settings), train(plain, **settings)
    assert found.update.params.distance(expected.update.params) < 1e-12
    assert found.update.extra.distance(expected.update.extra) < 1e-12
    assert (found.steps, found.layer_steps) == (3, {})


def test_control_variate_of_a_layer_is_the_mean_over_its_own_steps():
    def function(net, loader, context):
        body, head = (torch.optim.SGD(layer.parameters(), context.lr) for layer in (net[0], net[2]))
        for x, y in loader:
            net.zero_grad()
            cross_entropy(net(x), y).backward()
            body.step()
        head.step()

    model = TorchModel(network(), train=function)
    control = model.parameters() * 0.1
    found = train(model, control=control)
    assert (found.steps, found.layer_steps) == (3, {"2.weight": 1, "2.bias": 1})
    for name, change in (model.parameters() - found.update.params).items():
        steps = found.layer_steps.get(name, found.steps)
        np.testing.assert_allclose(found.update.extra[name], change / (steps * 0.3) - control[name], atol=1e-12)


@pytest.mark.parametrize("unscales", [False, True])
def test_fused_optimizer_with_a_scaler_gets_the_same_corrections_and_skips_the_same_steps(unscales):
    def function(net, loader, context, fused):
        optimizer = torch.optim.SGD(net.parameters(), context.lr, fused=fused)
        scaler = torch.amp.GradScaler("cpu", enabled=fused)
        for step, (x, y) in enumerate(loader):
            if step == 1 and not fused:
                continue
            optimizer.zero_grad()
            scaler.scale(cross_entropy(net(x), y) * (math.inf if step == 1 else 1)).backward()
            if unscales:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()

    scaled, plain = (TorchModel(network().float(), train=partial(function, fused=each)) for each in (True, False))
    settings = {"mu": 1.0, "control": plain.parameters() * 0.1, "objective": ProximalTerm(0.5)}
    found, expected = train(scaled, **settings), train(plain, **settings)
    assert found.update.params.distance(expected.update.params) < 1e-6
    assert found.update.extra.distance(expected.update.extra) < 1e-6
    assert found.steps == train(scaled).steps == 2


def test_subclass_changes_a_default_by_assigning_it():
    class Small:
        limit = 0.02

    class Tight(ClipNorm):
        limit = 0.01

    class Mixing(Small, ClipNorm):
        other: int = 1

    class Strong(ProximalTerm):
        mu = 5.0

    assert (Tight().limit, Tight(0.5).limit, Mixing().limit, Strong().mu, ClipNorm().limit) == (0.01, 0.5, 0.02, 5, 1)
    with pytest.raises(DeclarationError, match="`limit`"):

        class Own(ClipNorm):
            limit = 0.01

            def __init__(self):
                super().__init__()


@pytest.mark.parametrize("kind", [ProximalTerm, ClipNorm])
@pytest.mark.parametrize("value", [-1, math.nan, "0.5", None])
def test_invalid_number_is_refused_by_the_constructor(kind, value):
    with pytest.raises(ConfigError, match=f"{kind.__name__}: (mu|limit) is"):
        kind(value)


def test_option_is_a_field_with_a_range():
    class Weighted(Objective):
        count: int = rc.option(minimum=1)
        weight: float = rc.option(0.5, "the weight", above=0)

    class Negative(Weighted):
        weight = -1.0

    assert vars(Weighted(2)) == {"count": 2, "weight": 0.5}
    for make, message in (partial(Weighted, 0), "count is 0"), (partial(Negative, 1), "weight is -1"):
        with pytest.raises(ConfigError, match=message):
            make()
