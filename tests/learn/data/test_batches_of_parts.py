"""Batches of several inputs, by place and by name, and modules that take and return them."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from rolecall.core.errors import CallerError
from rolecall.learn import TorchModel
from rolecall.learn.data.items import dataset_of

torch = pytest.importorskip("torch")
nn = torch.nn
RNG = np.random.default_rng(0)
LEFT, RIGHT = (RNG.normal(size=(60, 3)).astype(np.float32) for _ in range(2))
LABELS = (LEFT + RIGHT).argmax(axis=1)


class Items(torch.utils.data.Dataset):  # type: ignore[misc,name-defined]
    """Makes its items of the two inputs and the label."""

    def __init__(self, form: Any, samples: int = 60) -> None:
        self.form, self.samples = form, samples

    def __len__(self) -> int:
        return self.samples

    def __getitem__(self, index: int) -> Any:
        return self.form(LEFT[index], RIGHT[index], LABELS[index])


class Two(nn.Module):  # type: ignore[misc,name-defined]
    """Takes two inputs; they are not the same to it."""

    def __init__(self) -> None:
        super().__init__()
        self.left, self.right = nn.Linear(3, 3), nn.Linear(3, 3)

    def forward(self, left: Any, right: Any, scale: float = 1.0) -> Any:
        return self.left(left) + self.right(right) * scale


class Computing(Two):
    """Computes its own loss, and returns its parts by name."""

    def forward(self, left: Any, right: Any, labels: Any = None) -> Any:  # type: ignore[override]
        logits = super().forward(left, right)
        loss = None if labels is None else nn.functional.cross_entropy(logits, labels)
        return {"loss": loss, "logits": logits}


class Wrapping(nn.Module):  # type: ignore[misc,name-defined]
    """Takes whatever it is given by name."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = Computing()

    def forward(self, **columns: Any) -> Any:
        return self.inner(**columns)


def named(left: Any, right: Any, label: Any) -> Any:
    return {"right": right, "label": label, "left": left}


FORMS = {
    "flat": (Two, lambda left, right, label: (left, right, label)),
    "nested": (Two, lambda left, right, label: ((left, right), label)),
    "nested-names": (Two, lambda left, right, label: ({"right": right, "left": left}, label)),
    "names": (Two, lambda left, right, label: named(left, right, label) | {"id": 7, "text": "left out"}),
    "lists": (Two, lambda left, right, label: {"left": left.tolist(), "right": right.tolist(), "labels": int(label)}),
    "own-loss": (Computing, named),
    "wrapped": (Wrapping, named),
}


@pytest.mark.sample(3)
@pytest.mark.parametrize("form", FORMS)
def test_every_form_trains_to_the_same_bits(form: str) -> None:
    make, items = FORMS[form]
    assert trained(make, items) == trained(*FORMS["flat"])


def trained(make: Any, items: Any) -> Any:
    model, data = TorchModel(make, seed=1), dataset_of(Items(items))
    update = model.fit(model.parameters(), data, epochs=10, batch_size=16, seed=2)
    score = model.evaluate(update.params, data)
    assert score.accuracy > 0.8
    return update.params.flat.tolist(), update.loss, score, model.gradient(update.params, data).loss


def test_the_only_column_goes_to_a_module_that_has_no_such_name() -> None:
    model = TorchModel(lambda: nn.Sequential(nn.Flatten(), nn.Linear(3, 3)))
    plain, named = (
        dataset_of(Items(form)) for form in (lambda a, b, y: (a, y), lambda a, b, y: {"img": a, "label": y})
    )
    assert model.evaluate(model.parameters(), plain) == model.evaluate(model.parameters(), named)


@pytest.mark.parametrize(
    ("items", "says"),
    [
        (
            lambda a, b, y: {"left": a, "label": y},
            r"Two\.forward takes left, right, scale; the dataset 'Items' has 'left'\.",
        ),
        (lambda a, b, y: {"left": a, "right": ["it"], "label": y}, r"'right' \(text\)\. .* tokenize text"),
        (lambda a, b, y: {"left": a, "right": [1] * (1 + y), "label": y}, r"'right' \(rows of unequal lengths"),
        (lambda a, b, y: {"left": a, "right": b}, r"the data have no labels.* Name their column 'labels'"),
        (lambda a, b, y: a, r"its batches are Tensor, not samples and labels"),
    ],
    ids=["missing", "text", "unequal", "no-labels", "no-pairs"],
)
def test_what_does_not_fit_is_named(items: Any, says: str) -> None:
    model = TorchModel(Two)
    with pytest.raises(CallerError, match=says):
        model.fit(model.parameters(), dataset_of(Items(items)))


def test_images_among_several_inputs_are_scaled_and_masks_are_not() -> None:
    class Masked(nn.Module):  # type: ignore[misc,name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.scale = nn.Parameter(torch.ones(2))

        def forward(self, image: Any, mask: Any) -> Any:
            return image.mean((1, 2, 3))[:, None] * self.scale * mask[:, :1]

    images, mask = torch.full((4, 1, 2, 2), 255, dtype=torch.uint8), torch.ones(4, 3, dtype=torch.uint8)
    data = dataset_of(torch.utils.data.TensorDataset(images, mask, torch.zeros(4)))
    model = TorchModel(Masked, loss=lambda outputs, targets: outputs.mean())
    assert model.evaluate(model.parameters(), data).loss == 1
