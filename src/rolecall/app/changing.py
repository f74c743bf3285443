"""Change the roles of an application."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from numbers import Real
from types import FunctionType, NoneType
from typing import Any

from msgspec import structs

from rolecall.app import importing, structure
from rolecall.app.conversion import app_of, tree_of
from rolecall.app.expansion import expand, with_presets
from rolecall.app.population import sample_roles, samples_of
from rolecall.app.resolution import checked_alone, final_role
from rolecall.app.spec import App, OnFailure, RoleSpec, SourceMap, with_fields
from rolecall.app.values import find_references
from rolecall.core.annotations import signature_of
from rolecall.core.declarations import combined, declarations
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.core.notices import warn_once
from rolecall.core.options import list_own_defaults, read_init_defaults
from rolecall.core.randomness import is_packaged
from rolecall.core.role import Role

logger = logging.getLogger(__name__)


def replace(app: App, roles: str, role: type[Role] | str | RoleSpec | None = None, /, **options: Any) -> App:
    """Return a copy of an application in which some roles have another class or other options.

    Relationships and extensions are kept, and so are the options and elements that the class accepts. A parameter that
    is no longer referenced is removed, so that overriding it raises an error instead of having no effect.

    Args:
        roles: a role, `server/aggregator`, or a pattern of roles, `client*/trainer`.
        role: the new class, or its name `module:ClassName`; or a `RoleSpec`, whose options, elements and extensions are
            merged into the existing ones. None keeps the class.
        options: options of the class, and elements, each an `ElementSpec`, a class or an object.

    Raises:
        ConfigError: there is no such role, or its configuration does not match its class, as with an unknown option.
    """
    return replace_roles(app, roles, role, options)


def replace_roles(app: App, roles: str, role: Any, options: dict[str, Any], chosen: Collection[str] = ()) -> App:
    """Do what `replace` does; `chosen` are the options that the user has given to a builder."""
    app = with_presets(app)
    detached = set[str]()

    def change(whole: App, id: RoleId, old: RoleSpec) -> RoleSpec:
        spec = _changed(whole, id, old, role, options)
        checked_alone(whole, id, spec if app.is_expanded else final_role(app, id, spec, "replace"), "replace")
        class_ = _load_class(whole, id, role)
        _warn_of_split_options(app, id, class_, old, spec)
        applied = (spec.options.keys() & app.parameters).difference(getattr(class_, "_mirrored_options", ()))
        detached.update(name for name in applied if _refers(old, name) and not _refers(spec, name))
        if role is not None:
            _warn_of_lost_behavior(whole, id, spec)
            _warn_of_unused_defaults(
                whole, id, spec, {*chosen, *options, *(role.options if isinstance(role, RoleSpec) else ())}
            )
        return spec

    result = _change_roles(app, roles, change)
    for name in sorted(detached):
        result = _detach_mirrors(result, name)
    unused = set[str]() if app.is_expanded else _referenced(app) - _referenced(result)
    return with_fields(result, parameters={name: value for name, value in app.parameters.items() if name not in unused})


def _refers(spec: RoleSpec, name: str) -> bool:
    """Return whether an option of a role is the parameter of the same name."""
    return isinstance(value := spec.options.get(name), str) and value == f"${{{name}}}"


def _detach_mirrors(app: App, name: str) -> App:
    """Replace a parameter by its value if only roles that do not apply it still refer to it."""

    def detach(spec: RoleSpec) -> RoleSpec:
        if _refers(spec, name):
            with suppress(ConfigError):  # a missing class may be replaced next
                if name in getattr(importing.load(spec.class_, "replace", app.import_from), "_mirrored_options", ()):
                    return structs.replace(spec, options={**spec.options, name: app.parameters[name]})
        return spec

    roles = {key: {role: detach(spec) for role, spec in specs.items()} for key, specs in app.roles.items()}
    return app if name in _referenced(result := with_fields(app, roles=roles)) else result


def _warn_of_split_options(app: App, id: RoleId, class_: Any, old: RoleSpec, new: RoleSpec) -> None:
    """Warn of a new value for an option that only tells a role what another one applies."""
    for name in getattr(class_, "_mirrored_options", ()):
        shared, value = old.options.get(name), new.options.get(name)
        if shared is None or value in (shared, app.parameters.get(name)):
            continue
        others = (key for specs in app.roles.values() for key in specs if specs[key].options.get(name) == shared)
        if other := next((key for key in others if key != id.name), None):
            problem = (
                f"{name}={getattr(value, '__name__', value)} does not change that of the {other}, which applies it"
            )
            logger.warning("%s: %s. Change that first, or give the builder %s=.", id, problem, name)


def _warn_of_unused_defaults(whole: App, id: RoleId, spec: RoleSpec, chosen: Collection[str]) -> None:
    """Warn where a new class or extension of the user's has a default, and keeps another value of the role."""
    old = whole.roles[id.home][id.name]
    for each in (each for each in (spec.class_, *spec.extensions) if each not in (old.class_, *old.extensions)):
        new = importing.load(each, f"replace {id}", whole.import_from)
        declared = list_own_defaults(new)
        for name, default in (read_init_defaults(new) | declared).items():
            if name in chosen or name not in old.options:
                continue
            kept = old.options[name]
            # In a constructor, None often stands for "as given".
            kinds = (Real, str, NoneType, FunctionType) if name in declared else (Real, str)
            if isinstance(default, kinds) and isinstance(kept, kinds) and kept != default:
                cure = f"To choose, give {name}= in the call that names the class"
                warn_once(f"{new.__name__} gets {name}={kept!r} instead of its default, {default!r}. {cure}.")


