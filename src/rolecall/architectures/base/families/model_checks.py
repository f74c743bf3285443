"""A model's own learning rate, which becomes the default of its builder, and its own seeding."""

from __future__ import annotations

import sys
from contextlib import suppress
from inspect import isfunction
from typing import Any, Final

from rolecall.app.spec import ElementSpec
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.useless_options import warn_of_no_effect
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.randomness import PrivateRandom, is_packaged
from rolecall.learn.adapters.keras_model import KerasModel, is_keras_model

_ADAPTED: Final = frozenset({"keras", "KerasModel", "JaxModel", "SklearnModel"})


def _unwrap_element(model: object) -> Any:
    """Return what `model_element` was given, or any other model as it is."""
    if isinstance(model, ElementSpec) and is_packaged(model.factory):
        return model.class_ or model.options.get("make")
    return model


def _find_own_lr(model: Any) -> float | None:
    """Return the `default_lr` of a model, or of a sample from a function that makes one.

    A torch module can be large, so a function is called only if it names an adapter or Keras has been imported. If one
    is missed, the adapter warns that its learning rate was replaced.
    """
    model = _unwrap_element(model)
    function = getattr(model, "func", model)
    if isfunction(function) and ("keras" in sys.modules or _ADAPTED.intersection(function.__code__.co_names)):
        required = [name for name, each in signature_of(model).parameters.items() if each.default is each.empty]
        with suppress(Exception), PrivateRandom(0).drawing(once=True):  # it may work only on the nodes
            model = model(**{name: 2 for name in required if name in ("inputs", "classes", "seed")})
    lr = getattr(KerasModel(model, copy=False) if is_keras_model(model) else model, "default_lr", None)
    return lr if isinstance(lr, int | float) else None


def has_own_lr(model: Any) -> bool:
    """Return whether a model brings its own learning rate, which no default may replace."""
    return is_keras_model(model) or _find_own_lr(model) is not None


def adapt_to_model(build: Build) -> None:
    """Wrap a Keras model, and make the model's learning rate the default unless the call gives one."""
    if is_keras_model(build.model):
        build.model = KerasModel(build.model)
    if "lr" in build.defaults and "lr" not in build.given and (lr := _find_own_lr(build.model)) is not None:
        build.defaults["lr"] = lr
    if hasattr(build.given.get("lr"), "get_last_lr"):
        raise ConfigError("lr", "found a scheduler of torch", hint="Give a number, or a function of the round")
    if "lr" in build.given and getattr(build.model, "_ignores_lr", False) is True:  # the model may be a class
        warn_of_no_effect(build.name, "lr=", "the model's optimizer= sets its own rate", "Use `lr` in that function")
    if "lr" in build.given and getattr(build.model, "_train_ignores_lr", False) is True:
        warn_once("TorchModel: train= never reads `context.lr`, so it trains at its own rate and not at the run's lr.")


def warn_of_unused_for_run(model: object) -> None:
    """Warn for a model that a class or function makes: calling its `for_run` could discard pretrained weights."""
    made: Any = model if isinstance(model, type) else type(model)
    is_own = hasattr(made, "for_run") and not is_packaged(made.for_run)
    if is_own and "seed" not in signature_of(made).parameters:
        hint = "Give an instance if its initial weights should follow the run's seed"
        warn_once(f"{made.__name__}: for_run is called only if the model is not given as a class or function. {hint}.")
