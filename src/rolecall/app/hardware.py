"""Give the clients of an application their simulated devices and access lines, by the index of their data."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any, Final, TypeAlias

from msgspec import structs

from rolecall.app.spec import App, NodeSpec, with_fields
from rolecall.core.errors import ConfigError
from rolecall.core.ids import expand_range, order_as_listed, select
from rolecall.core.notices import warn_unless_compared

Devices: TypeAlias = str | float | Sequence[str | float]
Networks: TypeAlias = str | Sequence[str]

UNIT_DEVICE: Final = "edge"
"""The device that a bare speed refers to."""
SERVER_DEVICE: Final = "server"
SERVER_NETWORK: Final = "lan"

logger = logging.getLogger(__name__)


def with_hardware(
    app: App,
    devices: Devices | None = None,
    network: Networks | None = None,
    *,
    server_network: str | None = None,
    clients: str | None = None,
) -> App:
    """Return the application with a device and a network link for each node, for the engine `sim`.

    Client number i gets the same hardware in every application with the same seed, whatever its node is called.

    Args:
        devices: a profile (`"phone"`), a mix (`"edge-mixed"`), a profile with a speed (`"phone*0.5"`), a speed relative
            to `edge` (`0.2`), or a list of these, which is repeated if it is shorter than the number of clients. Other
            nodes, such as servers, get the device `server` unless they have one.
        network: a profile, a mix, or a list of these, for the clients.
        server_network: a profile for all other nodes, such as servers. By default they keep their own, or get `lan`.
        clients: a pattern of the clients' nodes. By default, those with an element `data`, or else a role `trainer`.

    Raises:
        ConfigError: a profile is unknown, a list is longer than the number of clients, or there are no clients.
    """
    if devices is None and network is None and server_network is None:
        return app
    ranges = {key: expand_range(key) for key in app.nodes}
    members = client_nodes(app, [name for names in ranges.values() for name in names], clients)
    nodes = dict(app.nodes)
    if devices is not None:
        of_clients = _assign("device", _read_profiles("device", devices), members)
        nodes = {key: _set(nodes[key], "device", names, of_clients, SERVER_DEVICE) for key, names in ranges.items()}
    if network is not None or server_network is not None:
        lines = {} if network is None else _assign("network", _read_profiles("network", network), members)
        if server_network is not None:
            others = {name for names in ranges.values() for name in names}.difference(members)
            lines |= dict.fromkeys(others, _read_server_network(server_network))
            if not others:
                text = "%s: server_network=%r has no effect, since every node is a client. Remove it, or set network=."
                warn_unless_compared(logger, text, app.name, server_network)
        nodes = {key: _set(nodes[key], "network", names, lines, SERVER_NETWORK) for key, names in ranges.items()}
    return with_fields(app, nodes=nodes)


def client_nodes(app: App, names: Sequence[str], pattern: str | None = None) -> list[str]:
    """Return the nodes of the clients, in the order of their data; raise `ConfigError` if there are none."""
    if pattern is not None and (found := select(pattern, names)):
        return order_as_listed(pattern, found)
    keys = [key for key, roles in app.roles.items() if any("data" in role.elements for role in roles.values())]
    keys = keys or [key for key, roles in app.roles.items() if "trainer" in roles]  # they get their data from a role
    known = set(names)
    holders = {name for key in keys for name in ([key] if key in known else select(key, names))}
    if not holders:
        hint = "Give the role that trains an element `data`, or set `device` and `network` of each node"
        raise ConfigError(app.name, "no node holds data, so there are no clients to give devices to", hint=hint)
    return order_as_listed(keys[0] if len(keys) == 1 else "*", select("*", holders))


def _read_profiles(kind: str, given: Any) -> list[str]:
    """Return a list of valid profiles, from the option `devices` or `network`."""
    from rolecall.sim.models.profiles import check_profile

    where = "devices" if kind == "device" else kind
    given = given.tolist() if hasattr(given, "tolist") else given
    items = list(given) if isinstance(given, Sequence) and not isinstance(given, str) else [given]
    if not items:
        raise ConfigError(where, "the list is empty", hint="Give a profile for each client, or one for all")
    profiles = []
    for item in items:
        is_flag = isinstance(item, bool)
        if kind == "device" and isinstance(item, Real) and not is_flag:
            if not 0 < float(item) < math.inf:
                raise ConfigError(where, f"a speed is {item}", hint="Give a finite number above 0, such as 0.5")
            profile = UNIT_DEVICE if item == 1 else f"{UNIT_DEVICE}*{float(item)!r}"
        elif isinstance(item, str):
            profile = item
        else:
            raise ConfigError(where, f"found {item!r}, expected the name of a {kind} profile")
        check_profile(kind, profile, where)
        profiles.append(profile)
    return profiles


def _read_server_network(given: Any) -> str:
    from rolecall.sim.models.profiles import check_profile

    if not isinstance(given, str):
        hint = "Give one profile, such as 'datacenter'; it applies to every node that is not a client"
        raise ConfigError("server_network", f"found {given!r}, expected the name of a network profile", hint=hint)
    check_profile("network", given, "server_network")
    return given


def _assign(kind: str, profiles: Sequence[str], clients: Sequence[str]) -> dict[str, str]:
    """Return the profile of each client; a mix gets the client's index, which decides what is drawn from it."""
    from rolecall.sim.models.profiles import MIXED_DEVICES, MIXED_NETWORKS

    if len(profiles) > len(clients):
        where = "devices" if kind == "device" else kind
        problem = f"found {len(profiles)} entries for {len(clients)} clients"
        raise ConfigError(where, problem, hint="Give at most one for each client, or raise `clients`")
    mixes = MIXED_DEVICES if kind == "device" else MIXED_NETWORKS
    found = {}
    for index, node in enumerate(clients):
        name, star, speed = profiles[index % len(profiles)].partition("*")
        found[node] = f"{name}@{index}{star}{speed}" if name in mixes else f"{name}{star}{speed}"
    return found


def _set(node: NodeSpec, field: str, names: Sequence[str], assigned: Mapping[str, str], other: str) -> NodeSpec:
    """Return the spec of a node, or of a range of nodes, with its device or its network."""
    own = getattr(node, field)
    values = [assigned.get(name) or own or other for name in names]
    value: Any = values[0] if all(each == values[0] for each in values) else {"$cycle": values}
    return structs.replace(node, **{field: value})
