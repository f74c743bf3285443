"""Metrics that people give to a torch model: functions, and objects of torchmetrics."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch
from sklearn.metrics import (
    average_precision_score,
    balanced_accuracy_score,
    f1_score,
    label_ranking_average_precision_score,
    roc_auc_score,
)
from torch import nn
from torchmetrics import MeanMetric, MetricCollection
from torchmetrics.classification import (
    BinaryAUROC,
    BinaryAveragePrecision,
    BinaryF1Score,
    BinaryRecall,
    BinarySpecificity,
    MulticlassF1Score,
    MultilabelRankingAveragePrecision,
)
from torchmetrics.regression import R2Score
from torchmetrics.segmentation import DiceScore, MeanIoU
from torchmetrics.text import Perplexity

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.notices import forget_warnings
from rolecall.learn import ArrayDataset, TorchModel

CLASSES = 3


def points(samples: int, seed: int = 0) -> ArrayDataset:
    """Three classes, one of them rare, so that F1 is not the mean of the F1 of batches."""
    random = np.random.default_rng(seed)
    y = random.choice(CLASSES, samples, p=[0.6, 0.37, 0.03])
    return ArrayDataset((random.normal(size=(samples, CLASSES)) + 1.5 * np.eye(CLASSES)[y]).astype(np.float32), y)


def macro_f1(outputs: torch.Tensor, labels: torch.Tensor) -> float:
    return float(f1_score(labels, outputs.argmax(1), average="macro"))


BOTH: dict[str, Any] = {"f1": macro_f1, "torch_f1": MulticlassF1Score(CLASSES, average="macro")}


class Same(nn.Module):
    """Returns the samples as outputs."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.scale * x


def measured(outputs: Any, targets: Any, metrics: dict[str, Any], loss: Any = "cross_entropy") -> dict[str, float]:
    model = TorchModel(Same, loss=loss, metrics=metrics)
    data = ArrayDataset(np.asarray(outputs, np.float32), np.asarray(targets))
    return model.evaluate(model.parameters(), data).metrics


def test_a_metric_is_that_of_the_whole_test_set() -> None:
    data = points(1_300)  # more than two batches of a test
    BOTH["torch_f1"].update(torch.zeros(2, CLASSES), torch.ones(2, dtype=torch.int64))  # what the user did before
    expected = f1_score(data.y, data.x.argmax(1), average="macro")
    found = measured(data.x, data.y, BOTH)
    assert found == {"f1": pytest.approx(expected), "torch_f1": pytest.approx(expected)}
    in_batches = [f1_score(data.y[at : at + 500], data.x[at : at + 500].argmax(1), average="macro") for at in (0, 500)]
    assert abs(np.mean(in_batches) - expected) > 1e-3


def test_metrics_get_scores_and_labels_in_one_form_whatever_the_data_have() -> None:
    def shapes(outputs: torch.Tensor, labels: torch.Tensor) -> float:
        assert labels.dtype == torch.int64 and outputs.shape == (*labels.shape, CLASSES)
        return len(labels)

    x, y = points(40).x, points(40).y
    texts, images = x.reshape(10, 4, CLASSES), x.reshape(10, 2, 2, CLASSES).transpose(0, 3, 1, 2)
    for outputs, labels in (
        (x, y[:, None]), (x, np.eye(CLASSES)[y]), (texts, y.reshape(10, 4)), (images, y.reshape(10, 2, 2)),
    ):  # fmt: skip
        expected = {"n": 40, "f1": macro_f1(torch.tensor(x), torch.tensor(y))}
        assert measured(outputs, labels, {"n": shapes, "f1": macro_f1}) == expected
    assert measured(x, np.where(y == 0, -100, y), {"n": shapes})["n"] == (y != 0).sum()
    own = measured(x, y, {"n": shapes}, loss=lambda outputs, labels: nn.functional.cross_entropy(outputs, labels))
    assert own == {"n": 40}


def test_of_two_classes_and_of_numbers() -> None:
    x, y = points(60).x[:, :1], (points(60).y > 0).astype(np.float32)
    expected = pytest.approx(roc_auc_score(y, x[:, 0]))
    assert measured(x, y, {"auc": BinaryAUROC(), "own": lambda p, t: roc_auc_score(t, p)}, "bce") == {
        "auc": expected, "own": expected
    }  # fmt: skip
    assert measured(x, x[:, 0], {"r2": R2Score()}, loss="mse") == {"r2": 1.0}


