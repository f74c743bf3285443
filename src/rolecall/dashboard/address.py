"""The socket and the token of a dashboard. They are made before its server has loaded, which takes a while."""

from __future__ import annotations

import secrets
import socket
from dataclasses import dataclass, field

from rolecall.core.errors import ConfigError


@dataclass(frozen=True)
class DashboardAddress:
    """A listening loopback socket, at which browsers wait until the server answers, and the token for it."""

    listening: socket.socket
    token: str = field(default_factory=lambda: secrets.token_urlsafe(24), repr=False)

    @classmethod
    def open(cls, port: int = 0) -> DashboardAddress:
        """Listen on a port, or on any free one for 0; raise `ConfigError` if it cannot be used."""
        try:
            return cls(socket.create_server(("127.0.0.1", port)))
        except OSError as error:
            hint = "Choose another port, or omit the option to get a free one"
            raise ConfigError(f"--port {port}", f"it cannot be used ({error.strerror})", hint=hint) from None

    @property
    def port(self) -> int:
        """The port of the socket."""
        return int(self.listening.getsockname()[1])

    @property
    def url(self) -> str:
        """The address of the page, with the token."""
        return f"http://127.0.0.1:{self.port}/#token={self.token}"
