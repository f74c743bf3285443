from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import anyio.to_thread
import numpy as np
import pytest

from rolecall.core.errors import CallerError, ConfigError, MissingDependency, WrongType
from rolecall.core.randomness import PrivateRandom
from rolecall.core.tensors import Tensors
from rolecall.learn.data.dataset import ArrayDataset
from rolecall.learn.model import Differentiable, Model, Predictable, Proximal, Scorable, Trained, Update
from rolecall.learn.pytorch.model import TorchModel

torch = pytest.importorskip("torch")
nn = torch.nn


def blobs(samples: int = 90, seed: int = 0) -> ArrayDataset:
    """Three clusters in four dimensions: easy to tell apart."""
    rng = np.random.default_rng(seed)
    y = np.arange(samples) % 3
    centres = np.eye(3, 4) * 3
    return ArrayDataset((centres[y] + rng.normal(size=(samples, 4))).astype(np.float32), y)


def plain() -> Any:
    return nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 3))


def dropping() -> Any:
    return nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Dropout(0.5), nn.Linear(16, 3))


class HiddenDropout(nn.Module):  # type: ignore[misc,name-defined]
    """Draws in a way that no look at its parts would show."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = plain()

    def forward(self, x: Any) -> Any:
        return self.inner(nn.functional.dropout(x, 0.3, self.training))


def normalising() -> Any:
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


class NormalisedByFunction(nn.Module):  # type: ignore[misc,name-defined]
    """Normalises batches without a layer that would show it."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = plain()

    def forward(self, x: Any) -> Any:
        return self.inner(nn.functional.batch_norm(x, None, None, training=True))


