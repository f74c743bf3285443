"""The keyword `objective` in every architecture, and MOON and FedDyn, which are built on it."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from importlib import import_module

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import CATALOGUE, dpsgd, fedavg, fedbuff, feddyn, fedprox, fedsgd, moon, prsgd, selsync
from rolecall.architectures.base import Trainer
from rolecall.core.notices import forget_warnings
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import (
    MLP,
    ArrayDataset,
    ClipNorm,
    LogisticRegression,
    Objective,
    ProximalTerm,
    Scale,
    TorchModel,
    Update,
)
from rolecall.learn.privacy import SecureSum
from tests.architectures.conftest import small_net, small_shards
from tests.architectures.families import MATRIX
from tests.architectures.references import serial_objectives as serial
from tests.architectures.small import own_loop

SHARDS = small_shards()
SITES = [ArrayDataset(x, y, 3) for x, y in SHARDS]
SETTINGS = {"rounds": 5, "epochs": 2, "lr": 0.3, "seed": 7}


def build(builder, model=None, **options):
    return builder.app(model or small_net(), SITES, **{"test": SITES[0], "rounds": 3, "batch_size": 5, **options})


def run(app, **options):
    return rc.run_sync(app, engine="sim", **options)


def assert_equal(found, expected, atol=1e-12):
    for name, values in expected.items():
        np.testing.assert_allclose(found[name], values, rtol=0, atol=atol, err_msg=name)


class Decay(Objective):
    """Weight decay that grows with the number of the client's calls."""

    def on_start(self, net, context):
        context.state["calls"] = context.state.get("calls", 0) + 1

    def penalty(self, net, inputs, outputs, context):
        return 0.01 * context.state["calls"] * sum(value.square().sum() for value in net.parameters())


class GradientDecay(Objective):
    on_start = Decay.on_start

    def adjust_gradients(self, parameters, context):
        for value in parameters.values():
            value.grad += 0.02 * context.state["calls"] * value


class Counting(Objective):
    def on_start(self, net, context):
        CALLS.setdefault(context.client, []).append(context.state.get("calls", 0))
        context.state["calls"] = CALLS[context.client][-1] + 1


CALLS = {}


@pytest.mark.sample(18)
@pytest.mark.parametrize("name", CATALOGUE)
def test_objective_and_its_state_work_in_every_architecture(name):
    demo = CATALOGUE[name]
    options = MATRIX[name] | {key: demo.fixed[key] for key in demo.fixed.keys() & {"kind"}} | {"rounds": 3, "lr": 0.1}
    builder = import_module(f"rolecall.architectures.{demo.module}")
    test = None if name in ("ditto", "fedrep", "ifca") else SITES[0]
    CALLS.clear()

    def learn(objective):
        history = run(build(builder, objective=objective, test=test, seed=1, **options))
        return history.models["client1/trainer"] if name == "local-only" else history.final

    plain, by_loss, by_gradient = map(learn, (None, [Decay()], GradientDecay()))
    assert by_loss.distance(by_gradient) < 1e-6 < by_loss.distance(plain)
    assert learn(Counting()) == plain
    assert len(CALLS) == len(SITES)
    assert max(map(max, CALLS.values())) > 0


def test_gradients_of_an_objective_equal_plain_torch():
    net = small_net()
    found = run(build(fedsgd, objective=Decay(), batch_size=None, lr=0.3, fraction=1.0)).final
    x, y = (torch.from_numpy(np.concatenate(parts)) for parts in zip(*SHARDS, strict=True))
    for step in (1, 2, 3):
        net.zero_grad()
        nn.functional.cross_entropy(net(x), y).backward()
        for value in net.parameters():
            value.data -= 0.3 * (value.grad + 0.02 * step * value.data)
    assert_equal(found, net.state_dict())


def test_moon_equals_its_reference():
    own = {"mu": 2.0, "temperature": 0.3, **SETTINGS}
    expected = serial.moon(small_net(), SHARDS, count=2, size=5, **own)
    assert_equal(run(build(moon, fraction=0.5, **own)).final, expected)
    objective = moon.Contrastive(2.0, 0.3, head="2")
    assert_equal(run(build(fedavg, fraction=0.5, objective=objective, **SETTINGS)).final, expected)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("options", "atol"),
    [({}, 1e-12), ({"model": TorchModel(small_net(), train=own_loop)}, 1e-12), ({"secure": SecureSum()}, 1e-3)],
    ids=["plain", "train", "secure"],
)
def test_feddyn_equals_its_reference(options, atol):
    expected = serial.feddyn(small_net(), SHARDS, count=3, size=5, alpha=0.2, **SETTINGS)
    assert_equal(run(build(feddyn, fraction=0.75, alpha=0.2, **SETTINGS, **options)).final, expected, atol)