def test_training_measures_its_last_epoch() -> None:
    model, data = TorchModel(Same, metrics=BOTH), points(50)
    still = model.fit(model.parameters(), data, epochs=2, batch_size=8, lr=1e-9)
    expected = macro_f1(torch.tensor(data.x), torch.tensor(data.y))
    assert still.metrics == {"torch_f1": pytest.approx(expected)}  # a function would need all outputs to be kept


def test_every_run_logs_them() -> None:
    torch.manual_seed(0)  # a given module keeps its weights, whatever the seed of the run
    model = TorchModel(nn.Linear(CLASSES, CLASSES), metrics=BOTH)
    history = rc.run_sync(fedavg.app(model, points(90), clients=3, rounds=2, seed=1))
    by_client = [history.last("client_f1", role=f"client{number}/trainer") for number in (1, 2, 3)]
    assert history.last("client_f1") == pytest.approx(np.mean(by_client)) == history.last("client_torch_f1")
    assert [round for round, _ in history.curve("train_torch_f1_std")] == [1, 2]
    central = rc.run_sync(fedavg.app(model, points(90), clients=3, rounds=1, test=points(40, 1), seed=1))
    assert 0 < (central.last("f1") or 0) <= 1


def test_nodes_with_models_of_their_own_log_them_too() -> None:
    model = TorchModel(nn.Linear(CLASSES, CLASSES), metrics=BOTH)
    history = rc.run_sync(dpsgd.app(model, points(60), test=points(40, 1), nodes=3, rounds=2, test_every=1, seed=1))
    assert len(history.curve("f1", role="node2/worker")) == 2 and history.last("train_torch_f1") is None


def test_a_metric_called_accuracy_is_the_accuracy() -> None:
    model = TorchModel(Same, loss="mse", metrics={"accuracy": lambda found, wanted: (found >= wanted).float().mean()})
    score = model.evaluate(model.parameters(), ArrayDataset(np.ones((2, 2)), np.array([[1, 0], [1, 3]])))
    assert score.accuracy == 0.75 and score.metrics == {}


