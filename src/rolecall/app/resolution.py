"""Import the roles of an expanded application: check that each fits its class, and resolve what each node hosts."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import Any, cast

import msgspec

from rolecall.app import importing
from rolecall.app.conversion import is_packed, shown
from rolecall.app.expansion import expand
from rolecall.app.population import OnDemand, Population, groups_of, sample_roles
from rolecall.app.portable import imported
from rolecall.app.spec import App, ElementSpec, KeyPath, NodeSpec, RoleSpec, SourceMap, with_source
from rolecall.app.structure import Relationships, few
from rolecall.core.annotations import parameter_hints, signature_of, type_name
from rolecall.core.declarations import Declarations, combined, declarations, is_packaged_class
from rolecall.core.elements import ElementDeclaration
from rolecall.core.errors import CallerError, ConfigError, nearest
from rolecall.core.ids import RoleId
from rolecall.core.randomness import is_packaged
from rolecall.core.role import Role
from rolecall.core.signatures import accepted_classes
from rolecall.core.user_classes import warn_of_misspelled_hooks
from rolecall.runtime.hosting.context import Target
from rolecall.runtime.hosting.elements import ElementSource, EncodedOption
from rolecall.runtime.hosting.role_host import ResolvedRole
from rolecall.runtime.messaging.directory import NATIVE

REPORTED = 10  # problems in one message


class Deployment(msgspec.Struct, frozen=True):
    """The roles that each node hosts, and the relationships of each role there, by the name of the role."""

    app: App
    hostings: Mapping[str, list[ResolvedRole]]
    relationships: Mapping[str, dict[str, dict[str, Target]]]

    def samples(self) -> list[ResolvedRole]:
        """Return roles that stand for all: of the nodes of a large population, only those of the first."""
        return [hosting for node in sample_roles(self.app) for hosting in self.hostings[node]]

    def find(self, role: str) -> ResolvedRole | None:
        """Return a role of the application, or None."""
        return next((hosting for hosting in self.hostings.get(role.partition("/")[0], ()) if hosting.id == role), None)

    def roles_where(self, condition: Callable[[type[Role]], bool]) -> set[RoleId]:
        """Return the roles whose classes meet a condition."""
        names: dict[str, list[str]] = {}
        for hosting in self.samples():
            if condition(hosting.role_class):
                names.setdefault(hosting.id.home, []).append(hosting.id.name)
        groups = groups_of(self.app)
        return {RoleId(f"{node}/{name}") for sample, of in names.items() for name in of for node in groups[sample]}


def deployment(app: App, nodes: Iterable[str] | None = None, *, on_demand: bool = False) -> Deployment:
    """Import and resolve an expanded application, or the part of it on some nodes.

    With `on_demand`, nothing is imported or resolved for a node until it is asked for.

    Raises:
        ConfigError: a class or factory cannot be imported.
        DeclarationError: a role class is declared in a way that cannot work.
    """
    configured = Relationships(app)
    is_lazy = on_demand or (nodes is None and isinstance(app.roles, Population))
    samples = app.roles.samples if is_lazy and isinstance(app.roles, Population) else {}

    def hostings(node: str) -> list[ResolvedRole]:
        roles, sample = app.roles.get(node, {}), samples.get(node, node)
        if sample == node:
            return [_resolved(app, node, name, spec) for name, spec in roles.items()]
        alike = zip(roles.items(), deployed.hostings[sample], app.roles[sample].values(), strict=True)
        return [_resolve_like(app, f"{node}/{name}", spec, like, of) for (name, spec), like, of in alike]

    def relationships(node: str) -> dict[str, dict[str, Target]]:
        names = app.roles.get(samples.get(node, node), {})
        return {name: configured.resolved(f"{node}/{name}") for name in (*names, NATIVE)}

    if is_lazy:
        deployed = Deployment(app, OnDemand(app.nodes, hostings, samples), OnDemand(app.nodes, relationships, samples))
        if not on_demand:
            deployed.samples()  # raises what cannot be imported
        return deployed
    names = list(app.nodes if nodes is None else nodes)
    return Deployment(app, {node: hostings(node) for node in names}, {node: relationships(node) for node in names})


def final_role(app: App, role: RoleId, spec: RoleSpec, doing: str = "assign") -> RoleSpec:
    """Return a role that an application gets, with final values; errors say what is being done with it.

    They take the parameters of the application.

    Raises:
        ConfigError: its name cannot be used, or a value.
    """
    nodes, roles = {role.home: NodeSpec()}, {role.home: {role.name: spec}}
    alone = App(name=app.name, parameters=app.parameters, nodes=nodes, roles=roles)
    return expand(with_source(alone, SourceMap(f"{doing} {role}")), seed=app.seed).roles[role.home][role.name]


def one_more(app: App, role: RoleId, spec: RoleSpec) -> tuple[ResolvedRole, dict[str, Target]]:
    """Check, import and resolve a role with final values that an expanded application gets while it runs.

    Its relationships are those that the patterns of the application give to a role of its name.

    Raises:
        ConfigError: something cannot be imported, or its options and elements do not fit.
    """
    alone = checked_alone(app, role, spec)
    resolved = _resolved(alone, role.home, role.name, spec)
    on_failure = spec.on_failure or app.on_failure  # `alone` lacks the application's policy
    return msgspec.structs.replace(resolved, on_failure=on_failure), Relationships(app).resolved(role)


def checked_alone(app: App, role: RoleId, spec: RoleSpec, doing: str = "assign") -> App:
    """Return an application of one role with final values; raise `ConfigError` unless it fits its class."""
    nodes, roles = {role.home: NodeSpec()}, {role.home: {role.name: spec}}
    alone = App(name=app.name, nodes=nodes, roles=roles, import_from=app.import_from, is_expanded=True)
    alone = with_source(alone, SourceMap(f"{doing} {role}"))
    report(alone, list(RoleChecks(alone).problems(spec, "", ("roles", role.home, role.name))))
    return alone


# ----------------------------------------------------------------------------------------------------------- resolving


def _resolved(app: App, node: str, name: str, spec: RoleSpec) -> ResolvedRole:
    path, search = ("roles", node, name), tuple(app.import_from)
    base = importing.load(spec.class_, app.source.where((*path, "class")), search)
    extensions = (importing.load(e, app.source.where((*path, "extensions")), search) for e in spec.extensions)
    role_class = combined(base, tuple(extensions))
    declarations(role_class)
    elements = {
        slot: _element_source(slot, element, app.source.where((*path, "elements", slot)), search)
        for slot, element in spec.elements.items()
    }
    options = imported(spec.options, app.source.where((*path, "options")), search)
    on_failure = spec.on_failure or app.on_failure
    return ResolvedRole(
        id=RoleId.of(node, name), role_class=role_class, options=options, elements=elements, on_failure=on_failure
    )


def _resolve_like(app: App, role: str, spec: RoleSpec, like: ResolvedRole, sample: RoleSpec) -> ResolvedRole:
    """Resolve a role of a population from `like`, which `sample` was resolved to; only values can differ."""

    def locate(*key: str) -> str:
        return app.source.where(("roles", like.id.home, like.id.name, *key))

    search, elements = tuple(app.import_from), dict(like.elements)
    for slot, element in spec.elements.items():
        first, source = sample.elements[slot], elements[slot]
        own = _select_own(element.options, first.options, source.options)
        if source.shared or source.save or source.restore or any(type(value) in (dict, list) for value in own.values()):
            elements[slot] = _element_source(slot, element, locate("elements", slot), search)
        elif own:
            identity = source.identity and partial(_identify, slot, element)
            elements[slot] = msgspec.structs.replace(source, options={**source.options, **own}, identity=identity)
    options = like.options
    if own := _select_own(spec.options, sample.options, options, is_decoded=True):
        options = {**options, **imported(own, locate("options"), search)}
    return msgspec.structs.replace(like, id=RoleId(role), options=options, elements=elements)


def _select_own(
    given: Mapping[str, Any], sample: Mapping[str, Any], resolved: Mapping[str, Any], *, is_decoded: bool = False
) -> dict[str, Any]:
    """Return the options that a role cannot share with its sample: other values, and copies that it may change."""
    return {
        name: value
        for name, value in given.items()
        if value is not sample[name] or type(resolved[name]) in (dict, list) or (is_decoded and is_packed(value))
    }


def _identify(slot: str, spec: ElementSpec) -> str:
    options = {name: spec.options[name] for name in sorted(spec.options, key=str)}  # keywords have no order
    return repr((slot, _identified({**msgspec.structs.asdict(spec), "options": options})))


def _element_source(slot: str, spec: ElementSpec, where: str, search: tuple[str, ...]) -> ElementSource:
    def found(value: Any) -> Any:
        return imported(value, where, search) if is_packed(value) else importing.load(value, where, search)

    def option(name: str, value: Any) -> Any:
        decode = partial(imported, value, f"{where}.{name}", search)
        return EncodedOption(value["$object"], decode) if is_packed(value) else decode()

    identity = cache(partial(_identify, slot, spec))
    is_live = spec.value is not msgspec.UNSET and not is_packed(spec.value)  # roles get that very object
    if spec.value is msgspec.UNSET:
        make = found(spec.factory if spec.class_ is None else spec.class_)
    else:
        make = lambda: spec.value if is_live else imported(spec.value, where, search)  # noqa: E731
    return ElementSource(
        make=make,
        options={name: option(name, value) for name, value in spec.options.items()},
        identity=None if is_live else identity,
        initialize=None if spec.initialize is None else found(spec.initialize),
        shared=identity() if spec.share == "node" else None,
        save=spec.save,
        restore=spec.restore,
    )


def _identified(value: Any) -> Any:
    """Return a value that is equal for equal specs: plain data as it is, and other objects by their identity."""
    if isinstance(value, dict) and not is_packed(value):
        return {key: _identified(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return [_identified(item) for item in value]
    plain = value is None or isinstance(value, str | int | float)
    return value if plain else f"object {id(value['$object'] if is_packed(value) else value)}"


# ------------------------------------------------------------------------------------------------------------ checking


class Problem(Exception):
    """A part of an application that does not fit; `role` is the role it was found in, if others may have it too."""

    def __init__(self, path: KeyPath, text: str, hint: str = "", role: str = "") -> None:
        super().__init__(text)
        self.path, self.text, self.hint, self.role = path, text, hint, role


def report(app: App, problems: list[Problem]) -> None:
    """Raise one `ConfigError` for all problems, if there are any; those that many roles share are told once."""
    alike: dict[tuple[str, str, str], dict[str, None]] = {}
    for problem in problems:
        roles = alike.setdefault((app.source.where(problem.path), problem.text, problem.hint), {})
        roles.update({problem.role: None} if problem.role else {})
    errors = []
    for (where, text, hint), roles in alike.items():
        others = f" and {len(roles) - 1} like it" if len(roles) > 1 else ""
        errors.append(ConfigError(where, f"{text} (role {next(iter(roles))}{others})" if roles else text, hint=hint))
    if len(errors) == 1:
        raise errors[0]
    if errors:
        lines = [f"{len(errors)} problems were found:", *(f"  {error}" for error in errors[:REPORTED])]
        if len(errors) > REPORTED:
            lines.append(f"  ... and {len(errors) - REPORTED} more")
        raise ConfigError(app.source.name, "\n".join(lines))


class RoleChecks:
    """Checks that roles fit their classes; `classes` has the declarations of those that could be imported."""

    def __init__(self, app: App) -> None:
        self.classes: dict[str, Declarations] = {}
        self._search = tuple(app.import_from)
        self._checked: set[type] = set()
        self._signatures: dict[int, tuple[Any, _Signature | None]] = {}  # with the function, which keeps its id

    def problems(self, spec: RoleSpec, role: str, path: KeyPath) -> Iterator[Problem]:
        """Yield the problems of a role's class, options and elements."""
        try:
            declared = self.classes[role] = self._declarations(spec, path)
        except Problem as problem:
            yield Problem(problem.path, problem.text, problem.hint, role)
            return
        for text, hint, key in self._misfits(declared.role_class, spec.options):
            yield Problem((*path, "options", key) if key else path, text, hint, role)
        for slot, element in spec.elements.items():
            place = (*path, "elements", slot)
            if slot in declared.elements:
                yield from self._element(element, declared.elements[slot], role, place)
            else:
                hint = nearest(slot, declared.elements) + few("elements", list(declared.elements))
                yield Problem(place, f"{type_name(declared.role_class)} has no element {slot!r}", hint, role)
        for slot, wanted in declared.elements.items():
            if slot not in spec.elements and not wanted.optional:
                hint = f"Write `elements: {{{slot}: {{class: module:ClassName}}}}`"
                yield Problem(path, f"the element {slot!r} ({wanted.type}) is missing", hint, role)

    def _find(self, name: Any, path: KeyPath) -> Any:
        try:
            return importing.find(name, self._search)
        except importing.NotFound as error:
            raise Problem(path, error.problem, error.hint) from None

    def _declarations(self, spec: RoleSpec, path: KeyPath) -> Declarations:
        """Return the declarations of a role's class with its extensions."""
        base = self._find(spec.class_, (*path, "class"))
        if not (isinstance(base, type) and issubclass(base, Role)):
            raise Problem((*path, "class"), f"{spec.class_} is not a role class", "Derive it from rc.Role")
        names = enumerate(spec.extensions)
        extensions = [self._find(name, (*path, "extensions", i)) for i, name in names]
        try:
            whole = combined(base, tuple(extensions))
        except CallerError as error:
            raise Problem((*path, "extensions"), str(error)) from None
        if inspect.isabstract(whole):
            missing = ", ".join(sorted(whole.__abstractmethods__))
            text = f"{base.__qualname__} is abstract: it does not implement {missing}"
            raise Problem((*path, "class"), text, "Use a subclass that does")
        try:
            declared = declarations(whole)
        except CallerError as error:
            raise Problem((*path, "class"), str(error)) from None
        if whole not in self._checked:
            self._checked.add(whole)
            warn_of_misspelled_hooks(whole, declared.handlers)
        return declared

    def _element(self, spec: ElementSpec, declared: ElementDeclaration, role: str, path: KeyPath) -> Iterator[Problem]:
        """Yield the problems of an element."""
        made: type | None = None if spec.value is msgspec.UNSET or is_packed(spec.value) else type(spec.value)
        for key, name in (("initialize", spec.initialize), ("class", spec.class_), ("factory", spec.factory)):
            if name is None or is_packed(name):
                continue
            try:
                function = self._find(name, (*path, key))
            except Problem as problem:
                yield Problem(problem.path, problem.text, problem.hint, role)
                return
            if not callable(function):
                yield Problem((*path, key), f"{name} cannot be called", "Name a class or a function", role)
                return
            if key == "initialize":
                continue
            made, fresh = function if isinstance(function, type) else None, declared.load == "fresh"
            for text, hint, option in self._misfits(function, spec.options, filled=("seed",), more_to_come=fresh):
                yield Problem((*path, "options", option) if option else path, text, hint, role)
        if made is not None and not _may_be(made, declared):
            yield Problem(path, f"a {type_name(made)} is not a {declared.type}, which the role declares", role=role)

    def _misfits(
        self, function: Any, options: Mapping[str, Any], *, filled: tuple[str, ...] = (), more_to_come: bool = False
    ) -> Iterator[tuple[str, str, str]]:
        """Yield the problems of options as text, hint and option; `filled` are arguments that the runtime adds."""
        key = id(getattr(function, "__func__", function))  # a class method is another object each time
        if key not in self._signatures:
            self._signatures[key] = function, _Signature.of(function)
        signature = self._signatures[key][1]
        if signature is None:
            return
        name, named = signature.name, signature.parameters
        for option, value in options.items():
            if option in named:
                if problem := signature.misfit(option, value):
                    is_word = isinstance(value, str) and value.lower() == "none"
                    is_name = type(value) is int and signature.hints[option] == str | None
                    hint = f'For text, give "{value}", or --set \'{option}="{value}"\'' if is_name else ""
                    yield problem, "For no value, write null" if is_word else hint, option
            elif not signature.takes_any:
                hint = nearest(option, named) + few("options", list(named))
                yield f"{name} takes no option {option!r}", hint, option
        missing = [key for key, p in named.items() if p.default is p.empty and key not in (*options, *filled)]
        if missing and not more_to_come:
            yield f"{name} needs the option {missing[0]!r}", f"Write `options: {{{missing[0]}: ...}}`", ""