def _warn_of_lost_behavior(whole: App, id: RoleId, spec: RoleSpec) -> None:
    """Warn if a packaged class gives way to one that shares only a complete base, such as FedAvg's trainer."""
    old = whole.roles[id.home][id.name].class_
    try:
        old, new = (importing.load(each, f"replace {id}", whole.import_from) for each in (old, spec.class_))
    except ConfigError:  # the old class may be replaced because it is missing
        return
    if not (isinstance(old, type) and issubclass(old, Role)):
        return
    packaged = [each for each in old.__mro__ if issubclass(each, Role) and is_packaged(each)]
    old, common = packaged[0], next(each for each in packaged if issubclass(new, each))
    members = (inspect.getattr_static(common, name) for name in dir(common))  # `isabstract` misses inherited channels
    if common not in (old, Role) and not any(getattr(each, "__isabstractmethod__", False) for each in members):
        text = "%s: %s is not derived from %s, so it lacks that part of the algorithm. Derive it from %s.%s."
        logger.warning(text, id, new.__name__, old.__name__, old.__module__, old.__name__)


def with_policy(app: App, on_failure: OnFailure, roles: str | None = None, **recovery: Any) -> App:
    """Return an application with a policy for failures: `rc.with_policy(app, "reassign", max_restarts=10)`.

    Args:
        on_failure: "rerun" restarts a role from its last snapshot, "reassign" restores it on another node unless it is
            tied to its data, "resign" continues without it, and "fail" ends the run.
        roles: a role or a pattern of roles; by default the policy is that of the application.
        recovery: settings for the whole application; see `rc.config.Recovery`.

    Raises:
        ConfigError: there is no such policy, role or setting.
    """
    tree = {"name": app.name, "on_failure": on_failure, "recovery": tree_of(app.recovery) | recovery}
    app = with_fields(app, recovery=app_of(tree, SourceMap("the failure policy")).recovery)
    if roles is None:
        return with_fields(app, on_failure=on_failure)
    return _change_roles(with_presets(app), roles, lambda whole, id, old: structs.replace(old, on_failure=on_failure))


def _change_roles(app: App, roles: str, change: Callable[[App, RoleId, RoleSpec], RoleSpec]) -> App:
    """Change the roles of a pattern; `change` gets the expanded application, an id, and the role as it is written."""
    whole = expand(app, seed=None if app.is_expanded else 0)
    ids = structure.role_ids(whole)
    chosen = set(structure.matching(roles, ids, "role", app.source, ()))
    written: dict[tuple[str, str], list[RoleId]] = {}
    keys = {
        node: {name: str(whole.source.origin(("roles", node, name))[1]) for name in roles}
        for node, roles in sample_roles(whole).items()
    }
    for node, sample in samples_of(whole).items():
        for name, key in keys[sample].items():
            written.setdefault((node if app.is_expanded else key, name), []).append(RoleId(f"{node}/{name}"))
    changed = {key: dict(specs) for key, specs in app.roles.items()}
    for (key, name), all_of_key in written.items():
        if some := [id for id in all_of_key if id in chosen]:
            spec = change(whole, some[0], app.roles[key][name])
            for place in [key] if some == all_of_key else [id.home for id in some]:
                changed.setdefault(place, {})[name] = spec
    return with_fields(app, roles=changed)


def _referenced(app: App) -> set[str]:
    """Return the parameters, or groups of them, that an application refers to."""
    return {name.partition(".")[0] for name in find_references(tree_of(app))}


def _load_class(whole: App, id: RoleId, role: Any) -> Any:
    """Return the class that `role` gives, or else the present one."""
    given = whole.roles[id.home][id.name] if role is None else role
    return importing.load(given.class_ if isinstance(given, RoleSpec) else given, f"replace {id}", whole.import_from)


def _changed(whole: App, id: RoleId, old: RoleSpec, role: Any, options: dict[str, Any]) -> RoleSpec:
    """Return a role as it is written, with another class or other options; `id` is one that it stands for."""
    new = role if isinstance(role, RoleSpec) else RoleSpec(old.class_ if role is None else role)
    found = _load_class(whole, id, role)
    extensions = list(dict.fromkeys([*old.extensions, *new.extensions]))
    kept, elements, filled = old.options, old.elements, dict[str, Any]()
    if isinstance(found, type) and issubclass(found, Role):
        found = combined(found, tuple(importing.load(each, f"replace {id}", whole.import_from) for each in extensions))
        parameters = signature_of(found).parameters
        takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
        kept = {key: value for key, value in kept.items() if takes_any or key in parameters}
        declared = declarations(found).elements
        elements = {slot: element for slot, element in elements.items() if slot in declared}
        filled = {slot: options[slot] for slot in options if slot in declared and slot not in parameters}
    return RoleSpec(
        new.class_,
        options={**kept, **new.options, **{key: value for key, value in options.items() if key not in filled}},
        elements={**elements, **new.elements, **filled},
        extensions=extensions,
        on_failure=new.on_failure or old.on_failure,
    )
