"""Nodes on machines of their own, as far as the network is concerned: over TLS, between network namespaces.

Where namespaces cannot be made (that takes root and `ip`, Debian's iproute2), addresses 127.0.0.2 and up stand for the
machines; the test is the same otherwise.
"""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from rolecall.core.ids import expand_range
from rolecall.wire.transport.certificates import create_authority, issue
from tests.namespaces import Machine, namespaces

pytestmark = pytest.mark.integration

EXAMPLE = Path(__file__).parents[3] / "examples" / "fedavg" / "app.yaml"
NODES = ("server", "client[1-5]", "client[6-10]")
"""What runs on each machine."""


@contextmanager
def machines(count: int) -> Iterator[list[Machine]]:
    """Make that many machines, in namespaces if that is possible."""
    with ExitStack() as stack:
        try:
            yield stack.enter_context(namespaces(count))
            return
        except OSError, subprocess.CalledProcessError:  # no `ip`, or no permission
            pass
        yield [Machine(f"127.0.0.{number}") for number in range(2, count + 2)]


def event(process: subprocess.Popen[str]) -> dict[str, Any]:
    assert process.stdout is not None
    said: dict[str, Any] = json.loads(process.stdout.readline())
    return said


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as found:
        return int(found.getsockname()[1])


def test_the_example_on_three_machines_over_tls_ends_with_the_digest_of_one_process(
    tmp_path: Path, example_digest: str
) -> None:
    certs = tmp_path / "certs"
    create_authority(certs)
    for name in ("conductor", *(node for range_ in NODES for node in expand_range(range_))):
        issue(certs, name)
    with machines(len(NODES) + 1) as (conductor, *others), ExitStack() as stack:
        at = f"{conductor.address}:{free_port()}"
        nodes = []
        for number, (name, machine) in enumerate(zip(NODES, others, strict=True)):
            arguments = ("--listen", f"{machine.address}:0", "--join", at, "--certs", str(certs))
            nodes.append(machine.start("node", name, *arguments, log=tmp_path / f"{number}.log"))
            stack.callback(end, nodes[-1])
        for name, machine, node in zip(NODES, others, nodes, strict=True):
            there = [event(node) for _ in expand_range(name)]
            assert sorted(one["node"] for one in there) == sorted(expand_range(name))
            assert all(one["address"].startswith(f"{machine.address}:") and one["tls"] for one in there)
        options = ("--engine", "nodes", "--listen", at, "--certs", str(certs), "--runs-dir", str(tmp_path))
        run = conductor.start("run", str(EXAMPLE), "--seed", "7", *options, log=tmp_path / "run.log")
        out, _ = run.communicate(timeout=200)
    last = json.loads(out.splitlines()[-1])
    assert last.get("status") == "ok", (out, (tmp_path / "run.log").read_text())
    assert last["digest"] == example_digest


def end(process: subprocess.Popen[str]) -> None:
    """End a node in good order."""
    process.terminate()
    process.communicate(timeout=20)
    assert process.returncode == 0
