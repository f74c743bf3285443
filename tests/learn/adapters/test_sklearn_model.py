"""The scikit-learn adapter."""

from __future__ import annotations

import math

import numpy as np
import pytest
from sklearn import linear_model as linear
from sklearn.base import clone, is_classifier
from sklearn.metrics import log_loss, mean_squared_error
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.tree import DecisionTreeClassifier

import rolecall as rc
from rolecall.architectures import asp, diloco, dpsgd, fedasync, fedavg, fedprox, fedsgd, scaffold
from rolecall.learn import SklearnModel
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
