"""Initial weights from the run's seed, for models that were constructed before the seed was known."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import structs

from rolecall.app.population import Population, sample_roles
from rolecall.app.spec import App, ElementSpec, RoleSpec, with_fields
from rolecall.core.randomness import seed_for


def seed_models(app: App) -> App:
    """Return an expanded application in which each object that has a method `for_run(seed)` is what that returns.

    This happens once, before objects are sent to other processes, which may be unable to import a model's factory.
    """
    seeded: dict[int, Any] = {}

    def seed_value(value: Any, element: str) -> Any:
        if not hasattr(type(value), "for_run"):
            return value
        if id(value) not in seeded:
            seeded[id(value)] = value.for_run(seed_for(app.seed or 0, "element", element))  # as for a factory
        return seeded[id(value)]

    def seed_element(name: str, spec: ElementSpec) -> ElementSpec:
        options = {key: seed_value(value, name) for key, value in spec.options.items()}
        return structs.replace(spec, value=seed_value(spec.value, name), options=options)

    changed = replace_elements(app, seed_element)
    return changed if seeded else app


def replace_elements(app: App, replace: Callable[[str, ElementSpec], ElementSpec]) -> App:
    """Return an expanded application with `replace(name, spec)` for each element; a population stays unexpanded."""

    def replace_in_role(spec: RoleSpec) -> RoleSpec:
        return structs.replace(spec, elements={name: replace(name, each) for name, each in spec.elements.items()})

    def replace_in_node(node: str) -> dict[str, RoleSpec]:
        return {name: replace_in_role(spec) for name, spec in app.roles[node].items()}

    roles = {node: replace_in_node(node) for node in sample_roles(app)}
    if isinstance(app.roles, Population):
        if (template := app.roles.template) is not None:
            keys = {key: {n: replace_in_role(spec) for n, spec in of.items()} for key, of in template.roles.items()}
            template = with_fields(template, roles=keys)
        return with_fields(app, roles=Population(app.roles.samples, replace_in_node, app.roles.origin, template))
    return with_fields(app, roles=roles)
