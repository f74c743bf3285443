"""Pooled metrics agree with scikit-learn on the held-out samples of all clients."""

from __future__ import annotations

from collections.abc import AsyncIterator

import anyio
import numpy as np
import pytest
import torch
import torchmetrics as tm
from scipy.special import logsumexp, softmax
from sklearn import metrics as sk
from torch import nn

import rolecall as rc
from rolecall.architectures import ditto, dpsgd, fedasync, fedavg, hfl
from rolecall.architectures.base.privacy.secure_sum import ScoreReply, SecureTraining
from rolecall.core.errors import CallerError, ConfigError
from rolecall.learn import ArrayDataset, TorchModel, hold_out
from rolecall.learn.metrics import pool_metrics
from rolecall.learn.privacy import LocalDP, UnmaskingServer

SECURE = pytest.mark.parametrize("secure", [None, "secagg"])
pytestmark = pytest.mark.filterwarnings("ignore:No (positive|negative) samples")


def make_clients():
    parts = []
    for number in range(4):
        random = np.random.default_rng(number)
        y = random.choice(3, 100 + 40 * number, p=np.roll([0.8, 0.1, 0.1], number))
        parts.append(hold_out(ArrayDataset((random.normal(size=(len(y), 3)) + np.eye(3)[y]).astype("f"), y), 0.5))
    return parts


def make_identity(size):
    layer = nn.Linear(size, size)
    layer.load_state_dict({"weight": torch.eye(size), "bias": torch.zeros(size)})
    return layer


def make_model():
    metrics = {
        "f1": tm.F1Score("multiclass", num_classes=3, average="macro"),
        "recall": tm.Recall("multiclass", num_classes=3, average=None),
        "auc": tm.AUROC("multiclass", num_classes=3),
    }
    return TorchModel(make_identity(3), metrics=metrics)


def check(history, parts, models=None):
    pairs = zip(parts, models or [history.final] * len(parts), strict=True)
    outputs = [part.held_out.x @ params["weight"].T + params["bias"] for part, params in pairs]
    labels = [part.held_out.y for part in parts]
    scores, y = np.concatenate(outputs), np.concatenate(labels)
    assert history.last("pooled_f1") == pytest.approx(sk.f1_score(y, scores.argmax(1), average="macro"))
    recalls = sk.recall_score(y, scores.argmax(1), average=None)
    assert [history.last(f"pooled_recall_{at}") for at in range(3)] == pytest.approx(recalls)
    auc = sk.roc_auc_score(y, softmax(scores, 1), multi_class="ovr")
    assert history.last("pooled_auc") == pytest.approx(auc, abs=0.001)
    own = [sk.f1_score(a, b.argmax(1), average="macro") for a, b in zip(labels, outputs, strict=True)]
    assert history.last("client_f1") == pytest.approx(np.average(own, weights=list(map(len, labels))))


def pool(metric, outputs, targets, loss, clients=5):
    outputs = np.asarray(outputs, np.float32).reshape(len(targets), -1)
    model = TorchModel(make_identity(outputs.shape[1]), loss=loss, metrics={"m": metric})
    parts = map(ArrayDataset, np.array_split(outputs, clients), np.array_split(np.asarray(targets), clients))
    scores = [model.evaluate(model.parameters(), part) for part in parts]
    return (*pool_metrics(model, scores), scores)


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("architecture", "options"),
    [
        (fedavg, {"fraction": 0.5}),
        (fedavg, {"secure": "secagg(bits=32)", "test": make_clients()[0]}),
        (fedavg, {"secure": "secagg", "privacy": LocalDP(0.1, noise_seed=1)}),
        (hfl, {"cells": 2}),
        (fedasync, {}),
    ],
)
def test_classification_agrees_with_sklearn(architecture, options):
    parts = make_clients()
    check(rc.run_sync(architecture.app(make_model(), parts, rounds=2, seed=1, **options)), parts)


@pytest.mark.parametrize(
    "secure", [pytest.param(None, marks=pytest.mark.soak), pytest.param("secagg", marks=pytest.mark.integration)]
)
def test_pooling_on_processes(secure):
    parts = make_clients()[:2]
    check(rc.run_sync(fedavg.app(make_model(), parts, rounds=1, secure=secure), engine="processes"), parts)


