"""The common keywords in the variants of FedAvg and in the trees, against serial loops."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import diloco, fedavg, fednova, fedprox, qfedavg, scaffold
from rolecall.architectures.base import DataReporter, EpochsByData, PerClientSettings, PlannedTrainer
from rolecall.core.errors import ConfigError
from rolecall.learn import TorchModel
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


def run_serially(module: Any, send: Any = lambda number, change: change) -> serial.Vector:
    """Return the model of a variant after rounds of `STEPS` steps; `send` is what happens to a client's change."""
    params, clients, variates = start(), make_clients(), np.zeros((len(DATA), serial.SIZE))
    for round in range(ROUNDS):
        controls = (np.average(variates, 0, SIZES) - variates) * (module is scaffold)
        changes = []
        for at, client in enumerate(clients):
            own, gradients = params, []
            for step in range(round * STEPS, (round + 1) * STEPS):
                gradients.append(client.gradient(own, step))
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


@pytest.mark.parametrize(
    ("module", "options", "message"),
    [
        (fedavg, {"local_steps": 2, "epochs": 2}, "local_steps=2 overrides epochs=2"),
        (diloco, {"local_steps": 2, "epochs": 2}, "local_steps=2 overrides epochs=2"),
        (fedavg, {"local_steps": 2, "trainer": PlannedTrainer}, "PlannedTrainer does not take .*local_steps"),
        (fedprox, {"trainer": fedavg.Trainer}, "Trainer has no option mu"),
        (diloco, {"trainer": fedavg.Trainer}, "Trainer has no option local_steps of its own"),
        (fedprox, {"mu": 0.3, "trainer": rc.RoleSpec(fedprox.ProximalTrainer, {"mu": 0.2})}, "overrides it"),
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
