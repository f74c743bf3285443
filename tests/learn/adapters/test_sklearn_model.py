"""The scikit-learn adapter."""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import pytest
from sklearn import linear_model as linear
from sklearn import metrics
from sklearn.base import clone, is_classifier
from sklearn.metrics import log_loss, mean_squared_error
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.tree import DecisionTreeClassifier

import rolecall as rc
from rolecall.architectures import asp, diloco, dpsgd, fedasync, fedavg, fednova, fedprox, fedsgd, hermes, scaffold
from rolecall.core.notices import forget_warnings
from rolecall.learn import ArrayDataset, SklearnModel
from tests.learn.adapters.common import CLASSES, TARGETS, X, assert_close, check_engines, check_resume, check_seeds, run

pytestmark = pytest.mark.without_torch


def wrap(estimator):
    return SklearnModel(estimator, inputs=4, classes=3)


@pytest.mark.parametrize(
    ("estimator", "rounds", "epochs"),
    [
        (linear.SGDClassifier("log_loss", alpha=0.1, shuffle=False), 2, 2),
        (linear.SGDRegressor(shuffle=False), 2, 2),
        (MLPClassifier((5,), shuffle=False, random_state=0, batch_size=8), 1, 3),
        (MLPRegressor(hidden_layer_sizes=5, solver="sgd", shuffle=False, random_state=0, batch_size=8), 1, 3),
        (linear.LogisticRegression(), 1, 1),
        (linear.ElasticNet(0.1), 1, 1),
        (linear.Ridge(), 1, 1),
    ],
)
def test_one_client_equals_scikit_learn(estimator, rounds, epochs):
    data, labels = (CLASSES, {"classes": range(3)}) if is_classifier(estimator) else (TARGETS, {})
    model, own, x = wrap(estimator), clone(estimator), X.astype(float)
    final = run(fedavg, model, [data], clients=1, rounds=rounds, epochs=epochs, test=data).final
    for _ in range(rounds * epochs):
        own.partial_fit(x, data.y, **labels) if hasattr(own, "partial_fit") else own.fit(x, data.y)
    found, score = model.export(final), model.evaluate(final, data)
    assert_close(*(getattr(each, "coefs_", None) or [each.coef_, each.intercept_] for each in (found, own)))
    assert_close(wrap(own).parameters().values(), final.values())
    if labels:
        assert_close([score.loss, score.accuracy], [log_loss(data.y, own.predict_proba(x)), own.score(x, data.y)])
    else:
        assert_close([score.loss], [mean_squared_error(data.y, own.predict(x))])
        assert math.isnan(score.accuracy)


@pytest.mark.parametrize(
    "estimator", [linear.LogisticRegression(), linear.SGDClassifier(), MLPClassifier(learning_rate_init=0.05)]
)
def test_clients_may_lack_classes(estimator):
    parts = [CLASSES.subset(np.flatnonzero(CLASSES.y != label)) for label in range(3)]
    assert run(fedavg, wrap(estimator), parts, clients=3, rounds=3, test=CLASSES).last("accuracy") > 0.7


def test_initial_weights_follow_the_seed():
    check_seeds(wrap(MLPClassifier((5,))))


def test_resume(tmp_path):
    check_resume(wrap(linear.SGDClassifier()), tmp_path)


@pytest.mark.integration
@pytest.mark.parametrize("builder", [pytest.param(fedavg, marks=pytest.mark.soak), dpsgd])
def test_equal_on_processes(builder):
    check_engines(builder, wrap(MLPClassifier((5,))))


@pytest.mark.parametrize("builder", [asp, diloco, dpsgd, fedasync, fedprox, fedsgd, scaffold])
def test_a_missing_method_is_refused_at_the_start(builder):
    with pytest.raises((rc.errors.ConfigError, rc.errors.ElementError), match="has no"):
        run(builder, wrap(linear.SGDClassifier()))


@pytest.mark.parametrize(
    "estimator", [DecisionTreeClassifier(), linear.SGDClassifier(average=True), MLPClassifier(early_stopping=True)]
)
def test_unsuitable_estimators_are_refused(estimator):
    with pytest.raises(rc.errors.ConfigError, match=type(estimator).__name__):
        wrap(estimator)
    with pytest.raises(rc.errors.ConfigError, match="SklearnModel"):
        fedavg.app(estimator, CLASSES)


@pytest.mark.parametrize("kind", [linear.LogisticRegression, linear.RidgeClassifier])
def test_balanced_weights_count_the_classes_that_a_client_has(kind):
    part = CLASSES.subset(np.flatnonzero(CLASSES.y != 1))
    weights = {label: len(part) / (2 * np.sum(part.y == label)) for label in (0, 2)}
    models = [wrap(kind(class_weight=each)) for each in ("balanced", weights)]
    assert_close(*(model.fit(model.parameters(), part, epochs=2).params.values() for model in models))


