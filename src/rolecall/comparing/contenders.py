"""The builders of a comparison, and the applications that they make from shared work and their own options."""

from __future__ import annotations

import inspect
import re
import sys
import typing
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal

from msgspec import structs

from rolecall.app import importing
from rolecall.app.conversion import read_value
from rolecall.app.spec import App, RoleSpec, with_fields
from rolecall.app.values import overridden
from rolecall.architectures import CATALOGUE
from rolecall.architectures.base.building.architecture import ROLE_KINDS, Architecture, RefusedKeyword, UnknownKeyword
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError, RolecallError, nearest

_UNBOUND: Final = re.compile(r"(?:unexpected keyword argument|multiple values for keyword argument) '([^']+)'")
_IMPORTED: Final = re.compile(r"([A-Za-z_][\w.]*):[A-Za-z_]")


class OptionText(str):
    """The value of an option as it was typed on the command line."""

    __slots__ = ()

    @property
    def modules(self) -> list[str]:
        """The modules that it names, as in `mymodule:MyCodec(0.1)`."""
        return _IMPORTED.findall(self)


@dataclass(frozen=True)
class Contender:
    """A builder under a name.

    Attributes:
        defaults: the options of its demo, which anything else overrides.
        bound: the options of a `functools.partial`, which only a sweep or an option for this contender overrides.
    """

    name: str
    builder: Callable[..., App]
    defaults: Mapping[str, Any] = field(default_factory=dict)
    bound: Mapping[str, Any] = field(default_factory=dict)

    def defaults_beside(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Return the demo's options, except those for which `options` have another unit or a role with a default."""
        architecture, lengths = find_architecture(self.builder), {"epochs", "local_steps"}
        given = {key for key in options.keys() & {*lengths, "budget_s"} if read_option(key, options[key]) is not None}
        if architecture is None or not self.defaults:
            return dict(self.defaults)
        roles = {kind: options[kind] for kind in ROLE_KINDS if kind in options and kind in architecture.keywords}
        if any(isinstance(role, OptionText) for role in roles.values()):
            search_current_directory()
        own = architecture.find_own_defaults({kind: _read(self, kind, role) for kind, role in roles.items()}).keys()
        replaced = own | (lengths if given & architecture.keywords.keys() or own & lengths else set())
        return {key: value for key, value in self.defaults.items() if key not in replaced}


def find_contender(name: str, given: Any, where: str = "compare", what: str = "architecture") -> Contender:
    """Return the contender for a builder, its module, a name in the catalogue, `module:function` or a Python file.

    Modules of the user's are looked up in the current directory.
    """
    if isinstance(given, str) and given in CATALOGUE:
        demo = CATALOGUE[given]
        builder = importing.find(f"rolecall.architectures.{demo.module}:app")
        defaults = {"clients" if key == "nodes" else key: value for key, value in demo.fixed.items()}
        return Contender(name, builder, {**demo.parameters, **defaults})
    found = _load(str(given), where, what) if isinstance(given, str | Path) else given
    if inspect.ismodule(found):
        found = getattr(found, "app", None)
    if not callable(found):
        problem = f"found {type(found).__name__}, expected a builder"
        hint = "Give a function of (model, data, **options) that returns an rc.App; in a file, name it `app`"
        raise ConfigError(f"{where}: {name}", problem, hint=hint)
    return Contender(name, found, bound=found.keywords if isinstance(found, partial) else {})


def builder_file(text: str) -> Path | None:
    """Return the file that `file.py` or `file.py:function` names, or None for any other text."""
    return next((Path(name) for name in (text, text.rpartition(":")[0]) if name.endswith(".py")), None)


def _load(text: str, where: str, what: str) -> Any:
    if (file := builder_file(text)) is not None:
        function = "app" if text.endswith(".py") else text.rpartition(":")[2]
        if not file.is_file():
            raise ConfigError(f"{where}: {text}", "there is no such file")
        try:
            module = importing.module_at(file)
        except importing.NotFound as error:
            raise ConfigError(f"{where}: {text}", str(error)) from error
        return importing.load(f"{module.__name__}:{function}", f"{where}: {text}")
    if ":" in text:
        return importing.load(text, f"{where}: {text}", [str(Path.cwd())])
    demos = [repr(name) for name, demo in CATALOGUE.items() if demo.module == text]
    guess = f"Did you mean {' or '.join(demos)}?" if demos else nearest(text, CATALOGUE).strip()
    hint = f"{guess} Available: {', '.join(CATALOGUE)}; or module:function".strip()
    raise ConfigError(where, f"there is no {what} {text!r}", hint=hint)


def search_current_directory() -> str:
    """Let options such as `mymodule:MyCodec` import from the current directory; return it."""
    directory = str(Path.cwd())
    if directory not in sys.path:
        sys.path.insert(0, directory)
    return directory


# ------------------------------------------------------------------------------------------------------------ building


@dataclass(frozen=True)
class BuiltApp:
    """What a builder has made, and the options that it does not take, each with its reason if it gives one."""

    contender: Contender
    app: App
    refused: Mapping[str, str]

    def find_level(self, key: str) -> Literal["builder", "role"] | None:
        """Return what takes an option that was offered: the builder or its parameters, a role's class, or nothing."""
        if self.refused.get(key):  # a role may inherit such an option, and ignore it
            return None
        if key not in self.refused or key.partition(".")[0] in self.app.parameters:
            return "builder"
        return "role" if any(key in _role_options(spec) for spec in _role_specs(self.app)) else None

    def known_options(self) -> list[str]:
        """Return the names of the options, as far as they can be told."""
        of_roles = (name for spec in _role_specs(self.app) for name in _role_options(spec))
        return list(dict.fromkeys((*self.app.parameters, *_builder_options(self.contender.builder), *of_roles)))

    def apply_rest(self, options: Mapping[str, Any]) -> App:
        """Return the application with the options that the builder does not take, as parameters or options of roles.

        Raises:
            ConfigError: nothing takes one of them.
        """
        app = self.app
        for key, value in options.items():
            if key not in self.refused:
                continue
            if self.refused[key]:
                raise RefusedKeyword(self.contender.name, key, self.refused[key])
            level = self.find_level(key)
            if level is None:
                problem = f"{self.contender.name} has no parameter or option {key!r}"
                raise ConfigError(f"{key}={value}", problem, hint=suggest_options(key, self.known_options()))
            app = _set_parameter(app, key, value) if level == "builder" else _set_role_option(app, key, value)
        return app


def suggest_options(key: str, known: Sequence[str]) -> str:
    """Return the hint for an option that is not among the known ones."""
    if key.startswith("objective."):
        return "No objective of this run has such a field. To vary objectives, give each its own values"
    return f"{nearest(key, known).strip()} Available: {', '.join(known)}".strip()


def call_builder(contender: Contender, model: Any, data: Any, options: Mapping[str, Any]) -> BuiltApp:
    """Call a builder with those of the options that it takes."""
    names_modules = any(isinstance(value, OptionText) and value.modules for value in options.values())
    directories = [search_current_directory()] if names_modules else []
    taken = {key: _read(contender, key, value) for key, value in options.items() if key.isidentifier()}
    try:
        app, reasons = _call_without_refused(contender.builder, model, data, taken)
    except (TypeError, ValueError) as error:
        typed = [f"{key}={value}" for key, value in options.items() if isinstance(value, OptionText)]
        if isinstance(error, RolecallError) or not typed:
            raise
        problem = f"its builder failed with {', '.join(typed)}: {error}"
        raise ConfigError(contender.name, problem, hint="Check the type of each value") from error
    if not isinstance(app, App):
        raise ConfigError(contender.name, f"its builder returned {type(app).__name__}, expected an rc.App")
    if directories:
        app = with_fields(app, import_from=[*app.import_from, *directories])
    return BuiltApp(contender, app, {key: "" for key in options if key not in taken} | reasons)


def _call_without_refused(
    builder: Callable[..., object], model: Any, data: Any, options: Mapping[str, Any]
) -> tuple[object, dict[str, str]]:
    """Return what a builder makes, and the options that it does not take, with its reasons.

    A packaged builder names such an option in its error, by its declarations and those of the roles that it is given.
    That error also passes through a user's builder that hands on its `**options`.
    """
    refused = dict.fromkeys(_find_undeclared(builder, options), "")
    while True:
        try:
            return builder(model, data, **{key: value for key, value in options.items() if key not in refused}), refused
        except (UnknownKeyword, RefusedKeyword) as error:
            if error.keyword not in options or error.keyword in refused:
                raise
            refused[error.keyword] = error.reason
        except TypeError as error:
            # Python's own error, as for `def app(model, data, **options): return fedavg.app(..., lr=1, **options)`.
            # No signature shows where the options go, and only the text names the keyword.
            unbound = _UNBOUND.search(str(error))
            if unbound is None or unbound[1] not in options or unbound[1] in refused:
                raise
            refused[unbound[1]] = ""


def _find_undeclared(builder: Callable[..., object], options: Mapping[str, Any]) -> list[str]:
    """Return the options that a builder without `**options` has no parameter for."""
    if find_architecture(builder) is None:  # else its signature lacks the options of a user's roles
        with suppress(TypeError, ValueError):  # a signature that cannot be read
            parameters = signature_of(builder, follow_wrapped=False).parameters
            if all(parameter.kind is not parameter.VAR_KEYWORD for parameter in parameters.values()):
                return [key for key in options if key not in parameters]
    return []


def find_architecture(builder: Callable[..., object]) -> Architecture | None:
    """Return the declaration of a packaged builder, or of a `partial` of one."""
    return getattr(getattr(builder, "func", builder), "architecture", None)


def read_option(key: str, value: Any) -> Any:
    """Return the value of an option; text from the command line is YAML."""
    return read_value(str(value), f"--set {key}={value}") if isinstance(value, OptionText) else value


def _read(contender: Contender, key: str, value: Any) -> Any:
    """Return the value of an option for a builder, which takes objects in the place of `{$import: name}`."""
    if not isinstance(value, OptionText):
        return value
    found = read_option(key, value)
    default = contender.defaults.get(key, _builder_options(contender.builder).get(key))
    if isinstance(default, bool) and not isinstance(found, bool):
        raise ConfigError(f"--set {key}={value}", f"found {found!r}, expected true or false")
    if isinstance(found, dict) and list(found) == ["$import"]:
        return importing.load(found["$import"], f"--set {key}={value}")
    return found


def _set_parameter(app: App, key: str, value: Any) -> App:
    if isinstance(value, OptionText):
        return with_fields(app, parameters=overridden(app.parameters, [f"{key}={value}"]))

    def replace_in(tree: Any, path: Sequence[str]) -> dict[str, Any]:
        if not isinstance(tree, Mapping) or path[0] not in tree:
            raise ConfigError(app.name, f"there is no parameter {key!r}")
        return {**tree, path[0]: replace_in(tree[path[0]], path[1:]) if path[1:] else value}

    return with_fields(app, parameters=replace_in(app.parameters, key.split(".")))


def _set_role_option(app: App, key: str, value: Any) -> App:
    value = read_option(key, value)

    def change(spec: RoleSpec) -> RoleSpec:
        return structs.replace(spec, options={**spec.options, key: value}) if key in _role_options(spec) else spec

    roles = {nodes: {name: change(spec) for name, spec in specs.items()} for nodes, specs in app.roles.items()}
    return with_fields(app, roles=roles)


def _role_specs(app: App) -> list[RoleSpec]:
    return [spec for specs in app.roles.values() for spec in specs.values()]


def _role_options(spec: RoleSpec) -> list[str]:
    return [name for name in signature_of(importing.load(spec.class_, "role")).parameters if name != "self"]


def _builder_options(builder: Callable[..., Any]) -> dict[str, Any]:
    """Return the options that a builder declares, with their defaults where it states them."""
    if (architecture := find_architecture(builder)) is not None:
        return {name: each.default for name, each in architecture.keywords.items()} | getattr(builder, "keywords", {})
    found: dict[str, Any] = {}
    with suppress(TypeError, ValueError, NameError):  # a signature or an annotation that cannot be read
        for name, parameter in list(signature_of(builder).parameters.items())[2:]:
            if parameter.kind is not parameter.VAR_KEYWORD:
                found[name] = parameter.default
                continue
            hint = typing.get_type_hints(getattr(builder, "func", builder)).get(name)
            for declared in typing.get_args(hint):  # of `Unpack[Options]`
                found |= dict.fromkeys(getattr(declared, "__annotations__", ()))
    return found
