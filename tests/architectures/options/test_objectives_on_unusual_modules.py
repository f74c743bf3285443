"""Objectives and personal layers on modules with hooks, compiled parts, checkpoints and in-place operations."""

from __future__ import annotations

from itertools import product

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg, fedrep, fedsgd, moon
from rolecall.core.notices import forget_warnings
from rolecall.learn import Objective, TorchModel

X = torch.randn(30, 6, generator=torch.Generator().manual_seed(1))
Y = X[:, :3].argmax(1)
DATA = [(TensorDataset(X + at, Y),) * 2 for at in range(2)]
DERIVED = [lambda layer: prune.l1_unstructured(layer, "weight", 0.3), nn.utils.weight_norm, nn.utils.spectral_norm]
GLOBAL_NET = None

pytestmark = pytest.mark.filterwarnings("ignore:.*weight_norm.*:FutureWarning")


def train(builder, net, data=DATA, **options):
    return rc.run_sync(builder.app(net, data, rounds=3, lr=0.2, batch_size=30, **options), engine="sim", seed=1)


def make_net(wrap=lambda layer: layer):
    torch.manual_seed(0)
    return nn.Sequential(wrap(nn.Linear(6, 6)), nn.Tanh(), nn.Linear(6, 3))


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("wrap", "source"), [*product(DERIVED, ["received", "stored"]), *product(DERIVED[:2], ["on_start"])]
)
def test_an_objective_reads_the_current_weight_of_a_pruned_or_normalized_layer(wrap, source):
    class Near(Objective):
        def on_start(self, net, context):
            context.keep_model("start", net)
            net.anchor = net[0].weight.detach().clone()

        def penalty(self, net, inputs, outputs, context):
            other = context.received if source == "received" else context.load_model("start")
            return (net[0].weight - (net.anchor if source == "on_start" else other[0].weight)).square().sum()

    net = make_net(wrap)
    optimizer = torch.optim.SGD(net.parameters(), 0.2)
    for _ in range(3):
        net.eval()(X)
        anchor = net[0].weight.detach().clone()
        for _ in range(2):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(net.train()(X), Y)
            (loss + (net[0].weight - anchor).square().sum()).backward()
            optimizer.step()
    found = train(fedavg, make_net(wrap), DATA[:1], objective=Near(), epochs=2).final.torch()
    torch.testing.assert_close(dict(found), dict(net.state_dict()))


@pytest.mark.parametrize("wrap", DERIVED[:2])
def test_an_own_test_reads_that_weight_too(wrap):
    def evaluate(net, loader, context):
        before = net[0].weight.clone()
        net(X)
        return {"loss": (net[0].weight - before).norm().item()}

    history = train(fedavg, TorchModel(make_net(wrap), evaluate=evaluate))
    assert {loss for _, loss in history.curve("client_loss")} == {0}


class Attending(nn.Module):
    """`forward` reads the weights of `out_proj` and `head` without calling them, so their hooks never run."""

    def __init__(self, normalizes_head):
        super().__init__()
        torch.manual_seed(0)
        self.attention, self.head = nn.MultiheadAttention(6, 2, batch_first=True), nn.Linear(6, 3)
        nn.utils.spectral_norm(self.head if normalizes_head else self.attention.out_proj)

    def forward(self, x):
        mixed = self.attention(*[x[:, None]] * 3)[0][:, 0]
        return nn.functional.linear(mixed, self.head.weight, self.head.bias)


@pytest.mark.parametrize("normalizes_head", [False, True])
def test_a_layer_that_is_never_called_is_not_normalized(normalizes_head):
    class Checking(Objective):
        def penalty(self, net, inputs, outputs, context):
            if not normalizes_head:
                torch.testing.assert_close(context.received(inputs), outputs)

    def evaluate(net, loader, context):
        return {"loss": nn.functional.cross_entropy(net(X), Y).item()}

    plain = train(fedavg, Attending(normalizes_head), DATA[:1])
    own = train(fedavg, TorchModel(Attending(normalizes_head), evaluate=evaluate), DATA[:1], objective=Checking())
    assert own.final == plain.final and own.last("client_loss") == pytest.approx(plain.last("client_loss"))


