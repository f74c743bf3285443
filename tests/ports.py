"""Ports for tests that must name one before anything listens at it."""

from __future__ import annotations

import itertools
import os
import socket
from contextlib import suppress

_STEPS = itertools.count(os.getpid() * 97)


def choose_port():
    """Return a free port, another at each call, below those that the system gives to whoever asks for any."""
    for step in itertools.islice(_STEPS, 12_000):
        with suppress(OSError), socket.create_server(("127.0.0.1", port := 20_000 + step % 12_000)):
            return port
    raise AssertionError("all ports are taken")