class Counted(nn.Module):  # type: ignore[misc,name-defined]
    """Counts its training steps in extra state."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.steps = plain(), 2

    def forward(self, x: Any) -> Any:
        self.steps += self.training
        return self.inner(x)

    def get_extra_state(self) -> Any:
        return torch.tensor(self.steps)

    def set_extra_state(self, state: Any) -> None:
        self.steps = int(state)


EVERY_KIND = [plain, dropping, HiddenDropout, normalising]


class TestModel:
    def test_is_a_model(self) -> None:
        model = TorchModel(plain)
        assert isinstance(model, Model)
        assert isinstance(model, Differentiable)
        assert repr(model) == "TorchModel(Sequential, 131 values)"

    def test_learns(self) -> None:
        model = TorchModel(plain, seed=1)
        update = model.fit(model.parameters(), blobs(), epochs=20, batch_size=8)
        before, after = (model.evaluate(p, blobs(seed=1)) for p in (model.parameters(), update.params))
        assert after.accuracy > 0.9 > before.accuracy
        assert after.loss < before.loss
        assert (update.samples, after.samples) == (90, 90)
        assert 0 < update.loss < 0.3

    def test_parameters_are_copies(self) -> None:
        model = TorchModel(plain)
        before = model.parameters()
        model.load(before * 2)
        assert before * 2 == model.parameters() != before

    def test_fit_leaves_the_model_alone(self) -> None:
        model = TorchModel(normalising)
        before, params = model.parameters(), model.parameters() * 0.5
        digest = params.digest()
        update = model.fit(params, blobs())
        model.evaluate(params, blobs())
        assert model.parameters() == before
        assert params.digest() == digest
        assert update.params.spec == before.spec
        assert update.params["1.num_batches_tracked"] == 3

    def test_a_module_given_is_copied(self) -> None:
        module = plain()
        first, second = TorchModel(module), TorchModel(module)
        first.load(first.parameters() * 0)
        assert second.parameters() == Tensors(module.state_dict())
        assert first.parameters().norm() == 0

    @pytest.mark.filterwarnings("ignore:.*weight_norm.*:FutureWarning")
    def test_a_module_that_keeps_computed_tensors_is_copied(self) -> None:
        class Remembering(nn.Module):  # type: ignore[misc,name-defined]
            def __init__(self) -> None:
                super().__init__()
                self.inner = nn.Sequential(nn.utils.weight_norm(nn.Linear(4, 8)), nn.ReLU(), nn.Linear(8, 3))
                self.last: list[Any] = []

            def forward(self, x: Any) -> Any:
                self.last = [self.inner(x)]
                return self.last[0]

        torch.manual_seed(1)
        used = Remembering()
        used(torch.ones(2, 4))
        for module in (used, lambda: used, Remembering):
            model = TorchModel(module)
            update = model.fit(model.parameters(), blobs(), epochs=10)
            assert model.evaluate(update.params, blobs()).accuracy > 0.9
        assert used.last[0].requires_grad  # the one given is left alone

    def test_seed_decides_the_initial_weights(self) -> None:
        assert TorchModel(plain, seed=1).parameters() == TorchModel(plain, seed=1).parameters()
        assert TorchModel(plain, seed=1).parameters() != TorchModel(plain, seed=2).parameters()

    def test_accuracy_and_loss_are_those_of_torch(self) -> None:
        model, data = TorchModel(plain), blobs(1200)
        with torch.no_grad():
            outputs = model.module(torch.tensor(data.x))
        labels = torch.tensor(data.y)
        score = model.evaluate(model.parameters(), data)
        assert score.accuracy == (outputs.argmax(1) == labels).double().mean().item()
        assert score.loss == pytest.approx(nn.functional.cross_entropy(outputs, labels).item(), rel=1e-6)

    def test_numbers_instead_of_classes(self) -> None:
        x = np.linspace(-1, 1, 64, dtype=np.float32)[:, None]
        model = TorchModel(lambda: nn.Linear(1, 1), loss="mse")
        data = ArrayDataset(x, 3 * x)
        update = model.fit(model.parameters(), data, epochs=50, batch_size=8)
        score = model.evaluate(update.params, data)
        assert score.loss < 1e-6
        assert np.isnan(score.accuracy)

    def test_images_of_bytes_are_scaled(self) -> None:
        images = np.random.default_rng(0).integers(0, 256, (8, 16), np.uint8)
        model, labels = TorchModel(nn.Linear(16, 3)), np.arange(8) % 3
        scaled = ArrayDataset((images / np.float32(255)).astype(np.float32), labels)
        params = model.parameters()
        assert model.evaluate(params, ArrayDataset(images, labels)) == model.evaluate(params, scaled)

    def test_float64_modules_train_in_float64(self) -> None:
        model = TorchModel(lambda: plain().double())
        assert model.fit(model.parameters(), blobs()).params.spec[0].dtype == "float64"

    @pytest.mark.parametrize(
        ("optimizer", "options"), [("sgd", {"momentum": 0.9, "weight_decay": 0.01}), ("adam", {}), ("adamw", {})]
    )
    def test_optimizers(self, optimizer: str, options: dict[str, float]) -> None:
        model = TorchModel(plain, optimizer=optimizer, **options)  # type: ignore[arg-type]
        update = model.fit(model.parameters(), blobs(), epochs=20, lr=0.02)
        assert model.evaluate(update.params, blobs()).accuracy > 0.9

    def test_an_optimizer_and_a_loss_of_ones_own(self) -> None:
        model = TorchModel(
            plain,
            loss=lambda outputs, targets: nn.functional.cross_entropy(outputs, targets, label_smoothing=0.1),
            optimizer=lambda parameters, lr: torch.optim.RMSprop(parameters, lr=lr / 10),
        )
        assert model.fit(model.parameters(), blobs(), epochs=5).loss < 1

    def test_steps_count_batches(self) -> None:
        model = TorchModel(plain)
        params = model.parameters()
        assert model.fit(params, blobs(90), batch_size=30, steps=6) == model.fit(
            params, blobs(90), batch_size=30, epochs=2
        )

    @pytest.mark.parametrize("kind", [normalising, lambda: NormalisedByFunction()])
    def test_a_lone_sample_at_the_end_does_not_stop_batch_normalisation(self, kind: Callable[[], Any]) -> None:
        model = TorchModel(kind)
        assert model.fit(model.parameters(), blobs(33), batch_size=16).samples == 33

    def test_one_sample_is_tested_but_cannot_train_batch_normalisation(self) -> None:
        one = blobs(1)
        model = TorchModel(normalising)
        outputs = model.predict(model.parameters(), one.x)
        assert outputs.shape == (1, 3)
        assert model.evaluate(model.parameters(), one).samples == 1
        with pytest.raises(CallerError, match="dataset 'data' has only one sample, and batch normalisation trains on"):
            model.fit(model.parameters(), one)
        with pytest.raises(CallerError, match="is read one by one, and batch normalisation trains on two or more"):
            model.fit(model.parameters(), blobs(), batch_size=1)
        model.fit(model.parameters(), blobs())  # nothing is left of what has failed

    def test_outputs_in_half_precision_are_numbers(self) -> None:
        model = TorchModel(lambda: plain().to(torch.bfloat16))
        update = model.fit(model.parameters(), blobs(), epochs=20)
        outputs = model.predict(update.params, blobs().x)
        assert outputs.dtype == np.float32
        assert (outputs.argmax(1) == blobs().y).mean() == model.evaluate(update.params, blobs()).accuracy > 0.9

    def test_knows_its_parts(self) -> None:
        module = normalising()
        module[0].requires_grad_(False)
        params = TorchModel(module, exchange="*").parameters()
        assert {entry.name: entry.part for entry in params.spec if entry.part != "trained"} == {
            "0.weight": "statistics",
            "0.bias": "statistics",
            "1.running_mean": "statistics",
            "1.running_var": "statistics",
            "1.num_batches_tracked": "counter",
        }

    def test_extra_state_that_is_a_tensor_is_part_of_the_parameters(self) -> None:
        model = TorchModel(Counted)
        update = model.fit(model.parameters(), blobs(), epochs=10)
        assert update.params["_extra_state"] == 32  # 2, and one for each of 30 batches
        model.load(update.params)
        assert model.module.steps == 32
        gradient = model.gradient(update.params, blobs())
        assert model.apply_gradient(update.params, gradient).update.params["_extra_state"] == 33

    def test_extra_state_that_is_no_tensor_is_refused(self) -> None:
        class Described(Counted):
            def get_extra_state(self) -> Any:
                return {"steps": self.steps}

        message = (
            "entry '0._extra_state' of the module's state_dict.. is a dict, expected a tensor. Return a tensor from"
        )
        with pytest.raises(ConfigError, match=message):
            TorchModel(nn.Sequential(Described()))

    @pytest.mark.parametrize(
        "wrap", [nn.DataParallel, lambda module: torch.compile(nn.DataParallel(module), backend="eager")]
    )
    def test_a_wrapped_module_is_saved_as_the_module_itself(self, wrap: Callable[[Any], Any], tmp_path: Path) -> None:
        from safetensors.torch import load_file

        for module in (wrap(plain()), lambda: wrap(plain())):
            model, file = TorchModel(module), tmp_path / "model.safetensors"
            model.fit(model.parameters(), blobs()).params.save(file)
            plain().load_state_dict(load_file(file))


def go_on(model: TorchModel, params: Tensors, data: Any, steps: range, **options: Any) -> Trained:
    """Train on these batches of the endless sequence, with the optimizer's state handed on."""
    return model.train(params, data, steps=steps, keep_optimizer=True, **options)