@pytest.mark.parametrize(
    ("metrics", "problem"),
    [
        ({"f1": MulticlassF1Score}, r"metric 'f1' is a class. Give an instance, such as MulticlassF1Score\(\)"),
        ({"f1": 3}, r"metric 'f1' is a int. Give a function of outputs and targets, or an object with update\(\)"),
        ({"loss": macro_f1}, r"a metric is called 'loss'. Give it as `loss=`"),
        ({"a\n": macro_f1}, r"metrics: a metric is named 'a\\n'"),
        ([macro_f1], r"metrics: found a list. Give a dict of functions by name"),
    ],
    ids=range(5),
)  # fmt: skip
def test_what_is_no_metric_is_refused_at_once(metrics: Any, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        TorchModel(Same, metrics=metrics)


class Pair(Same):
    def forward(self, x: torch.Tensor) -> Any:
        return super().forward(x), x


@pytest.mark.parametrize(
    ("metric", "problem"),
    [
        (lambda outputs, labels: outputs[:, 5], r"metric 'm': IndexError: .* given outputs float32 \[9, 3\] and"),
        (lambda outputs, labels: outputs, r"metric 'm': it returned \[9, 3\] values. Return one number"),
        (lambda outputs, labels: {"a": 1}, r"metric 'm': it returned a dict. Return one number"),
        (MetricCollection([MulticlassF1Score(CLASSES)]), r"metric 'm': it returned a dict"),
        (MulticlassF1Score(2), r"metric 'm': ValueError: .* targets int64 \[9\]"),
    ],
    ids=["fails", "several", "dict", "collection", "classes"],
)  # fmt: skip
def test_a_metric_that_fails_is_named(metric: Any, problem: str) -> None:
    with pytest.raises(CallerError, match=problem):
        measured(points(9).x, np.arange(9) % CLASSES, {"m": metric})


def test_an_object_picks_what_it_needs_of_the_outputs() -> None:
    class Mean(MeanMetric):
        def update(self, outputs: Any, targets: Any) -> None:  # type: ignore[override]
            super().update(outputs[0])

    def first(outputs: Any, targets: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(outputs[0], targets)

    data = points(9)
    model = TorchModel(Pair, loss=first, metrics={"mean": Mean()})
    assert model.evaluate(model.parameters(), data).metrics == {"mean": pytest.approx(data.x.mean())}
    model = TorchModel(Pair, loss=first, metrics={"mean": lambda outputs, targets: math.nan})
    with pytest.raises(CallerError, match="found a tuple, and functions take outputs and targets that are tensors"):
        model.evaluate(model.parameters(), data)


def overwrite(outputs, labels):
    outputs[:, 0] = -1e9
    labels //= 5
    return 0.0


class Overwriting:
    def update(self, outputs, labels):
        overwrite(outputs, labels)

    def compute(self):
        return 0.0


@pytest.mark.parametrize("first", [overwrite, Overwriting()])
def test_a_metric_that_writes_to_its_arguments_changes_no_other(first):
    data, model = points(200), TorchModel(Same, metrics={"first": first, **BOTH})
    wanted = f1_score(data.y, data.x.argmax(1), average="macro")
    for _ in range(2):
        found = model.evaluate(model.parameters(), data).metrics
        assert (found["f1"], found["torch_f1"]) == pytest.approx((wanted, wanted))


def own_bce(outputs, targets):
    return nn.functional.binary_cross_entropy_with_logits(outputs.flatten(), targets.float().flatten())


def own_cross_entropy(outputs, targets):
    return nn.functional.cross_entropy(outputs, targets)


class Passing(nn.Module):
    """Returns the samples through a linear layer, and then `squash`. Its last layer is unused."""

    def __init__(self, squash):
        super().__init__()
        self.layer, self.unused, self.squash = nn.Linear(1, 1), nn.Linear(1, 1), squash
        self.layer.load_state_dict({"weight": torch.ones(1, 1), "bias": torch.zeros(1)})

    def forward(self, x):
        outputs = self.layer(x[..., None])[..., 0]
        return outputs.sigmoid() + 1e-6 if self.squash else outputs


def measured_in_batches(outputs, targets, metrics, loss, size=1, squash=False):
    model = TorchModel(Passing(squash).to(outputs.dtype), loss=loss, metrics=metrics)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(outputs, targets), batch_size=size)
    return model.evaluate(model.parameters(), loader).metrics


def noisy(*shape):
    """Return logits, and others that agree with them in part."""
    first, second = torch.randn(2, *shape, generator=torch.Generator().manual_seed(0))
    return first, first + second


@pytest.mark.parametrize("loss", ["bce", own_bce])
@pytest.mark.parametrize("order", [1, -1])
def test_a_batch_of_small_logits_is_not_taken_for_probabilities(loss, order):
    logits, other = noisy(80)
    at = (order * (logits - 0.5).abs()).argsort()
    logits, labels = logits[at], (other[at] > 0).float()
    metrics = {"f1": BinaryF1Score(), "auc": BinaryAUROC(), "balanced": (BinaryRecall() + BinarySpecificity()) / 2}
    wanted = {
        "f1": f1_score(labels, logits > 0),
        "auc": roc_auc_score(labels, logits),
        "balanced": balanced_accuracy_score(labels, logits > 0),
    }
    assert measured_in_batches(logits[:, None], labels, metrics, loss) == pytest.approx(wanted)


def test_probabilities_beside_an_own_loss_stay_probabilities():
    logits, other = noisy(80)
    found = measured_in_batches(logits, (other > 0).float(), {"f1": BinaryF1Score()}, own_bce, squash=True)
    assert found["f1"] == pytest.approx(f1_score(other > 0, logits > 0))


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("loss", "threshold"),
    [
        (lambda found, wanted: (found - wanted).square().mean(), 0.5),
        (lambda found, wanted: (found - wanted).abs().mean(), 0.5),
        ("mse", 0.5),
        (lambda found, wanted: (found - (2 * wanted - 1)).square().mean(), 0.0),
        (lambda found, wanted: (1 - found * (2 * wanted - 1)).relu().mean(), 0.0),
    ],
    ids=["squares", "distances", "mse", "squares to signs", "hinge"],
)
@pytest.mark.parametrize("spread", [torch.sigmoid, torch.clone])
def test_a_loss_tells_whether_linear_outputs_are_logits(loss, threshold, spread):
    first, other = noisy(80)
    at = other.argsort(descending=True)  # so that the first samples have one class
    outputs, labels = spread(first[at]), (other[at] > 0).float()
    found = measured_in_batches(outputs, labels, {"f1": BinaryF1Score(), "auc": BinaryAUROC()}, loss)
    assert found == pytest.approx({"f1": f1_score(labels, outputs > threshold), "auc": roc_auc_score(labels, outputs)})


