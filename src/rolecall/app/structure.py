"""An expanded application as engines see it: its roles, relationships and network, and whether its names exist.

Nothing here imports the classes that the application names.
"""

from __future__ import annotations

import re
import time
import unicodedata
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING

from rolecall.app.containers import check_containers
from rolecall.app.population import Population, RolesByName
from rolecall.app.spec import (
    Alias,
    App,
    Call,
    KeyPath,
    Later,
    Limits,
    LinkSpec,
    Members,
    SourceMap,
    StopAfter,
    Topology,
)
from rolecall.app.topologies import draw_graph
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.ids import is_pattern, matches, order_as_listed, select
from rolecall.runtime.hosting import context as runtime
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.wire.transport.connection import Pace
from rolecall.wire.transport.identity import NodeIdentity

if TYPE_CHECKING:  # imported where they are used: only an application that names a device or a network loads them
    from rolecall.sim.models.devices import Device
    from rolecall.sim.models.network import LinkModel, NetworkModel


def role_ids(app: App) -> list[str]:
    """Return the ids of the roles, in the order of their nodes."""
    return [*iter(RolesByName(app))]


def first_nodes(app: App) -> list[str]:
    """Return the nodes that the application starts with: those that do not join later."""
    return [name for name, node in app.nodes.items() if node.join == "start" and node.pattern is None]


def calls(app: App) -> list[Call]:
    """Return the start calls."""
    items = app.start if isinstance(app.start, list) else [] if app.start is None else [app.start]
    return [Call(item) if isinstance(item, str) else item for item in items]


def graph_of(app: App, target: Topology) -> dict[str, list[str]]:
    """Return the neighbours of each role that a topology is drawn over: those there are at the start."""
    members = order_as_listed(target.of, select(target.of, role_ids(app)))
    return draw_graph(target.topology, members, app.seed or 0)


class Relationships:
    """The configured relationships of each role.

    A relationship of a role overrides that of its node, and one under a name overrides one under a pattern. Each
    topology is drawn once, over the roles there are at the start.
    """

    def __init__(self, app: App) -> None:
        self._app, self._written = app, app.relationships
        self._patterns = [key for key in self._written if is_pattern(key)]
        self._graphs: dict[Topology, Mapping[str, list[str]]] = {}

    def of(self, role: str) -> dict[str, tuple[str, Members]]:
        """Return the relationships of a role by name, each with the key it is written under."""
        found: dict[str, tuple[str, Members]] = {}
        for key in sorted(self._keys(role), key=_precedence):
            found.update({name: (key, target) for name, target in self._written[key].items()})
        return found

    def resolved(self, role: str) -> dict[str, runtime.Target]:
        """Return the relationships of a role by name, as its node resolves them."""
        return {name: self._resolved(role, target) for name, (_, target) in self.of(role).items()}

    def holders(self, roles: RolesByName, *, with_native: bool = False) -> dict[str, list[str]]:
        """Return, for each key, the roles that it applies to, in their order and before the native ones."""
        found: dict[str, list[str]] = {key: [] for key in self._written}
        named = dict.fromkeys(key.partition("/")[0] for key in self._written)
        nodes = self._app.nodes if self._patterns else [node for node in named if node in self._app.nodes]
        natives = (f"{node}/{NATIVE}" for node in nodes if with_native)
        for role in (*(role for node in nodes for role in roles.list_on(node)), *natives):
            for key in self._keys(role):
                found[key].append(role)
        return found

    def _keys(self, role: str) -> list[str]:
        """Return the keys that apply to a role; names are looked up, and only patterns are searched."""
        named = [key for key in (role.partition("/")[0], role) if key in self._written]
        return [*named, *(key for key in self._patterns if _applies(key, role))]

    def _resolved(self, role: str, target: Members) -> runtime.Target:
        if isinstance(target, Alias):
            return runtime.Target(alias=target.alias)
        if isinstance(target, Topology):
            if target not in self._graphs:
                self._graphs[target] = graph_of(self._app, target)
            return runtime.Target(tuple(self._graphs[target].get(role, ())))
        return runtime.Target(patterns_of(target))


def _applies(key: str, role: str) -> bool:
    return matches(key if "/" in key else f"{key}/*", role)


def _precedence(key: str) -> tuple[bool, bool]:
    return "/" in key, not is_pattern(key)


def patterns_of(target: Members) -> tuple[str, ...]:
    """Return the patterns of a relationship; those of a topology are its members, and an alias has none."""
    if isinstance(target, str | list):
        return (target,) if isinstance(target, str) else tuple(target)
    return (target.later,) if isinstance(target, Later) else (target.of,) if isinstance(target, Topology) else ()


