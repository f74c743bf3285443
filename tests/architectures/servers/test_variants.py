"""The common keywords in the variants of FedAvg and in the trees, against serial loops."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from msgspec import structs

import rolecall as rc
from rolecall.architectures import (
    diloco,
    etree,
    fedat,
    fedavg,
    fedbuff,
    fednova,
    fedprox,
    fedsgd,
    hfl,
    qfedavg,
    scaffold,
)
from rolecall.architectures.base import DataReporter, EpochsByData, PerClientSettings, PlannedTrainer
from rolecall.core.errors import ConfigError
from rolecall.learn import (
    ArrayDataset,
    ClipNorm,
    FedAvgM,
    Median,
    Objective,
    Scale,
    TorchModel,
    Transform,
    Update,
    WeightedMean,
)
from tests.architectures.references import serial
from tests.architectures.small import MODEL, SEED, own_loop, regression, shares, start

LR, ROUNDS, STEPS = 0.2, 3, 2
DATA = shares(4)
SIZES = np.array([len(data) for data in DATA])


def build(module: Any, data: Any = DATA, model: Any = MODEL, **options: Any) -> rc.App:
    return module.app(model, data, **{"rounds": ROUNDS, "lr": LR, "batch_size": 4, "seed": SEED} | options)


def run(app: rc.App) -> rc.History:
    return rc.run_sync(app, engine="sim")


def assert_final(history: rc.History, expected: serial.Vector) -> None:
    np.testing.assert_allclose(history.final.flat, expected, rtol=1e-9, atol=1e-12)


def make_clients(role: str = "client{}/trainer", data: Any = DATA) -> list[serial.Node]:
    seeds = (serial.seed_for(SEED, role.format(number), "batches", 0) for number in range(1, len(data) + 1))
    return [serial.Node(each.x, each.y, seed, 4, LR) for each, seed in zip(data, seeds, strict=True)]


def compute_loss(client: serial.Node, params: serial.Vector) -> float:
    logits = client.x @ params[: -serial.CLASSES].reshape(serial.CLASSES, -1).T + params[-serial.CLASSES :]
    return float(np.mean(np.log(np.exp(logits).sum(1)) - logits[np.arange(len(client.y)), client.y]))


def run_serially(module: Any, send: Any = lambda number, change: change, decay: float = 0.0) -> serial.Vector:
    """Return the model of a variant after rounds of `STEPS` steps; `send` is what happens to a client's change."""
    params, clients, variates = start(), make_clients(), np.zeros((len(DATA), serial.SIZE))
    for round in range(ROUNDS):
        controls = (np.average(variates, 0, SIZES) - variates) * (module is scaffold)
        changes = []
        for at, client in enumerate(clients):
            own, gradients = params, []
            for step in range(round * STEPS, (round + 1) * STEPS):
                gradients.append(client.gradient(own, step) + decay * own)
                own = own - LR * (gradients[-1] + controls[at] + 0.1 * (own - params) * (module is fedprox))
            variates[at] = np.mean(gradients, 0)
            changes.append(send(at + 1, own - params))
        if module is qfedavg:
            losses = np.array([compute_loss(client, params) for client in clients]) + 1e-10
            params = params + losses @ changes / LR / (np.square(np.divide(changes, LR)).sum() + losses.sum() / LR)
        else:
            params = params + np.average(changes, 0, SIZES)
    return params


VARIANTS = pytest.mark.parametrize(
    "module", [fedavg, fedprox, scaffold, fednova, qfedavg], ids=lambda module: module.app.architecture.name
)


@VARIANTS
def test_local_steps_continue_the_batches_and_keep_the_weights(module: Any) -> None:
    history = run(build(module, local_steps=STEPS))
    assert_final(history, run_serially(module))
    read = [sum(len(client.batch(step)) for step in (4, 5)) for client in make_clients()]
    assert [history.last("trained", f"client{number}/trainer") for number in (1, 2, 3, 4)] == read


def clip(change: serial.Vector, limit: float) -> serial.Vector:
    return change * min(1, limit / np.linalg.norm(change))


def attack_and_clip(number: int, change: serial.Vector) -> serial.Vector:
    return clip(change * (-3 if number == 1 else 1), 0.6)


ATTACK_AND_CLIP = [Scale([1], -3), ClipNorm(0.6)]


@pytest.mark.sample(2)
@VARIANTS
def test_transforms_change_the_update_and_not_what_a_variant_measures(module: Any) -> None:
    history = run(build(module, local_steps=STEPS, transforms=ATTACK_AND_CLIP))
    assert_final(history, run_serially(module, attack_and_clip))