SPARSE: list[dict[str, Any]] = [
    {},
    {"momentum": 0.9},
    {"weight_decay": 0.01},
    {"optimizer": torch.optim.SGD, "momentum": 0.9},
    {"clip_norm": 0.1},
    {"accumulate": 2},
]


@pytest.mark.parametrize("options", SPARSE)
def test_sparse_gradients_train_as_dense_ones(options: dict[str, Any]) -> None:
    data = ArrayDataset(np.arange(60).reshape(20, 3) % 7, np.arange(20) % 3)
    found = []
    for sparse in (True, False):
        net = partial(
            lambda sparse: nn.Sequential(nn.Embedding(9, 4, sparse=sparse), nn.Flatten(), nn.Linear(12, 3)), sparse
        )
        model = TorchModel(net, **options)
        params = model.parameters()
        step = model.apply_gradient(params, model.gradient(params, data))
        first = go_on(model, params, data, range(2))
        found.append(
            (
                step.update.params,
                go_on(model, first.update.params, data, range(2, 4), memory=first.memory).update.params,
                model.fit(params, data, epochs=2).params,
                model.fit_proximal(params, data, mu=0.5, epochs=2, batch_size=5).params,
            )
        )
    for sparse, dense in zip(*found, strict=True):
        assert sparse.allclose(dense, rtol=0, atol=1e-6)


def test_an_optimizer_may_divide_its_parameters() -> None:
    def grouped(parameters: Any, lr: float) -> Any:
        weights, others = [p for p in parameters if p.ndim > 1], [p for p in parameters if p.ndim < 2]
        return torch.optim.AdamW([{"params": weights}, {"params": others, "weight_decay": 0.0}], lr=lr)

    model, data = TorchModel(plain, optimizer=grouped), blobs()
    before = model.parameters()
    step = model.apply_gradient(before, model.gradient(before, data))
    for after in (model.fit(before, data).params, step.update.params):
        assert all((before[name] != after[name]).any() for name in before)


def test_the_mean_gradient_of_a_module_in_half_precision() -> None:
    """In bfloat16, 256 + 1 is 256."""
    model = TorchModel(
        lambda: nn.Linear(1, 1, bias=False).to(torch.bfloat16), loss=lambda outputs, targets: outputs.mean()
    )
    params, data = model.parameters(), ArrayDataset(np.ones((600, 1), np.float32), np.zeros(600, np.float32))
    found = model.train(params, data, batch_size=1, lr=0.0, control=params * 0).update.extra
    assert found.spec == params.spec and found.torch()["weight"].item() == 1


class TestAgainstPlainTorch:
    def test_training_is_that_of_the_textbook(self) -> None:
        from rolecall.learn.data.dataset import batches_of_epoch

        data, model = blobs(), TorchModel(lambda: plain().double(), seed=3)
        update = model.fit(model.parameters(), data, epochs=2, batch_size=16, lr=0.05, seed=9)
        module = TorchModel(lambda: plain().double(), seed=3).module
        optimizer = torch.optim.SGD(module.parameters(), lr=0.05)
        for epoch in range(2):
            for batch in batches_of_epoch(90, batch_size=16, seed=9, epoch=epoch):
                optimizer.zero_grad()
                x = torch.tensor(data.x[batch]).double()
                nn.functional.cross_entropy(module(x), torch.tensor(data.y[batch])).backward()
                optimizer.step()
        assert update.params == Tensors(module.state_dict())

    def test_a_step_along_the_gradient_is_a_step_of_training(self) -> None:
        model, data = TorchModel(lambda: plain().double()), blobs()
        params = model.parameters()
        gradient = model.gradient(params, data, batch_size=20, step=0, seed=4)
        update = model.fit(params, data, batch_size=20, steps=1, lr=0.1, seed=4)
        assert gradient.samples == 20
        assert gradient.loss == update.loss
        assert (params - gradient.values * 0.1).allclose(update.params, rtol=0, atol=1e-15)

    def test_gradients_cover_every_batch(self) -> None:
        model, data = TorchModel(normalising), blobs(33)
        found = [model.gradient(model.parameters(), data, batch_size=16, step=step) for step in range(4)]
        assert [each.samples for each in found] == [16, 17, 16, 17]
        assert not found[0].values["1.running_mean"].any()
        assert len({each.values.digest() for each in found}) == 4


