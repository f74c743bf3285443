"""A linear model or an MLP of scikit-learn as a `Model`."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, Self

import numpy as np

from rolecall.core.annotations import signature_of
from rolecall.core.context import stop_if_cancelled
from rolecall.core.errors import CallerError, ConfigError, nearest, summary_of
from rolecall.core.imports import require_package
from rolecall.core.notices import warn_once
from rolecall.core.randomness import ELEMENT_SEED, seed_for, taking_turns
from rolecall.core.scalars import python_number
from rolecall.core.scores import is_negated
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn.adapters.base import FIXED_LR, ModelAdapter, make_score, open_arrays
from rolecall.learn.data.dataset import Dataset
from rolecall.learn.model import Score, Update
from rolecall.learn.plans import DEFAULT_BATCH_SIZE

_METHODS: Final[dict[str, tuple[str, ...]]] = {
    "y_score": ("predict_proba", "decision_function"),
    "y_proba": ("predict_proba",),
    "y_prob": ("predict_proba",),
    "pred_decision": ("decision_function",),
}
"""The estimator's methods that can supply a metric's argument, by the name that scikit-learn gives it."""


class SklearnModel(ModelAdapter):
    """Trains a linear model or an MLP of scikit-learn. An epoch is one `partial_fit`, or else a warm-started `fit`.

    Args:
        estimator: it is copied. If it is fitted, training starts from its weights.
        inputs: the number of features; samples are flattened.
        classes: the number of classes of a classifier, whose labels count from 0.
        metrics: by name, scorers, their names such as "roc_auc", or functions of `y_true` and of `y_pred`, `y_score`
            or `y_proba`.
    """

    def __init__(
        self,
        estimator: Any,
        *,
        inputs: int,
        classes: int | None = None,
        metrics: Mapping[str, str | Callable[..., Any]] | None = None,
    ) -> None:
        with require_package("sklearn", needed_for="SklearnModel", extra="sklearn"):
            from sklearn.base import clone, is_classifier
        name, families = type(estimator).__name__, ("sklearn.linear_model", "sklearn.neural_network")
        if not any(base.__module__.startswith(families) for base in type(estimator).__mro__):
            raise ConfigError(name, "its weights cannot be averaged", hint=f"Use a model of {' or '.join(families)}")
        if is_classifier(estimator) and (classes or 0) < 2:
            raise ConfigError(name, f"classes is {classes}", hint="Give SklearnModel the number of classes, 2 or more")
        if getattr(estimator, "average", False):
            raise ConfigError(name, "with average=, it cannot continue from given weights", hint="Remove average=")
        self._estimator, self._inputs, self._metrics = clone(estimator), inputs, dict(metrics or {})
        self._classes = np.arange(classes or 0) if is_classifier(estimator) else None
        for key, metric in self._metrics.items():
            scorer = _make_scorer(metric, estimator)  # fails before a run starts
            if key.endswith("loss") and not is_negated(key) and "greater_is_better=False" in repr(scorer):
                problem = f"the scorer {key!r} is negated, but a metric of that name counts as better when it is lower"
                raise ConfigError("SklearnModel", problem, hint=f"Name it 'neg_{key}'")
        self._is_mlp = hasattr(estimator, "hidden_layer_sizes")
        self._rate = "learning_rate_init" if self._is_mlp else "eta0"
        has_rate = getattr(estimator, "learning_rate", None) in ("constant", "invscaling", "adaptive")
        self._can_set_lr = has_rate and hasattr(estimator, "partial_fit") and self._rate in estimator.get_params()
        self.default_lr = getattr(estimator, self._rate) if self._can_set_lr else FIXED_LR
        self._is_loaded, self._is_solver = False, not hasattr(estimator, "partial_fit")
        self._template = self._allocate(ELEMENT_SEED.get() or 0)
        self._params = _read_weights(self._template) * int(self._is_mlp)  # linear models start from zero
        if hasattr(estimator, "n_features_in_"):
            self._check_fitted(estimator)
            self.load(_read_weights(estimator))

    def _check_fitted(self, estimator: Any) -> None:
        name = type(estimator).__name__
        fitted, given = {"inputs": estimator.n_features_in_}, {"inputs": self._inputs}
        if self._classes is not None:
            labels = np.asarray(getattr(estimator, "classes_", self._classes))  # its weights may have been assigned
            fitted["classes"], given["classes"] = len(labels), len(self._classes)
            if fitted == given and not np.array_equal(labels, self._classes):
                text = "Your data and the exported estimator number them from 0, in that order"
                warn_once(f"{name}: it was fitted on labels such as {labels[:3].tolist()}. {text}.")
        if key := next((key for key in given if fitted[key] != given[key]), None):
            problem = f"it was fitted with {key}={fitted[key]}, not {given[key]}"
            raise ConfigError(name, problem, hint="Give that size, or an estimator that is not fitted")

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_template"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._template = self._allocate(0)

    def _allocate(self, seed: int) -> Any:
        """Return an estimator that has weights, which scikit-learn creates only when it fits."""
        made, settings = copy.deepcopy(self._estimator), self._estimator.get_params()
        if settings.get("random_state", 0) is None:
            made.set_params(random_state=python_number(seed) % 2**32)
        if self._is_mlp:  # a step that leaves the initial weights as they are
            made.set_params(solver="adam", learning_rate_init=1e-300)
        y = np.tile([1.0, 2.0] if self._classes is None else self._classes, 5)
        try:
            with taking_turns(), warnings.catch_warnings(action="ignore"):
                self._run_epoch(made, np.zeros((len(y), self._inputs)), y)
            _read_weights(made)
        except (ValueError, TypeError, AttributeError) as error:
            problem = f"it cannot be trained in rounds: {summary_of(error)}"
            raise ConfigError(type(made).__name__, problem, hint="Change that setting, or the estimator") from error
        vars(made).pop("_optimizer", None)  # an MLP then creates a new one
        if self._is_mlp:
            made.t_, made.best_loss_, made.loss_curve_ = 0, np.inf, []
        return made.set_params(**settings)

    def load(self, params: Tensors) -> None:
        """Make `params` the current parameters, also for later runs."""
        super().load(params)
        self._is_loaded = True

    def for_run(self, seed: int) -> Self:
        """Return the model with the initial weights of a run."""
        seeded = copy.deepcopy(self)
        if self._is_mlp and not self._is_loaded:
            seeded.load(_read_weights(self._allocate(seed)))
        return seeded

    def export(self, params: Tensors) -> Any:
        """Return a fitted copy of the estimator with `params`, such as the result of a run."""
        made, arrays = copy.deepcopy(self._template), [each.copy() for each in self._params.replace(params).values()]
        if self._is_mlp:
            made.coefs_, made.intercepts_ = arrays[::2], arrays[1::2]
        else:
            made.coef_, made.intercept_ = arrays[0], arrays[1][()] if "intercept" in self._params else made.intercept_
        if "steps" in params:
            made.t_ = max(0.0, float(params["steps"])) + 1
        return made

    def fit(
        self,
        params: Tensors,
        data: Dataset,
        *,
        epochs: int = 1,
        batch_size: int = 32,
        lr: float | None = None,
        seed: int = 0,
    ) -> Update:
        """Train from `params`. The update's loss is measured after training."""
        estimator, (x, y) = self.export(params), self._read(data, seed)
        lr, own_size = self._choose_lr(lr), getattr(estimator, "batch_size", None)
        if own_size != "auto" and batch_size not in (own_size, DEFAULT_BATCH_SIZE):
            warn_once(f"SklearnModel: batch_size= has no effect, since {type(estimator).__name__} has its own batches.")
        settings: dict[str, Any] = {"warm_start": True, "batch_size": self._choose_step_size(len(y), batch_size)}
        settings |= {self._rate: lr} if self._can_set_lr else {}
        if hasattr(estimator, "partial_fit"):
            settings["warm_start"] = False  # or an MLP would demand every class of each client
        for epoch in range(epochs):
            stop_if_cancelled()
            settings["random_state"] = seed_for(seed, epoch) % 2**32
            estimator.set_params(**{key: settings[key] for key in settings.keys() & estimator.get_params()})
            self._run_epoch(estimator, x, y)
        return Update(_read_weights(estimator), len(y), self._compute_loss(estimator, x, y))

    def evaluate(self, params: Tensors, data: Dataset) -> Score:
        """Return the loss, the metrics, and the accuracy of a classifier."""
        estimator, (x, y) = self.export(params), self._read(data)
        found: dict[str, Any] = {"loss": self._compute_loss(estimator, x, y)}
        if self._classes is not None:
            found["accuracy"] = np.mean(estimator.predict(x) == y)
        for name, metric in self._metrics.items():
            try:
                found[name] = self._measure(metric, estimator, x, y)
            except ValueError as error:
                if self._classes is None or np.isin(self._classes, y).all():
                    raise CallerError(f"metric {name!r}: {summary_of(error)}. Check its arguments.") from error
                warn_once(f"SklearnModel: metric {name!r} failed on test data that lacks a class, and is NaN there.")
                found[name] = np.nan
        return make_score(found, len(y))

    def _measure(self, metric: Any, estimator: Any, x: Array, y: Array) -> Any:
        """Return a metric; if it has a value for each class, NaN for those that the data leave undefined."""
        scorer = _make_scorer(metric, estimator)
        found = scorer(estimator, x, y)
        if self._classes is None or not np.ndim(found) or np.isin(self._classes, y).all():
            return found
        if "labels=" in repr(scorer).replace("labels=None", ""):
            return found
        try:
            with taking_turns(), warnings.catch_warnings(action="ignore"):
                whole = np.shape(scorer(estimator, x[[0] * len(self._classes)], self._classes))
        except Exception:  # it needs real data
            return found
        reported, values = np.union1d(y, estimator.predict(x)), np.full(len(self._classes), np.nan)
        if whole == values.shape and np.shape(found) == reported.shape:
            values[reported] = found
            return np.where(np.isin(self._classes, y), values, np.nan) if "recall_score" in repr(scorer) else values
        if np.shape(found) in (whole, values.shape):
            return found
        labels = signature_of(metric).parameters.get("labels") if callable(metric) else None
        if labels is None or labels.default is not None or np.asarray(found).dtype.kind != "i":  # only counts are 0
            raise ValueError("its shape depends on the classes in the data")
        return _make_scorer(partial(metric, labels=self._classes), estimator)(estimator, x, y)

    def _read(self, data: Dataset, seed: int = 0) -> tuple[Array, Array]:
        x, y = open_arrays(data)(np.arange(len(data)), seed)
        x = x.reshape(len(x), -1).astype(np.float64)
        if x.shape[1] != self._inputs or y.size != len(y):
            found = f"{x.shape[1]} features and {y.size // len(y)} targets"
            raise CallerError(f"SklearnModel: a sample has {found}, expected inputs={self._inputs} and one target.")
        if self._classes is not None and not np.isin(y, self._classes).all():
            raise CallerError(
                f"SklearnModel: expected labels 0 to {self._classes[-1]}. Renumber them, or raise classes=."
            )
        return x, y.ravel().astype(np.float64 if self._classes is None else np.int64)

    def _run_epoch(self, estimator: Any, x: Array, y: Array) -> None:
        if hasattr(estimator, "partial_fit"):
            estimator.partial_fit(x, y, **({} if self._classes is None else {"classes": self._classes}))
        elif self._classes is not None and len(absent := np.setdiff1d(self._classes, y)):
            # `fit` would drop the classes that this client lacks, so each gets a sample without weight.
            is_liblinear = getattr(estimator, "solver", "liblinear") == "liblinear"  # which drops such samples too
            weights = np.r_[np.ones(len(y)), np.full(len(absent), 1e-12 if is_liblinear else 0.0)]
            if getattr(estimator, "class_weight", None) == "balanced":  # an absent class would weigh infinitely much
                present, counts = np.unique(y, return_counts=True)
                estimator.class_weight = dict(zip(present, counts.mean() / counts, strict=True))
            estimator.fit(np.pad(x, ((0, len(absent)), (0, 0))), np.r_[y, absent], sample_weight=weights)
        else:
            estimator.fit(x, y)

    def _choose_step_size(self, samples: int, batch_size: int) -> int:
        """Return how many samples one step of the estimator reads; a solver's epoch counts as one step."""
        own_size = getattr(self._template, "batch_size", 1)
        return samples if self._is_solver else min(samples, batch_size if own_size in (None, "auto") else own_size)

    def _compute_loss(self, estimator: Any, x: Array, y: Array) -> float:
        if self._classes is None:
            return float(np.mean((estimator.predict(x) - y) ** 2))
        if not hasattr(estimator, "predict_proba"):
            return float(np.mean(estimator.predict(x) != y))
        return float(-np.log(np.fmax(estimator.predict_proba(x)[np.arange(len(y)), y], np.finfo(float).eps)).mean())