@pytest.mark.parametrize(
    ("module", "options", "message"),
    [
        (fedavg, {"local_steps": 2, "epochs": 2}, "local_steps=2 overrides epochs=2"),
        (diloco, {"local_steps": 2, "epochs": 2}, "local_steps=2 overrides epochs=2"),
        (fedavg, {"local_steps": 2, "trainer": PlannedTrainer}, "PlannedTrainer does not take .*local_steps"),
        (fedprox, {"trainer": fedavg.Trainer}, "Trainer has no option mu"),
        (diloco, {"trainer": fedavg.Trainer}, "Trainer has no option local_steps of its own"),
        (fedprox, {"mu": 0.3, "trainer": rc.RoleSpec(fedprox.ProximalTrainer, {"mu": 0.2})}, "overrides it"),
        (etree, {"relocate": True, "organize_every": 1, "rule": Median()}, "rule= would have no effect"),
        (etree, {"relocate": True, "organize_every": 1, "transforms": [ClipNorm()]}, "`on_server` would have no"),
        (scaffold, {"coordinator": fedavg.Coordinator}, "Derive it from scaffold.ControlledCoordinator"),
        (diloco, {"keep_optimizer": True, "model": TorchModel(regression().module, train=own_loop)}, "keep_optimizer"),
    ],
)
def test_a_setting_that_would_be_lost_is_refused(module: Any, options: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        build(module, **options)


def test_local_steps_are_refused_beside_the_epochs_of_a_configurator() -> None:
    coordinator = rc.RoleSpec(fedavg.Coordinator, extensions=[PerClientSettings])
    trainer = rc.RoleSpec(fedavg.Trainer, extensions=[DataReporter])
    app = build(fedavg, local_steps=2, coordinator=coordinator, trainer=trainer)
    server = {**app.roles["server"], "configurator": rc.RoleSpec(EpochsByData, {"samples": 17})}
    with pytest.raises(rc.errors.RolecallError, match="local_steps=2 overrides epochs="):
        run(structs.replace(app, roles={**app.roles, "server": server}))


class OwnTraining(fedavg.Trainer):
    async def fitted(self, params: rc.Tensors, step: Any, seed: int) -> Any:
        return await self.compute(lambda: self.model.fit(params, self.data, epochs=step.epochs))


def test_an_override_that_ignores_local_steps_fails() -> None:
    with pytest.raises(rc.errors.RolecallError, match="overrides `fitted`, which bypasses it"):
        run(build(fedavg, local_steps=2, trainer=OwnTraining, upload="half"))


def step_bias_once(module: Any, loader: Any, context: Any) -> None:
    """Move the weights by -1 for each batch, and the bias by -1 once."""
    for parameter, steps in zip(module.parameters(), (len(loader), 1), strict=True):
        optimizer = torch.optim.SGD([parameter], lr=1.0)
        for _ in range(steps):
            parameter.grad = torch.ones_like(parameter)
            optimizer.step()


def test_fednova_normalizes_each_tensor_by_its_own_steps() -> None:
    model = TorchModel(regression().module, train=step_bias_once)
    before = model.parameters().flat.copy()
    history = run(build(fednova, model=model, rounds=1))
    assert_final(history, before - np.repeat([np.average(np.ceil(SIZES / 4), weights=SIZES), 1], [12, 3]))
    models = {
        who: Update(rc.Tensors({"a": np.array([4.0]), "b": np.array([4.0])}), 1, metrics={"steps": 4}) for who in "xy"
    }
    models["y"] = structs.replace(models["y"], extra=rc.Tensors({"steps/b": np.array([2])}))
    found = fednova.normalized(models, models["x"].params * 0)
    assert [update.params.flat.tolist() for update in found.values()] == [[4, 3], [4, 6]]


class Decay(Objective):
    def penalty(self, net: Any, inputs: Any, outputs: Any, context: Any) -> Any:
        return 0.15 * sum(each.square().sum() for each in net.parameters())


@pytest.mark.sample(2)
@VARIANTS
def test_an_objective_counts_in_control_variates_and_not_in_the_initial_loss(module: Any) -> None:
    assert_final(run(build(module, local_steps=STEPS, objective=Decay())), run_serially(module, decay=0.3))


@pytest.mark.parametrize(("epochs", "keep"), [(1, True), (2, False)])
def test_diloco_takes_epochs_and_keep_optimizer(epochs: int, keep: bool) -> None:
    history = run(build(diloco, epochs=epochs, keep_optimizer=keep, lr=0.05))
    params, momentum, moments = start(), 0.0, {}
    for round in range(1, ROUNDS + 1):
        models = []
        for number, data in enumerate(DATA, 1):
            client = serial.Node(data.x, data.y, serial.seed_for(SEED, f"client{number}/trainer", "fit", round), 4, 0)
            own, (count, first, second) = params, moments.get(number, (0, 0, 0)) if keep else (0, 0, 0)
            for step in range(epochs * -(-len(data) // 4)):
                gradient, count = client.gradient(own, step), count + 1
                first, second = 0.9 * first + 0.1 * gradient, 0.999 * second + 0.001 * gradient**2
                direction = first / (1 - 0.9**count) / (np.sqrt(second / (1 - 0.999**count)) + 1e-8)
                own = own * (1 - 0.05 * 0.01) - 0.05 * direction
            moments[number] = count, first, second
            models.append(own)
        change = np.mean(models, 0) - params
        momentum = 0.9 * momentum + change
        params = params + 0.7 * (change + 0.9 * momentum)
    assert_final(history, params)


def test_fedsgd_combines_transformed_gradients_by_a_rule() -> None:
    history = run(build(fedsgd, rule=Median(), transforms=ATTACK_AND_CLIP))
    params = start()
    for step in range(ROUNDS):
        sent = [attack_and_clip(at, client.gradient(params, step)) for at, client in enumerate(make_clients(), 1)]
        params = params - LR * np.median(sent, 0)
    assert_final(history, params)


class Shrink(Transform):
    """Gives another result if a stage is applied twice, in another layer, or with another round."""

    def on_server(self, change: rc.Tensors, context: Any) -> rc.Tensors:
        return change * (0.9**context.round)

    def on_result(self, change: rc.Tensors, context: Any) -> rc.Tensors:
        return change * (0.8**context.round)


@pytest.mark.sample(4)
@pytest.mark.parametrize("module", [hfl, etree], ids=["hfl", "etree"])
@pytest.mark.parametrize(("fraction", "rule"), [(0.75, None), (1.0, Median())])
def test_a_tree_treats_clients_in_its_lowest_layer_and_the_result_at_its_top(
    module: Any, fraction: float, rule: Any
) -> None:
    data, is_hfl = shares(8), module is hfl
    shape = {"steps": 2} if is_hfl else {"steps": (2,), "local_steps": STEPS}
    parts = {"rule": rule, "optimizer": FedAvgM(1.0, 0.5), "transforms": [*ATTACK_AND_CLIP, Shrink()]}
    history = run(build(module, data, fraction=fraction, **shape, **parts))
    clients = make_clients("device{}/trainer" if is_hfl else "node{}/leaf", data)

    def train_head(head: str, first: int, params: serial.Vector, round: int) -> tuple[serial.Vector, int]:
        for step in 2 * round - 1, 2 * round:
            rng = np.random.default_rng(serial.seed_for(SEED, head, "select", step))
            chosen = {first + at: clients[first + at - 1] for at in rng.choice(4, int(4 * fraction), replace=False)}
            batches = range((step - 1) * STEPS, step * STEPS)
            sent = [
                attack_and_clip(
                    at, each.gradient(params, step - 1) if is_hfl else each.descend(params, batches) - params
                )
                for at, each in chosen.items()
            ]
            weights = [1 if is_hfl else len(each.y) for each in chosen.values()]
            combined = (np.median(sent, 0) if rule else np.average(sent, 0, weights)) * 0.9**step
            params = params + (-LR * combined if is_hfl else combined)
        return params, sum(weights)

    heads = {"cell1/cell": 1, "cell2/cell": 5} if is_hfl else {"node1/cluster1": 1, "node5/cluster1": 5}
    params, momentum = start(), 0.0
    for round in range(1, ROUNDS + 1):
        models, weights = zip(*(train_head(head, first, params, round) for head, first in heads.items()), strict=True)
        momentum = 0.5 * momentum + (np.average(models, 0, weights) - params) * 0.8**round
        params = params + momentum
    assert_final(history, params)


@pytest.mark.parametrize(
    ("module", "own"),
    [
        (diloco, {"outer_lr": 1.0, "outer_momentum": 0.0, "rule": WeightedMean("samples")}),
        (fedbuff, {"buffer_size": 2, "rule": WeightedMean("samples")}),
        (fedat, {"tiers": 1, "mu": 0, "fraction": 1.0, "upload": "none", "download": "none"}),
    ],
)
def test_clients_with_local_steps_are_weighted_by_their_data(module, own):
    data = [ArrayDataset(np.full((count, 2), at + 1.0), np.full(count, at), 2) for at, count in enumerate((4, 12))]
    model = TorchModel(torch.nn.Linear(2, 2).double(), optimizer="sgd")

    def train(module, clients, **options):
        return run(
            build(module, clients, model, test=data[0], rounds=1, local_steps=2, batch_size=2, **options)
        ).final.flat

    np.testing.assert_allclose(train(module, data, **own), (train(fedavg, data[:1]) + 3 * train(fedavg, data[1:])) / 4)


@pytest.mark.parametrize("rule", [None, WeightedMean("samples"), WeightedMean("equal"), "median"])
def test_scaffold_warns_that_a_rule_does_not_cover_its_control_variates(rule, caplog):
    build(scaffold, rule=rule)
    is_other = rule is not None and getattr(rule, "weighting", None) != "samples"
    assert ("does not apply to the control variates" in caplog.text) == is_other
