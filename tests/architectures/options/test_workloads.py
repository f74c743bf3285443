"""What builders say at once of data and optimizers that they cannot take."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from msgspec import structs
from torch.utils.data import DataLoader, Subset, TensorDataset
from torch.utils.data import Dataset as TorchData

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, etree, fedavg, fedsgd, gossip, hfl
from rolecall.learn import ArrayDataset, FedAdam, ItemDataset, Median
from tests.architectures.small import MODEL, SEED, shares

X, Y = np.zeros((8, 3), np.float32), np.arange(8) % 2
TORCH = TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))


@pytest.mark.parametrize("architecture", [gossip, dpsgd, adpsgd])
@pytest.mark.parametrize("count", [1, 3, 5])
def test_the_neighbours_fit_the_number_of_nodes(architecture: Any, count: int) -> None:
    history = rc.run_sync(architecture.app(MODEL, shares(count), rounds=2, batch_size=4, seed=SEED), engine="sim")
    assert history.last("failures") is None


@pytest.mark.parametrize(
    "data",
    [*([(X, Y), (X, Y)], (X, Y), [X, Y], X)],
    ids=lambda data: f"{type(data).__name__}-{type(data[0]).__name__}" if isinstance(data, list) else None,
)
def test_what_is_no_data_set_is_refused_with_what_to_give(data: Any) -> None:
    with pytest.raises(
        rc.errors.ConfigError, match=r"is not a data ?set\. Give .* rolecall\.learn\.ArrayDataset\(x, y\)"
    ):
        fedavg.app(MODEL, data)
    if not isinstance(data, (list, tuple)):
        with pytest.raises(rc.errors.ConfigError, match=r"is not a data ?set"):
            gossip.app(MODEL, shares(2), test=data)


class Named(TorchData):
    """Has texts for labels."""

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, str]:
        return torch.zeros(3), "cat"


class Noisy(TorchData):
    """Draws anew whenever an item is read."""

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return torch.randn(3) + int(Y[index]), int(Y[index])


def read(index: int) -> TensorDataset:
    """Read the data of one client."""
    return TensorDataset(TORCH.tensors[0][index::2], TORCH.tensors[1][index::2])


def linear() -> torch.nn.Module:
    return torch.nn.Linear(3, 2)


@pytest.mark.parametrize("engine", ["local", "processes"])
@pytest.mark.parametrize("partition", ["iid", "dirichlet(0.5)"])
def test_data_sets_of_torch_are_trained_on_as_arrays_are(engine: str, partition: str) -> None:
    same = [ArrayDataset(X, Y), DataLoader(TORCH, batch_size=3, shuffle=True), TORCH, Subset(TORCH, range(8))]
    if engine == "processes":  # where each run starts some, and these import torch
        del same[2:]
    options: Any = {"clients": 2, "rounds": 2, "partition": partition, "batch_size": 32}
    digests = {rc.run_sync(fedavg.app(linear, data, **options), engine=engine, seed=SEED).digest for data in same}
    assert len(digests) == 1


@pytest.mark.parametrize("engine", ["local", "processes"])
def test_a_function_reads_the_data_of_each_client(engine: str) -> None:
    own = rc.run_sync(fedavg.app(linear, read, clients=2, rounds=2), engine=engine, seed=SEED)
    given = rc.run_sync(fedavg.app(linear, [read(0), read(1)], rounds=2), engine=engine, seed=SEED)
    assert own.digest == given.digest


@pytest.mark.integration
def test_transforms_draw_anew_each_time_and_from_the_seed() -> None:
    torch.manual_seed(1)
    before = torch.random.get_rng_state()
    app = fedavg.app(linear, Noisy(), clients=2, rounds=2)
    digests = [rc.run_sync(app, engine=engine, seed=seed).digest for engine, seed in RUNS]
    assert digests[0] == digests[1] == digests[2] != digests[3]
    assert torch.equal(torch.random.get_rng_state(), before)
    drawn = ItemDataset(Noisy()).reader()
    assert not torch.equal(drawn(np.arange(8))[0], drawn(np.arange(8))[0])


RUNS = [("local", 1), ("sim", 1), ("processes", 1), ("local", 2)]


def test_what_a_data_set_of_torch_lacks_is_named() -> None:
    alone = TensorDataset(TORCH.tensors[0])
    with pytest.raises(rc.errors.ApplicationFailed, match=r"its batches are list, not samples and labels"):
        rc.run_sync(fedavg.app(linear, alone, clients=2))
    with pytest.raises(rc.errors.ApplicationFailed, match=r"Convert string labels to integers: .*np\.unique"):
        rc.run_sync(fedavg.app(linear, Named(), clients=2))


def test_without_data_there_are_no_clients() -> None:
    with pytest.raises(rc.errors.ConfigError, match=r"data: there is no dataset\. Give one for each client"):
        fedavg.app(MODEL, [])


@pytest.mark.parametrize(
    "optimizer",
    ["adamw", torch.optim.AdamW, torch.optim.SGD([torch.zeros(1)]), lambda parameters, lr: None],
    ids=["name", "class", "object", "function"],
)
def test_an_optimizer_for_clients_is_refused_where_the_server_s_is_given(optimizer: Any) -> None:
    with pytest.raises(rc.errors.ConfigError, match=r"the clients' optimizer .*TorchModel\(Net, optimizer='adamw'\)"):
        fedavg.app(MODEL, shares(2), optimizer=optimizer)


@pytest.mark.parametrize("given", [{"optimizer": FedAdam}, {"rule": Median}], ids=["optimizer", "rule"])
def test_a_class_in_the_place_of_an_object_is_refused(given: Any) -> None:
    with pytest.raises(rc.errors.ConfigError, match=r"is a class\. Pass an instance: (FedAdam|Median)\(\)"):
        fedavg.app(MODEL, shares(2), **given)


@pytest.mark.parametrize("given", [{"lr": "1e-3"}, {"rounds": "2"}, {"epochs": 2.5}], ids=str)
def test_a_setting_of_another_type_is_named_before_anything_runs(given: Any) -> None:
    (name,) = given
    message = rf"options\.{name}: found .*, but \S+ takes {name}: (float|int)|{name} is 2.5. Give an integer"
    with pytest.raises(rc.errors.ConfigError, match=message):
        rc.run_sync(fedavg.app(MODEL, shares(1), **given))


@pytest.mark.parametrize("architecture", [fedavg, fedsgd, hfl, etree, gossip, dpsgd])
def test_rounds_can_be_overridden_and_unknown_options_are_refused(architecture: Any) -> None:
    app = architecture.app(MODEL, shares(2), rounds=5, seed=SEED)
    history = rc.run_sync(app, engine="sim", overrides=["rounds=2"])
    found = [metric for metric in history.metrics if "round" in metric.values]
    rounds = [metric.values["round"] for metric in found if metric.role.name in ("coordinator", "worker")]
    assert max(rounds) == 2
    with pytest.raises(TypeError, match=r"unexpected keyword argument 'round'"):
        architecture.app(MODEL, shares(2), round=3)


def test_a_round_without_any_client_is_named() -> None:
    app = fedavg.app(MODEL, shares(2), rounds=2, seed=SEED)
    later = rc.config.Later("client*/trainer")
    nodes = {"server": rc.NodeSpec(), "client[1-2]": rc.NodeSpec(join="later")}
    with pytest.raises(rc.errors.ApplicationFailed, match=r"round 1: 0 of the 1 required replies arrived"):
        rc.run_sync(structs.replace(app, nodes=nodes, relationships={"server": {"trainers": later}}))