# ------------------------------------------------------------------------------------------------- network and devices


def network_of(app: App, default: str = "direct") -> NetworkModel:
    """Return the network model: the access line of each node, or else the `default`, and the paths between them."""
    from rolecall.sim.models.network import AccessLine, LinkModel, NetworkModel
    from rolecall.sim.models.profiles import network_for

    rules = [(link.between[0], link.between[1], _link_model(link)) for link in app.paths]
    direct = LinkModel()

    def path_between(src: str, dst: str) -> LinkModel:
        for a, b, path in rules:
            if (matches(a, src) and matches(b, dst)) or (matches(a, dst) and matches(b, src)):
                return path
        return direct

    def access_of(name: str) -> AccessLine:
        node = app.nodes.get(name)
        return network_for(default if node is None or node.network is None else node.network, name, app.seed or 0)

    return NetworkModel(app.seed or 0, path_between if rules else direct, access_of)


def _link_model(link: LinkSpec) -> LinkModel:
    """Return the model of a path: its profile, overridden by its numbers."""
    from rolecall.sim.models.network import LinkModel
    from rolecall.sim.models.profiles import NETWORKS, network_for

    line = network_for(link.network, "", 0) if link.network is not None else NETWORKS["direct"]
    return LinkModel(
        latency_s=2 * line.latency_s if link.latency_s is None else link.latency_s,
        jitter_s=line.jitter_s if link.jitter_s is None else link.jitter_s,
        bandwidth_bps=line.down_bps if link.bandwidth_bps is None else link.bandwidth_bps,
        loss=line.loss if link.loss is None else link.loss,
    )


def pace_of(app: App, node: str) -> Callable[[NodeIdentity], Pace | None]:
    """Return the delays by which a node slows its real links down to the network model.

    The access line of the other node counts as idle: its other traffic is not known here.
    """
    network, began_s = network_of(app), time.monotonic()

    def pace(peer: NodeIdentity) -> Pace | None:
        if peer.name not in app.nodes:
            return None
        deliver_at = network.pair(node, peer.name).deliver_at

        def arrives_at(size_bytes: int, now_s: float) -> float:
            at_s = deliver_at(size_bytes, now_s - began_s)
            return now_s if at_s is None else at_s + began_s  # nothing is cut here

        return arrives_at

    return pace


def device_of(app: App, node: str) -> Device | None:
    """Return a new device model for a node; None if the application names no device for it."""
    if (name := app.nodes[node].device) is None:
        return None
    from rolecall.sim.models.devices import Device
    from rolecall.sim.models.profiles import device_for

    return Device(device_for(name, node, app.seed or 0))


# -------------------------------------------------------------------------------------------------------------- checks

PLACES = ("local", "processes", "containers", "swarm", "kubernetes", "slurm", "nodes")
_APP_NAME = re.compile(r"\w[\w. \-]{0,99}")
_CALL = re.compile(r"[^/\s]+/[^/\s]+\.[A-Za-z_]\w*")


def check(app: App) -> None:
    """Raise `ConfigError` where an expanded application names a node, role, profile or topology that does not exist."""
    letters = "".join(c for c in app.name if not unicodedata.category(c).startswith("M"))  # without combining accents
    if not _APP_NAME.fullmatch(letters):
        problem = f"found {app.name!r}, expected up to 100 letters, digits, spaces, '_', '-' and '.'"
        raise app.source.error(("name",), problem)
    if isinstance(app.until, StopAfter) and not 0 < app.until.seconds < float("inf"):
        raise app.source.error(("until", "seconds"), f"found {app.until.seconds}, expected a time above 0")
    timeout_s = app.heartbeat_timeout_s
    if timeout_s is not None and not 1 <= timeout_s < float("inf"):
        raise app.source.error(("heartbeat_timeout_s",), f"found {timeout_s}, expected at least 1 second")
    least: dict[tuple[str, str], float] = {("limits", name): 1 for name in Limits.__struct_fields__}
    least |= {("recovery", name): 0 for name in ("max_restarts", "backoff_s", "max_backoff_s", "rejoin_s")}
    least |= {("recovery", "snapshot_every"): 1, ("recovery", "hung_after_s"): 0.01}
    least |= {("recovery", "setup_timeout_s"): 0.01}
    for (part, name), at_least in least.items():
        value = getattr(getattr(app, part), name)
        if value is not None and not value >= at_least:
            raise app.source.error((part, name), f"found {value}, expected at least {at_least:g}")
    _check_nodes(app)
    check_containers(app)
    for pattern in app.containers.nodes:
        matching(pattern, app.nodes, "node", app.source, ("containers", "nodes", pattern))
    for pattern in app.recovery.target_patterns or ():
        matching(pattern, app.nodes, "node", app.source, ("recovery", "targets"))
    for index, link in enumerate(app.paths):
        _check_link(app, link, ("paths", index))
    _Checks(app).run()


