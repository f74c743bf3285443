from __future__ import annotations

from typing import Any

import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import CATALOGUE, fedavg
from rolecall.architectures.base import FederationState
from rolecall.comparing.measuring import ModelQuality, models, outcome, samples_trained
from rolecall.comparing.workload import packaged
from rolecall.core.randomness import seed_for
from rolecall.learn import MLP, shard, test_set

pytest.importorskip("torch")
pytest.importorskip("sklearn")


def run(**options: Any) -> rc.History:
    app = fedavg.app(MLP, "digits", clients=3, partition="dirichlet(0.1)", rounds=2, epochs=2, seed=7, **options)
    return rc.run_sync(app)


def test_of_a_global_model_it_is_its_accuracy_and_no_distance() -> None:
    history = run()
    found = outcome(history)
    assert history.final is not None and list(models(history)) == [history.final]
    assert found.accuracy == history.last("accuracy") and found.consensus == 0.0


def test_alone_every_trainer_has_the_budget_it_had_together() -> None:
    history = run(lr=0.2, batch_size=16)
    counts = samples_trained(history)
    accuracies = []
    for index in range(3):
        role = f"client{index + 1}/trainer"
        data = shard("digits", "dirichlet(0.1)", index, 3, seed_for(7, "element", "data"))
        assert counts[rc.RoleId(role)] == 2 * 2 * len(data)
        model = MLP(seed=seed_for(7, "element", "model"))
        alone = model.fit(model.parameters(), data, epochs=4, batch_size=16, lr=0.2, seed=seed_for(7, role, "alone"))
        accuracies.append(model.evaluate(alone.params, test_set("digits")).accuracy)
    assert outcome(history).local_only == pytest.approx(sum(accuracies) / 3)


@pytest.mark.parametrize("steps", [1, 3])
def test_the_baseline_of_a_run_shorter_than_an_epoch_is_as_short(steps):
    app = fedavg.app(MLP, "digits", clients=1, rounds=1, local_steps=steps, seed=7)
    model, data = (
        MLP(seed=seed_for(7, "element", "model")),
        shard("digits", "iid", 0, 1, seed_for(7, "element", "data")),
    )
    alone = model.train(model.parameters(), data, steps=range(steps), seed=seed_for(7, "client1/trainer", "alone"))
    expected = model.evaluate(alone.update.params, test_set("digits")).accuracy
    assert outcome(rc.run_sync(app, engine="sim")).local_only == expected < 0.3


@pytest.mark.parametrize(
    ("size", "drop_last", "length"),
    [(45, False, {"local_steps": 3}), (100, False, {"local_steps": 10}), (45, True, {"epochs": 3})],
)
def test_the_baseline_reads_as_many_samples_if_batches_are_short_or_dropped(size, drop_last, length):
    import torch

    class Counting(torch.nn.Linear):
        def forward(self, x):
            read.append(len(x) if self.training and torch.is_grad_enabled() else 0)
            return super().forward(x)

    read, x = [], torch.eye(4)[torch.arange(size) % 4]
    data = torch.utils.data.TensorDataset(x, x.argmax(1))
    loader = torch.utils.data.DataLoader(data, 32, shuffle=True, drop_last=drop_last)
    history = rc.run_sync(fedavg.app(Counting(4, 4), [loader], test=data, rounds=1, **length), engine="sim", seed=1)
    read.clear()
    outcome(history)
    assert [sum(count for count in read if count > 2)] == [*samples_trained(history).values()]  # trials read two


def test_of_several_models_it_is_their_mean_and_their_largest_distance() -> None:
    history = run()
    params = history.final
    assert params is not None
    state = FederationState(2, params + 1.0)
    history = structs.replace(history, states={**history.states, "client1/trainer": state})
    assert outcome(history).accuracy == history.last("accuracy")  # that of the role which the application names
    history = structs.replace(history, app=structs.replace(history.app, model=None))
    found, model = outcome(history), MLP()
    both = [model.evaluate(each, test_set("digits")).accuracy for each in (params, params + 1.0)]
    assert found.accuracy == pytest.approx(sum(both) / 2)
    assert found.consensus == pytest.approx(params.size**0.5, rel=1e-5)


def test_what_a_run_does_not_say_is_not_made_up() -> None:
    class Idle(rc.Role):
        async def main(self) -> None:
            self.log(x=1)

    app = rc.App(name="idle", nodes={"a": rc.NodeSpec()}, roles={"a": {"idle": rc.RoleSpec(Idle)}})
    assert outcome(rc.run_sync(app)) == ModelQuality()


@pytest.mark.parametrize("name", CATALOGUE)
def test_every_packaged_application_fits_together(name: str) -> None:
    app = rc.expand(packaged(name), ["rounds=2"], seed=1)
    rc.validate(app)
    assert app.parameters["rounds"] == 2
    assert len([node for node in app.nodes if app.roles.get(node)]) >= 10
