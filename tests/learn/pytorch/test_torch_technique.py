"""Clipping, accumulation, mixed precision and devices, each beside a plain loop of torch that does the same."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from rolecall.core.errors import ConfigError
from rolecall.learn import ArrayDataset, Gradient, TorchModel, TrainingContext, apply_gradient
from rolecall.learn.pytorch.devices import device_here

from .test_torch_model import blobs, dropping, normalising, plain

torch = pytest.importorskip("torch")
nn = torch.nn


def steps_of_torch(clip_norm: float, count: int) -> dict[str, Any]:
    """Make steps on all data, with gradients clipped as everybody does it."""
    module, data = plain(), blobs()
    module.load_state_dict(TorchModel(plain).parameters().torch())
    optimizer = torch.optim.SGD(module.parameters(), lr=0.5)
    for _ in range(count):
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(torch.tensor(data.x)), torch.tensor(data.y)).backward()
        nn.utils.clip_grad_norm_(module.parameters(), clip_norm)
        optimizer.step()
    return {name: value.numpy() for name, value in module.state_dict().items()}


@pytest.mark.parametrize("clip_norm", [0.1, 100.0])
def test_gradients_are_clipped(clip_norm: float) -> None:
    model, expected = TorchModel(plain, clip_norm=clip_norm), steps_of_torch(clip_norm, 3)
    trained = model.fit(model.parameters(), blobs(), epochs=3, batch_size=90, lr=0.5).params
    for name, value in expected.items():
        np.testing.assert_allclose(trained[name], value, atol=1e-6, err_msg=name)


def test_a_step_along_a_mean_gradient_is_clipped() -> None:
    model = TorchModel(plain, clip_norm=0.5)
    params = model.parameters()
    moved = apply_gradient(model, params, Gradient(params * 0 + 7, 1, 0.0), lr=1.0).update.params
    assert moved.distance(params) == pytest.approx(0.5, rel=1e-5)


def test_accumulated_batches_are_one_large_one() -> None:
    whole, parted = TorchModel(plain, momentum=0.9), TorchModel(plain, momentum=0.9, accumulate=4)
    data = blobs(81)  # 33 samples are left for the last step, as the last of them would be alone
    first = whole.fit(whole.parameters(), data, epochs=3, batch_size=48, seed=1)
    second = parted.fit(whole.parameters(), data, epochs=3, batch_size=12, seed=1)
    assert first.params.allclose(second.params, atol=1e-6) and first.loss == pytest.approx(second.loss)
    gradients = [
        model.gradient(whole.parameters(), data, batch_size=size) for model, size in ((whole, 48), (parted, 12))
    ]
    assert gradients[0].values.allclose(gradients[1].values, atol=1e-6)
    assert [gradient.samples for gradient in gradients] == [48, 48]


@pytest.mark.parametrize(
    "loss", [None, nn.CrossEntropyLoss(reduction="sum"), nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 5.0]))]
)
def test_accumulated_batches_count_by_their_labels(loss: Any) -> None:
    """Texts of unequal length, one of them all padding."""
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(8, 6, 4)).astype(np.float32), rng.integers(0, 3, (8, 6))
    y[np.arange(6) >= np.array([6, 6, 6, 5, 1, 1, 1, 0])[:, None]] = -100
    updates = []
    for accumulate in (1, 2, 8):
        model = TorchModel(lambda: nn.Linear(4, 3), accumulate=accumulate, loss=loss)
        updates.append(model.fit(model.parameters(), ArrayDataset(x, y), batch_size=8 // accumulate))
    for update in updates[1:]:
        assert update.params.allclose(updates[0].params, atol=1e-6) and update.loss == pytest.approx(updates[0].loss)


def test_accumulated_parts_have_enough_samples_for_batch_normalisation() -> None:
    model = TorchModel(normalising, accumulate=2)
    for samples in (33, 34, 35):
        model.fit(model.parameters(), blobs(samples), batch_size=16)


def test_mixed_precision_computes_in_bfloat16_and_keeps_float32() -> None:
    seen: list[Any] = []

    class Watched(nn.Linear):  # type: ignore[misc,name-defined]
        def forward(self, x: Any) -> Any:
            seen.append(super().forward(x))
            return seen[-1]

    model = TorchModel(lambda: Watched(4, 3), autocast="bfloat16", uses_rng=False)
    update = model.fit(model.parameters(), blobs(), epochs=20, batch_size=8)
    assert {outputs.dtype for outputs in seen} == {torch.bfloat16}
    assert {entry.dtype for entry in update.params.spec} == {"float32"}
    assert model.evaluate(update.params, blobs()).accuracy > 0.9
    assert model.predict(update.params, blobs().x).dtype == np.float32


def test_mixed_precision_gives_outputs_with_names_as_float32() -> None:
    class Named(nn.Linear):  # type: ignore[misc,name-defined]
        def forward(self, x: Any) -> Any:
            return {"logits": super().forward(x), "hidden": (x, [super().forward(x)])}

    seen: list[Any] = []

    def loss(outputs: Any, targets: Any) -> Any:
        seen.extend([outputs["logits"].dtype, outputs["hidden"][1][0].dtype])
        return nn.functional.cross_entropy(outputs["logits"], targets)

    metrics = {"largest": lambda outputs, targets: outputs.numpy().max()}
    model = TorchModel(lambda: Named(4, 3), autocast="bfloat16", loss=loss, metrics=metrics)
    model.evaluate(model.parameters(), blobs())
    assert set(seen) == {torch.float32}


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"clip_norm": 0}, "clip_norm is 0. Give a number above 0"),
        ({"accumulate": 0}, "accumulate is 0. Give the number of batches"),
        ({"autocast": "float16"}, "autocast is 'float16'. Give 'bfloat16'"),
        ({"device": "gpu"}, "device is 'gpu'.*Give 'auto', 'cpu', 'cuda'"),
        ({"accumulate": 2, "train": print}, "accumulate= has no effect beside train="),
    ],
)
def test_values_that_mean_nothing_are_refused(options: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        TorchModel(plain, **options)


def test_a_function_may_move_the_module_and_leave_it_anywhere() -> None:
    """As with another device, which not every machine has."""

    def train(module: Any, loader: Any, context: TrainingContext) -> None:
        module.to(context.device).double()
        optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(module(x.to(context.device).double()), y.to(context.device)).backward()
            optimizer.step()
        module.float()

    def frozen() -> Any:
        module = plain()
        module[0].requires_grad_(False)
        return module

    model = TorchModel(frozen, train=train, device="auto")
    first = model.fit(model.parameters(), blobs(), seed=1).params
    assert model.fit(model.parameters(), blobs(), seed=1).params == first != model.parameters()


# ------------------------------------------------------------------------------------------------------ with a GPU

needs_gpu = pytest.mark.skipif(not torch.accelerator.is_available(), reason="this machine has no GPU")


def test_auto_is_the_processor_where_there_is_no_gpu() -> None:
    expected = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else torch.device("cpu")
    assert device_here("auto").type == expected.type


def test_a_gpu_that_the_machine_lacks_is_named() -> None:
    model = TorchModel(plain, device="cuda:99")
    with pytest.raises(ConfigError, match="device is 'cuda:99': the machine of this process has no such device"):
        model.fit(model.parameters(), blobs())


@needs_gpu
@pytest.mark.parametrize("module", [plain, normalising])
@pytest.mark.parametrize("options", [{}, {"optimizer": "adamw"}, {"autocast": "bfloat16"}, {"clip_norm": 0.5}])
def test_a_gpu_computes_what_the_processor_does(module: Any, options: dict[str, Any]) -> None:
    here, there = TorchModel(module, **options), TorchModel(module, device="auto", **options)
    first, second = (model.fit(here.parameters(), blobs(), epochs=3, seed=1).params for model in (here, there))
    assert first.allclose(second, atol=1e-2 if "autocast" in options else 1e-4)
    assert there.evaluate(first, blobs()).loss == pytest.approx(here.evaluate(first, blobs()).loss, abs=1e-2)


@needs_gpu
def test_dropout_on_a_gpu_draws_from_the_seed() -> None:
    model = TorchModel(dropping, device="auto")
    first, again, other = (model.fit(model.parameters(), blobs(), seed=seed).params for seed in (1, 1, 2))
    assert first.allclose(again, atol=1e-5) and first != other