@pytest.mark.sample(2)
@SECURE
def test_personal_models_are_pooled(secure):
    parts = make_clients()
    history = rc.run_sync(ditto.app(make_model(), parts, rounds=2, seed=1, secure=secure))
    check(history, parts, [history.models[f"client{number}/trainer"] for number in (1, 2, 3, 4)])


@pytest.mark.parametrize(("secure", "scale"), [(None, 1), ("secagg", 1e-9), ("secagg", 1e12)])
def test_regression_of_any_magnitude_agrees_and_has_no_accuracy(secure, scale):
    parts = [hold_out(ArrayDataset(0 * part.x[:, :1], scale * (part.x[:, 1] - 1))) for part in make_clients()]
    metrics = {"rmse": tm.MeanSquaredError(squared=False), "r2": tm.R2Score()}
    model = TorchModel(nn.Linear(1, 1, bias=False), loss="mse", metrics=metrics)
    history = rc.run_sync(fedavg.app(model, parts, test={"other": parts[0]}, rounds=1, secure=secure))
    y = np.concatenate([part.held_out.y for part in parts]).astype(float)
    assert history.last("pooled_rmse") / sk.mean_squared_error(y, 0 * y) ** 0.5 == pytest.approx(1)
    assert history.last("pooled_r2") == pytest.approx(sk.r2_score(y, 0 * y), rel=1e-5)
    assert [history.last(name) for name in ("accuracy", "client_accuracy", "other_accuracy")] == [None] * 3


def test_secure_clients_send_only_masked_values(monkeypatch, caplog):
    uploads, add = [], UnmaskingServer.add_masked
    monkeypatch.setattr(UnmaskingServer, "add_masked", lambda *given: (uploads.append(given[2]), add(*given)))
    history = rc.run_sync(fedavg.app(make_model(), make_clients(), rounds=1, secure="secagg"))
    assert len(uploads) == 8 and all(vector.all() for vectors in uploads for vector in vectors)
    assert {record["role"] for record in history.records()} == {"server/coordinator"}
    assert history.last("client_f1_std") is None and "without masks" not in caplog.text


def test_a_single_tester_is_not_unmasked(caplog):
    first, second, *_ = make_clients()
    parts = [first, hold_out(ArrayDataset(second.x[:1], second.y[:1]))]
    history = rc.run_sync(fedavg.app(make_model(), parts, rounds=1, secure="secagg"))
    assert history.last("pooled_f1") is None is history.last("client_f1")
    assert "round 1 has no scores on held-out data" in caplog.text
    assert "no client has held-out samples" not in caplog.text


def test_local_noise_without_masks_sends_no_states(caplog):
    history = rc.run_sync(fedavg.app(make_model(), make_clients(), rounds=2, privacy=LocalDP(0.1)))
    assert history.last("pooled_f1") is None and history.last("client_f1") is not None
    assert caplog.text.count("has no pooled_f1") == 1


@SECURE
def test_a_client_without_a_finite_loss_is_excluded(secure):
    parts = make_clients()
    parts[0].held_out = ArrayDataset(np.tile(np.float32([3e38, -3e38, 0]), (3, 1)), np.arange(3))
    history = rc.run_sync(fedavg.app(make_model(), parts, rounds=1, secure=secure, seed=1))
    assert history.last("test_failures") == 1
    check(history, parts[1:])


@pytest.mark.sample(3)
@pytest.mark.parametrize("stage", [3, 4, *(pytest.param(stage, marks=pytest.mark.soak) for stage in range(3))])
def test_a_client_may_drop_out_of_a_secure_test(stage):
    class Dropping(SecureTraining):
        async def evaluate_securely(self, params: rc.Tensors, round: int, token: bytes) -> AsyncIterator[ScoreReply]:
            replies = super().evaluate_securely(params, round, token)
            for _ in range(stage):
                yield await anext(replies)
            await replies.aclose()
            if stage % 2:
                await anyio.sleep_forever()
            raise OSError("out of battery")

    parts = make_clients()
    app = fedavg.app(make_model(), parts, rounds=2, secure="secagg", seed=1, deadline_s=60)
    app = rc.replace(app, "client1/trainer", rc.RoleSpec(fedavg.Trainer, extensions=[Dropping]))
    history = rc.run_sync(app, engine="sim")
    assert history.last("test_failures") == (stage < 4)
    check(history, parts[stage < 4 :])


