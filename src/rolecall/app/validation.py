"""Check that an application fits the classes that it names: options, elements, relationships and start calls."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import msgspec

from rolecall.app.expansion import expand
from rolecall.app.node_role import NodeRole
from rolecall.app.population import sample_roles, samples_of
from rolecall.app.resolution import Problem, RoleChecks, report
from rolecall.app.spec import Alias, App, Later, Members, Topology
from rolecall.app.structure import Relationships, calls, few, patterns_of
from rolecall.app.topologies import parse_changing
from rolecall.core.annotations import type_name
from rolecall.core.declarations import Declarations, declarations
from rolecall.core.errors import CallerError, nearest
from rolecall.core.ids import select
from rolecall.core.relationships import RelationshipDeclaration
from rolecall.core.role import Role
from rolecall.runtime.messaging.directory import NATIVE


def validate(app: App) -> None:
    """Import the classes that an application names, and raise `ConfigError` if its configuration is invalid.

    It finds unknown classes and options, missing or unknown elements, unknown relationships, and calls to channels that
    do not exist. All are reported at once, each with its place in the file.
    """
    expanded = app if app.is_expanded else expand(app)
    checks, samples = RoleChecks(expanded), sample_roles(expanded)
    problems = [
        problem
        for node, roles in samples.items()
        for name, spec in roles.items()
        for problem in checks.problems(spec, f"{node}/{name}", ("roles", node, name))
    ]
    if len(checks.classes) == sum(map(len, samples.values())):
        of = {node: [(name, checks.classes[f"{node}/{name}"]) for name in roles] for node, roles in samples.items()}
        classes = {f"{node}/{name}": found for node, like in samples_of(expanded).items() for name, found in of[like]}
        classes |= dict.fromkeys((f"{node}/{NATIVE}" for node in expanded.nodes), declarations(NodeRole))
        problems += _Relations(expanded, classes).problems()
    report(expanded, problems)


class _Members(msgspec.Struct, frozen=True):
    """The roles in a relationship: their number, the first of them, and the first of each class."""

    count: int
    first: list[str]
    classes: dict[type[Role], str]


class _Relations:
    """The checks of relationships and start calls, by the declarations of all roles."""

    def __init__(self, app: App, classes: dict[str, Declarations]) -> None:
        self.app, self.classes, self.relationships = app, classes, Relationships(app)
        self.members: dict[tuple[str, ...], _Members] = {}

    def problems(self) -> Iterator[Problem]:
        """Yield the problems of what roles declare, of what is configured besides, and of the calls."""
        for role, declared in self.classes.items():
            configured = self.relationships.of(role) if declared.relationships else {}
            for wanted in declared.relationships.values():
                if wanted.name in configured:
                    yield from self.configured(wanted, configured, role)
                elif not wanted.optional and f"{role.partition('/')[0]}/{wanted.name}" not in self.classes:
                    example = f"{role.partition('/')[0]}: {{{wanted.name}: node/role}}"
                    yield Problem(
                        ("roles", *role.split("/")),
                        f"{type_name(declared.role_class)} needs the relationship {wanted.name!r}, which is not set",
                        f"Write `relationships: {{{example}}}`; `{wanted.name}: []` leaves it empty",
                        role,
                    )
        yield from self.undeclared()
        yield from self.calls()

    def configured(
        self, wanted: RelationshipDeclaration, configured: dict[str, tuple[str, Members]], role: str
    ) -> Iterator[Problem]:
        """Yield the problems of the roles in a relationship."""
        key, target = configured[wanted.name]
        path = ("relationships", key, wanted.name)
        while isinstance(target, Alias):
            target = configured.get(target.alias, ("", f"{role.partition('/')[0]}/{target.alias}"))[1]
        if isinstance(target, Topology) and parse_changing(target.topology) is not None:
            node, _, name = role.partition("/")
            if "changing_graph" not in self.app.roles[node][name].elements:
                text = f"{target.topology} is chosen during the run, and {role} takes only a fixed graph"
                yield Problem(path, text, "Give a fixed topology, or use the builder dpsgd or gossip", role)
        members = self.members_of(target)
        if not wanted.many and members.count != 1 and not isinstance(target, (Later, Topology)) and target != []:
            names = ", ".join(members.first)
            yield Problem(path, f"{wanted.name!r} must be one role, but has {members.count} ({names})", role=role)
        for other, member in members.classes.items():
            if not wanted.optional and not _is_a(other, wanted.role_class):
                text = f"{type_name(other)} ({member}) is not a {type_name(wanted.role_class)}, which {role} declares"
                yield Problem(path, text)
                return

    def members_of(self, target: Members) -> _Members:
        """Return the roles in a relationship, which are the same for many roles."""
        patterns = patterns_of(target)
        if patterns not in self.members:
            found = _selected(patterns, self.classes)
            classes: dict[type[Role], str] = {}
            for member in found:
                classes.setdefault(self.classes[member].role_class, member)
            self.members[patterns] = _Members(len(found), found[:3], classes)
        return self.members[patterns]

    def undeclared(self) -> Iterator[Problem]:
        """Yield the relationships that are configured and that no role of theirs declares."""
        holders = self.relationships.holders(self.classes)
        for key, targets in self.app.relationships.items():
            known = {target.alias for target in targets.values() if isinstance(target, Alias)}
            for declared in map(self.classes.__getitem__, holders[key]):
                known.update(relationship.name for relationship in declared.relationships.values())
                known.update(channel.options.allow for channel in declared.channels.values() if channel.options.allow)
            for name in targets if holders[key] else ():
                if name not in known:
                    hint = nearest(name, known) + few("relationships", sorted(known))
                    yield Problem(("relationships", key, name), f"no role of {key} has a relationship {name!r}", hint)

    def calls(self) -> Iterator[Problem]:
        """Yield the problems of the start calls."""
        for index, call in enumerate(calls(self.app)):
            declared = self.classes[call.role]
            known = [name for name, channel in declared.channels.items() if channel.kind != "stream"]
            if call.channel not in known:
                hint = nearest(call.channel, known) + few("services and tasks", known)
                text = f"{call.channel!r} is not a service or task of {type_name(declared.role_class)} ({call.role})"
                yield Problem(("start", index), text, hint)
                continue
            try:
                declared.channels[call.channel].signature(declared.role_class).check((), dict(call.with_))
            except CallerError as error:
                yield Problem(("start", index, "with"), str(error))


def _selected(patterns: tuple[str, ...], ids: Collection[str]) -> list[str]:
    named = f"/{NATIVE}"  # a pattern matches native roles only where it names them
    found = ((pattern, [pattern] if pattern in ids else select(pattern, ids)) for pattern in patterns)
    return [one for pattern, members in found for one in members if not one.endswith(named) or pattern.endswith(named)]


def _is_a(other: type, wanted: Any) -> bool:
    try:
        return issubclass(other, wanted)
    except TypeError:  # a protocol that cannot be asked, or no class at all
        return True