class Adapted(nn.Module):
    def __init__(self, hook):
        super().__init__()
        self.body, self.adapter = nn.Linear(6, 3), nn.Linear(3, 3)
        hooks = {
            "closure": lambda layer, args, outputs: outputs + self.adapter(outputs),
            "method": self.adapt,
            "no layer": lambda layer, args, outputs: outputs * self.scale,
        }
        self.scale = 2
        self.body.register_forward_hook(hooks[hook])

    def adapt(self, layer, args, outputs):
        return outputs + self.adapter(outputs)


@pytest.mark.parametrize("hook", ["closure", "method", "no layer"])
def test_a_hook_that_calls_a_layer_of_the_original_gets_a_warning(hook, caplog):
    forget_warnings()
    TorchModel(Adapted(hook))
    assert ("a hook of Linear is a function that refers to layers" in caplog.text) == (hook == "closure")


def test_so_does_a_hook_that_finds_the_module_in_a_global_variable(caplog, monkeypatch):
    monkeypatch.setitem(globals(), "GLOBAL_NET", net := Adapted("method"))
    net.body.register_forward_hook(lambda layer, args, outputs: GLOBAL_NET.adapter(outputs))
    forget_warnings()
    TorchModel(net)
    assert "a hook of Linear is a function that refers to layers" in caplog.text


def test_an_attribute_is_not_taken_for_the_global_variable_of_its_name(caplog, monkeypatch):
    net = make_net()
    monkeypatch.setitem(globals(), "adapter", nn.Linear(6, 6))
    net[0].adapter = globals()["adapter"]
    net[0].register_forward_hook(lambda layer, args, outputs: layer.adapter(outputs))
    forget_warnings()
    TorchModel(net)
    assert "refers to layers" not in caplog.text


class Halve(Objective):
    def on_start(self, net, context):
        last = [layer for layer in net.modules() if isinstance(layer, nn.Linear)][-1]
        last.register_forward_hook(lambda layer, args, outputs: outputs / 2)


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # the compiler reads it
def test_hooks_run_in_a_part_that_an_earlier_run_has_compiled():
    compiled_calls = []

    def backend(graph, examples):
        return lambda *args: compiled_calls.append(1) or graph(*args)

    def build(compiles):
        top = make_net()
        return nn.Sequential(nn.Linear(6, 6), nn.Tanh(), torch.compile(top, backend=backend) if compiles else top)

    torch.compiler.reset()
    for builder, options in (fedavg, {}), (fedavg, {"objective": Halve()}), (moon, {}), (fedrep, {}):
        compiled_calls.clear()
        plain, compiled = (train(builder, build(compiles), **options).last("client_loss") for compiles in (False, True))
        assert compiled == pytest.approx(plain, rel=1e-6)
        assert compiled_calls


class Distill(Objective):
    def penalty(self, net, inputs, outputs, context):
        return (outputs - context.received(inputs) / 2).square().mean()


class Scaling(nn.Sequential):
    in_place = False

    def forward(self, x):
        return super().forward(x.div_(4) if self.in_place else x / 4)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("builder", "options"), [(fedavg, {"objective": Distill()}), (fedsgd, {"objective": Distill()}), (moon, {})]
)
def test_a_penalty_gets_the_inputs_as_they_were_before_forward(builder, options):
    plain, in_place = Scaling(*make_net()), Scaling(*make_net())
    in_place.in_place = True
    assert train(builder, in_place, **options).final == train(builder, plain, **options).final


def test_a_penalty_can_differentiate_by_an_input_that_was_changed_in_place(caplog):
    class Differentiable(Scaling):
        def forward(self, x):
            return nn.Sequential.forward(self, x.div_(4).requires_grad_())

    class Smooth(Objective):
        def penalty(self, net, inputs, outputs, context):
            return torch.autograd.grad(outputs.sum(), inputs, create_graph=True)[0].square().mean()

    net = Differentiable(*make_net())
    assert train(fedavg, net, objective=Smooth()).final != train(fedavg, net).final
    assert "`penalty` gets the changed values" in caplog.text


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
@pytest.mark.parametrize("builder", [moon, fedrep])
@pytest.mark.parametrize("calls_layer", [False, True])
def test_outputs_of_a_reentrant_checkpoint_are_refused_whatever_it_hides(builder, calls_layer):
    class Hiding(nn.Sequential):
        def forward(self, x):
            head = self[2] if calls_layer else lambda hidden: nn.functional.linear(hidden, self[2].weight)
            outputs = checkpoint(head, self[0](x).tanh(), use_reentrant=True)
            self.probe = self[0](x).detach()
            return outputs

    with pytest.raises(rc.errors.ApplicationFailed, match="use_reentrant=False"):
        train(builder, Hiding(*make_net()))


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
def test_a_reentrant_checkpoint_after_a_named_head_does_not_matter():
    class Squashing(nn.Sequential):
        def forward(self, x):
            return checkpoint(torch.tanh, super().forward(x), use_reentrant=True)

    plain = train(moon, nn.Sequential(*make_net(), nn.Tanh()))
    assert train(moon, Squashing(*make_net()), head="2").final.distance(plain.final) < 1e-6


