"""The keywords `objective` and `transforms`, with which users change any architecture."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase

from msgspec import structs

import rolecall as rc
from rolecall.app.spec import with_fields
from rolecall.architectures.base.building.architecture import Build, extend_role, role_class
from rolecall.architectures.base.training.local import Minimizing
from rolecall.architectures.base.transforming import Transforming
from rolecall.core.errors import ConfigError
from rolecall.core.ids import expand_range, matches
from rolecall.core.options import Configurable, declared_options
from rolecall.core.protocols import conforms
from rolecall.learn import Trainable
from rolecall.learn.objective_settings import apply_settings, read_settings
from rolecall.learn.objectives import Objective, check_methods, require_support
from rolecall.learn.part_names import read_objectives, read_transforms
from rolecall.learn.transforms import STAGES, Transform, is_same_client, list_chosen_clients, name_chosen_clients


class Seams(Configurable):
    """The keywords that change local training, and what happens to its result."""

    objective: Objective | Sequence[Objective | str] | str | None = rc.option(
        None, "what each client minimizes besides its loss: an `Objective`, or a list of them"
    )
    transforms: Sequence[Transform | str] | str = rc.option(
        (), "what happens to each update on its client, on the server and to the result, such as `[ClipNorm(0.5)]`"
    )


def with_seams(build: Build, app: rc.App, trainers: str) -> rc.App:
    """Return an application with the objective and the transforms of a call; `trainers` is their pattern."""
    if objectives := read_objectives(build.get("objective")):
        groups = {str(index): read_settings(each) for index, each in enumerate(objectives)}
        element = rc.ElementSpec(value=objectives)
        if any(groups.values()):
            app = with_fields(app, parameters={**app.parameters, "objective": groups if "1" in groups else groups["0"]})
            prefixes = {index: f"objective.{index}" if "1" in groups else "objective" for index in groups}
            settings = [{name: f"${{{prefixes[index]}.{name}}}" for name in own} for index, own in groups.items()]
            element = rc.ElementSpec(factory=apply_settings, options={"objectives": objectives, "settings": settings})
        app = _with_objectives(build, app, trainers, objectives, local_objective=element)
    return _with_transforms(app, build.get("transforms"), build.sites.names if build.sites else ())


def with_algorithm_objective(
    build: Build, app: rc.App, kind: type[Objective], extensions: Sequence[type[rc.Role]] = ()
) -> rc.App:
    """Return an application whose `trainer` roles also minimize `kind`; its options are keywords."""
    element = rc.ElementSpec(kind, options=build.refer(*declared_options(kind)))
    app = with_fields(app, parameters={**app.parameters, **build.parameters.values})
    return _with_objectives(build, app, "*/trainer", [kind()], *extensions, algorithm_objective=element)


def _with_objectives(
    build: Build,
    app: rc.App,
    trainers: str,
    objectives: Sequence[Objective],
    *more: type[rc.Role],
    **elements: rc.ElementSpec,
) -> rc.App:
    for objective in objectives:
        check_methods(objective)
    if conforms(build.model, Trainable) and not isinstance(build.model, type) and not hasattr(build.model, "forward"):
        require_support(build.model, objectives)

    def extend(name: str, spec: rc.RoleSpec) -> rc.RoleSpec:
        if not fnmatchcase(name, trainers.partition("/")[2]):
            return spec
        extensions = [*(each for each in spec.extensions if each is not Minimizing), *more, Minimizing]
        return structs.replace(spec, elements={**spec.elements, **elements}, extensions=extensions)

    roles = {nodes: {name: extend(name, spec) for name, spec in specs.items()} for nodes, specs in app.roles.items()}
    return with_fields(app, roles=roles)


def _with_transforms(app: rc.App, given: object, sites: Sequence[str]) -> rc.App:
    """Give the transforms to each role whose class lists one of their stages in `transform_stages`."""
    transforms = [name_chosen_clients(each, sites) for each in read_transforms(given)]
    if idle := [each for each in transforms if not each.list_stages()]:
        hint = "Override on_client, on_server or on_result"
        raise ConfigError("transforms", f"{type(idle[0]).__name__} has no effect", hint=hint)
    wanted = {stage: each for each in transforms for stage in each.list_stages()}
    if not wanted:
        return app
    clients: list[str] = []
    elements = {"update_transforms": rc.ElementSpec(value=transforms)}
    classes = (role_class(spec) for specs in app.roles.values() for spec in specs.values())
    stages = [getattr(each, "transform_stages", ()) for each in classes]
    missing = set(STAGES).difference(*stages)
    for stage in wanted.keys() & missing:
        problem = f"no role of {app.name} has the stage `{stage}` of {type(wanted[stage]).__name__}"
        raise ConfigError("transforms", problem, hint="Use an architecture with a server, or transform `on_client`")
    if absent := missing | {stage for own in stages if wanted.keys().isdisjoint(own) for stage in own}:
        elements["absent_stages"] = rc.ElementSpec(value=sorted(absent))

    def extend(nodes: str, spec: rc.RoleSpec) -> rc.RoleSpec:
        own = getattr(role_class(spec), "transform_stages", ())
        if "on_client" in own:
            clients.extend(expand_range(nodes))
        if wanted.keys().isdisjoint(own):
            return spec
        return extend_role(spec, Transforming, **elements)

    roles = {nodes: {name: extend(nodes, spec) for name, spec in specs.items()} for nodes, specs in app.roles.items()}
    for chosen in list_chosen_clients(transforms):
        if sites and not isinstance(chosen, str):
            continue  # `name_chosen_clients` has checked it
        if not any(is_same_client(chosen, node) or matches(node, str(chosen)) for node in clients):
            hint = f"Give names from {clients[0]} to {clients[-1]}, or their numbers"
            raise ConfigError("transforms", f"there is no client {chosen!r}", hint=hint)
    return with_fields(app, roles=roles)