def test_feddyn_counts_only_the_clients_that_reply():
    class Failing(Objective):
        def on_start(self, net, context):
            if (context.client, context.round) == ("client2", 3):
                raise OSError("no data")

    expected = serial.feddyn(small_net(), SHARDS, count=4, size=5, alpha=0.2, failing=[(1, 3)], **SETTINGS)
    assert_equal(run(build(feddyn, fraction=1.0, alpha=0.2, objective=Failing(), **SETTINGS)).final, expected)


@pytest.mark.sample(3)
@pytest.mark.parametrize(("builder", "objective"), [(moon, None), (feddyn, None), (fedsgd, Decay())])
def test_state_is_checkpointed(builder, objective, tmp_path):
    options = {"fraction": 0.5, "objective": objective, "seed": 1}
    run(build(builder, rounds=4, **options), checkpoints=tmp_path, checkpoint_every=2)
    resumed = run(build(builder, rounds=6, **options), resume=tmp_path)
    assert resumed.resumed_round == 4
    assert resumed.final == run(build(builder, rounds=6, **options)).final


def test_mu_combines_with_an_objective():
    found = run(build(fedprox, mu=0.25, objective=ProximalTerm(0.5), seed=1)).final
    assert_equal(found, run(build(fedprox, mu=0.75, seed=1)).final)


@pytest.mark.parametrize("model", [LogisticRegression(), MLP(8, batched=True)], ids=["linear", "batched"])
def test_packaged_models_take_an_objective(model):
    def final(builder, **options):
        return run(builder.app(model, "digits", clients=4, rounds=1, batch_size=128, seed=1, **options)).final

    assert final(fedavg, objective=ProximalTerm(1.0)).distance(final(fedprox, mu=1.0)) < 1e-5


def test_state_is_not_sent():
    plain, own = (run(build(fedbuff, buffer_size=2, objective=each, seed=1)) for each in (None, moon.Contrastive(0.0)))
    assert own.final == plain.final
    assert own.sent_bytes[-1] == plain.sent_bytes[-1]


def test_train_function_keeps_state_where_gradients_are_exchanged():
    seen = []

    def count(net, loader, context):
        context.state["calls"] = context.state.get("calls", 0) + 1
        seen.append(context.state["calls"] == context.round)
        return own_loop(net, loader, context)

    model = TorchModel(small_net(), train=count)
    run(build(fedavg, model, fraction=1.0))
    run(build(fedsgd, model, fraction=1.0, objective=Objective()))
    assert seen == [True] * 24
    with pytest.raises(ApplicationFailed, match=r"objective=rolecall\.learn\.Objective\(\)"):
        run(build(fedsgd, model))


class OwnTask(Trainer):
    @rc.task
    async def train(self, params: rc.Tensors, round: int) -> Update:
        return self.model.fit(params, self.data)


class OwnFit(Trainer):
    async def fitted(self, params, step, seed):
        return self.model.fit(params, self.data)


class OwnSteps(dpsgd.app.architecture.roles["trainer"]):
    async def gradient(self, params, step, data=None):
        return self.model.gradient(params, self.data, step=step)

    async def run_local_steps(self, params, round):
        return self.model.fit(params, self.data).params


@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (fedavg, {"trainer": OwnTask}),
        (fedavg, {"trainer": OwnTask, "upload": "half"}),
        (fedavg, {"trainer": OwnFit}),
        (dpsgd, {"trainer": OwnSteps}),
    ],
)
def test_override_that_bypasses_the_objective_fails(builder, options):
    with pytest.raises(ApplicationFailed, match=f"an override in {options['trainer'].__name__} trains without it"):
        run(build(builder, objective=Decay(), **options))


class Misspelt(Objective):
    def penality(self, net, inputs, outputs, context):
        return outputs.sum()