def _check_nodes(app: App) -> None:
    # A file may say that it is expanded and have been changed by hand since.
    for node in () if isinstance(app.roles, Population) else app.roles:
        if node not in app.nodes:
            raise app.source.error(("roles", node), f"there is no node {node!r}", nearest(node, app.nodes))
    if app.nodes and not any(node.join == "start" for node in app.nodes.values()):
        raise app.source.error(("nodes",), "all of them join later, so there is none to start with")
    checked = None
    for name, spec in app.nodes.items():
        if spec is checked:  # the nodes of a large range share one
            continue
        checked = spec
        _check_profile(app, "device", spec.device, ("nodes", name, "device"))
        _check_profile(app, "network", spec.network, ("nodes", name, "network"))
        if spec.engine is not None and spec.engine not in PLACES:
            hint = f"{nearest(spec.engine, PLACES)} Engines of nodes: {', '.join(PLACES)}"
            raise app.source.error(("nodes", name, "engine"), f"found {spec.engine!r}", hint.strip())


def _check_profile(app: App, kind: str, profile: str | None, path: KeyPath) -> None:
    if profile is not None:
        from rolecall.sim.models.profiles import check_profile

        check_profile(kind, profile, app.source.where(path))


def _check_link(app: App, link: LinkSpec, path: KeyPath) -> None:
    if len(link.between) != 2:
        problem = f"found {len(link.between)} names, expected two nodes or patterns of nodes"
        raise app.source.error((*path, "between"), problem, "Write between: [server, client*]")
    for name in link.between:
        matching(name, app.nodes, "node", app.source, (*path, "between"))
    _check_profile(app, "network", link.network, (*path, "network"))
    try:
        _link_model(link)
    except ConfigError as error:
        raise app.source.error(path, str(error)) from None


def check_call(call: Call, source: SourceMap, path: KeyPath) -> None:
    """Raise unless a call has the form `node/role.channel`."""
    if not _CALL.fullmatch(call.call):
        raise source.error(path, f"found {call.call!r}, expected node/role.channel, such as server/coordinator.run")


def few(what: str, names: Sequence[str]) -> str:
    """Return a sentence that lists names, the first of them when there are many."""
    more = f", ... ({len(names)})" if len(names) > 8 else ""
    return f" The {what} are: {', '.join(names[:8])}{more}" if names else f" There are no {what}"


def matching(
    pattern: str, names: Collection[str], what: str, source: SourceMap, path: KeyPath, advice: str = ""
) -> list[str]:
    """Return the nodes or roles that match a pattern; raise `ConfigError` where none does."""
    if pattern in names:
        return [pattern]
    try:
        found = select(pattern, names)
    except ValueError as error:
        raise source.error(path, str(error)) from None
    if not found:
        problem = f"no {what} matches {pattern!r}" if is_pattern(pattern) else f"there is no {what} {pattern!r}"
        raise source.error(path, problem, _near(pattern, list(names)) + few(f"{what}s", list(names)) + advice)
    return found


def _near(pattern: str, names: Sequence[str]) -> str:
    """Return a hint with the name nearest to a wrong one, or the nearest pattern that would match."""
    if not is_pattern(pattern):
        return nearest(pattern, names)
    head, slash, _ = pattern.partition("/")
    beside = {f"{head}/{name.partition('/')[2]}" for name in names if slash and matches(head, name.partition("/")[0])}
    return nearest(pattern, sorted(beside) or sorted({re.sub(r"[0-9]+", "*", name) for name in names}))


