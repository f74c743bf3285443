"""`batched=True`: clients train in one pass, and learn what they would have learned one by one."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset, default_collate

import rolecall as rc
from rolecall.architectures import dpsgd, etree, fedavg, fednova, fedprox, local_only, scaffold
from rolecall.learn import MLP, ArrayDataset, TorchModel
from tests.architectures.options.lightning_wrapper import as_lightning

PASSES: list[None] = []


class Net(nn.Module):
    """Counts its passes of training."""

    def __init__(self, between: Callable[[], nn.Module] = nn.Tanh, outputs: int = 3, scale: float = 1.0) -> None:
        super().__init__()
        self.base, self.between, self.head, self.scale = nn.Linear(6, 6), between(), nn.Linear(6, outputs), scale

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if torch.is_grad_enabled():
            PASSES.append(None)
        return self.head(self.between(self.base(x))) * self.scale


def tied() -> Net:
    net = Net(partial(nn.Linear, 6, 6))
    net.between.weight = net.base.weight
    return net


class Branching(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x if x.sum() > 0 else -x


class Centring(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(6))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.mean: torch.Tensor = 0.9 * self.mean + 0.1 * x.detach().mean(0)
        return x - self.mean


class Listing(nn.Linear):
    def __init__(self) -> None:
        super().__init__(6, 6)
        self.weights = [self.weight]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) / self.weights[0].norm()


class Padded(nn.Embedding):
    def __init__(self) -> None:
        super().__init__(2, 6, padding_idx=0)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + super().forward((x[:, 0] > 0).long())


class Noisy(Dataset[Any]):
    def __init__(self, data: ArrayDataset) -> None:
        self.data = data

    def __len__(self) -> int:
        return len(self.data)

    def __getitem__(self, at: int) -> Any:
        return {"x": torch.tensor(self.data.x[at]) + torch.randn(6), "label": int(self.data.y[at])}


class Hits:
    count = 0

    def update(self, outputs: torch.Tensor, targets: torch.Tensor) -> None:
        self.count += int((outputs.argmax(1) == targets).sum())

    def compute(self) -> int:
        return self.count


def decaying_matrices(parameters: list[nn.Parameter], lr: float) -> torch.optim.Optimizer:
    return torch.optim.AdamW([{"params": [p], "weight_decay": 0.5 * (p.ndim > 1)} for p in parameters], lr / 10)


def shares(*sizes: int) -> list[ArrayDataset]:
    samples = [np.random.default_rng(at).normal(size=(size, 6)).astype(np.float32) for at, size in enumerate(sizes)]
    return [ArrayDataset(x, (x[:, 0] > 0).astype(np.int64)) for x in samples]


def assert_same_results(app: Callable[[bool], rc.App]) -> list[int]:
    """Run an application without and with `batched`, which must learn the same; return their passes of `Net`."""
    histories, passes = [], []
    for batched in False, True:
        PASSES.clear()
        histories.append(rc.run_sync(app(batched), seed=3))
        passes.append(len(PASSES))
    single, stacked = histories
    assert stacked.models.keys() == single.models.keys()
    for role, model in single.models.items():
        assert stacked.models[role].allclose(model, atol=1e-5), role
    for name in "train_loss", "train_hits", "trained", "left_out":
        assert stacked.last(name) == pytest.approx(single.last(name), abs=1e-5)
    return passes


def saved_passes(app: Callable[[bool], rc.App]) -> float:
    """Return the ratio of the passes without and with `batched`, which must learn the same."""
    single, stacked = assert_same_results(app)
    return single / stacked


@pytest.mark.sample(6)
@pytest.mark.parametrize("architecture", [fedavg, fedprox, fednova, scaffold, etree, dpsgd])
def test_architectures_learn_the_same_in_fewer_passes(architecture: Any) -> None:
    data = shares(*[50] * 12)
    assert saved_passes(lambda batched: architecture.app(TorchModel(Net, batched=batched), data, rounds=3)) > 1.5


BROUGHT: dict[str, dict[str, Any]] = {
    "batch normalisation": {"module": partial(Net, partial(nn.BatchNorm1d, 6)), "momentum": 0.9},
    "tied weights": {"module": tied},
    "frozen base": {"exchange": "head.*"},
    "personal head": {"local": "head.*"},
    "AdamW with groups": {"optimizer": decaying_matrices},
    "clipping": {"clip_norm": 0.3},
    "one logit": {"module": partial(Net, outputs=1), "loss": "bce"},
    "weighted classes": {"loss": nn.CrossEntropyLoss(torch.tensor([1.0, 5.0, 1.0]))},
    "metrics": {"metrics": {"hits": Hits()}},
}


@pytest.mark.sample(8)
@pytest.mark.parametrize("name", BROUGHT)
def test_what_users_bring_is_stacked(name: str, caplog: pytest.LogCaptureFixture) -> None:
    def app(batched: bool) -> rc.App:
        model, data = TorchModel(**{"module": Net, **BROUGHT[name]}, batched=batched), shares(*[50] * 17, 20, 20, 70)
        return fedavg.app(model, data, rounds=3, epochs=2, fraction=0.8, keep_optimizer=True)

    assert saved_passes(app) > 1.5
    assert not caplog.text


UNEQUAL = (1, 2, 5, 7, 8, 9, 13, 16, 17, 23, 26, 31, 45, 60, 300)


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", [*(name for name in BROUGHT if name != "batch normalisation"), "momentum"])
def test_unequal_partitions_share_a_stack(name: str, caplog: pytest.LogCaptureFixture) -> None:
    options = {"module": Net, **BROUGHT.get(name, {"momentum": 0.9, "weight_decay": 0.1})}

    def app(batched: bool) -> rc.App:
        model, data = TorchModel(**options, batched=batched), shares(*UNEQUAL[:-1])
        return fedavg.app(model, data, rounds=2, epochs=2, batch_size=8, keep_optimizer=True)

    assert saved_passes(app) > 1.5
    assert not caplog.text


@pytest.mark.sample(4)
@pytest.mark.parametrize("architecture", [scaffold, fedprox, fednova, dpsgd])
def test_architectures_learn_the_same_from_unequal_partitions(architecture: Any) -> None:
    data = shares(*UNEQUAL)
    assert saved_passes(lambda batched: architecture.app(TorchModel(Net, batched=batched), data, rounds=2)) > 1.3


class Gated(nn.Module):
    """Mixes the samples of a batch, which no output shows while the gate is 0, nor any gradient but the gate's."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = nn.Parameter(torch.zeros(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.gate * x.mean(0)