@pytest.mark.parametrize("engine", ["local", pytest.param("processes", marks=pytest.mark.soak)])
def test_metrics_get_the_predictions_that_they_need(engine):
    x, y = X.astype(float), (X[:, 0] ** 2 + X[:, 1] > 1).astype(int)
    given = {"auc": metrics.roc_auc_score, "named": "roc_auc", "scorer": metrics.get_scorer("roc_auc")}
    given |= {"brier": metrics.brier_score_loss, "log": log_loss, "f1": metrics.f1_score}
    model = SklearnModel(linear.LogisticRegression(), inputs=4, classes=2, metrics=given)
    history = run(fedavg, model, ArrayDataset(x, y), {"engine": engine})
    p = model.export(history.final).predict_proba(x)[:, 1]
    expected = [*[metrics.roc_auc_score(y, p)] * 3, np.mean((p - y) ** 2), log_loss(y, p), metrics.f1_score(y, p > 0.5)]
    assert_close(map(history.last, given), expected)


def test_a_metric_that_needs_an_absent_class_is_nan():
    model = SklearnModel(linear.LogisticRegression(), inputs=4, classes=3, metrics={"auc": "roc_auc_ovr"})
    assert model.evaluate(model.parameters(), CLASSES).metrics["auc"] == 0.5
    assert math.isnan(model.evaluate(model.parameters(), CLASSES.subset(CLASSES.y != 1)).metrics["auc"])


def test_bad_metrics_are_refused():
    for metric, problem in ("roc_acu", "roc_auc"), (log_loss, "predict_proba"):
        with pytest.raises(rc.errors.ConfigError, match=problem):
            SklearnModel(linear.Perceptron(), inputs=4, classes=2, metrics={"m": metric})
    model = SklearnModel(linear.Ridge(), inputs=4, metrics={"m": lambda y, p: [1, 2], "m_1": mean_squared_error})
    with pytest.raises(rc.errors.CallerError, match="m_1"):
        model.evaluate(model.parameters(), TARGETS)


@pytest.mark.parametrize(("builder", "options"), [(fedavg, {}), (hermes, {"gate": False})])
@pytest.mark.parametrize(("name", "scale"), [("counts", 1), ("mnist", 255)])
def test_only_the_bytes_of_named_datasets_are_scaled(builder, options, name, scale):
    x = np.random.default_rng(0).integers(256, size=(200, 1, 2, 2), dtype=np.uint8)
    y, model = x.reshape(-1, 4) @ np.arange(4.0) / scale, wrap(linear.LinearRegression())
    given, floats = ArrayDataset(x, y, name=name), ArrayDataset(x / scale, y)
    found, expected = (run(builder, model, data, {"engine": "sim"}, **options).final for data in (given, floats))
    assert expected.norm() > 1
    assert_close(found.values(), expected.values())


def test_fednova_counts_no_batches_for_a_solver():
    sites = [ArrayDataset(X[:8], TARGETS.y[:8] + 1), TARGETS]
    nova, plain = (run(each, wrap(linear.Ridge()), sites, test=TARGETS).final for each in (fednova, fedavg))
    assert_close(nova.values(), plain.values())


@pytest.mark.parametrize(("classes", "present"), [(2, 1), (3, 2)])
def test_liblinear_learns_the_classes_of_a_client_that_lacks_one(classes, present):
    from sklearn.svm import LinearSVC

    data = ArrayDataset(X, (X[:, 0] > 0).astype(int) % present)
    model = SklearnModel(LinearSVC(), inputs=4, classes=classes)
    assert model.evaluate(model.fit(model.parameters(), data).params, data).accuracy > 0.9


@pytest.mark.parametrize("kind", [linear.Ridge, linear.LogisticRegression, linear.SGDRegressor])
def test_noise_adds_no_intercept_to_a_model_without_one(kind):
    pytest.importorskip("dp_accounting")
    model = wrap(kind(fit_intercept=False))
    data = CLASSES if is_classifier(kind()) else TARGETS
    found = model.export(run(fedavg, model, [data] * 3, clients=3, rounds=2, privacy="central(1)").final)
    assert found.coef_.all() and not np.any(found.intercept_)


@pytest.mark.parametrize("name", ["loss", "log_loss"])
@pytest.mark.parametrize("scorer", ["neg_log_loss", metrics.get_scorer("neg_log_loss")], ids=["name", "scorer"])
def test_a_negated_scorer_may_not_be_named_like_a_loss(name, scorer):
    with pytest.raises(rc.errors.ConfigError, match=f"neg_{name}"):
        SklearnModel(linear.LogisticRegression(), inputs=4, classes=3, metrics={name: scorer})
    SklearnModel(linear.LogisticRegression(), inputs=4, classes=3, metrics={f"neg_{name}": scorer})


@pytest.mark.parametrize("labels", [None, [2, 1], (2, 1)])
def test_values_for_each_class_stay_with_their_class_if_one_is_absent(labels):
    fitted = linear.LogisticRegression().fit(X, CLASSES.y)
    recall = partial(metrics.recall_score, average=None, labels=labels)
    model = SklearnModel(fitted, inputs=4, classes=3, metrics={"recall": recall})
    data = CLASSES.subset(np.flatnonzero((CLASSES.y != 0) & (fitted.predict(X) != 0)))
    wanted = metrics.recall_score(data.y, fitted.predict(data.x), average=None, labels=labels or [1, 2])
    assert_close(
        [[*model.evaluate(model.parameters(), data).metrics.values()]], [[math.nan] * (not labels) + [*wanted]]
    )


