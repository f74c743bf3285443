"""Check that an application fits the classes that it names: options, elements, relationships and start calls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import msgspec

from rolecall.app.conversion import is_packed
from rolecall.app.expansion import expand
from rolecall.app.node_role import NodeRole
from rolecall.app.population import RolesByName, groups_of, sample_roles
from rolecall.app.resolution import Problem, RoleChecks, report
from rolecall.app.spec import Alias, App, Later, Members, Topology
from rolecall.app.structure import Relationships, calls, few, patterns_of
from rolecall.app.topologies import parse_changing
from rolecall.core.annotations import type_name
from rolecall.core.caching import cache_in_class
from rolecall.core.declarations import Declarations, declarations
from rolecall.core.errors import CallerError, nearest
from rolecall.core.ids import select
from rolecall.core.notices import warn_once
from rolecall.core.relationships import RelationshipDeclaration
from rolecall.core.role import Extension, Role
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
        problems += _Relations(expanded, checks.classes).problems()
    report(expanded, problems)
    _warn_of_unequal_options(expanded, checks.classes)


def _warn_of_unequal_options(app: App, classes: dict[str, Declarations]) -> None:
    """Warn if roles of one name, in lockstep, differ in an option that they must agree on.

    A class adds such options to those of its bases in `_common_options`; `SLOT.NAME` is an option of an element.
    """
    first: dict[tuple[str, str], tuple[str, Any]] = {}
    unequal: dict[str, str] = {}
    for role, declared in classes.items():
        class_, (node, name) = declared.role_class, role.split("/")
        for path in _list_common_options(class_) if issubclass(class_, Role) and class_.lockstep else ():
            slot, _, option = path.rpartition(".")
            spec = app.roles[node][name].elements.get(slot) if slot else app.roles[node][name]
            if spec is None or (slot and option not in spec.options):
                continue
            own = spec.options.get(option, getattr(class_, option, None))
            other, theirs = first.setdefault((name, path), (role, own))
            if own != theirs and not (is_packed(own) and is_packed(theirs)):  # these cannot be compared
                own, theirs = (getattr(each, "__name__", each) for each in (own, theirs))
                unequal.setdefault(path, f"{role} has {option}={own}, but {other} has {theirs}")
    for problem in unequal.values():
        warn_once(f"{app.name}: {problem}. Give all the same value, or the run may hang or end with a wrong model.")


@cache_in_class
def _list_common_options(class_: type[Role]) -> list[str]:
    return [name for base in class_.__mro__ for name in vars(base).get("_common_options", ())]


class _Members(msgspec.Struct, frozen=True):
    """The roles in a relationship: their number, the first of them, and the first of each class."""

    count: int
    first: list[str]
    classes: dict[type[Role], str]


class _Relations:
    """The checks of relationships and start calls, by the declarations of the roles that stand for all."""

    def __init__(self, app: App, classes: dict[str, Declarations]) -> None:
        self.app, self.classes, self.relationships = app, classes, Relationships(app)
        self.roles = RolesByName(app)
        self.names = Counter(role.partition("/")[2] for role in classes)
        self.members: dict[tuple[str, ...], _Members] = {}

    def problems(self) -> Iterator[Problem]:
        """Yield the problems of what roles declare, of what is configured besides, and of the calls."""
        related = [role for role, declared in self.classes.items() if declared.relationships]
        groups = groups_of(self.app)
        for role in (f"{node}/{each.partition('/')[2]}" for each in related for node in groups[each.partition("/")[0]]):
            declared, configured = self.find_declarations(role), self.relationships.of(role)
            for wanted in declared.relationships.values():
                if wanted.name in configured:
                    yield from self.configured(wanted, configured, role)
                elif (
                    not wanted.optional
                    and f"{role.partition('/')[0]}/{wanted.name}" not in self.roles
                    and wanted.name != NATIVE
                ):
                    example = f"{role.partition('/')[0]}: {{{wanted.name}: node/role}}"
                    yield Problem(
                        ("roles", *role.split("/")),
                        f"{type_name(declared.role_class)} needs the relationship {wanted.name!r}, which is not set",
                        f"Write `relationships: {{{example}}}`; `{wanted.name}: []` leaves it empty",
                        role,
                    )
        yield from self.undeclared()
        yield from self.calls()

    def find_declarations(self, role: str) -> Declarations:
        """Return the declarations of a role of the application, or of the native role of a node."""
        return declarations(NodeRole) if role.endswith(f"/{NATIVE}") else self.classes[self.roles[role]]

    def select(self, pattern: str) -> list[str]:
        """Return the roles that a pattern stands for; it matches native roles only where it names them."""
        node, _, name = pattern.partition("/")
        if name == NATIVE:
            return [f"{each}/{name}" for each in ([node] if node in self.app.nodes else select(node, self.app.nodes))]
        return [pattern] if pattern in self.roles else select(pattern, self.roles)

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
            is_fine = wanted.name == "peer_replicas"  # it then has all peers, of which any can send its model
            if not is_fine and "changing_graph" not in self.app.roles[node][name].elements:
                text = f"{target.topology} is chosen during the run, and {role} takes only a fixed graph"
                yield Problem(path, text, "Give a fixed topology, or use the builder dpsgd or gossip", role)
        members = self.members_of(target)
        if not wanted.many and members.count != 1 and not isinstance(target, (Later, Topology)) and target != []:
            names = ", ".join(members.first)
            yield Problem(path, f"{wanted.name!r} must be one role, but has {members.count} ({names})", role=role)
        for other, member in members.classes.items():
            if not wanted.optional and not _is_a(other, wanted.role_class):
                text = f"{type_name(other)} ({member}) is not a {type_name(wanted.role_class)}, which {role} declares"
                is_extension = issubclass(wanted.role_class, Extension)
                way = "add that class to its `extensions`" if is_extension else "name another role"
                yield Problem(path, text, f"Give {member} a subclass of {type_name(wanted.role_class)}, or {way}")
                return

    def members_of(self, target: Members) -> _Members:
        """Return the roles in a relationship, which are the same for many roles."""
        patterns = patterns_of(target)
        if patterns not in self.members:
            found = [member for pattern in patterns for member in self.select(pattern)]
            classes: dict[type[Role], str] = {}
            # If one role stands for all that can match, as for the clients of a server, the first is enough.
            is_uniform = len(patterns) == 1 and self.names[patterns[0].partition("/")[2]] == 1
            for member in found[:1] if is_uniform else found:
                classes.setdefault(self.find_declarations(member).role_class, member)
            self.members[patterns] = _Members(len(found), found[:3], classes)
        return self.members[patterns]

    def undeclared(self) -> Iterator[Problem]:
        """Yield the relationships that are configured and that no role of theirs declares."""
        holders = self.relationships.holders(self.roles, with_native=True)
        aliased = {
            each.alias for own in self.app.relationships.values() for each in own.values() if isinstance(each, Alias)
        }
        for key, targets in self.app.relationships.items():
            known = set(aliased)
            for declared in map(self.find_declarations, holders[key]):
                known.update(relationship.name for relationship in declared.relationships.values())
                known.update(channel.options.allow for channel in declared.channels.values() if channel.options.allow)
            for name in targets if holders[key] else ():
                if name not in known:
                    hint = nearest(name, known) + few("relationships", sorted(known))
                    yield Problem(("relationships", key, name), f"no role of {key} has a relationship {name!r}", hint)
                elif isinstance(target := targets[name], Topology) and "/" not in key:
                    self._warn_of_outsiders(key, name, target, holders[key])

    def _warn_of_outsiders(self, key: str, name: str, target: Topology, holders: list[str]) -> None:
        """Name a role that takes a topology from its node and declares it, but is not in the graph."""
        members = set(self.select(target.of))
        for role in (role for role in holders if role not in members and not role.endswith("/node")):
            declares = any(each.name == name for each in self.find_declarations(role).relationships.values())
            if declares and self.relationships.of(role)[name][0] == key:
                cure = f"Give it a relationship of its own, or write `{name}: []` for it"
                warn_once(f"{role} is not among {target.of}, so its relationship {name!r} is empty. {cure}.")
                return

    def calls(self) -> Iterator[Problem]:
        """Yield the problems of the start calls."""
        for index, call in enumerate(calls(self.app)):
            declared = self.find_declarations(call.role)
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


def _is_a(other: type, wanted: Any) -> bool:
    try:
        return issubclass(other, wanted)
    except TypeError:  # a protocol that cannot be asked, or no class at all
        return True