@pytest.mark.sample(2)
@pytest.mark.parametrize("loss", ["cross_entropy", own_cross_entropy])
@pytest.mark.parametrize("squash", [torch.clone, torch.softmax, torch.log_softmax])
def test_binary_metrics_take_two_outputs(loss, squash):
    logits, other = noisy(80, 2)
    labels, outputs = other.argmax(1), logits if squash is torch.clone else squash(logits, 1)
    wanted = {"f1": f1_score(labels, logits.argmax(1)), "auc": roc_auc_score(labels, logits.softmax(1)[:, 1])}
    found = measured_in_batches(outputs, labels, {"f1": BinaryF1Score(), "auc": BinaryAUROC()}, loss)
    assert found == pytest.approx(wanted)


def dice(found, wanted):
    """Return the mean over images and classes, from masks of the shape (image, class, row, column)."""
    return float((2 * (found & wanted).sum((2, 3)) / (found.sum((2, 3)) + wanted.sum((2, 3)))).mean())


@pytest.mark.parametrize(
    ("loss", "squash"), [("bce", False), (own_bce, False), (nn.BCELoss(), True), (own_bce, True)], ids=range(4)
)
@pytest.mark.parametrize("shape", [(1, 8, 8), (3, 8, 8), (8, 8)])
def test_dice_of_binary_masks(loss, squash, shape):
    logits, other = noisy(6, *shape)
    masks = [(each > 0).reshape(6, -1, 8, 8) for each in (logits, other)]
    metrics = {"dice": DiceScore(masks[0].shape[1], average="macro")}
    found = measured_in_batches(logits, (other > 0).float(), metrics, loss, size=4, squash=squash)
    assert found["dice"] == pytest.approx(dice(*masks))


@pytest.mark.parametrize("loss", [None, nn.CrossEntropyLoss(ignore_index=255), own_cross_entropy], ids=range(3))
@pytest.mark.parametrize("form", ["one-hot", "index"])
def test_dice_of_masks_of_classes(loss, form):
    logits, other = noisy(6, 3, 8, 8)
    labels = other.argmax(1)
    labels[:, 0] = getattr(loss, "ignore_index", -100)
    masks = [nn.functional.one_hot(each.argmax(1)[:, 1:]).movedim(-1, 1) for each in (logits, other)]
    metrics = {"dice": DiceScore(3, average="macro", input_format=form)}
    assert measured_in_batches(logits, labels, metrics, loss, size=4)["dice"] == pytest.approx(dice(*masks))


@pytest.mark.parametrize("loss", [None, "cross_entropy"])
def test_perplexity_of_a_plain_language_model(loss):
    logits, other = noisy(6, 5, 9)
    labels = other.argmax(2)
    labels[0, 2:] = -100
    wanted = nn.functional.cross_entropy(logits.mT, labels).exp().item()
    found = measured_in_batches(logits, labels, {"ppl": Perplexity()}, loss, size=4)
    assert found["ppl"] == pytest.approx(wanted, rel=1e-5)


@pytest.mark.parametrize("name", ["f1", "other"])
def test_metrics_that_evaluate_leaves_out_get_a_warning(name, caplog):
    forget_warnings()
    model = TorchModel(Same, metrics={"f1": macro_f1}, evaluate=lambda *_: {name: 0.5})
    model.evaluate(model.parameters(), points(9))
    assert ("tests do not measure 'f1'" in caplog.text) == (name == "other")


@pytest.mark.parametrize("void", [255, -100])
@pytest.mark.parametrize("classes", [1, 2])
def test_void_pixels_of_a_binary_mask_are_left_out(void, classes):
    logits, other = noisy(6, 1, 8, 8)
    labels = (other > 0).float()
    labels[:, :, 0] = void
    masks = [torch.cat([each <= 0, each > 0], 1)[:, -classes:, 1:] for each in (logits, other)]
    found = measured_in_batches(logits, labels, {"dice": DiceScore(classes, average="macro")}, own_bce)
    assert found["dice"] == pytest.approx(dice(*masks))


@pytest.mark.parametrize("loss", ["cross_entropy", own_cross_entropy], ids=range(2))
def test_an_unlabelled_pixel_of_one_hot_masks_is_left_out(loss):
    logits, other = noisy(6, 3, 8, 8)
    masks = [nn.functional.one_hot(each.argmax(1)).movedim(-1, 1) for each in (logits, other)]
    for mask in masks:
        mask[0, :, 0, 0] = 0
    found = measured_in_batches(logits, masks[1].float(), {"dice": DiceScore(3, average="macro")}, loss)
    assert found["dice"] == pytest.approx(dice(*masks))


