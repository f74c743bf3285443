"""Parameters that are frozen at the start, are exchanged, and change later."""

from __future__ import annotations

import copy
import importlib
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.architectures import CATALOGUE, fedavg, fedbuff, fedsgd
from rolecall.core.notices import forget_warnings
from rolecall.learn import ArrayDataset, FedAdam, TorchModel, Update, train
from rolecall.learn.privacy import CentralDP
from tests.architectures.conftest import small_net, small_shards

DATA = [ArrayDataset(x, y) for x, y in small_shards((8, 12, 10, 6))]


def unfreeze_and_train(net: nn.Module, loader: Any, context: Any) -> float:
    optimizer = torch.optim.SGD(net.requires_grad_(True).parameters(), lr=context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(net(x), y)
        loss.backward()
        optimizer.step()
    return loss.item()


def unfreeze_in_round_three(net: nn.Module, loader: Any, context: Any) -> None:
    net[0].requires_grad_(context.round >= 3)
    optimizer = torch.optim.SGD(net.parameters(), lr=context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x), y).backward()
        optimizer.step()


def frozen_net() -> nn.Module:
    net = small_net()
    net[0].requires_grad_(False)
    return net


def run(module: str, net: nn.Module, **options: Any) -> rc.Tensors:
    builder = importlib.import_module(f"rolecall.architectures.{module}").app
    model = TorchModel(net, train=unfreeze_and_train, exchange="*")
    app = builder(model, DATA, test=DATA[0], rounds=2, batch_size=4, seed=1, **options)
    return rc.run_sync(app, engine="sim").final


SHORT = {"easgd": {"tau": 1}, "cosgd": {"tau": 1}, "diloco": {"local_steps": 2}, "hermes": {"gate": False}}
CASES = [
    ("fedavg", {"upload": "ef(topk(0.5))", "download": "topk(0.5)", "optimizer": FedAdam()}),
    ("fedavg", {"secure": "secagg"}),
    ("fedprox", {"mu": 1.0}),
    ("scaffold", {}),
    ("fedsgd", {}),
    ("fedbuff", {"buffer_size": 2}),
    ("ps", {"shards": 2}),
    ("dpsgd", {"topology": "ring", "sharing": "topk(0.5)"}),
    ("prsgd", {}),
]
# moon refuses the `train=` that unfreezes the layer, and local_only has no shared model.
MODULES = sorted({demo.module for demo in CATALOGUE.values()} - {"moon", "local_only"})
ALL = [pytest.param(name, {}, marks=pytest.mark.soak) for name in MODULES]


@pytest.mark.sample(8)
@pytest.mark.parametrize(("module", "options"), CASES + ALL)
def test_an_unfrozen_layer_trains_like_one_that_was_never_frozen(module: str, options: dict[str, Any]) -> None:
    options = {**SHORT.get(module, {}), **options}
    found = run(module, frozen_net(), **options)
    assert found == run(module, small_net(), **options)
    assert not np.array_equal(found["0.weight"], small_net()[0].weight.detach())


def test_a_layer_that_is_unfrozen_after_a_resume_matches_plain_torch(tmp_path: Any) -> None:
    loaders = [DataLoader(TensorDataset(torch.tensor(data.x), torch.tensor(data.y)), 4) for data in DATA]
    model = TorchModel(frozen_net(), train=unfreeze_in_round_three, exchange="*")

    def build(rounds: int) -> rc.App:
        return fedavg.app(model, loaders, test=DATA[0], rounds=rounds, lr=0.1, seed=1)

    rc.run_sync(build(2), checkpoints=tmp_path)
    history = rc.run_sync(build(3), checkpoints=tmp_path, resume="last")
    assert history.resumed_round == 2

    net = frozen_net()
    for round in (1, 2, 3):
        clients = [copy.deepcopy(net) for _ in loaders]
        for client, loader in zip(clients, loaders, strict=True):
            unfreeze_in_round_three(client, loader, type("Context", (), {"round": round, "lr": 0.1}))
        weighted = [(len(data) / 36, client.state_dict()) for data, client in zip(DATA, clients, strict=True)]
        net.load_state_dict(
            {name: sum(weight * state[name] for weight, state in weighted) for name in net.state_dict()}
        )
    assert history.final.allclose(rc.Tensors(net.state_dict()), rtol=1e-12)


