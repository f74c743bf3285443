"""Control of running applications and nodes from outside: log, registry, service, server, client."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rolecall.core.exports import lazy_exports

if TYPE_CHECKING:
    from rolecall.app.importing import ImportPolicy
    from rolecall.control.client import Client, connect_to_node
    from rolecall.control.server import accept_commands
    from rolecall.engines.handle import Credentials
    from rolecall.engines.node.audit import Audit
else:
    __getattr__ = lazy_exports(
        __name__,
        {
            "rolecall.app.importing": ("ImportPolicy",),
            "rolecall.control.client": ("Client", "connect_to_node"),
            "rolecall.control.server": ("accept_commands",),
            "rolecall.engines.handle": ("Credentials",),
            "rolecall.engines.node.audit": ("Audit",),
        },
    )

__all__ = ("Audit", "Client", "Credentials", "ImportPolicy", "accept_commands", "connect_to_node")