def plateau(parameters: Any, lr: float) -> Any:
    return torch.optim.RMSprop(parameters, lr=lr, momentum=0.9, centered=True)


class TestStepByStep:
    """Steps made one call at a time, with the optimizer's state handed on, are those of one long loop."""

    @pytest.mark.parametrize(
        "options",
        [
            {},
            {"momentum": 0.9, "weight_decay": 0.01},
            {"optimizer": "adamw"},
            {"optimizer": torch.optim.SGD, "momentum": 0.9, "weight_decay": 0.1},
            {"optimizer": torch.optim.NAdam},
            {"optimizer": plateau},
        ],
    )
    @pytest.mark.parametrize("kind", [normalising, dropping])
    def test_the_optimizer_goes_on(self, kind: Callable[[], Any], options: dict[str, Any]) -> None:
        model, data = TorchModel(kind, **options), blobs(33)
        settings: dict[str, Any] = {"batch_size": 8, "lr": 0.02, "seed": 4}
        whole = go_on(model, model.parameters(), data, range(9), **settings)
        params, memory, losses = model.parameters(), None, []
        for steps in (range(1), range(1, 5), range(5, 9)):
            found = go_on(model, params, data, steps, memory=memory, **settings)
            params, memory = found.update.params, found.memory
            losses.append(found.update.loss * found.update.samples)
        assert (params.digest(), memory) == (whole.update.params.digest(), whole.memory)
        assert sum(losses) / whole.update.samples == pytest.approx(whole.update.loss)

    @pytest.mark.parametrize("kind", [normalising, dropping])
    def test_a_step_along_the_gradient_is_the_same(self, kind: Callable[[], Any]) -> None:
        model, data = TorchModel(kind, optimizer="adamw"), blobs()
        params, memory = model.parameters(), None
        for step in range(3):
            gradient = model.gradient(params, data, step=step)
            found = model.apply_gradient(params, gradient, lr=0.02, memory=memory)
            params, memory = found.update.params, found.memory
        assert params == go_on(model, model.parameters(), data, range(3), lr=0.02).update.params

    def test_is_torchs_adamw(self) -> None:
        from rolecall.learn.data.dataset import batches_of_epoch

        data, model = blobs(), TorchModel(normalising, optimizer="adamw")
        found = go_on(model, model.parameters(), data, range(3), batch_size=30, lr=0.02, seed=9)
        module = TorchModel(normalising).module
        optimizer = torch.optim.AdamW(module.parameters(), lr=0.02)
        for batch in batches_of_epoch(90, batch_size=30, seed=9, epoch=0):
            optimizer.zero_grad()
            nn.functional.cross_entropy(module(torch.tensor(data.x[batch])), torch.tensor(data.y[batch])).backward()
            optimizer.step()
        assert found.update.params == Tensors(module.state_dict())

    def test_frozen_parameters_stay(self) -> None:
        module = normalising()
        module[0].requires_grad_(False)
        model = TorchModel(module, optimizer="adamw", weight_decay=0.5)
        before, gradient = model.parameters(), model.gradient(model.parameters(), blobs())
        for after in (
            go_on(model, before, blobs(), range(3)).update.params,
            model.apply_gradient(before, gradient).update.params,
        ):
            assert after.only("frozen") == before.only("frozen")
            assert after != before

    def test_the_optimizer_may_change_its_settings(self) -> None:
        class Growing(torch.optim.SGD):  # type: ignore[misc,name-defined]
            def step(self, closure: Any = None) -> Any:
                self.param_groups[0]["weight_decay"] += 0.1
                return super().step(closure)

        model = TorchModel(plain, optimizer=Growing)
        first = go_on(model, model.parameters(), blobs(), range(1))
        second = go_on(model, first.update.params, blobs(), range(1, 2), memory=first.memory)
        assert second.update.params == go_on(model, model.parameters(), blobs(), range(2)).update.params

    def test_a_scheduler_begins_anew_from_the_rate_of_the_round(self) -> None:
        rates: list[float] = []

        def warm(parameters: Any, lr: float) -> Any:
            optimizer = torch.optim.SGD(parameters, lr)
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 0.5, 1.0, total_iters=1)
            optimizer.register_step_pre_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))
            optimizer.register_step_post_hook(lambda *_: scheduler.step())
            return optimizer

        model, memory = TorchModel(plain, optimizer=warm), None
        for lr in (0.2, 0.1):
            memory = go_on(model, model.parameters(), blobs(), range(3), lr=lr, memory=memory).memory
        assert rates == pytest.approx([0.1, 0.2, 0.2, 0.05, 0.1, 0.1])

    @pytest.mark.parametrize(
        ("options", "message"),
        [
            ({"optimizer": "adam", "momentum": 0.9}, "optimizer 'adam': it takes no momentum"),
            ({"optimizer": torch.optim.Adam, "momentum": 0.9}, "optimizer 'Adam': it takes no momentum"),
            ({"optimizer": plateau, "weight_decay": 0.1}, "optimizer 'plateau': it takes no weight_decay"),
            ({"optimizer": torch.optim.LBFGS}, "optimizer LBFGS: its steps need a closure"),
            ({"optimizer": torch.optim.SGD([torch.zeros(1)], 0.1)}, r"found an instance \(SGD\)"),
        ],
    )
    def test_what_would_be_ignored_is_refused(self, options: dict[str, Any], message: str) -> None:
        with pytest.raises(ConfigError, match=message):
            TorchModel(plain, **options)

    def test_an_optimizer_that_would_forget_is_refused(self) -> None:
        class Forgetful:
            def __init__(self, parameters: Any, lr: float) -> None:
                self.inner = torch.optim.SGD(parameters, lr)
                self.step, self.zero_grad = self.inner.step, self.inner.zero_grad

        model = TorchModel(plain, optimizer=Forgetful)  # type: ignore[arg-type]
        assert model.fit(model.parameters(), blobs(), epochs=20).loss < 0.3
        with pytest.raises(ConfigError, match="optimizer Forgetful: it has no state_dict"):
            go_on(model, model.parameters(), blobs(), range(1))


