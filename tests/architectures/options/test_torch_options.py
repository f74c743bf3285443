"""What models bring to every architecture: frozen, tied and personal layers, and a training function of their own."""

from __future__ import annotations

from types import ModuleType
from typing import Any

import numpy as np
import pytest
import torch
from msgspec import structs
from torch import nn

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, etree, fedavg, fednova, fedprox, fedsgd, gossip, hfl, scaffold, wagma
from rolecall.architectures.base import ClientSelector, PlannedTrainer, Trainer
from rolecall.core.errors import ConfigError
from rolecall.learn import Median, TorchModel, Trained, TrainingContext, Update
from tests.architectures.kinds import butterfly_allreduce, ring_allreduce, tree_allreduce
from tests.architectures.references import serial
from tests.architectures.small import own_loop, shares

BY_MODELS: list[Any] = [fedavg, fedprox, fednova, scaffold, etree, gossip, dpsgd, adpsgd, wagma]
BY_GRADIENTS: list[Any] = [fedsgd, hfl, ring_allreduce, butterfly_allreduce, tree_allreduce]
OPTIONS: dict[Any, dict[str, Any]] = {wagma: {"size": 2}, etree: {"steps": (2,)}}


class Adapted(nn.Module):
    """A frozen base, an adapter that uses its weights twice, and a head."""

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Sequential(nn.Linear(serial.INPUTS, 6), nn.BatchNorm1d(6)).requires_grad_(False)
        self.adapter, self.again, self.head = nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, serial.CLASSES)
        self.again.weight = self.adapter.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        found: torch.Tensor = self.head(self.again(self.adapter(self.base(x.float())).relu()).relu())
        return found


