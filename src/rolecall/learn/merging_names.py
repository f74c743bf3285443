"""The aggregation rule and the server optimizer that a builder was given: objects, or text such as `krum(2)`."""

from __future__ import annotations

from typing import Any, Final

from rolecall.core.errors import ConfigError
from rolecall.learn import merging
from rolecall.learn.codecs.text import Makers, build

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


def read_rule(given: Any) -> Any:
    """Return a rule or None; raise `ConfigError` for anything else."""
    rule = _build(given, "rule", _RULES, merging.Rule) if isinstance(given, str) else given
    if rule is not None and not callable(rule):
        raise ConfigError("rule", f"found {type(rule).__name__}", hint="Give one aggregation rule, such as Median()")
    return _require_instance("rule", rule)


def read_server_optimizer(given: Any) -> Any:
    """Return a server optimizer or None; raise `ConfigError` for anything else, such as an optimizer of clients."""
    if isinstance(given, str) and (given.lower().startswith(("fed", "none")) or ":" in given):  # unlike "adam"
        given = _build(given, "optimizer", _OPTIMIZERS, merging.ServerOptimizer)
    if given is not None and (not isinstance(given, merging.ServerOptimizer) or hasattr(given, "zero_grad")):
        shown = given.__name__ if isinstance(given, type) else repr(given)
        hint = "Set the clients' optimizer on their model: TorchModel(Net, optimizer='adamw')"
        raise ConfigError("optimizer", f"{shown} is not a server optimizer such as FedAdam()", hint=hint)
    return _require_instance("optimizer", given)


def _build(text: str, kind: str, classes: Makers, protocol: type) -> Any:
    as_in_python = {each.__name__: each for each in classes.values() if text.startswith(each.__name__)}
    return build(text, kind, {**classes, **as_in_python, "none": lambda: None}, {}, protocol)


def _require_instance(name: str, value: Any) -> Any:
    if isinstance(value, type):
        raise ConfigError(name, f"{value.__name__} is a class", hint=f"Pass an instance: {value.__name__}()")
    return value