class Counting(nn.Module):  # type: ignore[misc,name-defined]
    """Remembers its calls where no `state_dict` shows them."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.calls = plain(), 0

    def forward(self, x: Any) -> Any:
        self.calls += 1
        return self.inner(x) / self.calls


class Drawing(nn.Module):  # type: ignore[misc,name-defined]
    """Has a random generator of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.random = plain(), np.random.default_rng(0)

    def forward(self, x: Any) -> Any:
        return self.inner(x + float(self.random.normal()))


class Drifting(nn.Module):  # type: ignore[misc,name-defined]
    """Changes a buffer that is not part of its state."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = plain()
        self.register_buffer("shift", torch.zeros(4), persistent=False)

    def forward(self, x: Any) -> Any:
        self.shift += 0.1
        return self.inner(x + self.shift)


class Replacing(nn.Module):  # type: ignore[misc,name-defined]
    """Puts new tensors in the place of those that are its state."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = plain()
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x: Any) -> Any:
        self.seen = self.seen + 1
        bias = self.inner[-1].bias
        bias.data = bias.data.clone()
        return self.inner(x) / self.seen


class TestReproducible:
    @pytest.mark.parametrize("kind", [*EVERY_KIND, Counting, Drawing, Drifting, Replacing])
    def test_what_was_computed_before_does_not_matter(self, kind: Callable[[], Any]) -> None:
        model, fresh = (TorchModel(kind, momentum=0.9) for _ in range(2))
        params = model.parameters()
        for _ in range(2):
            model.evaluate(params, blobs())
            go_on(model, params, blobs(), range(2))
        assert model.fit(params, blobs()) == fresh.fit(params, blobs())
        assert model.evaluate(params, blobs()) == fresh.evaluate(params, blobs())

    def test_modules_are_not_copied_for_each_call(self, monkeypatch: pytest.MonkeyPatch) -> None:
        import copy

        model = TorchModel(normalising)
        params = go_on(model, model.parameters(), blobs(), range(1)).update.params
        monkeypatch.setattr(copy, "deepcopy", None)
        for step in range(3):
            params = go_on(model, params, blobs(), range(step, step + 1)).update.params

    @pytest.mark.parametrize("kind", EVERY_KIND)
    def test_same_seed_same_bits(self, kind: Callable[[], Any]) -> None:
        def digest(seed: int) -> str:
            model = TorchModel(kind, seed=5)
            return model.fit(model.parameters(), blobs(), epochs=2, seed=seed).params.digest()

        assert digest(1) == digest(1)
        assert digest(1) != digest(2)

    @pytest.mark.sample(4)
    @pytest.mark.parametrize("kind", EVERY_KIND)
    def test_threads_do_not_disturb_each_other(self, kind: Callable[[], Any]) -> None:
        model = TorchModel(kind)
        params = model.parameters()

        def fit(seed: int) -> str:
            return model.fit(params, blobs(), epochs=3, batch_size=4, seed=seed).params.digest()

        alone = [fit(seed) for seed in range(6)]
        with ThreadPoolExecutor(6) as pool:
            assert list(pool.map(fit, range(6))) == alone

    def test_models_made_in_threads_are_those_made_alone(self) -> None:
        def make(seed: int) -> str:
            return TorchModel(dropping, seed=seed).parameters().digest()

        alone = [make(seed) for seed in range(8)]
        with ThreadPoolExecutor(8) as pool:
            assert list(pool.map(make, range(8))) == alone

    @pytest.mark.parametrize("kind", EVERY_KIND)
    def test_the_shared_generator_is_left_as_it_was(self, kind: Callable[[], Any]) -> None:
        torch.manual_seed(0)
        before = torch.get_rng_state()
        model = TorchModel(kind)
        model.fit(model.parameters(), blobs())
        model.evaluate(model.parameters(), blobs())
        assert torch.equal(torch.get_rng_state(), before)

    def test_what_was_drawn_before_does_not_matter(self) -> None:
        model = TorchModel(dropping)
        params = model.parameters()
        once = model.fit(params, blobs())
        torch.rand(10)
        assert model.fit(params, blobs()) == once

    def test_dropout_differs_from_batch_to_batch(self) -> None:
        model, data = TorchModel(dropping), ArrayDataset(np.ones((4, 4), np.float32), [0, 0, 0, 0])
        params = model.parameters()
        gradients = [model.gradient(params, data, batch_size=4, step=step).values.digest() for step in range(5)]
        assert len(set(gradients)) > 1

    def test_evaluation_drops_nothing(self) -> None:
        model = TorchModel(dropping)
        params = model.parameters()
        assert model.evaluate(params, blobs()) == model.evaluate(params, blobs())

    def test_one_intra_op_thread_everywhere(self) -> None:
        threads: list[int] = []
        told = _Told(lambda: threads.append(torch.get_num_threads()))
        model = TorchModel(nn.Sequential(nn.Linear(4, 3), told))
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(lambda seed: model.fit(model.parameters(), blobs(), seed=seed), range(2)))
        assert set(threads) == {1}

    @pytest.mark.integration
    def test_another_process_gives_the_same_bits(self) -> None:
        code = (
            "import numpy as np; from torch import nn; from rolecall.learn import ArrayDataset, TorchModel\n"
            "x = np.linspace(-1, 1, 240, dtype=np.float32).reshape(60, 4)\n"
            "m = TorchModel(lambda: nn.Sequential(nn.Linear(4, 9), nn.Dropout(0.2), nn.Linear(9, 3)), seed=2)\n"
            "u = m.fit(m.parameters(), ArrayDataset(x, np.arange(60) % 3), epochs=2, batch_size=7, seed=11)\n"
        )
        found = subprocess.run(
            [sys.executable, "-c", code + "print(u.params.digest())"],
            check=True,
            capture_output=True,
            text=True,
            env={"PYTHONHASHSEED": "12345"},
        )
        here: dict[str, Any] = {}
        exec(code, here)
        assert found.stdout.strip() == here["u"].params.digest()


