from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest

from rolecall.core.errors import CallerError
from rolecall.core.tensors import Array
from rolecall.learn.data.dataset import ArrayDataset
from rolecall.learn.pytorch.model import TorchModel

torch = pytest.importorskip("torch")
nn = torch.nn
F = nn.functional

LETTERS, IGNORED = 12, -100


def plane(samples: int = 200) -> ArrayDataset:
    x = np.random.default_rng(0).normal(size=(samples, 3)).astype(np.float32)
    return ArrayDataset(x, x @ np.array([1, -2, 0.5], np.float32) + 0.3)


def sides(samples: int = 200, column: bool = False) -> ArrayDataset:
    """Two classes, of which the first is rare."""
    x = np.random.default_rng(0).normal(size=(samples, 3)).astype(np.float32)
    y = (x[:, 0] > -0.8).astype(np.int64)
    return ArrayDataset(x, y[:, None] if column else y)


def letters(length: int, samples: int = 100) -> ArrayDataset:
    """Texts whose targets are the next letters of the alphabet."""
    x = np.random.default_rng(0).integers(0, LETTERS, (samples, length))
    return ArrayDataset(x, (x + 1) % LETTERS)


def letter_model(**options: Any) -> TorchModel:
    return TorchModel(lambda: nn.Sequential(nn.Embedding(LETTERS, 16), nn.Linear(16, LETTERS)), **options)