def _may_be(made: type, declared: ElementDeclaration) -> bool:
    """Return whether an object of a class may be of the type that an element declares."""
    makes_others = any(isinstance(vars(base).get("__new__"), staticmethod) for base in made.__mro__)
    return makes_others or all(issubclass(made, accepted_classes(wanted)) for wanted in declared.types)


class _Signature(msgspec.Struct, frozen=True):
    """The parameters of a class or function, and the types of those that are annotated."""

    name: str
    parameters: dict[str, inspect.Parameter]
    takes_any: bool
    hints: dict[str, Any]
    is_packaged: bool

    @classmethod
    def of(cls, function: Callable[..., Any]) -> _Signature | None:
        """Return the signature; None for a callable without one, such as some builtins."""
        try:
            parameters = signature_of(function).parameters
        except TypeError, ValueError:
            return None
        name = type_name(function) if isinstance(function, type) else getattr(function, "__qualname__", repr(function))
        named = {key: p for key, p in parameters.items() if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)}
        takes_any = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
        is_role = isinstance(function, type) and issubclass(function, Role)
        is_own = is_packaged_class(cast(type[Role], function)) if is_role else is_packaged(function)
        return cls(name, named, takes_any, parameter_hints(function), is_own)

    def misfit(self, option: str, value: Any) -> str:
        """Return what is wrong with the type of an option, or an empty text."""
        if option not in self.hints:
            return ""
        # A user's class may handle a schedule that its annotation omits.
        if self.is_packaged and callable(value) and _NUMBERS.issuperset(accepted_classes(self.hints[option])):
            return f"found a function, but {self.name} takes {option}: {type_name(self.hints[option])}"
        if _fits(value, self.hints[option]):
            return ""
        if value is None and self.parameters[option].default is None:
            return ""
        return f"found {shown(value)}, but {self.name} takes {option}: {type_name(self.hints[option])}"


_NUMBERS = frozenset((type(None), bool, int, float))
_DATA = (type(None), bool, int, float, str, list, dict)
"""Types that a file can hold; values of other types are not checked."""
_DECISIVE = frozenset((*_DATA, tuple, Sequence, Mapping, Callable))
"""Types that accept data only if it is of them; others may convert it."""


def _fits(value: Any, hint: Any) -> bool:
    """Return whether an option may be of the type that a parameter is annotated with."""
    if type(value) not in _DATA or is_packed(value) or (type(value) is dict and "$import" in value):
        return True
    if typing.get_origin(hint) is typing.Literal:
        return value in typing.get_args(hint)
    accepted = accepted_classes(hint)
    if isinstance(value, accepted) or not _DECISIVE.issuperset(accepted):
        return True
    return type(value) is list and tuple in accepted  # a file has no tuples