@pytest.mark.parametrize("layer", [Gated, partial(nn.BatchNorm1d, 6)])
def test_batches_are_not_padded_if_their_samples_affect_each_other(
    layer: Any, caplog: pytest.LogCaptureFixture
) -> None:
    data = shares(4, 4, 8, 11, 11)
    saved_passes(lambda batched: fedavg.app(TorchModel(partial(Net, layer), batched=batched), data, rounds=2))
    assert not caplog.text


@pytest.mark.sample(2)
@pytest.mark.parametrize("sizes", [(40, 40, 40, 40), (40, 40, 37, 21, 70)])
def test_each_client_draws_its_own_augmentation(sizes: tuple[int, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rolecall.runtime.hosting.computing.GATHER_S", 0.2)  # on a busy machine, a client comes late
    data = [Noisy(share) for share in shares(*sizes)]
    assert saved_passes(lambda batched: fedavg.app(TorchModel(Net, batched=batched), data, rounds=2)) > 1.5


def scaled(index: int, batched: bool) -> TorchModel:
    return TorchModel(partial(Net, scale=1.0 + index % 2), batched=batched)


def test_models_that_roles_make_share_a_stack_only_if_they_are_equal() -> None:
    def app(batched: bool) -> rc.App:
        model = rc.ElementSpec(factory=scaled, options={"index": "$ordinal", "batched": batched})
        return fedavg.app(model, shares(*[40] * 12), rounds=2)

    assert 1.5 < saved_passes(app) <= 6


@pytest.mark.parametrize(
    ("layer", "why"),
    [
        (nn.Dropout, "draws random numbers"),
        (Branching, "data-dependent"),
        (Centring, "assigns"),
        (Listing, "another gradient"),
        (Padded, "padding_idx"),
    ],
)
def test_modules_that_cannot_be_stacked_train_one_by_one(
    layer: Any, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    saved_passes(lambda batched: fedavg.app(TorchModel(partial(Net, layer), batched=batched), shares(40, 40), rounds=3))
    [warning] = [text for text in caplog.messages if "`PASSES`" not in text]  # which this module shares
    assert "one by one" in warning and why in warning


def test_a_client_that_fails_costs_the_others_nothing(caplog: pytest.LogCaptureFixture) -> None:
    first, *others = shares(*[40] * 4)
    data = [*others, ArrayDataset(first.x, first.y + 7)]
    saved_passes(lambda batched: fedavg.app(TorchModel(Net, batched=batched), data, rounds=2, test=first))
    assert {message.split()[0] for message in caplog.messages if "failed in round" in message} == {"client4/trainer"}


class Lookup(nn.Module):
    """Looks up tokens by a function of the tokens and a table of four rows."""

    def __init__(self, look_up):
        super().__init__()
        self.table, self.look_up = nn.Parameter(torch.randn(4, 3)), look_up

    def forward(self, tokens):
        return self.look_up(tokens, self.table).sum(1)


def make_tokens(sizes, last):
    """Return partitions with the tokens 1 to 3, each with its value of `last` in one place."""
    tokens = [np.random.default_rng(at).integers(1, 4, (size, 3)) for at, size in enumerate(sizes)]
    for each, token in zip(tokens, last, strict=True):
        each[-1, -1] = token
    return [ArrayDataset(each, each[:, 1] % 3) for each in tokens]


@pytest.mark.parametrize("token", [4, -1])
@pytest.mark.parametrize(
    "look_up",
    [
        nn.functional.embedding,
        lambda tokens, table: torch.embedding(table, tokens),
        lambda tokens, table: nn.functional.one_hot(tokens, 4).float() @ table,
    ],
)
def test_an_index_out_of_range_fails_its_client_and_reaches_no_other(token, look_up, caplog):
    data = make_tokens([64] * 5, last=[1, 1, token, 1, 1])
    settings = {"rounds": 2, "batch_size": 4, "test": data[0]}
    make = partial(TorchModel, partial(Lookup, look_up))
    assert_same_results(lambda batched: fedavg.app(make(batched=batched), data, **settings))
    assert "one by one" in caplog.text


@pytest.mark.parametrize("option", [{"padding_idx": 0}, {"scale_grad_by_freq": True}, {}])
def test_an_embedding_is_stacked_unless_an_option_changes_its_gradient(option, caplog):
    data = make_tokens([70, 50, 41, 90], last=[0] * 4)
    module = partial(Lookup, partial(nn.functional.embedding, **option))
    assert_same_results(lambda batched: fedavg.app(TorchModel(module, batched=batched), data, batch_size=16, rounds=1))
    assert all(name in caplog.text for name in option) and bool(caplog.text) == bool(option)


class Imputing(nn.Linear):
    def forward(self, x):
        return super().forward(torch.where(x > 50, (x * (x < 50)).mean(0), x))


def test_padding_changes_nothing_if_only_some_batches_mix_their_samples():
    def with_gaps(data):
        x = data.x.copy()
        x[5::3, 2] = 99
        return ArrayDataset(x, data.y)

    data = [with_gaps(each) for each in shares(70, 50, 43, 90)]
    make = partial(TorchModel, partial(Imputing, 6, 2))
    assert_same_results(lambda batched: fedavg.app(make(batched=batched), data, batch_size=16, rounds=2))


class Averaging(nn.Linear):
    def __init__(self):
        super().__init__(6, 2)
        self.average = nn.Parameter(torch.zeros(2, 6))

    def forward(self, x):
        with torch.no_grad():
            self.average.add_(self.weight * 0.1 * self.training)
        return super().forward(x)


def test_the_check_of_the_padding_repeats_no_write_to_a_parameter(caplog):
    data = shares(70, 50, 43, 90)
    assert_same_results(lambda batched: fedavg.app(TorchModel(Averaging, batched=batched), data, rounds=2))
    assert "one by one" not in caplog.text


def test_rows_that_a_collate_function_adds_reach_no_other_client():
    def oversample(items):
        return default_collate([*items, *(item for item in items if item[1] == 1)])

    def make_site(at, size):
        labels = (torch.arange(size) >= size - 4).long()
        loader = DataLoader(TensorDataset(torch.eye(3)[[at] * size], labels), batch_size=64, collate_fn=oversample)
        return loader, loader

    sites, make = [make_site(*each) for each in enumerate((40, 30, 20))], partial(TorchModel, partial(nn.Linear, 3, 2))
    assert_same_results(lambda batched: local_only.app(make(batched=batched), sites, rounds=2, lr=1.0))


@pytest.mark.parametrize("sizes", [(80, 80, 80), (80, 61, 50)])
def test_a_loss_that_draws_follows_the_seed_of_the_run(sizes, caplog):
    def loss(outputs, targets):
        return nn.functional.cross_entropy(outputs, targets, label_smoothing=0.5 * (torch.rand(()).item() < 0.1))

    make, before = partial(TorchModel, partial(nn.Linear, 6, 2), loss=loss), torch.get_rng_state()
    assert_same_results(lambda batched: fedavg.app(make(batched=batched), shares(*sizes), batch_size=4, rounds=1))
    assert "draws random numbers" in caplog.text
    assert torch.equal(torch.get_rng_state(), before)


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        if name in ("inner", "for_run") or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.inner, name)

    def train(self, params, data, **settings):
        return self.inner.train(params, data, **settings | {"lr": 0.01})


def test_the_train_method_of_a_wrapper_is_called():
    model = partial(TorchModel, partial(nn.Linear, 6, 2), seed=1)
    assert_same_results(lambda batched: fedavg.app(Wrapper(model(batched=batched)), shares(40, 40), rounds=2))


class Counting(nn.Linear):
    def __init__(self):
        super().__init__(6, 2)
        self.steps = 0

    def forward(self, x):
        self.steps += self.training
        return super().forward(x) * min(1.0, (self.steps + 1) / 100)


def test_a_stack_warns_of_a_counter_that_restarts(caplog):
    rc.run_sync(fedavg.app(TorchModel(Counting, batched=True), shares(40, 40), rounds=1), seed=1)
    assert "training changes the attribute 'steps'" in caplog.text and "one by one" not in caplog.text


def test_each_run_of_a_model_says_why_its_clients_train_one_by_one(caplog):
    model = TorchModel(nn.Sequential(nn.Dropout(), nn.Linear(6, 2)), batched=True)
    for _ in range(2):
        rc.run_sync(fedavg.app(model, shares(40, 40), rounds=2), seed=1)
    assert caplog.text.count("one by one") == 2


def test_the_refusal_of_a_lightning_module_names_lightning():
    with pytest.raises(rc.errors.ConfigError, match="does not work with Lightning"):
        TorchModel(as_lightning(nn.Linear(6, 2)), batched=True)


@pytest.mark.parametrize("engine", ["sim", "processes"])
def test_other_engines_learn_the_same(engine: str) -> None:
    single, stacked = (
        rc.run_sync(fedavg.app(MLP(inputs=6, batched=batched), shares(*[40] * 6), rounds=2), seed=3, engine=on).final
        for batched, on in ((False, "local"), (True, engine))
    )
    assert single is not None and stacked is not None and stacked.allclose(single, atol=1e-5)


def clipping_sgd(parameters: list[torch.Tensor], lr: float) -> torch.optim.SGD:
    def clip(*_: Any) -> None:
        torch.nn.utils.clip_grad_norm_(parameters, 0.5)

    optimizer = torch.optim.SGD(parameters, lr)
    optimizer.register_step_pre_hook(clip)
    return optimizer


@pytest.mark.parametrize(
    "options",
    [
        {"accumulate": 2},
        {"optimizer": clipping_sgd},
        {"autocast": "bfloat16"},
        {"optimizer": torch.optim.Adafactor},
        {"train": print},
    ],
)
def test_options_that_would_give_other_results_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(rc.errors.ConfigError, match="batched=True does not work with"):
        TorchModel(Net, batched=True, **options)