class Fixed(nn.Module):  # type: ignore[misc,name-defined]
    """Returns the samples themselves, so that a test decides the outputs."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, x: Any) -> Any:
        return self.scale * x


def scored(outputs: Array, targets: Any, loss: Any = "cross_entropy") -> tuple[float, float]:
    """Return accuracy and loss of these outputs."""
    model = TorchModel(Fixed, loss=loss)
    score = model.evaluate(model.parameters(), ArrayDataset(np.asarray(outputs, np.float32), targets))
    return score.accuracy, score.loss


def one_hot(labels: Array, classes: int, axis: int = -1) -> Array:
    """Return outputs that are sure of these labels."""
    return np.moveaxis(np.eye(classes, dtype=np.float32)[labels] * 20, -1, axis)


class TestNumbers:
    @pytest.mark.sample(4)
    @pytest.mark.parametrize("loss", ["mse", "l1", F.mse_loss, nn.MSELoss(), nn.HuberLoss()])
    def test_one_output_fits_one_number_a_sample(self, loss: Any) -> None:
        flat = plane()
        column = ArrayDataset(flat.x, flat.y[:, None])
        model = TorchModel(lambda: nn.Linear(3, 1), loss=loss)
        first, second = (model.fit(model.parameters(), data, epochs=30) for data in (flat, column))
        assert first.params == second.params
        assert first.params["weight"][0] == pytest.approx([1, -2, 0.5], abs=0.05)

    def test_one_number_a_sample_fits_outputs_without_a_last_dimension(self) -> None:
        flat = plane()
        model = TorchModel(lambda: nn.Sequential(nn.Linear(3, 1), nn.Flatten(0)), loss="mse")
        assert model.fit(model.parameters(), ArrayDataset(flat.x, flat.y[:, None]), epochs=30).loss < 1e-6

    def test_whole_numbers_are_numbers(self) -> None:
        assert scored([[1.0], [2.5]], np.array([1, 2]), "mse") == (pytest.approx(float("nan"), nan_ok=True), 0.125)

    @pytest.mark.parametrize("loss", ["mse", "l1", "bce"])
    def test_other_shapes_are_refused(self, loss: str) -> None:
        with pytest.raises(CallerError, match=rf"loss '{loss}': .*outputs \[2, 3\].*targets \[2\]"):
            scored(np.zeros((2, 3)), np.zeros(2), loss)


class TestTwoClasses:
    @pytest.mark.parametrize("loss", ["bce", nn.BCEWithLogitsLoss(pos_weight=torch.tensor(0.5))])
    @pytest.mark.parametrize("column", [False, True])
    def test_one_logit_and_whole_numbers(self, loss: Any, column: bool) -> None:
        data = sides(column=column)
        model = TorchModel(lambda: nn.Linear(3, 1), loss=loss)
        params = model.fit(model.parameters(), data, epochs=30, lr=1.0).params
        true = np.mean((model.predict(params, data.x) > 0).ravel() == data.y.ravel())
        assert model.evaluate(params, data).accuracy == true > 0.95

    def test_several_labels_a_sample_count_each(self) -> None:
        accuracy, _ = scored([[3, -3, 3], [-3, -3, 3]], np.array([[1, 0, 1], [1, 1, 1]]), "bce")
        assert accuracy == pytest.approx(4 / 6)

    def test_probabilities_have_their_threshold_at_one_half(self) -> None:
        assert scored([[0.4], [0.6]], np.array([0, 1]), nn.BCELoss())[0] == 1

    def test_labels_that_are_neither_0_nor_1(self) -> None:
        with pytest.raises(CallerError, match=r"'bce': .*from 0 to 1, found -1 to 1"):
            scored([[1.0], [2.0]], np.array([-1, 1]), "bce")


class TestClasses:
    @pytest.mark.parametrize("length", [8, LETTERS])
    @pytest.mark.parametrize(
        "loss", ["cross_entropy", lambda out, y: F.cross_entropy(out.flatten(0, 1), y.flatten())], ids=["name", "own"]
    )
    def test_classes_in_the_last_dimension(self, length: int, loss: Any) -> None:
        data, model = letters(length), letter_model(loss=loss)
        params = model.fit(model.parameters(), data, epochs=10, lr=3.0).params
        assert (model.predict(params, data.x).argmax(-1) == data.y).all()
        assert model.evaluate(params, data).accuracy == 1

    @pytest.mark.parametrize("size", [(4, 5), (3, 3)])
    def test_classes_in_the_second_dimension_of_images(self, size: tuple[int, int]) -> None:
        masks = np.random.default_rng(0).integers(0, 3, (6, *size))
        outputs = one_hot(masks, 3, axis=1)
        accuracy, loss = scored(outputs, masks)
        assert (accuracy, loss) == (1, pytest.approx(0, abs=1e-6))
        assert scored(outputs, masks[:, None]) == (accuracy, loss)  # a mask of one channel

    def test_targets_of_minus_100_do_not_count(self) -> None:
        labels = np.random.default_rng(0).integers(0, 4, (700, 6))
        outputs, padded = one_hot(labels, 4), labels.copy()
        outputs[:, 3:] = 0  # these would be wrong
        padded[:, 3:] = IGNORED
        padded[:500] = IGNORED  # a whole batch of the test
        assert scored(outputs, padded) == (1, pytest.approx(0, abs=1e-6))

    def test_training_goes_on_past_a_batch_without_targets(self) -> None:
        data, model = letters(4, samples=8), letter_model()
        targets = np.where(np.arange(8)[:, None] < 7, IGNORED, data.y)
        update = model.fit(model.parameters(), ArrayDataset(data.x, targets), batch_size=2)
        assert update.params.isfinite()
        assert 0 < update.loss < 10

    def test_class_weights(self) -> None:
        outputs, labels = np.array([[1.0, 0], [1, 0], [0, 3]]), np.array([0, 1, 1])
        weights = torch.tensor([1.0, 5.0])
        expected = F.cross_entropy(torch.tensor(outputs), torch.tensor(labels), weight=weights.double()).item()
        for loss in (nn.CrossEntropyLoss(weight=weights), partial(F.cross_entropy, weight=weights)):
            assert scored(outputs, labels[:, None], loss) == (pytest.approx(2 / 3), pytest.approx(expected))

    @pytest.mark.parametrize(
        "form",
        [
            lambda y: y.astype(float),
            lambda y: y[:, None],
            lambda y: np.eye(3)[y],
            lambda y: np.eye(3, dtype=int)[y],
            lambda y: y.astype(object),
            lambda y: y.astype(">i4"),
            lambda y: y.astype(np.uint16),
        ],
        ids=["float", "column", "one-hot", "whole one-hot", "object", "big-endian", "uint16"],
    )
    def test_every_form_of_labels(self, form: Callable[[Array], Array]) -> None:
        labels = np.arange(9) % 3
        outputs = one_hot(labels, 3) / 10
        outputs[0] = -outputs[0]
        assert scored(outputs, form(labels)) == pytest.approx(scored(outputs, labels))
        assert scored(outputs, form(labels))[0] == pytest.approx(8 / 9)

    @pytest.mark.parametrize(
        ("labels", "problem"),
        [
            (np.array(["ant", "bee", "cat"]), r"text.*np\.unique"),
            (np.array(["ant", "bee", None]), r"object.*np\.unique"),
            (np.array(["2026-01-01", "2026-01-02", "2026-01-03"], "M8[D]"), r"datetime64"),
            (np.array([0, 1, np.nan]), r"'cross_entropy': .*integers.*nan"),
            (np.array([1, 2, 3]), r"'cross_entropy': .*from 1 to 3.*3 classes.*from 0"),
            (np.array([[1, 1, 0]] * 3), r"'cross_entropy': .*'bce'"),
            (np.zeros((3, 5), int), r"'cross_entropy': .*outputs \[3, 3\].*targets \[3, 5\]"),
        ],
        ids=["text", "object", "time", "nan", "from 1", "several", "shape"],
    )
    def test_labels_that_are_no_classes(self, labels: Array, problem: str) -> None:
        with pytest.raises(CallerError, match=problem):
            scored(np.zeros((3, 3)), labels)

    def test_one_output_is_no_choice_of_classes(self) -> None:
        with pytest.raises(CallerError, match=r"'cross_entropy': .*single output.*'bce'"):
            scored(np.zeros((3, 1)), np.array([0, 1, 1]))
        with pytest.raises(CallerError, match=r"'cross_entropy': .*single output.*'mse' for regression"):
            scored(np.zeros((3, 1)), np.array([0.5, 1, 1]))


class TestOwnFunction:
    def test_an_error_of_torch_says_what_the_function_was_given(self) -> None:
        def wrong(outputs: Any, targets: Any) -> Any:
            return F.cross_entropy(outputs, targets)

        with pytest.raises(CallerError, match=r"wrong.* outputs float32 \[3, 2\] and targets int64 \[3, 1\]"):
            scored(np.zeros((3, 2)), np.zeros((3, 1), int), wrong)

    def test_a_loss_is_one_number(self) -> None:
        model = TorchModel(lambda: nn.Linear(3, 1), loss=nn.MSELoss(reduction="none"))
        with pytest.raises(CallerError, match=r"MSELoss.*one number"):
            model.fit(model.parameters(), plane())

    def test_accuracy_is_not_guessed_for_one_output(self) -> None:
        accuracy, _ = scored([[1.0], [2.0]], np.array([0, 1]), lambda outputs, targets: outputs.mean())
        assert np.isnan(accuracy)
