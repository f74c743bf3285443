"""An architecture as a declaration, from which its builder's keywords, defaults, checks and help are derived."""

from __future__ import annotations

import dataclasses
import inspect
import logging
import textwrap
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property
from numbers import Integral, Real
from typing import Any, Final, TypeVar, cast

from msgspec import UNSET, structs

import rolecall as rc
from rolecall.app import importing
from rolecall.app.spec import with_fields
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.building.sites import SiteNames
from rolecall.architectures.base.building.useless_options import warn_of_no_effect
from rolecall.core.annotations import signature_of
from rolecall.core.call_text import means_none
from rolecall.core.declarations import combined
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.options import (
    REQUIRED,
    Option,
    constructor_options,
    declared_options,
    list_own_defaults,
    read_init_defaults,
    type_of,
    with_default,
)
from rolecall.core.randomness import is_packaged
from rolecall.core.scalars import python_number
from rolecall.core.scores import MainMetric
from rolecall.learn.part_names import read_rule, read_server_optimizer, read_transforms
from rolecall.wire.serialization.objects import describe_object

logger = logging.getLogger(__name__)

F = TypeVar("F", bound=Callable[..., rc.App])

ROLE_KINDS: Final = ("coordinator", "trainer", "aggregator", "selector")
"""The roles that a keyword of the same name replaces."""
COMMON_WORDS: Final = (
    "epochs", "local_steps", "keep_optimizer", "fraction", "upload", "download", "rule", "optimizer", "secure",
    "privacy", "objective", "transforms",
)  # fmt: skip
"""The keywords that every builder either applies or refuses with a reason."""
_READERS: Final = {"rule": read_rule, "optimizer": read_server_optimizer, "transforms": read_transforms}


class UnknownKeyword(TypeError):
    """Raised by a builder for a `keyword` that it does not know."""

    def __init__(self, builder: str, keyword: str, known: Collection[str]) -> None:
        super().__init__(f"{builder} got an unexpected keyword argument {keyword!r}.{nearest(keyword, known)}")
        self.keyword, self.reason = keyword, ""


class RefusedKeyword(ConfigError):
    """Raised by a builder for a `keyword` that it refuses; `reason` is its entry in `Architecture.refusals`."""

    def __init__(self, builder: str, keyword: str, reason: str) -> None:
        problem, _, hint = reason.partition(". ")
        super().__init__(keyword, f"{builder} does not take {keyword}=: {problem}", hint=hint or "Remove it")
        self.keyword, self.reason = keyword, reason