def _make_scorer(metric: Any, estimator: Any) -> Any:
    """Return a metric as a function of `(estimator, x, y)`."""
    from sklearn import metrics

    if not callable(metric):
        if metric not in (known := metrics.get_scorer_names()):
            hint = f"Give a function, or one of sklearn.metrics.get_scorer_names().{nearest(str(metric), known)}"
            raise ConfigError("SklearnModel", f"there is no scorer {metric!r}", hint=hint)
        return metrics.get_scorer(metric)
    first, second, *_ = *signature_of(metric).parameters, "", ""
    if first == "estimator":
        return metric
    if "log_loss" in getattr(getattr(metric, "func", metric), "__name__", ""):  # older releases call it `y_pred`
        second = "y_proba"
    methods = _METHODS.get(second, ("predict",))
    if not any(hasattr(estimator, method) for method in methods):
        problem = f"a metric takes `{second}`, but the estimator has no {' or '.join(methods)}"
        raise ConfigError(type(estimator).__name__, problem, hint="Change the metric, or the estimator's loss")
    if second == "y_score" and len(getattr(estimator, "classes_", ())) == 2:
        methods = methods[::-1]  # probabilities saturate, but the AUC of more classes needs them
    return metrics.make_scorer(metric, response_method=methods)


def _read_weights(estimator: Any) -> Tensors:
    if hasattr(estimator, "coefs_"):
        layers = range(len(estimator.coefs_))
        found = {f"{kind}.{at}": getattr(estimator, f"{kind}s_")[at] for at in layers for kind in ("coef", "intercept")}
    else:
        found = {"coef": estimator.coef_, "intercept": estimator.intercept_}
        if not getattr(estimator, "fit_intercept", True):  # it has to stay 0, also with noise
            del found["intercept"]
    weights = Tensors({name: np.asarray(value, np.float64) for name, value in found.items()})
    if "coef" in found and hasattr(estimator, "t_"):  # SGD's schedule continues from round to round
        return weights | Tensors({"steps": np.array(estimator.t_ - 1, np.int64)}, {"steps": "counter"})
    return weights
