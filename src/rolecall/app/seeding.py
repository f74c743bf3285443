"""Initial weights from the run's seed, for models that were constructed before the seed was known."""

from __future__ import annotations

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

    def seed_role(spec: RoleSpec) -> RoleSpec:
        return structs.replace(spec, elements={name: seed_element(name, each) for name, each in spec.elements.items()})

    def seed_roles(node: str) -> dict[str, RoleSpec]:
        return {name: seed_role(spec) for name, spec in app.roles[node].items()}

    roles = {node: seed_roles(node) for node in sample_roles(app)}
    if isinstance(app.roles, Population) and seeded:
        return with_fields(app, roles=Population(app.roles.samples, seed_roles, app.roles.origin))
    return with_fields(app, roles=roles) if seeded else app
