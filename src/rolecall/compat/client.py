"""The control client with a method for each operation; today they are services of the role `<node>/node`."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from rolecall.compat import admin_messages as old
from rolecall.control.client import Client, connect, connect_to_node
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.engines.handle import Credentials


class LegacyClient:
    """Wraps a `Client`, whose `stop` takes a reason where this one takes roles."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.address = client.address
        self.nodes = client.nodes
        self.application = client.application
        self.logs = client.logs

    async def call(
        self, role: str, channel: str, arguments: Mapping[str, Any] | None = None, *, deadline_s: float = 0
    ) -> Any:
        """Call a service or task of a role."""
        return await self._client.call(role, channel, arguments, timeout_s=deadline_s or None)

    def stream(
        self, role: str, channel: str, arguments: Mapping[str, Any] | None = None, *, deadline_s: float = 0
    ) -> AsyncIterator[Any]:
        """Yield the items of a stream, or the result of another channel."""
        return self._client.stream(role, channel, arguments, timeout_s=deadline_s or None)

    async def status(self, node: str = "", roles: str = "") -> old.StatusReply:
        """Return the status of a node, with the roles that match a pattern."""
        reply: old.StatusReply = await self._ask("Status", old.StatusRequest(roles, node), old.StatusReply)
        return reply

    async def deploy(self, application: str) -> list[RoleId]:
        """Ask a node to start its part of an application; nodes now refuse that, and name the replacement."""
        reply = await self._ask("Deploy", old.Text(application), old.RoleIds)
        return [RoleId(role) for role in reply.roles]

    async def pause(self, roles: str) -> list[RoleId]:
        """Pause the roles that match a pattern, and return them."""
        return await self._apply("pause", roles)

    async def resume(self, roles: str) -> list[RoleId]:
        """Resume the roles that match a pattern, and return them."""
        return await self._apply("resume", roles)

    async def stop(self, roles: str = "", *, reason: str = "") -> list[RoleId]:
        """Stop the roles that match a pattern, and return them; without a pattern, stop the node or run."""
        if roles:
            return await self._apply("stop", roles)
        await self._client.stop(reason)
        return []

    async def relate(self, of: str, relationship: str, roles: Sequence[str], *, how: str = "replace") -> None:
        """Change a relationship of a role, or of all roles of a node."""
        await self._change(of, "relate", {"relationship": relationship, "targets": list(roles), "how": how})

    async def alias(self, of: str, relationship: str, other: str) -> None:
        """Make a relationship of a role, or of all roles of a node, an alias of another."""
        await self._change(of, "alias", {"relationship": relationship, "of": other})

    async def assign(
        self,
        name: str,
        role: Mapping[str, Any],
        *,
        node: str = "",
        relationships: Mapping[str, Sequence[str]] | None = None,
    ) -> RoleId:
        """Start a role, given as in an application file, and return its id."""
        arguments = {"spec": role, "name": name, "relationships": relationships}
        return RoleId(await self.call(self._manager(node), "assign", arguments))

    async def _ask(self, route: str, request: Any, reply: Any) -> Any:
        with self._client._errors(route):
            return await self._client._stub._unary_unary(f"/rolecall.v1.Admin/{route}", request, reply)

    def _manager(self, node: str) -> str:
        if not node and len(self.nodes) != 1:
            raise ConfigError(self.address, f"there are {len(self.nodes)} nodes", hint="Name one with `node`")
        return f"{node or self.nodes[0]}/node"

    async def _apply(self, service: str, roles: str) -> list[RoleId]:
        found = await self._client.roles(roles)
        for role, node in found.items():
            await self.call(self._manager(node), service, {"role": role})
        return list(found)

    async def _change(self, of: str, service: str, arguments: dict[str, Any]) -> None:
        role = RoleId(of) if "/" in of else None
        node = of if role is None else (await self._client.roles(role))[role]
        await self.call(self._manager(node), service, {**arguments, "role": role})


@asynccontextmanager
async def manage(
    address: str, *, secret: bytes | None = None, tls: ssl.SSLContext | None = None
) -> AsyncIterator[LegacyClient]:
    """Connect to the control service at an address."""
    async with connect(address, secret=secret, tls=tls) as client:
        yield LegacyClient(client)


@asynccontextmanager
async def manage_by(address: str, access: Credentials) -> AsyncIterator[LegacyClient]:
    """Connect to a node with its secret or a certificate."""
    async with connect_to_node(address, access) as client:
        yield LegacyClient(client)
