"""Timeouts of handshakes, which grow so that a retry can succeed on a slow line."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

_HOSTS_MAX: Final = 1_024


class Patience:
    """The timeout for one step of a handshake with each host.

    It starts at `first_s`, and doubles with each timeout up to a third of the heartbeat timeout, since a handshake
    takes three round trips.
    """

    __slots__ = ("_first_s", "_heartbeat_timeout_s", "_raised_s")

    def __init__(self, first_s: float, heartbeat_timeout_s: Callable[[], float] = lambda: 0.0) -> None:
        self._first_s = first_s
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._raised_s: dict[str, float] = {}

    @property
    def longest_s(self) -> float:
        """The maximum, which also applies once the peer has answered."""
        return max(self._first_s, self._heartbeat_timeout_s() / 3)

    def timeout_s(self, address: str) -> float:
        """Return the current timeout for the host of an address."""
        return self._raised_s.get(_host_of(address), self._first_s)

    def double(self, address: str, expired_s: float) -> None:
        """Allow more time after a timeout of `expired_s` has expired."""
        self._raised_s[_host_of(address)] = min(max(2 * expired_s, self.timeout_s(address)), self.longest_s)
        if len(self._raised_s) > _HOSTS_MAX:
            del self._raised_s[next(iter(self._raised_s))]

    def reset(self, address: str) -> None:
        """Return to the first timeout, after a handshake has succeeded."""
        self._raised_s.pop(_host_of(address), None)


def _host_of(address: str) -> str:
    return address.rpartition(":")[0] or address  # each connection comes from another port
