"""A builder's rule, server optimizer, objectives and transforms: objects, or text such as `krum(2)`."""

from __future__ import annotations

from typing import Any, Final

from rolecall.core.call_text import means_none
from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.protocols import conforms
from rolecall.core.user_classes import warn_of_misspelled_hooks
from rolecall.learn import merging
from rolecall.learn.codecs.text import Makers, build
from rolecall.learn.objectives import Objective, ProximalTerm, list_objectives
from rolecall.learn.transforms import STAGES, ClipNorm, Scale, SignFlip, Transform

_RULES: Final[Makers] = {
    "weighted_mean": merging.WeightedMean,
    "median": merging.Median,
    "trimmed_mean": merging.TrimmedMean,
    "krum": merging.Krum,
    "bulyan": merging.Bulyan,
}
_OPTIMIZERS: Final[Makers] = {
    "fedavgm": merging.FedAvgM,
    "fedadagrad": merging.FedAdagrad,
    "fedadam": merging.FedAdam,
    "fedyogi": merging.FedYogi,
}
_OBJECTIVES: Final[Makers] = {"proximal_term": ProximalTerm}
_TRANSFORMS: Final[Makers] = {"clip_norm": ClipNorm, "sign_flip": SignFlip, "scale": Scale}


def read_rule(given: Any) -> Any:
    """Return a rule or None; raise `ConfigError` for anything else."""
    rule = _build(given, "rule", _RULES, merging.Rule) if isinstance(given, str) else given
    if rule is not None and not callable(rule):
        raise ConfigError("rule", f"found {type(rule).__name__}", hint="Give one aggregation rule, such as Median()")
    return require_instance("rule", rule)


def read_server_optimizer(given: Any) -> Any:
    """Return a server optimizer or None; raise `ConfigError` for anything else, such as an optimizer of clients."""
    if isinstance(given, str) and (given.lower().startswith("fed") or ":" in given or means_none(given)):  # not "adam"
        given = _build(given, "optimizer", _OPTIMIZERS, merging.ServerOptimizer)
    if given is not None and (not conforms(given, merging.ServerOptimizer) or hasattr(given, "zero_grad")):
        shown = given.__name__ if isinstance(given, type) else repr(given)
        hint = "Set the clients' optimizer on their model: TorchModel(Net, optimizer='adamw')"
        raise ConfigError("optimizer", f"{shown} is not a server optimizer such as FedAdam()", hint=hint)
    return require_instance("optimizer", given)


def read_objectives(given: object) -> list[Objective]:
    """Like `list_objectives`, but an objective may also be text."""
    items = list_objectives(_build_each(given, "objective", _OBJECTIVES, Objective))
    for each in items:
        warn_of_misspelled_hooks(type(each))
    return items


def read_transforms(given: object) -> tuple[Transform, ...]:
    """Return a tuple of transforms, given None, one or several; raise `ConfigError` for anything else."""
    items = _build_each(given or None, "transforms", _TRANSFORMS, Transform)
    for each in items:
        if not isinstance(require_instance("transforms", each), Transform):
            hint = "Give a list of instances of rolecall.learn.Transform, such as [ClipNorm(0.5)]"
            raise ConfigError("transforms", f"found {each!r}", hint=hint)
        warn_of_misspelled_hooks(type(each))
        if isinstance(each, ClipNorm):
            _warn_of_unchosen_stages(each)
    return tuple(items)


def _warn_of_unchosen_stages(clip: ClipNorm) -> None:
    """Warn of a subclass's method that `on` excludes, unless the subclass offers all stages to choose from."""
    own = [stage for stage in STAGES if getattr(type(clip), stage) is not ClipNorm.on_server]
    if len(own) < len(STAGES) and (ignored := [stage for stage in own if stage not in clip.list_stages()]):
        cure = "Move it to a transform of its own, or change on="
        warn_once(f"{type(clip).__name__}.{ignored[0]} is not called, since on={clip.on!r}. {cure}.")


def _build_each(given: object, kind: str, classes: Makers, protocol: type) -> list[Any]:
    items = given if isinstance(given, list | tuple) else [] if means_none(given) else [given]
    return [_build(each, kind, classes, protocol) if isinstance(each, str) else each for each in items]


def _build(text: str, kind: str, classes: Makers, protocol: type) -> Any:
    if means_none(text):
        return None
    as_in_python = {each.__name__: each for each in classes.values() if text.startswith(each.__name__)}
    return build(text, kind, {**classes, **as_in_python}, {}, protocol)


def require_instance(name: str, value: Any) -> Any:
    """Return what a builder was given as `name`; raise `ConfigError` for a class in the place of an object of it."""
    if isinstance(value, type):
        raise ConfigError(name, f"{value.__name__} is a class", hint=f"Pass an instance: {value.__name__}()")
    return value