class InputTracker(nn.Linear):
    """Writes the mean of each batch to a parameter that has no gradient."""

    def __init__(self) -> None:
        super().__init__(5, 3, dtype=torch.float64)
        self.seen = nn.Parameter(torch.zeros(5, dtype=torch.float64), requires_grad=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.seen.copy_(x.mean(0))
        return super().forward(x)


@pytest.mark.parametrize(
    ("builder", "options"),
    [(fedavg, {"upload": "topk(0.1)"}), (fedsgd, {}), (fedbuff, {"buffer_size": 2, "distinct": True})],
)
def test_a_parameter_that_forward_writes_is_averaged(builder: Any, options: dict[str, Any]) -> None:
    data = [ArrayDataset(x, y) for x, y in small_shards((8, 8))]
    app = builder.app(TorchModel(InputTracker, exchange="*"), data, test=data[0], rounds=1, seed=1, **options)
    assert np.allclose(rc.run_sync(app, engine="sim").final["seen"], np.mean([part.x for part in data], axis=(0, 1)))


@pytest.mark.parametrize("options", [{"privacy": CentralDP(1.0)}, {"upload": "quantize(2)", "download": "half"}])
def test_the_built_in_loop_keeps_an_exchanged_frozen_layer_free_of_noise(options: dict[str, Any]) -> None:
    model = TorchModel(frozen_net(), exchange="*", weight_decay=0.1)
    final = rc.run_sync(fedavg.app(model, DATA, test=DATA[0], rounds=2, seed=1, **options), engine="sim").final
    assert np.allclose(final["0.weight"], model.parameters()["0.weight"], rtol=1e-14, atol=0)
    assert not np.array_equal(final["2.weight"], model.parameters()["2.weight"])


def test_a_model_that_changes_a_tensor_it_marks_as_frozen_is_refused() -> None:
    class Drifting:
        def fit(self, params: rc.Tensors, data: Any, **settings: Any) -> Update:
            return Update(params + 1, len(data))

    params = rc.Tensors({"base": np.zeros(2), "head": np.zeros(2)}, {"base": "frozen"})
    with pytest.raises(rc.errors.CallerError, match="'base', whose part is 'frozen'"):
        train(Drifting(), params, DATA[0])


def test_a_function_may_add_a_parameter_group_under_a_proximal_term() -> None:
    def add_group(net: nn.Module, loader: Any, context: Any, mu: float = 0.0) -> None:
        starts = {value: value.detach().clone() for value in net.parameters()}
        optimizer = torch.optim.SGD(net[2].parameters(), lr=0.1, momentum=0.9)
        for step, (x, y) in enumerate(loader):
            if step == 1:
                optimizer.add_param_group({"params": net[0].requires_grad_(True).parameters(), "lr": 0.05})
            optimizer.zero_grad()
            term = sum((value - start).square().sum() for value, start in starts.items())
            (nn.functional.cross_entropy(net(x), y) + mu / 2 * term).backward()
            optimizer.step()

    loader = DataLoader(TensorDataset(torch.tensor(DATA[1].x), torch.tensor(DATA[1].y)), 3)
    net = frozen_net()
    model = TorchModel(net, train=add_group, exchange="*")
    add_group(net, loader, None, mu=1.0)
    assert model.fit(model.parameters(), loader, mu=1.0).params.allclose(rc.Tensors(net.state_dict()), rtol=1e-12)


def test_an_optimizer_that_adds_groups_to_itself_cannot_be_kept() -> None:
    class Growing(torch.optim.SGD):
        def step(self, closure: Any = None) -> None:
            self.add_param_group({"params": [torch.zeros(1)]})

    model = TorchModel(small_net(), optimizer=Growing)
    with pytest.raises(rc.errors.ConfigError, match=r"Growing.*parameter groups changed from 1 to 2"):
        model.train(model.parameters(), DATA[0], keep_optimizer=True)


class KeptInEvaluation(nn.Sequential):
    def train(self, mode: bool = True) -> Any:
        super().train(mode)
        self[0].eval()
        return self


def train_head(net: nn.Module, loader: Any, context: Any) -> None:
    net[0].eval()
    optimizer = torch.optim.SGD(net[1].parameters(), lr=context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x), y).backward()
        optimizer.step()


def transferred_net(kind: type = nn.Sequential, **options: Any) -> nn.Module:
    backbone = nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4, **options))
    return kind(backbone.requires_grad_(False).eval(), nn.Linear(4, 3)).double()


def count_warnings(caplog: Any, model: TorchModel, builder: Any = fedavg) -> tuple[int, bool]:
    """Return the number of warnings about statistics in a run, and whether the statistics have changed."""
    forget_warnings()
    final = rc.run_sync(builder.app(model, [DATA[0], DATA[0]], test=DATA[0], rounds=2, seed=1)).final
    return caplog.text.count("frozen and in evaluation mode"), bool(final["0.1.running_mean"].any())


@pytest.mark.parametrize(
    ("builder", "layer", "options"),
    [
        (fedavg, {}, {}),
        (fedavg, {"affine": False}, {}),
        (fedavg, {}, {"batched": True}),
        (fedavg, {}, {"train": unfreeze_and_train, "exchange": "*"}),
        (fedsgd, {}, {}),
    ],
)
def test_changed_statistics_of_a_frozen_layer_in_evaluation_mode_are_reported_once(
    caplog: Any, builder: Any, layer: dict[str, Any], options: dict[str, Any]
) -> None:
    assert count_warnings(caplog, TorchModel(transferred_net(**layer), **options), builder) == (1, True)
    assert all(word in caplog.text for word in ("'0.1'", "exchange=", "train()"))


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (nn.Sequential, {"exchange": "1.*"}),
        (nn.Sequential, {"train": train_head}),
        (KeptInEvaluation, {}),
        (KeptInEvaluation, {"batched": True}),
    ],
)
def test_statistics_that_are_kept_are_not_reported(caplog: Any, kind: type, options: dict[str, Any]) -> None:
    assert count_warnings(caplog, TorchModel(transferred_net(kind), **options)) == (0, False)


@pytest.mark.parametrize(
    "prepare",
    [nn.Module.eval, nn.Module.train, nn.Module.requires_grad_, lambda net: nn.Sequential(*net.eval())],
    ids=["all in evaluation mode", "all in training mode", "not frozen", "only a container in training mode"],
)
def test_statistics_of_other_layers_adapt_without_a_warning(caplog: Any, prepare: Any) -> None:
    model = TorchModel(prepare(transferred_net()), exchange=["1.*", "*running*"])
    assert count_warnings(caplog, model) == (0, True)
