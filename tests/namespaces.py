"""Network namespaces that stand for machines."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path


class Machine:
    """Somewhere a program runs, with an address that the others reach it at."""

    def __init__(self, address: str, prefix: tuple[str, ...] = ()) -> None:
        self.address, self.prefix = address, prefix

    def start(self, *arguments: str, log: Path) -> subprocess.Popen[str]:
        """Start a command of rolecall; it says events on stdout."""
        clean = {name: value for name, value in os.environ.items() if not name.startswith("ROLECALL_")}
        command = [*self.prefix, sys.executable, "-m", "rolecall", *arguments, "--format", "jsonl"]
        with log.open("w") as errors:
            return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors, text=True, env=clean)


def ip(*arguments: str, within: str = "") -> None:
    command = ["ip", *(("-n", within) if within else ()), *arguments]
    subprocess.run(command, check=True, capture_output=True, text=True)


@contextmanager
def namespaces(count: int) -> Iterator[list[Machine]]:
    """Join that many network namespaces by a bridge in the first one."""
    if shutil.which("ip") is None:
        raise FileNotFoundError("ip")
    names = [f"rolecall-{os.getpid()}-{number}" for number in range(count)]
    with ExitStack() as stack:
        for name in names:
            ip("netns", "add", name)
            stack.callback(ip, "netns", "delete", name)
            ip("link", "set", "lo", "up", within=name)
        hub = names[0]
        ip("link", "add", "hub", "type", "bridge", within=hub)
        ip("address", "add", "10.99.0.1/24", "dev", "hub", within=hub)
        ip("link", "set", "hub", "up", within=hub)
        for number, name in enumerate(names[1:], 2):
            ip("link", "add", f"port{number}", "type", "veth", "peer", "name", "uplink", "netns", name, within=hub)
            ip("link", "set", f"port{number}", "master", "hub", "up", within=hub)
            ip("address", "add", f"10.99.0.{number}/24", "dev", "uplink", within=name)
            ip("link", "set", "uplink", "up", within=name)
        yield [Machine(f"10.99.0.{number}", ("ip", "netns", "exec", name)) for number, name in enumerate(names, 1)]