@pytest.mark.filterwarnings("ignore:Recall is ill-defined")
def test_the_recall_of_an_absent_class_is_undefined_even_if_it_is_predicted():
    fitted = linear.LogisticRegression().fit(X, CLASSES.y)
    model = SklearnModel(fitted, inputs=4, classes=3, metrics={"recall": partial(metrics.recall_score, average=None)})
    data = ArrayDataset(X, np.maximum(CLASSES.y, 1))
    wanted = metrics.recall_score(data.y, fitted.predict(X), average=None, labels=[1, 2])
    assert_close([[*model.evaluate(model.parameters(), data).metrics.values()]], [[math.nan, *wanted]])


def test_fednova_counts_the_batches_of_the_estimator():
    x = np.random.default_rng(0).normal(size=(230, 4))
    sites = [ArrayDataset(part, (part[:, 0] > 0).astype(int), 2) for part in (x[:200], x[200:])]
    model = SklearnModel(MLPClassifier((4,), solver="sgd", batch_size=200), inputs=4, classes=2)
    apps = (builder.app(model, sites, test=sites[0], rounds=2, seed=1) for builder in (fednova, fedavg))
    nova, plain = (rc.run_sync(app, engine="sim").final for app in apps)
    assert nova.allclose(plain, atol=1e-7)


def test_fitted_estimator_must_have_the_given_sizes_and_labels(caplog):
    fitted = linear.LogisticRegression().fit(X, CLASSES.y + 1)
    for sizes in ({"inputs": 4, "classes": 2}, {"inputs": 5, "classes": 3}):
        with pytest.raises(rc.errors.ConfigError, match="was fitted with"):
            SklearnModel(fitted, **sizes)
    SklearnModel(fitted, inputs=4, classes=3)
    assert "was fitted on labels such as [1, 2, 3]" in caplog.text


@pytest.mark.parametrize("labels", [{}, {"classes_": [1, 2, 3]}])
def test_weights_that_were_assigned_to_an_estimator_are_loaded(labels):
    estimator = linear.LogisticRegression()
    vars(estimator).update(coef_=np.full((3, 4), 2.0), intercept_=np.full(3, 2.0), n_features_in_=4, **labels)
    assert all((each == 2).all() for each in SklearnModel(estimator, inputs=4, classes=3).parameters().values())


@pytest.mark.parametrize(
    "metric", [metrics.confusion_matrix, metrics.multilabel_confusion_matrix, partial(metrics.confusion_matrix)]
)
def test_the_cells_of_a_matrix_are_the_same_for_clients_that_lack_classes(metric):
    parts = [ArrayDataset(3 * np.eye(3)[y], y) for y in (np.repeat(own, 10) for own in ([0, 1, 2], [1, 2], [0, 2]))]
    model = SklearnModel(linear.SGDClassifier("log_loss"), inputs=3, classes=3, metrics={"cells": metric})
    history = rc.run_sync(fedavg.app(model, [(part, part) for part in parts], rounds=3), seed=1)
    predict = model.export(history.final).predict
    wanted = np.average([metric(each.y, predict(each.x), labels=range(3)).ravel() for each in parts], 0, [3, 2, 2])
    assert [history.last(f"client_cells_{at}") for at in range(len(wanted))] == pytest.approx(wanted)


@pytest.mark.parametrize(
    "metric",
    [
        lambda labels, found: metrics.confusion_matrix(labels, found),
        lambda y, found: metrics.confusion_matrix(y, found).ravel(),
        partial(metrics.confusion_matrix, normalize="true"),
        metrics.precision_recall_fscore_support,
    ],
)
@pytest.mark.filterwarnings("ignore:The default value of `average`:FutureWarning")
def test_values_that_cannot_be_aligned_are_nan(metric, caplog):
    forget_warnings()
    model = SklearnModel(linear.SGDClassifier("log_loss"), inputs=3, classes=3, metrics={"cells": metric})
    y = np.repeat([0, 1, 2], 10)
    params = model.fit(model.parameters(), ArrayDataset(3 * np.eye(3)[y], y), epochs=3).params
    found = model.evaluate(params, ArrayDataset(3 * np.eye(3)[y[10:]], y[10:])).metrics
    assert list(found) == ["cells"] and math.isnan(found["cells"]) and "lacks a class" in caplog.text


def test_a_count_for_each_class_stays_if_the_data_lack_one():
    own = {"predicted": lambda y, found: np.bincount(found)}
    model, y = (
        SklearnModel(linear.SGDClassifier("log_loss"), inputs=3, classes=3, metrics=own),
        np.repeat([0, 1, 2], 10),
    )
    params = model.fit(model.parameters(), ArrayDataset(3 * np.eye(3)[y], y), epochs=3).params
    assert list(model.evaluate(params, ArrayDataset(3 * np.eye(3)[y], y % 2)).metrics.values()) == [10, 10, 10]