@dataclasses.dataclass(frozen=True)
class Architecture:
    """What a builder builds. Its keywords are the options that its roles and its `settings` declare.

    Attributes:
        assemble: makes the application of one call.
        roles: the class of each kind of role.
        settings: classes that declare the options which shape the application, or become elements.
        defaults: the builder's defaults, where they differ from the declared ones.
        fixed: options of roles that are not keywords, with their values; `UNSET` leaves one to `assemble`.
        refuses: why each of these keywords has no meaning here, and what to do instead.
        on_request: options that roles get only if they are changed. A user's role may have its own of that name.
        withholds: by kind of role, its options that a keyword of the same name does not set, since that is another's.
    """

    name: str
    assemble: Callable[[Build], rc.App]
    roles: Mapping[str, type[rc.Role]]
    settings: Sequence[type] = ()
    defaults: Mapping[str, Any] = dataclasses.field(default_factory=dict[str, Any])
    fixed: Mapping[str, Any] = dataclasses.field(default_factory=dict[str, Any])
    refuses: Mapping[str, str] = dataclasses.field(default_factory=dict[str, str])
    on_request: Collection[str] = ()
    withholds: Mapping[str, Collection[str]] = dataclasses.field(default_factory=dict[str, Collection[str]])

    def variant(
        self,
        name: str,
        assemble: Callable[[Build], rc.App] | None = None,
        *,
        settings: Sequence[type] = (),
        defaults: Mapping[str, Any] | None = None,
        fixed: Mapping[str, Any] | None = None,
        refuses: Mapping[str, str | None] | None = None,
        on_request: Collection[str] = (),
        withholds: Mapping[str, Collection[str]] | None = None,
        **roles: type[rc.Role],
    ) -> Architecture:
        """Return an architecture that adds to this one or replaces parts of it; a reason of None lifts a refusal."""
        reasons = {word: reason for word, reason in {**self.refuses, **(refuses or {})}.items() if reason}
        return Architecture(
            name,
            assemble or self.assemble,
            {**self.roles, **roles},
            (*self.settings, *settings),
            {**self.defaults, **(defaults or {})},
            {**self.fixed, **(fixed or {})},
            reasons,
            (*self.on_request, *on_request),
            {**self.withholds, **(withholds or {})},
        )

    @cached_property
    def _declared(self) -> dict[str, Option]:
        """Return all options; the last of the settings that declares one describes it, or else the first role."""
        found: dict[str, Option] = {}
        for role in self.roles.values():
            found |= {name: each for name, each in constructor_options(role).items() if name not in found}
        for settings in self.settings:
            found |= declared_options(settings)
        return {name: with_default(each, self.defaults.get(name, each.default)) for name, each in found.items()}

    @cached_property
    def keywords(self) -> dict[str, Option]:
        """The keywords that the builder applies, with its defaults."""
        return {name: each for name, each in self._declared.items() if name not in {**self.fixed, **self.refusals}}

    @cached_property
    def refusals(self) -> dict[str, str]:
        """The reason for each keyword that the builder knows and refuses."""
        absent = {
            kind: f"{self.name} has no such role. Remove {kind}=" for kind in ROLE_KINDS if kind not in self.roles
        }
        undeclared = (word for word in COMMON_WORDS if word not in self._declared)
        return {**dict.fromkeys(undeclared, f"no role of {self.name} takes it. Remove it"), **absent, **self.refuses}

    def list_routed(self, kind: str) -> set[str]:
        """Return the keywords that are options of a kind of role."""
        tested = ["test_every"] if kind == "coordinator" else []  # see `_with_test_every`
        return self.keywords.keys() & {*constructor_options(self.roles[kind]), *tested}

    def find_own_defaults(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the defaults that the user's roles among the `given` keywords have for those that reach them."""
        found: dict[str, Any] = {}
        for kind in filter(given.get, ROLE_KINDS):
            own = list_own_defaults(class_) if isinstance(class_ := role_class(given[kind]), type) else {}
            routed = self.list_routed(kind).difference(self.withholds.get(kind, ()))
            found |= {name: own[name] for name in routed if name in own}
        return found

    def build(self, model: Any, data: Any, given: Mapping[str, Any]) -> rc.App:
        """Return the application for a builder's arguments.

        Raises:
            TypeError: neither the architecture nor a given role has one of the keywords.
            ConfigError: a value is invalid, or would have no effect.
        """
        build = Build(self, model, data, given)
        app = self.assemble(build)
        if (main_metric := build.get("main_metric")) is not None:
            metric, kind = MainMetric.parse(main_metric), type(cast(object, build.model))
            cannot_pool = hasattr(kind, "evaluate") and is_packaged(kind) and not hasattr(kind, "compute_pooled")
            if cannot_pool and metric.name.startswith("pooled_"):
                hint = "Name the metric with the prefix client_ or, with test=, without a prefix"
                raise ConfigError("main_metric", f"{kind.__name__} cannot pool metrics", hint=hint)
            app = with_fields(app, main_metric=str(metric))
        build.require_all_used()
        build.warn_of_two_lengths()
        build.warn_of_name_clashes()
        if build.sites is not None and build.sites.pattern not in app.nodes:
            raise ConfigError("clients", f"{self.name} names its nodes itself", hint="Give their number")
        return app

    def builder(self, function: F) -> F:
        """Decorate `app(model, data, **options)`: give it the signature and the help of the declared keywords."""
        keyword = inspect.Parameter.KEYWORD_ONLY
        parameters = list(signature_of(function).parameters.values())[:2]
        lines: list[str] = []
        for name, each in self.keywords.items():
            parameters.append(inspect.Parameter(name, keyword, default=each.default, annotation=type_of(name, each)))
            lines += textwrap.wrap(f"{name}: {each.doc}.", 112, initial_indent=" " * 4, subsequent_indent=" " * 8)
        parameters += [inspect.Parameter(name, keyword, default=None) for name in self.refusals]
        function.__doc__ = "\n".join([inspect.cleandoc(function.__doc__ or ""), "", "Keyword Args:", *lines])
        vars(function).update(__signature__=inspect.Signature(parameters, return_annotation=rc.App), architecture=self)
        return function


class Build:
    """One call of a builder. `build["lr"]` is the value of a keyword, and `role` routes keywords to a role.

    Attributes:
        defaults: the values of the keywords that were not given; a family may adapt them to the data.
        parameters: the options that have become parameters of the application, which `--set` overrides.
        own_options: for each kind of role that the user has replaced, the options that only the user's class has.
        sites: the names that `clients` gives, if any; `build["clients"]` is then their number.
    """

    def __init__(self, architecture: Architecture, model: Any, data: Any, given: Mapping[str, Any]) -> None:
        self.architecture = architecture
        self.name = architecture.name
        self.model = model
        self.data = data
        self.defaults = {name: each.default for name, each in architecture.keywords.items()}
        self.parameters = BuilderParameters(self.name)
        self.given = {name: value for name, value in given.items() if name in self.defaults}
        for name in self.given.keys() & {"epochs", "local_steps"}:  # so that builders can share both keywords
            if self.given[name] is None and not self._takes_none(name):
                del self.given[name]
        self._used: set[str] = set()
        self.sites = self._read_sites()
        self.adopt_own_defaults()
        for name, value in self.given.items():
            declared = architecture.keywords[name]
            if isinstance(declared.default, Real) or declared.describe_range():  # another may be meant as a tensor
                self.given[name] = python_number(value)
            _check_keyword(self.name, name, declared, self.given[name])
        for values in (self.given, self.defaults):
            for name in _READERS:
                if name in values and is_packaged(architecture.keywords[name].owner):
                    values[name] = _READERS[name](values[name])
        others = {name: value for name, value in given.items() if name not in self.defaults}
        own = {kind: self._route_to_own_role(kind, others) for kind in ROLE_KINDS if self.given.get(kind)}
        last = {name: value for values in own.values() for name, value in values.items()}
        for name in (name for name in others if name not in last):
            self._refuse(name, others[name], last)
        # Roles with different defaults for one name cannot share a parameter.
        pairs = [(name, value, last[name]) for values in own.values() for name, value in values.items()]
        apart = {name for name, value, other in pairs if type(value) is not type(other) or not _is_same(value, other)}
        self.own_options = {
            kind: self.parameters.refer(**{name: value for name, value in values.items() if name not in apart})
            for kind, values in own.items()
        }

    def __getitem__(self, name: str) -> Any:
        self._used.add(name)
        return self.given[name] if name in self.given else self.defaults[name]

    def get(self, name: str) -> Any:
        """Return the value of a keyword, or None if the architecture does not take it."""
        return self[name] if name in self.defaults else None

    def is_changed(self, name: str) -> bool:
        """Return whether a keyword was given, and with another value than its default."""
        return name in self.given and not _is_same(self.given[name], self.defaults[name])

    def refer(self, *names: str) -> dict[str, Any]:
        """Return keywords as options of a role or an element: plain values as references to parameters."""
        return self.parameters.refer(**{name: self[name] for name in names})

    def role_class(self, kind: str) -> type[rc.Role]:
        """Return the class that a kind of role will have: the user's, or else the architecture's."""
        found = role_class(self.given.get(kind) or self.architecture.roles[kind])
        if not isinstance(found, type):
            hint = f"Give a role class, such as a subclass of {self.architecture.roles[kind].__name__}"
            raise ConfigError(f"{self.name}: {kind}", f"found {describe_object(found)}", hint=hint)
        return cast(type[rc.Role], found)

    def role(
        self,
        kind: str,
        elements: Mapping[str, rc.ElementSpec] | None = None,
        extensions: Sequence[type[rc.Role]] = (),
        *,
        without: Collection[str] = (),
        **options: Any,
    ) -> rc.RoleSpec:
        """Return the architecture's role of a kind with `options`, and the keywords that it takes except `without`."""
        architecture = self.architecture
        class_ = architecture.roles[kind]
        others = {*without, *options, *architecture.withholds.get(kind, ())}
        taken = {name: each for name, each in constructor_options(class_).items() if name not in others}
        fixed = {name: architecture.fixed[name] for name in taken if name in architecture.fixed}
        fixed = {name: value for name, value in fixed.items() if value is not UNSET and value != taken[name].default}
        routed = [name for name in taken if name in self.defaults]
        routed = [name for name in routed if name not in architecture.on_request or self.is_changed(name)]
        values = {**fixed, **{name: self[name] for name in routed}}
        if is_packaged(class_) and not options and all(map(_is_final, values.values())):
            class_(**values)  # checks the options together, before the run
        return rc.RoleSpec(class_, {**self.refer(*routed), **fixed, **options}, dict(elements or {}), list(extensions))

    def require_all_used(self) -> None:
        """Raise `ConfigError` for a keyword that was given and that `assemble` has not read."""
        for name in self.given:
            if name not in self._used and self.is_changed(name):
                raise ConfigError(self.name, f"{name}= has no effect with these options", hint=f"Remove {name}=")

    def warn_of_two_lengths(self) -> None:
        """Warn of `epochs=1` beside `local_steps`, and the reverse, which a role cannot tell from its default."""
        for used, ignored in ("epochs", "local_steps"), ("local_steps", "epochs"):
            if _is_same(self.given.get(ignored), 1) and self.given.get(used) and self.defaults[used] is None:
                reason = f"{used}={self.given[used]} overrides it"
                warn_of_no_effect(self.name, f"{ignored}=1", reason, "Give only one of them")

    def adopt_own_defaults(self) -> None:
        """Take the defaults of the user's roles for the keywords that reach them; other parts keep theirs."""
        self.defaults |= self.architecture.find_own_defaults(self.given)

    def warn_of_name_clashes(self) -> None:
        """Warn of an option of a user's role that has the name of a keyword which does not reach the role."""
        text = "%s: %s= does not set %s.%s, since it is not a keyword of the %s. Set it in a RoleSpec%s."
        for kind in filter(self.given.get, ROLE_KINDS):
            class_ = self.role_class(kind)
            others = self.defaults.keys() - self.architecture.list_routed(kind) - self._get_configured(kind).keys()
            for name in constructor_options(class_):
                if name in others and (self.is_changed(name) or name in list_own_defaults(class_)):
                    other = "" if is_packaged(class_) else ", or rename the option"
                    logger.warning(text, self.name, name, class_.__name__, name, kind, other)

    def _takes_none(self, name: str) -> bool:
        """Return whether a keyword may be None, for the architecture or for the user's trainer."""
        declared, trainer = self.architecture.keywords[name], self.role_class("trainer")
        own = constructor_options(trainer).get(name, declared)
        return name in read_init_defaults(trainer) or any(type_of(name, each) is not int for each in (declared, own))

    def _get_configured(self, kind: str) -> Mapping[str, Any]:
        return given.options if isinstance(given := self.given[kind], rc.RoleSpec) else {}

    def _read_sites(self) -> SiteNames | None:
        found = {word: sites for word in ("clients", "nodes") if (sites := SiteNames.read(word, self.given.get(word)))}
        if len(set(found.values())) > 1:
            raise ConfigError("clients", "clients= and nodes= give different names", hint="Give only `clients`")
        for word, sites in found.items():
            self.given[word] = sites.count
            if not sites.names and isinstance(self.data, Sequence):
                problem = f"the sites of {sites.pattern!r} are known only when they join, so no data can be assigned"
                raise ConfigError(word, problem, hint="List their names, or let each site read its own data by name")
        return next(iter(found.values()), None)

    def _route_to_own_role(self, kind: str, others: Mapping[str, Any]) -> dict[str, Any]:
        packaged = {name for role in self.architecture.roles.values() for name in constructor_options(role)}
        configured = self._get_configured(kind)
        values: dict[str, Any] = {}
        extensions = given.extensions if isinstance(given := self.given[kind], rc.RoleSpec) else ()
        class_ = combined(self.role_class(kind), tuple(map(role_class, extensions)))
        for name, each in constructor_options(class_).items():
            if name in packaged or name in self.defaults:
                continue
            if name in others and name in configured:
                raise ConfigError(name, f"the RoleSpec of the {kind} overrides it", hint="Give it in one place")
            if name in others:
                each.check(self.name, name, python_number(others[name]))
                values[name] = others[name]
            elif each.owner is not None and each.default is not REQUIRED and name not in configured:
                values[name] = each.default
        return values

    def _refuse(self, name: str, value: Any, own: Collection[str]) -> None:
        architecture = self.architecture
        if name not in architecture.refusals:
            raise UnknownKeyword(self.name, name, [*self.defaults, *own])
        is_one_step = name == "local_steps" and getattr(architecture.roles["trainer"], name, None) == 1
        is_empty = type(value) in (list, tuple) and not value
        if not (means_none(value) or is_empty or (is_one_step and _is_same(value, 1))):
            raise RefusedKeyword(self.name, name, architecture.refusals[name])


def role_class(role: Any) -> Any:
    """Return the class of a role that a builder was given: a class, its name, or a `RoleSpec`."""
    return importing.load(role.class_ if isinstance(role, rc.RoleSpec) else role, "role", ())


def extend_role(role: rc.RoleSpec, /, *extensions: type[rc.Role], **elements: rc.ElementSpec) -> rc.RoleSpec:
    """Return a role with more extensions and elements."""
    return structs.replace(role, elements={**role.elements, **elements}, extensions=[*role.extensions, *extensions])


def _check_keyword(builder: str, name: str, declared: Option, value: object) -> None:
    is_count = type_of(name, declared) in (int, int | None, int | Sequence[str] | None)
    if is_count and (isinstance(value, bool) or (isinstance(value, Real) and not isinstance(value, Integral))):
        raise ConfigError(
            builder, f"{name} is {value!r}", hint=f"Give an integer, {declared.describe_range()}".strip(", ")
        )
    if _is_final(value):
        declared.check(builder, name, value)


def _is_final(value: object) -> bool:
    """Return whether a value is not one of those that an application expands, such as `${lr}` or `{"$cycle": ...}`."""
    return not isinstance(value, dict) and not (isinstance(value, str) and "$" in value)


def _is_same(value: object, other: object) -> bool:
    return value is other or (isinstance(value, str | int | float | tuple) and bool(value == other))