@pytest.mark.sample(2)
@pytest.mark.parametrize(("center", "spread"), [(0, 1), (0, 0.02), (-9, 0.3), (8, 1), (0, 6), (20, 1), (0, 200)])
def test_binned_areas_hold_for_concentrated_and_extreme_scores(center, spread):
    random = np.random.default_rng(0)
    y = random.integers(2, size=(1000, 2))
    x = center + spread * (random.normal(size=y.shape) + y - 0.5)
    for metric, columns, reference in (
        (tm.AUROC("binary"), 0, sk.roc_auc_score),
        (tm.AUROC("multilabel", num_labels=2), slice(2), sk.roc_auc_score),
        (tm.AveragePrecision("binary"), 0, sk.average_precision_score),
    ):
        found = pool(metric, x[:, columns], y[:, columns], "bce")[0]["pooled_m"]
        bound = 0.005 if reference is sk.roc_auc_score else 0.02  # ties lower a precision, and cancel in a ROC curve
        assert found == pytest.approx(reference(y[:, columns], x[:, columns]), abs=bound)


def run_fixed(metrics, outputs, targets, loss, splits, secure):
    """Run a model that returns its inputs, on clients that train and test on the same samples."""
    x = np.float32(outputs).reshape(len(targets), -1)
    parts = [(part, part) for part in map(ArrayDataset, np.split(x, splits), np.split(targets, splits))]
    model = TorchModel(make_identity(x.shape[1]), loss=loss, metrics=metrics)
    return rc.run_sync(fedavg.app(model, parts, test=ArrayDataset(x, targets), rounds=1, lr=1e-30, secure=secure))


@pytest.mark.sample(2)
@SECURE
@pytest.mark.parametrize(("center", "spread"), [(1e5, 10), (0, 1e-4)])
def test_r2_of_narrow_targets_includes_clients_with_one_sample(secure, center, spread):
    y, x = np.float32(center + spread * np.random.default_rng(0).normal(0, [[1], [0.5]], (2, 200)).cumsum(0))
    history = run_fixed({"r2": tm.R2Score(), "ev": tm.ExplainedVariance()}, x, y, "mse", [1, 2], secure)
    x, y = x.astype(float), y.astype(float)
    for name, start in {"r2": 0, "pooled_r2": 0, "client_r2": 2, "train_r2": 2}.items():
        assert history.last(name) == pytest.approx(sk.r2_score(y[start:], x[start:]), abs=1e-5)
    assert history.last("pooled_ev") == pytest.approx(sk.explained_variance_score(y, x))
    assert history.last("test_failures") == 0


@SECURE
def test_a_client_with_one_class_is_excluded_from_means_only(secure):
    y = np.r_[np.zeros(50, int), np.arange(100) % 2]
    x = np.random.default_rng(0).normal(y - 0.5)
    metrics = {"auc": tm.AUROC("binary"), "ap": tm.AveragePrecision("binary"), "recall": tm.Recall("binary")}
    history = run_fixed(metrics | {"binned": tm.AUROC("binary", thresholds=2000)}, x, y, "bce", [50], secure)
    references = sk.roc_auc_score, sk.average_precision_score, lambda a, b: sk.recall_score(a, b > 0), sk.roc_auc_score
    for name, reference in zip([*metrics, "binned"], references, strict=True):
        for prefix, start in {"pooled": 0, "client": 50, "train": 50}.items():
            assert history.last(f"{prefix}_{name}") == pytest.approx(reference(y[start:], x[start:]), abs=0.002)


