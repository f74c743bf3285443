"""Options of builders and roles: how they become parameters of an application."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rolecall.app.values import ReferenceWithDefault, plain
from rolecall.architectures.base.building.ranges import check_ranges as check_ranges
from rolecall.core.errors import ConfigError


class BuilderParameters:
    """Collects the options of a builder as parameters of its application, so that `--set` can override them.

    Args:
        builder: its name, for errors.
        defaults: the builder's defaults, where they differ from those of its roles.
    """

    def __init__(self, builder: str, **defaults: Any) -> None:
        self.builder = builder
        self.defaults = defaults
        self.values: dict[str, Any] = {}

    def refer(self, **options: Any) -> dict[str, Any]:
        """Check the options, and return them as references to new parameters.

        A function, or a value that already refers to something, is returned as it is.
        """
        check_ranges(self.builder, **options)
        found = dict(options)
        for name, value in options.items():
            if not callable(value) and _is_plain(plain(value)):
                self.values[name] = plain(value)
                found[name] = ReferenceWithDefault.to(name, plain(value))
        return found

    def refer_to(self, given: Mapping[str, Any], *names: str) -> dict[str, Any]:
        """Like `refer`, for the named options: their values are in `given`, or else the builder's defaults."""
        return self.refer(**{name: given[name] if name in given else self.defaults[name] for name in names})


def _is_plain(value: Any) -> bool:
    if isinstance(value, str):
        return "$" not in value
    if isinstance(value, dict):
        return any(key in value for key in ("$import", "$cycle", "$random", "$range")) and "${" not in str(value)  # pyright: ignore[reportUnknownArgumentType]
    return value is None or isinstance(value, int | float)


def without_privacy(builder: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a builder whose server reads each update; raise `ConfigError` if they ask for privacy."""
    for name in "secure", "privacy":
        if options.get(name) not in (None, "none"):
            problem = f"the server of {builder} reads more of each client than its update, which {name}= would not hide"
            raise ConfigError(name, problem, hint="Use fedavg or fedprox")
    return {name: value for name, value in options.items() if name not in ("secure", "privacy")}


def require_kept_optimizer(model: Any) -> None:
    """Raise `ConfigError` for a model that has no optimizer whose state could be kept from round to round."""
    if getattr(model, "can_keep_optimizer", not getattr(model, "has_own_training", False)) is False:
        problem = "the model has a custom training function, which creates a new optimizer in each call"
    elif hasattr(model, "fit") and not hasattr(model, "apply_gradient") and not hasattr(model, "state_dict"):
        problem = "the model has no `train` and `apply_gradient`, which would keep the optimizer's state"
    else:
        return
    raise ConfigError("keep_optimizer", problem, hint="Remove keep_optimizer")