class _Told(nn.Module):  # type: ignore[misc,name-defined]
    """Passes its input on, and tells that it did; its copies tell the same."""

    def __init__(self, tell: Callable[[], None]) -> None:
        super().__init__()
        self._tell = [tell]

    def __deepcopy__(self, memo: object) -> _Told:
        return _Told(self._tell[0])

    def forward(self, x: Any) -> Any:
        self._tell[0]()
        return x


class TestCancelling:
    async def cancelled_during_the_first_batch(self, model_of: Callable[[Any], TorchModel]) -> int:
        begun, cancelled, batches = threading.Event(), threading.Event(), []

        def batch_begins() -> None:
            batches.append(1)
            begun.set()
            assert cancelled.wait(20)

        model = model_of(nn.Sequential(nn.Linear(4, 3), _Told(batch_begins)))
        params = model.parameters()
        results: list[Update] = []

        async def fit() -> None:
            results.append(await anyio.to_thread.run_sync(lambda: model.fit(params, blobs(), batch_size=1)))

        async with anyio.create_task_group() as group:
            group.start_soon(fit)
            await anyio.to_thread.run_sync(begun.wait, 20)
            group.cancel_scope.cancel()
            cancelled.set()
        assert not results
        return len(batches)

    async def test_stops_between_batches(self) -> None:
        assert await self.cancelled_during_the_first_batch(lambda module: TorchModel(module, uses_rng=False)) == 1

    async def test_stops_between_batches_that_draw(self) -> None:
        assert await self.cancelled_during_the_first_batch(lambda module: TorchModel(module, uses_rng=True)) == 1

    async def test_stops_between_batches_of_a_loop_of_ones_own(self) -> None:
        def loop(module: Any, loader: Any, context: Any) -> None:
            for x, _ in loader:
                module(x)

        assert await self.cancelled_during_the_first_batch(lambda module: TorchModel(module, train=loop)) == 1

    async def test_stops_while_it_waits_for_its_turn_to_draw(self) -> None:
        model = TorchModel(dropping)
        params = model.parameters()
        release, held = threading.Event(), threading.Event()

        def hold() -> None:
            with PrivateRandom(0).drawing():
                held.set()
                assert release.wait(20)

        holder = threading.Thread(target=hold)
        holder.start()
        await anyio.to_thread.run_sync(held.wait, 20)
        try:
            with anyio.move_on_after(0.2) as scope:
                await anyio.to_thread.run_sync(lambda: model.fit(params, blobs()))
            assert scope.cancelled_caught
        finally:
            release.set()
            holder.join()