class Saving(nn.Module):
    def __init__(self, is_reentrant):
        super().__init__()
        self.top, self.body, self.is_reentrant = make_net(), nn.Linear(6, 6), is_reentrant
        self.top = self._modules.pop("top")  # so that it is the last layer

    def forward(self, x):
        return checkpoint(self.top, self.body(x), use_reentrant=self.is_reentrant)


@pytest.mark.sample(2)
@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
@pytest.mark.parametrize("builder", [moon, fedrep])
def test_a_head_in_a_reentrant_checkpoint_is_not_mistaken(builder):
    with pytest.raises(rc.errors.ApplicationFailed, match="use_reentrant=False"):
        train(builder, Saving(True))
    net = Saving(False)
    plain = train(builder, nn.Sequential(net.body, net.top)).last("client_loss")
    assert train(builder, net).last("client_loss") == pytest.approx(plain, rel=1e-6)


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
def test_a_named_head_in_a_reentrant_checkpoint_gets_a_warning(caplog):
    train(moon, Saving(True), head="top.2")
    assert "use_reentrant=False" in caplog.text


@pytest.mark.parametrize(("local", "warns"), [("2.*", True), (["1.*", "2.*"], False), ("alias.*", False)])
def test_a_personal_weight_that_is_tied_to_another_layer_gets_a_warning(local, warns, caplog):
    net = nn.Sequential(*(nn.Linear(6, 6) for _ in range(4)))
    net[2].weight, net.alias = net[1].weight, net[3]
    forget_warnings()
    TorchModel(net, local=local)
    assert ("'1.weight' is personal too" in caplog.text) == ("is personal too" in caplog.text) == warns


def test_a_lazy_buffer_is_named():
    with pytest.raises(rc.errors.ConfigError, match=r"buffer '1\.running_mean' is not known yet"):
        TorchModel(nn.Sequential(nn.Linear(6, 6), nn.LazyBatchNorm1d(affine=False)))


def test_an_objective_without_a_penalty_sees_the_targets():
    seen = []

    class Watching(Objective):
        def adjust_gradients(self, parameters, context):
            seen.append(context.targets.sum().item())

    train(fedavg, make_net(), DATA[:1], objective=Watching())
    assert seen == [Y.sum().item()] * 3


@pytest.mark.sample(2)
@pytest.mark.parametrize("wrap", [lambda layer: layer, lambda layer: torch.compile(layer, backend="eager")])
def test_a_module_may_hold_an_unregistered_wrapper_of_itself(wrap):
    class Wrapper(nn.Module):
        def __getattr__(self, name):
            return super().__getattr__(name)

    net = make_net(wrap)
    net.helpers = {"average": Wrapper()}
    net.helpers["average"].inner = net
    assert train(fedavg, net).final == train(fedavg, make_net(wrap)).final


def score_outputs(net, loader, context):
    return {"loss": net(X).square().mean().item()}


@pytest.mark.sample(5)
@pytest.mark.parametrize(
    ("builder", "model_options", "options"),
    [
        (fedavg, {}, {}),
        (fedavg, {"batched": True}, {}),
        (fedavg, {"evaluate": score_outputs}, {}),
        (fedavg, {"metrics": {"top": lambda outputs, targets: outputs.max()}}, {"devices": "phone"}),
        (fedsgd, {}, {}),
        (fedrep, {}, {}),
        (moon, {}, {}),
    ],
)
def test_an_override_of_train_need_not_return_the_module(builder, model_options, options):
    class Silent(nn.Sequential):
        def train(self, mode=True):
            super().train(mode)

    plain, silent = (
        train(builder, TorchModel(kind(*make_net(), nn.Dropout(0.1)), **model_options), **options)
        for kind in (nn.Sequential, Silent)
    )
    assert silent.final == plain.final and silent.curve("client_loss") == plain.curve("client_loss")
