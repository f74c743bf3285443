"""Which entries of a module travel, which stay with a client, and what is saved."""

from __future__ import annotations

import copy
from typing import Any

import numpy as np
import pytest

from rolecall.core.errors import CallerError, ConfigError, WrongType
from rolecall.core.tensors import Tensors
from rolecall.learn import TrainingContext, personal, train
from rolecall.learn.pytorch.model import TorchModel

from .test_torch_model import blobs

torch = pytest.importorskip("torch")
nn = torch.nn


class Layered(nn.Module):  # type: ignore[misc,name-defined]
    """A frozen first layer, weights that are tied, and a head."""

    def __init__(self) -> None:
        super().__init__()
        self.base, self.adapter, self.again, self.head = (nn.Linear(4, size) for size in (4, 4, 4, 3))
        self.base.requires_grad_(False)
        self.again.weight = self.adapter.weight

    def forward(self, x: Any) -> Any:
        return self.head(self.again(self.adapter(self.base(x)).relu()))


def names(params: Tensors) -> list[str]:
    return [*params]


def test_frozen_parameters_stay_at_home_and_tied_ones_travel_once() -> None:
    model = TorchModel(Layered)
    assert names(model.parameters()) == ["adapter.weight", "adapter.bias", "again.bias", "head.weight", "head.bias"]
    assert names(model.snapshot()) == [*Layered().state_dict()]
    assert names(TorchModel(Layered, exchange="*").parameters()) == [
        name for name in Layered().state_dict() if name != "again.weight"
    ]


class Masked(nn.Module):  # type: ignore[misc,name-defined]
    """A causal mask, as transformers have it, and a buffer that is infinite until it has been trained."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(4, 3)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(4))
        self.register_buffer("least", torch.tensor(torch.inf))

    def forward(self, x: Any) -> Any:
        self.least = torch.minimum(self.least, x.detach().min())
        return self.head(x @ self.mask.softmax(1))


@pytest.mark.parametrize("options", [{}, {"exchange": "*"}, {"local": "mask"}])
def test_masks_stay_at_home(options: dict[str, Any]) -> None:
    model = TorchModel(Masked, **options)
    assert names(model.parameters()) == ["least", "head.weight", "head.bias"]
    found = train(model, model.parameters(), blobs(20))
    assert found.update.params.isfinite()
    assert not found.memory
    assert model.whole(found.update.params)["mask"][0, 1] == -np.inf


def test_training_is_that_of_the_whole_module() -> None:
    """The same module without rolecall: torch knows frozen and tied parameters by itself."""
    model, module = TorchModel(Layered, seed=1), Layered()
    module.load_state_dict(model.snapshot().torch())
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    data = blobs(20)
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(torch.tensor(data.x)), torch.tensor(data.y)).backward()
        optimizer.step()
    trained = model.fit(model.parameters(), data, epochs=3, batch_size=20, lr=0.1).params
    for name, value in model.whole(trained).items():
        np.testing.assert_allclose(value, module.state_dict()[name], atol=1e-6, err_msg=name)


def test_only_what_travels_is_trained() -> None:
    model = TorchModel(Layered, exchange="head.*")
    trained = model.fit(model.parameters(), blobs()).params
    before, after = model.snapshot(), model.whole(trained)
    assert [name for name in after if not np.array_equal(before[name], after[name])] == ["head.weight", "head.bias"]


@pytest.mark.parametrize("own", [False, True])
def test_running_statistics_that_do_not_travel_hold_in_training_too(own: bool) -> None:
    class Normalised(nn.Module):  # type: ignore[misc,name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.base, self.head = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)), nn.Linear(4, 3)

        def forward(self, x: Any) -> Any:
            return self.head(self.base(x))

    def measured(module: Any, loader: Any, context: TrainingContext) -> float:
        module.train()
        (x, y), *_ = loader
        return nn.functional.cross_entropy(module(x), y).item()

    data = blobs()
    model = TorchModel(Normalised, exchange="head.*", train=measured if own else None)
    params, settings = model.parameters(), {"batch_size": 90, "lr": 0.0}
    tested = model.evaluate(params, data).loss
    assert model.fit(params, data, **settings).loss == pytest.approx(tested)
    assert own or model.gradient(params, data, batch_size=90).loss == pytest.approx(tested)
    travelling = TorchModel(Normalised)
    assert travelling.fit(travelling.parameters(), data, **settings).loss != pytest.approx(tested)


def test_personal_layers_go_on_from_round_to_round() -> None:
    model, data = TorchModel(Layered, local=["head.weight", "head.b*"]), blobs()
    params = model.parameters()
    assert names(params) == ["adapter.weight", "adapter.bias", "again.bias"]
    first = train(model, params, data)
    second = train(model, params, data, memory=first.memory)
    assert names(first.memory) == ["local.head.weight", "local.head.bias"]
    assert first.memory != second.memory and first.update.loss > second.update.loss
    scores = [model.evaluate(personal(params, memory), data).loss for memory in (None, first.memory, second.memory)]
    assert scores == sorted(scores, reverse=True)


def test_the_whole_state_is_saved_and_restored() -> None:
    model = TorchModel(Layered, seed=1)
    model.load(model.fit(model.parameters(), blobs()).params)
    other = TorchModel(Layered, seed=2)
    other.restore(model.snapshot())
    assert other.snapshot() == model.snapshot()
    assert other.evaluate(other.parameters(), blobs()) == model.evaluate(model.parameters(), blobs())


def test_copies_share_the_memory_of_what_is_frozen() -> None:
    model = TorchModel(Layered)
    other = copy.deepcopy(model)
    assert other.module.base.weight.data_ptr() == model.module.base.weight.data_ptr()
    assert other.module.head.weight.data_ptr() != model.module.head.weight.data_ptr()
    model.restore(model.snapshot() * 2)
    assert other.snapshot() * 2 == model.snapshot()


def test_parameters_of_another_module_are_refused() -> None:
    model = TorchModel(Layered)
    with pytest.raises(WrongType, match=r"adapter\.weight"):
        model.evaluate(Tensors({"head.weight": np.zeros((3, 4), np.float32)}), blobs())


@pytest.mark.parametrize(
    ("options", "says"),
    [
        (
            {"exchange": "heads.*"},
            "exchange: no entry of the module matches 'heads.*'. Available: base.weight, base.bias",
        ),
        ({"local": "haed.bias"}, "local: no entry of the module matches 'haed.bias'.* Did you mean 'head.bias'"),
        ({"local": "*"}, "exchange=None and local='.' leave nothing to send"),
    ],
)
def test_patterns_that_fit_nothing_are_refused(options: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        TorchModel(Layered, **options)


def test_a_frozen_parameter_that_changes_is_named() -> None:
    class Moving(Layered):
        """Keeps a mean in a parameter without a gradient, as encoders with momentum do."""

        def forward(self, x: Any) -> Any:
            if self.training:
                with torch.no_grad():
                    self.base.weight.mul_(0.9)
            return super().forward(x)

    model = TorchModel(Moving)
    with pytest.raises(CallerError, match=r"'base\.weight' has changed, and requires no gradient.*exchange='\*'"):
        model.fit(model.parameters(), blobs())
    model = TorchModel(Moving, exchange="*")
    update = model.fit(model.parameters(), blobs(), batch_size=90)
    assert np.allclose(update.params["base.weight"], 0.9 * model.parameters()["base.weight"])