@pytest.fixture(autouse=True)
def seeded_weights():
    """A few initializations of `Adapted` have only dead ReLUs, so that its head is never trained."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        yield


def run(module: ModuleType, model: TorchModel, **options: Any) -> rc.History:
    app = module.app(model, shares(4), rounds=2, lr=0.1, seed=1, **OPTIONS.get(module, {}), **options)
    return rc.run_sync(app, engine="sim", verify_messages=True)


@pytest.mark.sample(6)
@pytest.mark.parametrize("module", [*BY_MODELS, *BY_GRADIENTS])
def test_adapters_travel_and_the_whole_model_is_saved(module: ModuleType) -> None:
    brought = Adapted()
    before = {name: value.clone() for name, value in brought.state_dict().items()}
    history = run(module, TorchModel(brought, exchange=["adapter.*", "again.*"], optimizer="adamw"))
    states = [getattr(state, "state", state) for state in history.states.values()]  # of a role with several states
    travelling = next(state.params for state in states if getattr(state, "params", None))
    assert list(travelling) == ["adapter.weight", "adapter.bias", "again.bias"]
    assert history.final is not None
    brought.load_state_dict(history.final.torch())
    assert {name for name, value in brought.state_dict().items() if not value.equal(before[name])} == {
        "adapter.weight", "adapter.bias", "again.weight", "again.bias",
    }  # fmt: skip
    assert brought.again.weight is brought.adapter.weight


@pytest.mark.sample(3)
@pytest.mark.parametrize("module", BY_MODELS)
def test_each_client_has_a_head_of_its_own(module: ModuleType) -> None:
    model = TorchModel(Adapted(), local="head.*")
    has_server = module in (fedavg, fedprox, fednova, scaffold, etree)
    history = run(module, model, **({} if has_server else {"test": shares(1)[0]}))
    memories = [memory for state in history.states.values() if (memory := getattr(state, "memory", None))]
    heads = [memory["local.head.weight"] for memory in memories]
    assert len(heads) == 4 and not any(np.array_equal(heads[0], other) for other in heads[1:])
    assert history.final is not None and "head.weight" in history.final
    owners = [role for role, state in history.states.items() if getattr(state, "memory", None)]
    whole = [history.models[role] for role in owners]
    assert [model["head.weight"].tolist() for model in whole] == [head.tolist() for head in heads]
    assert all(model.keys() == Adapted().state_dict().keys() for model in whole)
    assert not has_server or all(np.array_equal(m["adapter.weight"], history.final["adapter.weight"]) for m in whole)
    assert history.last("client_accuracy" if has_server else "accuracy") is not None


@pytest.mark.parametrize("module", BY_GRADIENTS)
def test_gradients_are_no_way_to_train_personal_layers(module: ModuleType) -> None:
    with pytest.raises(rc.errors.ConfigError, match="personal layers would never be trained"):
        run(module, TorchModel(Adapted(), local="head.*"))


@pytest.mark.sample(12)
@pytest.mark.parametrize("module", [*BY_MODELS, *BY_GRADIENTS])
def test_a_training_function_of_ones_own_does_the_same_everywhere(module: ModuleType) -> None:
    brought = Adapted()

    def final(**options: Any) -> rc.Tensors:
        history = run(module, TorchModel(brought, **options))
        assert history.final is not None and history.last("train_loss") is not None
        return history.final

    assert final(train=own_loop).allclose(final(), atol=1e-5)


# --------------------------------------------------------------------------------------- options without an effect


class Hot(Trainer):
    """Has an option of its own, and takes none of the others."""

    def __init__(self, temperature: float = 2.0) -> None:
        super().__init__(batch_size=16)
        self.temperature = temperature


class Everybody(ClientSelector):
    """Selects all clients."""

    @rc.service
    async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
        return clients


class First(rc.Role):
    """Merges nothing: the first update is the next model."""

    @rc.service
    async def aggregate(self, updates: dict[rc.RoleId, Update], params: rc.Tensors) -> rc.Tensors:
        return next(iter(updates.values())).params


@pytest.mark.parametrize(
    ("module", "options", "problem"),
    [
        (fedavg, {"trainer": Hot, "lr": 0.001}, "trainer: Hot does not take lr, which would have no effect"),
        (fedavg, {"trainer": Hot, "epochs": 5, "lr": 1}, "Hot does not take epochs, lr,"),
        (fedavg, {"trainer": PlannedTrainer, "lr": 0.01}, "PlannedTrainer does not take lr,"),  # its plan says it
        (etree, {"trainer": rc.RoleSpec(Hot), "batch_size": 8}, "leaf: Hot does not take batch_size,"),
        (fedavg, {"selector": Everybody, "fraction": 0.5}, "selector: Everybody does not take fraction,"),
        (fedavg, {"aggregator": First, "rule": Median()}, "aggregator: First does not take rule,"),
    ],
)
def test_what_a_role_of_ones_own_does_not_take_is_refused(module: Any, options: dict[str, Any], problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        module.app(Adapted, shares(2), **options)


def test_what_was_not_given_to_a_builder_need_not_be_taken() -> None:
    app = fedavg.app(Adapted, shares(2), trainer=Hot, selector=Everybody, aggregator=First)
    assert app.roles["client[1-2]"]["trainer"].options == {}


@pytest.mark.parametrize(
    ("model", "options", "problem"),
    [
        ({"train": own_loop}, {"keep_optimizer": True}, "keep_optimizer: the model has a custom training function"),
        ({"local": "head.*"}, {"test": shares(1)[0]}, "test: the model has personal layers, which the server lacks"),
    ],
)
def test_options_that_do_not_go_together_are_refused_at_once(
    model: dict[str, Any], options: dict[str, Any], problem: str
) -> None:
    with pytest.raises(ConfigError, match=problem):
        fedavg.app(TorchModel(Adapted(), **model), shares(2), **options)


def test_a_fit_that_no_role_would_call_is_refused() -> None:
    class Noisy(TorchModel):
        def train(self, *args: Any, **options: Any) -> Trained:
            found = super().train(*args, **options)
            return structs.replace(found, update=structs.replace(found.update, metrics={"noise": 1.0}))

    history = run(fedavg, Noisy(Adapted()))
    assert history.last("train_noise") == 1 and list(history.models) == ["server/coordinator"]
    with pytest.raises(ConfigError, match="Private: it overrides `fit`, which trainers do not call"):

        class Private(Noisy):
            def fit(self, *args: Any, **options: Any) -> Update:
                return super().fit(*args, **options)


def with_a_bad_batch(module: nn.Module, loader: Any, context: TrainingContext) -> None:
    """Make a step, the second of the first client with a loss that is not a number."""
    factor = float("nan") if context.round == 2 and context.client in ("client1", "node1") else 1.0
    x, y = next(iter(loader))
    module.zero_grad()
    (nn.functional.cross_entropy(module(x), y) * factor).backward()
    torch.optim.SGD(module.parameters(), lr=context.lr).step()


@pytest.mark.parametrize("module", [fedavg, dpsgd, wagma])
def test_one_bad_batch_costs_a_client_one_round(module: ModuleType) -> None:
    model = TorchModel(nn.Sequential(nn.Linear(serial.INPUTS, serial.CLASSES)), train=with_a_bad_batch, local="0.bias")
    app = module.app(model, shares(4), rounds=4, seed=1, **OPTIONS.get(module, {}))
    history = rc.run_sync(app, engine="sim")
    left_out = [(m.values["round"], m.values["left_out"]) for m in history.metrics if "left_out" in m.values]
    assert left_out == [(2, "client1/trainer" if module is fedavg else "node1/worker")]
    assert history.final is None or history.final.isfinite()