class Short(Objective):
    def penalty(self, net, context):
        return None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"objective": Decay}, "found the class Decay"),
        ({"objective": Misspelt()}, "Misspelt has no effect"),
        ({"objective": Short()}, r"Define it as penalty\(self, net, inputs, outputs, context\)"),
        ({"objective": Decay(), "model": TorchModel(small_net(), train=own_loop)}, "needs the built-in loop"),
    ],
)
def test_unusable_objective_is_refused_by_the_builder(options, message):
    with pytest.raises(ConfigError, match=message):
        build(fedavg, **options)


def test_transforms_can_be_given_as_text():
    by_text, by_object = (run(build(fedavg, transforms=each, seed=1)) for each in ("clip_norm(0.01)", ClipNorm(0.01)))
    assert by_text.final == by_object.final != run(build(fedavg, seed=1)).final


SCRIPT = """
import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import LogisticRegression, Objective

class Pull(Objective):
    weight: float = 1.0

    def penalty(self, net, inputs, outputs, context):
        previous = context.load_model("previous")
        return None if previous is None else self.weight * (outputs - previous(inputs)).square().mean()

    def on_end(self, net, context):
        context.keep_model("previous", net)

if __name__ == "__main__":
    def final(engine, objective):
        app = fedavg.app(LogisticRegression, "digits", clients=2, fraction=1.0, rounds=2, objective=objective, seed=1)
        return rc.run_sync(app, engine=engine).final

    assert final("processes", Pull(2.0)) == final("local", Pull(2.0)) != final("local", Pull(1.0))
"""


@pytest.mark.integration
def test_objective_of_a_script_runs_on_processes(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    subprocess.run([sys.executable, "script.py"], cwd=tmp_path, check=True, timeout=240)


class LateFit(Trainer):
    async def fitted(self, params, step, seed):
        return await super().fitted(params, step, seed) if self.round == 1 else self.model.fit(params, self.data)


@pytest.mark.parametrize("options", [{}, {"upload": "half"}], ids=["plain", "codec"])
def test_override_that_bypasses_the_objective_in_a_later_round_fails(options):
    with pytest.raises(ApplicationFailed, match="an override in LateFit trains without it"):
        run(build(fedavg, objective=Decay(), trainer=LateFit, fraction=1.0, **options))


class HeadFirst(nn.Module):
    def __init__(self, wrap=lambda layer: layer, finish=lambda scores, features: scores):
        super().__init__()
        net = small_net()
        self.fc, self.body, self.finish = wrap(net[2]), net[:2], finish

    def forward(self, x):
        features = self.body(x)
        return self.finish(self.fc(features), features)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "options", [{}, {"wrap": nn.utils.parametrizations.weight_norm}, {"finish": lambda scores, _: scores.relu_()}]
)
def test_moon_finds_the_layer_that_produces_the_outputs(options):
    net = HeadFirst(**options)
    found, named, plain = (run(build(moon, net, rounds=2, seed=1, **own)) for own in ({}, {"head": "fc"}, {"mu": 0}))
    assert found.final == named.final != plain.final


def test_moon_refuses_outputs_of_several_layers():
    with pytest.raises(ApplicationFailed, match=r"'body\.0', 'fc'.*head="):
        run(build(moon, HeadFirst(finish=lambda scores, features: scores + features[:, :3])))


@pytest.mark.parametrize("kind", [moon.Contrastive, feddyn.DynamicRegularizer, partial(Scale, [1])])
def test_text_is_no_weight(kind):
    with pytest.raises(ConfigError, match=r"is '0\.5'"):
        kind("0.5")


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("builder", "options", "kind", "is_idle"),
    [
        (fedsgd, {}, ProximalTerm, True),
        (fedsgd, {}, feddyn.DynamicRegularizer, True),
        (dpsgd, {}, ProximalTerm, True),
        (dpsgd, {"local_steps": 2}, ProximalTerm, False),
        (fedavg, {"local_steps": 1}, ProximalTerm, True),
        (fedavg, {"local_steps": 1}, feddyn.DynamicRegularizer, False),
        (prsgd, {}, ProximalTerm, False),
    ],
)
def test_objective_warns_once_if_a_training_is_too_short_for_it(builder, options, kind, is_idle, caplog):
    forget_warnings()
    found, plain = (run(build(builder, objective=each, rounds=2, seed=1, **options)) for each in (kind(1.0), None))
    assert (found.final == plain.final) == is_idle
    assert caplog.text.count(f"{kind.__name__} has no effect") == is_idle