class _Checks:
    """The checks of the start calls and relationships of one application."""

    def __init__(self, app: App) -> None:
        self.app, self.source, self.relationships = app, app.source, Relationships(app)
        self.roles = RolesByName(app)
        self.selected: dict[str, list[str]] = {}

    def run(self) -> None:
        """Check each call and each relationship."""
        for index, call in enumerate(calls(self.app)):
            self.call(call, ("start", index))
        if self.app.model is not None:
            self.check_model(self.app.model)
        for key in self.app.relationships:
            if "/" in key:
                self.members(key, ("relationships", key))
            else:
                matching(key, self.app.nodes, "node", self.source, ("relationships", key))
        holders = self.relationships.holders(self.roles)
        for key, targets in self.app.relationships.items():
            for name, target in targets.items():
                path = ("relationships", key, name)
                self.refuse_rival(key, name, holders[key])
                if isinstance(target, Alias):
                    self.alias(name, holders[key], (*path, "alias"))
                elif isinstance(target, Topology):
                    self.topology(target, key, holders[key], path)
                elif isinstance(target, Later):
                    self.check_form(target.later, (*path, "later"))
                else:
                    for index, pattern in enumerate(patterns_of(target)):
                        if not self.has_member(pattern):
                            self.members(pattern, (*path, index) if isinstance(target, list) else path)

    def call(self, call: Call, path: KeyPath) -> None:
        """Raise for a start call to a role that does not exist, or not yet."""
        check_call(call, self.source, path)
        self.members(call.role, path)
        home = call.role.partition("/")[0]
        if (pattern := self.app.nodes[home].pattern) is not None:
            problem = f"the nodes of {pattern!r} are known only when they join"
            raise self.source.error(path, problem, "List their names, or give the role a main routine")
        if self.app.nodes[home].join == "later":
            problem = f"the node {home!r} joins later, so its roles do not exist when the application starts"
            raise self.source.error(path, problem, "Remove its `join: later`, or give the role a main routine")

    def check_model(self, role: str) -> None:
        """Raise unless the key `model` names one role."""
        if is_pattern(role) or role.count("/") != 1:
            problem = f"found {role!r}, expected the one role that holds the model, such as server/coordinator"
            raise self.source.error(("model",), problem)
        matching(role, self.roles, "role", self.source, ("model",))

    def check_form(self, pattern: str, path: KeyPath) -> None:
        """Raise unless a pattern has the form `node/role`."""
        if pattern.count("/") != 1:
            hint = f"Write {pattern}/NAME" if "/" not in pattern else ""
            raise self.source.error(path, f"found {pattern!r}, expected node/role, such as client*/trainer", hint)

    def has_member(self, pattern: str) -> bool:
        """Return whether a valid pattern matches a role, among the first; that spares listing a population."""
        with suppress(ValueError):
            return is_pattern(pattern) and any(matches(pattern, role) for role in islice(self.roles, 100))
        return False

    def members(self, pattern: str, path: KeyPath) -> list[str]:
        """Return the roles that match a pattern, of which there must be some; native roles where it names them."""
        if pattern not in self.selected:
            self.check_form(pattern, path)
            is_native = pattern.endswith(f"/{NATIVE}")
            known = dict.fromkeys(f"{node}/{NATIVE}" for node in self.app.nodes) if is_native else self.roles
            advice = f". If it joins later, write {{later: {pattern}}}" if path[0] == "relationships" else ""
            self.selected[pattern] = matching(pattern, known, "role", self.source, path, advice)
        return self.selected[pattern]

    def refuse_rival(self, key: str, name: str, held_by: Sequence[str]) -> None:
        """Raise where two patterns of equal precedence give one role two meanings of a relationship."""
        for other in filter(is_pattern, self.app.relationships) if is_pattern(key) else ():
            if other == key or name not in self.app.relationships[other] or _precedence(other) != _precedence(key):
                continue
            role = next((role for role in held_by if _applies(other, role)), None)
            if role is not None:
                raise self.source.error(
                    ("relationships", key, name),
                    f"{role} has the relationship {name!r} from {other!r} as well",
                    "Write it under one of the two, or under the name of the role",
                )

    def alias(self, name: str, held_by: Sequence[str], path: KeyPath) -> None:
        """Raise where an alias leads nowhere, or back to itself."""
        for role in held_by:
            configured = self.relationships.of(role)
            seen = [name]
            while isinstance(target := configured.get(seen[-1], ("", ""))[1], Alias):
                if target.alias in seen:
                    circle = " -> ".join((*seen, target.alias))
                    raise self.source.error(path, f"the aliases of {role} form a cycle: {circle}")
                seen.append(target.alias)
            beside = f"{role.partition('/')[0]}/{seen[-1]}"
            if seen[-1] not in configured and beside not in self.roles:
                hint = nearest(seen[-1], configured) + few("relationships", list(configured))
                raise self.source.error(path, f"{role} has no relationship {seen[-1]!r}", hint)

    def topology(self, target: Topology, key: str, held_by: Sequence[str], path: KeyPath) -> None:
        """Raise where a graph cannot be made, or does not contain the roles that have the relationship."""
        members = self.members(target.of, (*path, "of"))
        try:
            draw_graph(target.topology, order_as_listed(target.of, members), self.app.seed or 0)
        except ConfigError as error:
            raise self.source.error((*path, "topology"), str(error)) from None
        known = set(members)
        strangers = [role for role in held_by if role not in known]
        if strangers and ("/" in key or len(strangers) == len(held_by)):
            hint = f"Give the relationship to the members: {target.of}: {{...}}"
            raise self.source.error(path, f"{strangers[0]} is not among {target.of}, so it has no neighbours", hint)