@pytest.mark.parametrize("length", [3, 5])
def test_iou_of_sequences_is_undefined_for_an_absent_class(length):
    labels = torch.arange(4 * length).reshape(4, length) % 2
    outputs = nn.functional.one_hot(labels, 3).float()
    found = measured_in_batches(outputs, labels, {"iou": MeanIoU(3, per_class=True)}, "cross_entropy")
    assert found == pytest.approx({"iou_0": 1, "iou_1": 1, "iou_2": math.nan}, nan_ok=True)


def test_a_subclass_gets_the_inputs_of_its_base():
    class Area(BinaryAUROC):
        pass

    logits, other = noisy(80)
    found = measured_in_batches(logits, (other > 0).float(), {"auc": Area()}, "bce")
    assert found["auc"] == pytest.approx(roc_auc_score(other > 0, logits))


def test_perplexity_is_not_computed_in_half_precision():
    logits, other = noisy(60, 50, 9)
    logits, labels = logits.bfloat16(), other.argmin(2)
    wanted = nn.functional.cross_entropy(logits.float().mT, labels).exp().item()
    assert measured_in_batches(logits, labels, {"ppl": Perplexity()}, None, 60)["ppl"] == pytest.approx(
        wanted, rel=1e-4
    )


def test_scores_that_are_read_in_two_ways_get_a_warning(caplog):
    forget_warnings()
    logits, other = noisy(80)
    model = TorchModel(nn.PReLU(), loss=own_bce, metrics={"auc": BinaryAUROC()})  # its last layer tells nothing
    data = torch.utils.data.TensorDataset(logits[:, None], (other[:, None] > 0).float())
    model.evaluate(model.parameters(), torch.utils.data.DataLoader(data, batch_size=1))
    assert "metric 'auc': torchmetrics took some batches for logits" in caplog.text


class Ensemble(nn.Linear):
    def forward(self, x):
        return (x * self.bias.exp()).sigmoid() @ self.weight.softmax(1).T


class Strided(nn.Linear):
    def forward(self, x):
        return super().forward(x.mT.contiguous().mT)


@pytest.mark.parametrize(("kind", "threshold"), [(Ensemble, 0.5), (Strided, 0)])
def test_the_last_layer_shows_whether_outputs_are_logits(kind, threshold):
    torch.manual_seed(0)
    net, x = kind(3, 1), noisy(40, 2, 3)[0] / 10
    x = x[:, 0] if kind is Ensemble else x
    nn.init.constant_(net.bias, 0.3)
    labels = (net(x) > threshold).float().detach()
    model = TorchModel(net, loss=own_bce, metrics={"f1": BinaryF1Score()})
    assert model.evaluate(model.parameters(), ArrayDataset(x.numpy(), labels.numpy())).metrics == {"f1": 1}


def test_masks_that_overlap_in_few_pixels_are_not_exclusive():
    masks = torch.zeros(2, 2, 8, 8)
    masks[:, 0], masks[:, 1, 0, 0] = 1, 1
    assert measured_in_batches(4 * masks - 2, masks, {"dice": DiceScore(2, average="macro")}, own_bce) == {"dice": 1}


@pytest.mark.parametrize("foreground", [1, 255])
def test_masks_of_0_and_255_get_a_warning(foreground, caplog):
    forget_warnings()
    logits, other = noisy(6, 1, 8, 8)
    labels = (other > 0).float() * foreground
    labels[:3] = 0
    labels[:, :, 0] = 255
    measured_in_batches(logits, labels, {"dice": DiceScore(1, average="macro")}, own_bce)
    assert ("metric 'dice': the masks hold only 0 and 255" in caplog.text) == (foreground == 255)


@pytest.mark.parametrize("loss", ["mse", lambda found, wanted: (found - wanted).abs().mean()], ids=["mse", "own"])
def test_areas_of_estimates_below_0(loss):
    first, other = noisy(400)
    outputs, labels = first * 0.1 - 0.4, (other > 0).long()
    metrics = {"auc": BinaryAUROC(thresholds=1000), "precision": BinaryAveragePrecision()}
    found = measured_in_batches(outputs, labels, metrics, loss, size=50)
    assert found["auc"] == pytest.approx(roc_auc_score(labels, outputs), abs=0.005)
    assert found["precision"] == pytest.approx(average_precision_score(labels, outputs))


def test_the_ranking_precision_of_several_labels():
    logits, other = noisy(40, 3)
    found = measured_in_batches(logits, (other > 0).float(), {"rank": MultilabelRankingAveragePrecision(3)}, "bce")
    assert found["rank"] == pytest.approx(label_ranking_average_precision_score(other > 0, logits))