class Recording(Objective):
    seen: list

    def on_start(self, net, context):
        self.seen.append((context.round, context.lr))


@pytest.mark.parametrize("name", ["selsync", "allreduce"])
def test_an_objective_gets_the_round_and_its_rate_where_peers_compute_gradients(name):
    objective, builder = Recording([]), import_module(f"rolecall.architectures.{name}")
    run(builder.app(MLP, "digits", clients=2, batch_size=256, rounds=8, lr=lambda r: 0.1 / r, objective=objective))
    assert sorted(objective.seen) == [(round, 0.1 / round) for round in range(1, 9) for _ in range(2)]


class Evaluating(Objective):
    layer: str

    def on_start(self, net, context):
        net.get_submodule(self.layer).eval()


def loop_without_mode(net, loader, context):
    optimizer = torch.optim.SGD(net.parameters(), lr=context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x), y).backward()
        optimizer.step()


@pytest.mark.sample(3)
@pytest.mark.parametrize("layer", ["1", ""], ids=["layer", "whole module"])
@pytest.mark.parametrize(("builder", "train"), [(fedavg, None), (fedavg, loop_without_mode), (fedsgd, None)])
def test_on_start_can_keep_a_layer_in_evaluation_mode(builder, train, layer):
    net = nn.Sequential(small_net(), nn.BatchNorm1d(3), nn.BatchNorm1d(3)).double().eval()
    final = run(build(builder, TorchModel(net, train=train), objective=Evaluating(layer))).final
    assert [final[f"{index}.running_mean"].any() for index in (1, 2)] == [not layer, True]


class KeepsModels(Objective):
    def on_start(self, net, context):
        context.keep_model("previous", net)
        context.keep_model("changes", net)


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [moon, feddyn])
def test_common_keys_of_the_state_are_left_to_the_user(builder):
    assert run(build(builder, objective=KeepsModels(), seed=1)).final == run(build(builder, seed=1)).final


@pytest.mark.parametrize("layers", [("1", ""), ("", "1")])
def test_a_layer_stays_in_evaluation_mode_beside_another_objective(layers):
    net = nn.Sequential(small_net(), nn.BatchNorm1d(3), nn.BatchNorm1d(3)).double()
    final = run(build(fedavg, net, objective=[Evaluating(layer) for layer in layers])).final
    assert [final[f"{index}.running_mean"].any() for index in (1, 2)] == [False, True]


class Decaying(Objective):
    def adjust_gradients(self, parameters, context):
        for parameter in parameters.values():
            parameter.grad += 0.5 * parameter.data


class Clamping(Objective):
    def on_end(self, net, context):
        net.weight.data.clamp_(-0.1, 0.1)


@pytest.mark.parametrize("objective", [Decaying(), Clamping()], ids=["adjust_gradients", "on_end"])
def test_a_step_of_selsync_runs_the_methods_in_the_usual_order(objective):
    torch.manual_seed(0)
    net, x = nn.Linear(4, 2), torch.randn(40, 4)
    y = x[:, :2].argmax(1)
    data, model = ArrayDataset(x.numpy(), y.numpy()), TorchModel(net, clip_norm=0.1)
    app = selsync.app(model, [(data, data)], rounds=5, lr=0.3, batch_size=40, objective=objective)
    found = rc.run_sync(app, engine="sim").final
    for _ in range(5):
        net.zero_grad()
        nn.functional.cross_entropy(net(x), y).backward()
        nn.utils.clip_grad_norm_(net.parameters(), 0.1)
        objective.adjust_gradients(dict(net.named_parameters()), None)
        torch.optim.SGD(net.parameters(), 0.3).step()
        objective.on_end(net, None)
    np.testing.assert_allclose(found["weight"], net.weight.detach(), atol=1e-6)


def test_the_votes_of_selsync_do_not_depend_on_a_hook_that_changes_nothing():
    class Idle(Objective):
        def on_end(self, net, context):
            pass

    def count(**options):
        model = TorchModel(small_net(), optimizer=torch.optim.Adam)
        history = run(build(selsync, model, rounds=40, lr=0.01, window=3, delta=0.05, smoothing=0.5, **options))
        return history.curve("synchronized")

    assert count(objective=Idle()) == count()
