"""What a builder learns from its model before the run: its own learning rate, and whether it can train as asked."""

from __future__ import annotations

import sys
from contextlib import suppress
from inspect import isfunction
from typing import Any, Final

from rolecall.architectures.base.building.architecture import Build
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.core.options import constructor_options
from rolecall.core.randomness import PrivateRandom
from rolecall.learn.adapters.keras_model import KerasModel, is_keras_model

_ADAPTED: Final = frozenset({"keras", "KerasModel", "JaxModel", "SklearnModel"})


def preview_model(model: Any) -> Any:
    """Return the model, or a sample from a function that may make one of Keras, JAX or scikit-learn.

    Other functions are not called, since a torch module can be large. If a function is missed, the adapter warns that
    its learning rate was replaced.
    """
    function = getattr(model, "func", model)
    if not isfunction(function) or ("keras" not in sys.modules and _ADAPTED.isdisjoint(function.__code__.co_names)):
        return model
    required = [name for name, each in signature_of(model).parameters.items() if each.default is each.empty]
    with suppress(Exception), PrivateRandom(0).drawing(once=True):  # it may work only on the nodes, which report errors
        model = model(**{name: 2 for name in required if name in ("inputs", "classes", "seed")})
    return KerasModel(model, copy=False) if is_keras_model(model) else model


def has_own_lr(model: Any) -> bool:
    """Return whether a model brings its own learning rate, which no default may replace."""
    return is_keras_model(model) or getattr(preview_model(model), "default_lr", None) is not None


def adapt_to_model(build: Build) -> None:
    """Make the model's learning rate the default; raise `ConfigError` if the model lacks what the trainer needs."""
    if is_keras_model(build.model):
        build.model = KerasModel(build.model)
    model = preview_model(build.model)
    if "lr" in build.defaults and isinstance(lr := getattr(model, "default_lr", None), int | float):
        build.defaults["lr"] = lr
    if build.given.get("trainer") or not hasattr(model, "fit") or hasattr(model, "state_dict"):
        return
    declared = constructor_options(trainer := build.role_class("trainer"))
    settings = {**build.defaults, **build.given, **build.architecture.fixed}
    mu, pushes, steps = (settings.get(name) if name in declared else None for name in ("mu", "pushes", "local_steps"))
    sends_gradients = pushes == "gradient" or (pushes is None and not {"epochs", "local_steps"} & build.defaults.keys())
    if isinstance(model, KerasModel) and (mu or sends_gradients or hasattr(trainer, "train_controlled")):
        model.require_gradients()
    has_train = hasattr(model, "train") and hasattr(model, "apply_gradient")
    if pushes == "gradient":
        method, hint = "gradient", "Use an architecture that exchanges models, such as fedavg"
    elif steps and not has_train and (build.given.get("epochs") is None or build.given.get("local_steps")):
        method, hint = "gradient", "Give epochs= instead of local_steps"
    elif mu and pushes and not has_train:
        method, hint = "fit_proximal", "Give mu=0"
    else:
        return
    if hasattr(model, "evaluate") and not hasattr(model, method):
        name = getattr(model, "__name__", None) or model.__class__.__name__
        raise ConfigError("model", f"{name} has no method `{method}`, which {build.name} needs", hint=hint)