@pytest.mark.parametrize("average", ["macro", "weighted", None])
@pytest.mark.parametrize("scale", [1, 100])
def test_auc_of_a_confident_model_skips_absent_classes(average, scale):
    random = np.random.default_rng(0)
    y = random.choice(3, 300, p=[0.6, 0.3, 0.1])
    x = scale * random.normal(np.eye(4)[y])
    each = [sk.roc_auc_score(y == at, x[:, at] - logsumexp(np.delete(x, at, 1), 1)) for at in range(3)]
    wanted = (
        [np.average(each, weights=np.bincount(y) if average == "weighted" else None)] if average else [*each, np.nan]
    )
    pooled, _, [score] = pool(tm.AUROC("multiclass", num_classes=4, average=average), x, y, "cross_entropy", 1)
    assert list(score.metrics.values()) == pytest.approx(wanted, nan_ok=True)
    assert list(pooled.values()) == pytest.approx(wanted, abs=0.002, nan_ok=True)


def test_undefined_values_do_not_silence_the_warning_about_a_failure(caplog):
    x, y = np.ones((2, 12), "f"), np.zeros(2, int)
    good, bad = ArrayDataset(x, y), ArrayDataset(x * np.float32([-3e38] + [3e38] * 11), y)
    model = TorchModel(make_identity(12), metrics={"recall": tm.Recall("multiclass", num_classes=12, average=None)})
    rc.run_sync(fedavg.app(model, [(good, good), (good, bad)], rounds=1, lr=1e-30))
    warnings = "".join(record.getMessage() for record in caplog.records if record.levelname == "WARNING")
    assert warnings.count("'recall_1' is nan") == 1 and "client2/trainer failed in round 1" in warnings


def test_a_peer_with_one_class_is_excluded_from_the_mean():
    parts = [(ArrayDataset(np.float32(y)[:, None], y),) * 2 for y in np.array([[0, 0], [0, 1], [1, 0]])]
    model = TorchModel(make_identity(1), loss="bce", metrics={"auc": tm.AUROC("binary")})
    assert rc.run_sync(dpsgd.app(model, parts, rounds=2)).last("client_auc") == 1


def test_logits_between_0_and_1_are_not_taken_for_probabilities():
    x, y = [0.2, 0.3, -2, 3], [1, 1, 0, 1]
    assert pool(tm.F1Score("binary"), x, y, "bce", clients=2)[0] == {"pooled_m": 1}
    assert pool(tm.F1Score("binary"), x, np.c_[y], lambda a, b: (a - b).mean(), clients=2)[0] == {"pooled_m": 1}


def test_scores_that_were_read_in_two_ways_are_not_pooled():
    net = nn.Identity()
    net.unused = nn.Parameter(torch.zeros(1))  # so that no layer shows what the outputs are
    model = TorchModel(net, loss=lambda a, b: (a - b).mean(), metrics={"m": tm.F1Score("binary")})
    parts = [ArrayDataset(np.float32([[x]]), np.array([[1]])) for x in (0.2, 3)]
    values, problems = pool_metrics(model, [model.evaluate(model.parameters(), part) for part in parts])
    assert not values and "some batches for logits" in problems["m"]


@pytest.mark.filterwarnings("ignore:Metric `SpearmanCorrcoef`")
@pytest.mark.parametrize("make", [tm.SpearmanCorrCoef, tm.PearsonCorrCoef, lambda: tm.MeanSquaredError() ** 0.5])
def test_states_that_are_no_sums_stay_on_the_client(make):
    values, problems, scores = pool(make(), np.arange(20.0), np.arange(20.0) ** 2, "mse")
    assert not values and "cannot be summed" in problems["m"] and not any(score.states for score in scores)


def test_colliding_names_are_refused():
    parts = make_clients()
    model = TorchModel(make_identity(3), metrics={"m": lambda a, b: a.mean(0), "m_1": lambda a, b: 0})
    with pytest.raises(CallerError, match="another metric are 'm_1'"):
        model.evaluate(model.parameters(), parts[0])
    model = TorchModel(make_identity(3), metrics={"clean_loss": lambda a, b: 0})
    with pytest.raises(rc.errors.RolecallError, match="two metrics are named 'clean_loss'"):
        rc.run_sync(fedavg.app(model, parts, test={"clean": parts[0]}, rounds=1))
    for name in ("train", "client", "pooled", "personal"):
        with pytest.raises(ConfigError, match=f"has the name '{name}'"):
            fedavg.app(model, parts, test={name: parts[0]})