class TestMistakes:
    def test_parameters_of_another_model(self) -> None:
        params = TorchModel(lambda: nn.Linear(4, 2)).parameters()
        model = TorchModel(lambda: nn.Linear(4, 3))
        message = (
            r"TorchModel\(Linear, 15 values\): params: expected 'weight' float32 \[3, 4\], "
            r"found 'weight' float32 \[2, 4\]"
        )
        for use in (model.load, lambda p: model.fit(p, blobs()), lambda p: model.evaluate(p, blobs())):
            with pytest.raises(WrongType, match=message):
                use(params)
        with pytest.raises(WrongType, match="params: expected Tensors, found dict"):
            model.load({})  # type: ignore[arg-type]

    def test_no_samples(self) -> None:
        model = TorchModel(plain)
        with pytest.raises(CallerError, match="the dataset is empty"):
            model.fit(model.parameters(), blobs(0))

    @pytest.mark.parametrize("steps", [None, 2, range(2, 4)], ids=["epochs", "steps", "numbered steps"])
    @pytest.mark.parametrize("train", [None, lambda module, loader, context: None], ids=["built in", "own loop"])
    def test_no_samples_in_any_kind_of_training(self, train, steps):
        model = TorchModel(plain, train=train)
        with pytest.raises(CallerError, match="the dataset is empty"):
            model.train(model.parameters(), blobs(0), steps=steps)

    @pytest.mark.parametrize(
        ("options", "message"),
        [
            ({"loss": "cross-entropy"}, r"loss 'cross-entropy': there is no such loss.*Did you mean 'cross_entropy'\?"),
            ({"optimizer": "sdg"}, r"optimizer 'sdg': .*Did you mean 'sgd'\?"),
            ({"optimizer": "adam", "momentum": 0.9}, r"it takes no momentum \(found 0.9\)"),
        ],
    )
    def test_options_that_cannot_be(self, options: dict[str, Any], message: str) -> None:
        with pytest.raises(ConfigError, match=message):
            TorchModel(plain, **options)

    def test_what_is_no_module(self) -> None:
        with pytest.raises(ConfigError, match="a str is not a module"):
            TorchModel("net")  # type: ignore[arg-type]
        with pytest.raises(ConfigError, match=r"made a int, expected a torch\.nn\.Module"):
            TorchModel(lambda: 3)  # type: ignore[arg-type,return-value]

    def test_layers_of_unknown_size(self) -> None:
        with pytest.raises(ConfigError, match="the size of parameter 'weight' is not known yet"):
            TorchModel(lambda: nn.LazyLinear(3))

    def test_without_torch(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setitem(sys.modules, "torch", None)
        with pytest.raises(MissingDependency, match=r"TorchModel needs torch.*pip install 'rolecall\[torch\]'"):
            TorchModel(plain)

    @pytest.mark.integration
    def test_importing_does_not_import_torch(self) -> None:
        code = "import sys, rolecall.learn; sys.exit(any(m in sys.modules for m in ('torch', 'sklearn')))"
        assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


class TestProximal:
    def test_the_term_is_that_of_the_paper(self) -> None:
        data, model, mu = blobs(8), TorchModel(plain, seed=3), 0.7
        start = model.parameters()
        found = model.fit_proximal(start, data, mu=mu, epochs=3, batch_size=8, lr=0.1, seed=5)

        module = plain()
        module.load_state_dict(start.torch())
        anchor = [value.clone().detach() for value in module.parameters()]
        x, y = torch.from_numpy(data.x.copy()), torch.from_numpy(data.y.copy())
        for _ in range(3):
            far = sum(((p - a) ** 2).sum() for p, a in zip(module.parameters(), anchor, strict=True))
            loss = nn.functional.cross_entropy(module(x), y) + mu / 2 * far
            module.zero_grad()
            loss.backward()
            with torch.no_grad():
                for value in module.parameters():
                    value -= 0.1 * value.grad
        assert found.params.allclose(Tensors(module.state_dict()), rtol=0, atol=1e-6)

    def test_without_it_is_plain_training(self) -> None:
        model, data = TorchModel(plain, momentum=0.9), blobs()
        plainly = model.fit(model.parameters(), data, seed=2)
        assert model.fit_proximal(model.parameters(), data, mu=0.0, seed=2).params == plainly.params

    def test_holds_the_model_near(self) -> None:
        model, data = TorchModel(plain), blobs()
        start = model.parameters()
        moved = [model.fit_proximal(start, data, mu=mu, epochs=5).params.distance(start) for mu in (0.0, 0.5, 5.0)]
        assert moved[0] > moved[1] > moved[2] > 0

    def test_a_negative_term(self) -> None:
        model = TorchModel(plain)
        with pytest.raises(CallerError, match="mu is -1"):
            model.fit_proximal(model.parameters(), blobs(), mu=-1)


def test_predictions_are_the_modules_outputs() -> None:
    model, data = TorchModel(dropping, seed=1), blobs()
    module = model.module.eval()
    expected = module(torch.from_numpy(data.x.copy())).detach().numpy()
    assert np.allclose(model.predict(model.parameters(), data.x), expected, atol=1e-6)
    assert isinstance(model, Predictable) and isinstance(model, Proximal) and isinstance(model, Scorable)


class Returning(nn.Module):  # type: ignore[misc,name-defined]
    """Returns what a function makes of its outputs."""

    def __init__(self, form: Callable[[Any], Any]) -> None:
        super().__init__()
        self.inner, self.form = plain(), form

    def forward(self, x: Any) -> Any:
        return self.form(self.inner(x))


@pytest.mark.parametrize(
    ("form", "says"),
    [
        (lambda out: {"out": out}, r"returned a dict of 'out', expected a tensor\. Have `forward` return"),
        (lambda out: (out, 1), r"returned a tuple of 2, expected a tensor"),
        (lambda out: out.detach(), r"Returning: no parameter got a gradient"),
    ],
    ids=["dict", "tuple", "detached"],
)
def test_a_module_that_returns_what_cannot_be_trained_on_is_named(form: Any, says: str) -> None:
    model = TorchModel(Returning(form))
    for train in (model.fit, model.gradient):
        with pytest.raises(CallerError, match=says):
            train(model.parameters(), blobs())


def test_a_loss_of_ones_own_picks_from_what_a_module_returns() -> None:
    def loss(outputs: Any, targets: Any) -> Any:
        return nn.functional.cross_entropy(outputs["logits"], targets)

    model = TorchModel(Returning(lambda out: {"logits": out}), loss=loss)
    assert model.fit(model.parameters(), blobs()).loss < 1.5


def test_a_module_with_nothing_to_train_is_refused() -> None:
    model = TorchModel(plain().requires_grad_(False))
    with pytest.raises(CallerError, match=r"Sequential: there is nothing to train: .* all are frozen"):
        model.fit(model.parameters(), blobs())


@pytest.mark.filterwarnings("ignore:.*torch.jit:DeprecationWarning", "ignore:.*torch.jit:FutureWarning")
@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this release of PyTorch cannot script a module")
def test_a_scripted_module_is_refused_since_its_copies_do_not_train() -> None:
    scripted = torch.jit.script(plain())
    for given in (scripted, nn.Sequential(scripted), lambda: scripted):
        with pytest.raises(
            ConfigError, match=r"torch\.jit cannot be copied.*Give the nn\.Module that it was made from"
        ):
            TorchModel(given)


TESTING_THREADS: set[int] = set()


class Watched(nn.Linear):
    """Notes the threads that it computes in; one that `remembers` adds the number of its calls."""

    calls = 0

    def __init__(self, remembers: bool) -> None:
        super().__init__(4, 3)
        self.remembers = remembers

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        TESTING_THREADS.add(threading.get_ident())
        if self.remembers:
            self.calls += 1
        return super().forward(x + self.calls)


@pytest.mark.parametrize("remembers", [False, True])
def test_a_slow_test_has_several_threads_and_the_same_bits(remembers: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    data = ArrayDataset(np.random.default_rng(1).normal(size=(2_900, 4)), np.arange(2_900) % 3)
    model, scores = TorchModel(Watched(remembers)), []
    monkeypatch.setattr("rolecall.learn.pytorch.training.THREADED_S", 0.0)
    for cores in 1, 3:
        TESTING_THREADS.clear()
        monkeypatch.setattr("rolecall.learn.pytorch.training.usable_cores", lambda cores=cores: cores)
        scores.append(model.evaluate(model.parameters(), data))
    assert scores[0] == scores[1]
    assert (len(TESTING_THREADS) == 1) == remembers


def test_a_module_with_hooks_is_tested_by_one_thread_in_batches_of_its_loader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rolecall.learn.pytorch.training.THREADED_S", 0.0)
    module, seen = nn.Linear(4, 3), set()
    module.register_forward_hook(lambda layer, inputs, outputs: seen.add((threading.get_ident(), len(outputs))))
    model, data = TorchModel(module), torch.utils.data.TensorDataset(torch.ones(80, 4), torch.arange(80) % 3)
    model.evaluate(model.parameters(), torch.utils.data.DataLoader(data, batch_size=8))
    assert seen == {(threading.get_ident(), 8)}
