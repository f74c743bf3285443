"""Options of builders and roles: how they become parameters of an application."""

from __future__ import annotations

from typing import Any

from msgspec import structs

from rolecall.app.spec import App, ElementSpec, RoleSpec, with_fields
from rolecall.app.values import ReferenceWithDefault, plain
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
        """Return the options as references to new parameters.

        A function, or a value that already refers to something, is returned as it is.
        """
        found = dict(options)
        for name, value in options.items():
            if not callable(value) and _is_plain(plain(value)):
                self.values[name] = plain(value)
                found[name] = ReferenceWithDefault.to(name, plain(value))
        return found


def fix_parameter(app: App, name: str) -> App:
    """Return an application whose elements have the value of a parameter, which `--set` can then no longer change."""
    parameters = dict(app.parameters)
    value, reference = parameters.pop(name), f"${{{name}}}"

    def fix(spec: ElementSpec) -> ElementSpec:
        keys = [key for key, each in spec.options.items() if isinstance(each, str) and each == reference]
        return structs.replace(spec, options={**spec.options, **dict.fromkeys(keys, value)}) if keys else spec

    def fix_role(spec: RoleSpec) -> RoleSpec:
        return structs.replace(spec, elements={key: fix(each) for key, each in spec.elements.items()})

    roles = {nodes: {key: fix_role(spec) for key, spec in specs.items()} for nodes, specs in app.roles.items()}
    return with_fields(app, roles=roles, parameters=parameters)


def _is_plain(value: Any) -> bool:
    if isinstance(value, str):
        return "$" not in value
    if isinstance(value, dict):
        return any(key in value for key in ("$import", "$cycle", "$random", "$range")) and "${" not in str(value)  # pyright: ignore[reportUnknownArgumentType]
    return value is None or isinstance(value, int | float)


def explain_lost_optimizer(model: Any) -> str | None:
    """Return why a model cannot keep its optimizer's state from round to round; None if it can."""
    if getattr(model, "can_keep_optimizer", not getattr(model, "has_own_training", False)) is False:
        return "the model has a custom training function, which creates a new optimizer in each call"
    if hasattr(model, "fit") and not hasattr(model, "apply_gradient") and not hasattr(model, "state_dict"):
        return "the model has no `train` and `apply_gradient`, which would keep the optimizer's state"
    return None


def require_kept_optimizer(model: Any) -> None:
    """Raise `ConfigError` for a model that has no optimizer whose state could be kept from round to round."""
    if problem := explain_lost_optimizer(model):
        raise ConfigError("keep_optimizer", problem, hint="Remove keep_optimizer")
