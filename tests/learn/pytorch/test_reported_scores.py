"""The scores of a run, against plain torch on the same samples."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torchmetrics import MeanMetric, MeanSquaredError
from torchmetrics.classification import BinaryF1Score, MulticlassAccuracy, MulticlassExactMatch, MulticlassF1Score
from torchmetrics.image import PeakSignalNoiseRatio
from torchmetrics.segmentation import DiceScore

import rolecall as rc
from rolecall import learn
from rolecall.architectures import ditto, dpsgd, fedavg, fedbuff, hermes
from rolecall.learn import ArrayDataset, TorchModel

PAIRS = ArrayDataset(np.eye(2, dtype=np.float32)[[0, 1] * 5], np.array([0, 1] * 5))


def run(app):
    return rc.run_sync(app, engine="sim", seed=0)


def make_tagged(length, noise, seed):
    rng = np.random.default_rng(seed)
    x = rng.integers(0, 12, (40, 20))
    y = np.where(rng.random(x.shape) < noise, rng.integers(0, 3, x.shape), x % 3)
    y[:, length:] = -100
    return ArrayDataset(x, y)


def make_tagger():
    torch.manual_seed(0)
    return nn.Embedding(12, 3)


def own_loss(outputs, targets):
    return F.cross_entropy(outputs.mT, targets, reduction="none").sum(1).mean()


@pytest.mark.sample(2)
@pytest.mark.parametrize("options", [{}, {"secure": "secagg"}])
@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(torch.tensor([1, 2, 5.0])), own_loss])
def test_client_accuracy_is_a_mean_over_the_labels_with_any_loss(loss, options):
    parts = [make_tagged(2, 0.9, 1), make_tagged(20, 0, 2), make_tagged(1, 0.5, 3)]
    net = make_tagger()
    model = TorchModel(net, loss=loss, metrics={"hits": MulticlassAccuracy(3)})
    history = run(fedavg.app(model, [(part, part) for part in parts], rounds=3, lr=5.0, **options))
    net.load_state_dict(history.final.torch())
    x, y = (torch.tensor(np.concatenate([getattr(part, name) for part in parts])) for name in "xy")
    assert history.last("client_accuracy") == pytest.approx((net(x).argmax(-1) == y)[y >= 0].float().mean().item())
    if loss is own_loss:
        assert history.last("client_loss") == pytest.approx(own_loss(net(x), y).item())


def test_peers_count_by_their_labels_in_the_accuracy_and_by_their_rows_in_an_own_loss():
    parts, net = [make_tagged(2, 0.9, 1), make_tagged(20, 0, 2), make_tagged(1, 0.5, 3)], make_tagger()
    history = run(dpsgd.app(TorchModel(net, loss=own_loss), [(part, part) for part in parts], rounds=2, lr=1.0))
    for name, weights in ("client_accuracy", [2, 20, 1]), ("client_loss", None):
        own = [history.last(name, role=f"node{number}/worker") for number in (1, 2, 3)]
        assert history.last(name) == pytest.approx(np.average(own, weights=weights))


def mean_over_labels(outputs, targets):
    return F.cross_entropy(outputs.mT, targets)


@pytest.mark.parametrize("loss", [None, mean_over_labels])
def test_a_peer_whose_labels_are_all_ignored_does_not_count_in_the_loss(loss):
    data, unlabelled, model = make_tagged(6, 0, 1), make_tagged(0, 0, 2), TorchModel(make_tagger(), loss=loss)
    app = dpsgd.app(model, [(data, data), (data, data), (data, unlabelled)], rounds=2, early_stopping=5)
    history = run(app)
    own = [history.last("client_loss", role=f"node{number}/worker") for number in (1, 2)]
    assert history.last("client_loss") == pytest.approx(np.mean(own))


def pad_with_unlabelled(data, copies):
    return ArrayDataset(np.tile(data.x, (copies, 1)), np.concatenate([data.y, np.full(((copies - 1) * 40, 20), -100)]))


def test_an_own_loss_is_tested_on_the_batches_that_have_labels():
    data, net = make_tagged(6, 0.3, 1), make_tagger()
    model = TorchModel(net, loss=mean_over_labels)
    expected = mean_over_labels(net(torch.tensor(data.x)), torch.tensor(data.y)).item()
    assert model.evaluate(model.parameters(), pad_with_unlabelled(data, 100)).loss == pytest.approx(expected)


@pytest.mark.parametrize("accumulate", [1, 3])
def test_an_own_loss_trains_like_the_default_on_batches_without_labels(accumulate):
    data, histories = [pad_with_unlabelled(make_tagged(6, 0.3, seed), 2) for seed in (1, 2)], []
    for loss in None, mean_over_labels:
        model = TorchModel(make_tagger(), loss=loss, accumulate=accumulate)
        histories.append(run(fedavg.app(model, data, test=data[0], rounds=2, batch_size=1, lr=0.5)))
    default, own = histories
    assert own.final.distance(default.final) < 1e-5
    assert own.last("train_loss") == pytest.approx(default.last("train_loss"))


def test_an_own_loss_that_is_not_a_number_on_labels_is_reported():
    model = TorchModel(make_tagger(), loss=lambda outputs, targets: outputs.sum() * math.nan)
    score = model.evaluate(model.parameters(), make_tagged(6, 0.3, 1))
    assert math.isnan(score.loss) and score.labels is None


def test_a_client_that_fails_for_lack_of_labels_is_told_so():
    data = make_tagged(6, 0, 1)
    history = run(fedavg.app(make_tagger(), [data, data, make_tagged(0, 0, 2)], test=data, rounds=1))
    assert "without labels" in history.last("why")


def test_hermes_measures_its_losses_on_the_clients_that_have_labels():
    parts = [make_tagged(6, 0, 1), make_tagged(6, 0, 2), make_tagged(0, 0, 3)]
    history = run(hermes.app(make_tagger(), parts, test=parts[0], rounds=6, gate=False))
    assert 0 < history.last("pushed_loss") < math.inf


def score_grey_values(metrics):
    torch.manual_seed(0)
    x, net = torch.rand(30, 6), nn.Sequential(nn.Linear(6, 6), nn.Sigmoid())
    model = TorchModel(net, loss=nn.BCELoss(), metrics=metrics)
    return model.evaluate(model.parameters(), ArrayDataset(x, x)).metrics, net(x).detach(), x


def test_metrics_of_regression_and_images_get_the_soft_targets_of_bce(caplog):
    class Derived(MeanSquaredError):
        pass

    metrics = {
        "mse": MeanSquaredError(),
        "derived": Derived(),
        "psnr": PeakSignalNoiseRatio(1.0),
        "f1": BinaryF1Score(),
    }
    found, outputs, targets = score_grey_values(metrics)
    mse = F.mse_loss(outputs, targets).item()
    f1 = BinaryF1Score()(outputs, targets > 0.5).item()
    assert found == pytest.approx({"mse": mse, "derived": mse, "psnr": -10 * math.log10(mse), "f1": f1})
    assert "rounded" not in caplog.text


def test_a_regression_metric_that_gets_logits_is_named(caplog):
    model = TorchModel(nn.Linear(6, 6), loss="bce", metrics={"brier": MeanSquaredError()})
    model.evaluate(model.parameters(), ArrayDataset(torch.rand(4, 6), torch.rand(4, 6)))
    assert "metric 'brier' compares logits" in caplog.text


def test_a_batch_whose_labels_are_all_ignored_adds_nothing_to_a_metric():
    data, model = make_tagged(6, 0.3, 1), TorchModel(make_tagger(), metrics={"f1": MulticlassF1Score(3)})
    padded = ArrayDataset(np.tile(data.x, (100, 1)), np.concatenate([data.y, np.full((99 * 40, 20), -100)]))
    assert model.evaluate(model.parameters(), padded).metrics == model.evaluate(model.parameters(), data).metrics
    pairs = [(data, data), (data, make_tagged(0, 0, 2))]
    assert run(fedavg.app(model, pairs, rounds=1)).last("test_failures") == 0


class LastError:
    def update(self, outputs, targets):
        self.error = (outputs - targets).abs().mean()

    def compute(self):
        return self.error


@pytest.mark.parametrize(("name", "metric"), [("mae", F.l1_loss), ("last", LastError())])
def test_an_own_metric_that_gets_rounded_targets_is_named(name, metric, caplog):
    score_grey_values({name: metric})
    assert f"metric {name!r} gets the targets rounded to 0 and 1" in caplog.text


@pytest.mark.parametrize("has_sequences", [False, True])
def test_an_exact_match_of_single_labels_instead_of_sequences_gets_a_warning(has_sequences, caplog):
    data, model = make_tagged(6, 0.3, 1), TorchModel(make_tagger(), metrics={"exact": MulticlassExactMatch(3)})
    model.evaluate(model.parameters(), data if has_sequences else ArrayDataset(data.x[:, 0], data.y[:, 0]))
    assert ("metric 'exact' gets each label as a sample" in caplog.text) == has_sequences


def compute_rmse(outputs, targets):
    return (outputs - targets).square().mean().sqrt()


@pytest.mark.parametrize("options", [{}, {"secure": "secagg"}])
def test_a_model_that_diverges_on_all_clients_does_not_keep_its_earlier_scores(options, caplog):
    class Spoiling(fedavg.Coordinator):
        needs = ()

        async def merged(self, sent, params):
            return await super().merged(sent, params) * (1e25 if self.state.round == 2 else 1)

    x = np.random.default_rng(0).standard_normal((90, 8), dtype=np.float32)
    model = TorchModel(nn.Linear(8, 1), loss="mse", metrics={"rmse": compute_rmse, "mse": MeanSquaredError()})
    history = run(fedavg.app(model, ArrayDataset(x, x.sum(1)), clients=3, rounds=3, coordinator=Spoiling, **options))
    for name in "client_loss", "client_rmse":
        assert [math.isfinite(value) for _, value in history.curve(name)] == [True, True, False]
    assert history.best_round == 2 and "no client has a finite loss" in caplog.text


def test_a_loss_that_is_nan_from_the_first_round_after_a_resume_is_logged(tmp_path):
    def evaluate(net, loader, context):
        return {"loss": math.nan if resume else 1.0, "accuracy": math.nan if resume else 0.5}

    for rounds, resume in (2, None), (3, "last"):
        app = fedavg.app(TorchModel(make_tagger(), evaluate=evaluate), make_tagged(6, 0, 1), clients=2, rounds=rounds)
        history = rc.run_sync(app, engine="sim", seed=0, checkpoints=tmp_path, resume=resume)
    assert all(math.isnan(history.last(name, role="server/coordinator")) for name in ("client_loss", "client_accuracy"))


def accuracy_only(net, loader, context):
    return {"accuracy": sum((net(x).argmax(1) == y).sum().item() for x, y in loader) / len(loader.dataset)}


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [ditto, fedbuff])
def test_clients_that_measure_no_loss_report_none_and_personal_models_choose_the_best_round(builder):
    torch.manual_seed(0)
    model = TorchModel(nn.Sequential(nn.Flatten(), nn.Linear(64, 10)), evaluate=accuracy_only)
    options = {"test": learn.test_set("digits")} if builder is ditto else {"buffer_size": 5}
    history = run(
        builder.app(model, learn.load("digits"), clients=5, partition="shards(2)", rounds=8, lr=1.0, **options)
    )
    own = dict(history.curve("client_accuracy"))
    assert (
        history.best_round == max(own, key=own.get) and history.last("client_loss", role="server/coordinator") is None
    )
    assert builder is not ditto or history.curve("personal_accuracy") == history.curve("client_accuracy")


class Supervised(nn.Module):
    """Finds the positive pixels; in training, it has a second head."""

    def __init__(self, join):
        super().__init__()
        self.scales, self.join = nn.Parameter(torch.tensor([5.0, 9.0])), join

    def forward(self, x):
        heads = [x * scale for scale in self.scales]
        return heads[0] if not self.training else torch.stack(heads, 1) if self.join == "stack" else heads


def supervised_loss(outputs, masks):
    heads = outputs if isinstance(outputs, list) else outputs.unbind(1) if outputs.ndim == 5 else [outputs]
    return sum(F.binary_cross_entropy_with_logits(head, masks) for head in heads)


class Batches(MeanMetric):
    def update(self, outputs, targets):
        super().update(len(targets))


@pytest.mark.parametrize("join", ["stack", "list"])
@pytest.mark.parametrize("builder", [fedavg, ditto])
def test_the_heads_of_deep_supervision_are_not_measured_as_classes(builder, join, caplog):
    x = np.random.default_rng(0).normal(size=(6, 1, 4, 4)).astype(np.float32)
    data, metrics = ArrayDataset(x, (x > 0).astype(np.float32)), {"dice": DiceScore(1), "size": Batches()}
    history = run(
        builder.app(TorchModel(Supervised(join), loss=supervised_loss, metrics=metrics), [(data, data)], rounds=1)
    )
    assert (history.last("client_dice"), history.last("train_dice"), history.last("train_size")) == (1, None, 6)
    assert "Training does not measure 'dice'" in caplog.text


@pytest.mark.parametrize(("local", "warns"), [("0.*", True), ("1.*", False), (["0.*", "2.*"], False)])
def test_warning_for_personal_layers_that_are_all_frozen(local, warns, caplog):
    net = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Linear(2, 2), nn.Linear(2, 2))
    net[:2].requires_grad_(False)
    run(fedavg.app(TorchModel(net, local=local), [PAIRS], rounds=1))
    assert ("names only frozen entries" in caplog.text) == warns


class Averaged(nn.Module):
    """Keeps a moving average, and returns labels in tests."""

    def __init__(self):
        super().__init__()
        self.student, self.teacher = nn.Linear(2, 2), nn.Linear(2, 2).requires_grad_(False)

    def forward(self, x):
        if not self.training:
            return self.teacher(x).argmax(1)
        self.teacher.weight.lerp_(self.student.weight.detach(), 0.1)
        return self.student(x)


def test_a_personal_moving_average_and_decoded_labels_are_no_reason_for_warnings(caplog):
    own = {"loss": lambda outputs, y: F.cross_entropy(outputs, y), "evaluate": lambda *_: {"f1": 1}}
    model = TorchModel(Averaged(), local="teacher.*", metrics={"f1": MulticlassF1Score(2)}, **own)
    assert 0 < run(fedavg.app(model, [PAIRS], rounds=1, lr=1.0, epochs=5)).last("train_f1") <= 1
    assert "frozen entries" not in caplog.text and "does not measure" not in caplog.text
