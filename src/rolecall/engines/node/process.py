"""The process of a worker: a host of its nodes, with its links and its agent."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import Any, Final, cast

import anyio
import msgspec

from rolecall.app.importing import ImportPolicy
from rolecall.core.context import HERE
from rolecall.core.ids import RoleId
from rolecall.engines.node.agent import Agent, managed_by
from rolecall.engines.node.host import HostAgent
from rolecall.engines.node.output import label_output, logged
from rolecall.engines.node.reports import Logged
from rolecall.engines.node.stacks import offer_stacks
from rolecall.runtime.hosting.computing import ComputeBackend, Threads
from rolecall.runtime.hosting.context import NodeOptions
from rolecall.runtime.hosting.event_loop import Blockage, Watchdog, run_on_loop
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.run_cache import RunCache
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.remote.network import NodeNetwork
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.transport.identity import TlsFiles

ENTRY: Final = "rolecall.engines.node.process:main"
ALIVE_FILE: Final = "/tmp/rolecall-alive"
ALIVE_S: Final = 5.0
"""How often the event loop of a container touches `ALIVE_FILE`, for Docker's health check."""


class WorkerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Configuration of a worker, sent over a pipe: a command line could be read by other users.

    `conductor` is the id of the conductor's role and `address` where its node listens. `compute_threads` limits the
    threads that all nodes of the worker share; with None, each node has its own. `log_levels` are the levels of loggers
    in the process that starts the worker. With a `host`, the `nodes` share the links of a node of that name, and the
    conductor adds dormant ones; without, each has links of its own.
    """

    nodes: list[str]
    secret: bytes | None
    conductor: str
    address: str
    policy: ImportPolicy
    limits: LinkLimits
    host: str | None = None
    compute_threads: int | None = None
    log_levels: dict[str, int] = {}
    listen: str = "127.0.0.1"
    certs: str | None = None
    """The directory with the certificates of its `peers`, where links leave this machine."""
    files: dict[str, bytes] = {}
    """Files that the worker writes before it begins, by name: certificates and modules to import."""
    links: dict[str, str] = {}
    """Symbolic links that it makes beside them, so that relative paths lead to what is mounted.

    That of "." is its working directory.
    """

    @property
    def peers(self) -> list[str]:
        """The names under which it makes links."""
        return self.nodes if self.host is None else [self.host]

    def read_certificates(self) -> dict[str, bytes]:
        """Return the authority's certificate, and the certificates and keys of its `peers`, by file name; blocks."""
        names = ["ca.pem", *(f"{peer}.{kind}" for peer in self.peers for kind in ("pem", "key"))]
        return {name: Path(self.certs or "", name).read_bytes() for name in names}


def log_levels() -> dict[str, int]:
    """Return the levels of the loggers of this process that have one; the root's has the name ''."""
    known: dict[str, Any] = logging.root.manager.loggerDict
    loggers = {name: logger for name, logger in known.items() if isinstance(logger, logging.Logger)}
    return {name: logger.level for name, logger in {"": logging.root, **loggers}.items() if logger.level}


def main(config: bytes) -> int:
    """Run the nodes of a worker until their conductor is gone; return the exit code."""
    logging.root.handlers.clear()  # those of the program that started the run print in its process
    given = msgspec.msgpack.decode(config, type=WorkerConfig)
    sys.path[:0] = [directory for directory in given.policy.directories if directory not in sys.path]
    run_on_loop(_run, given)
    return 0


def main_of_container(file: str | None = None) -> None:
    """Run the nodes of a worker whose configuration is in a file, or comes by standard input, as `main` does."""
    read = sys.stdin.buffer.read
    given = read(int.from_bytes(read(8))) if file is None else Path(file).read_bytes()
    config = msgspec.msgpack.decode(given, type=WorkerConfig)
    with tempfile.TemporaryDirectory(prefix="rolecall-") as directory:
        for name, content in config.files.items():
            path = Path(directory, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        for name, target in config.links.items():
            if not (path := Path(directory, name)).exists():
                path.parent.mkdir(parents=True, exist_ok=True)
                path.symlink_to(target)
        os.chdir(config.links.get(".", directory))
        sys.path.insert(0, directory)
        certs = config.certs and os.path.join(directory, config.certs)
        run_on_loop(_run_in_container, msgspec.structs.replace(config, certs=certs))


async def _run_in_container(config: WorkerConfig) -> None:
    def touch() -> None:
        asyncio.get_running_loop().call_later(ALIVE_S, touch)
        Path(ALIVE_FILE).touch()  # in memory, so it does not block

    touch()
    await _run(config)


async def _run(config: WorkerConfig) -> None:
    nodes: dict[str, Node] = {}
    computing = Threads(config.compute_threads) if config.compute_threads is not None else None
    cache = RunCache()

    async def serve(name: str) -> None:
        async with joined(config, name, computing, cache) as (node, over):
            nodes[name] = node
            await over.wait()

    def blocked(blockage: Blockage) -> None:
        if nodes:
            next(iter(nodes.values())).log("warning", blockage.task, str(blockage))

    def report(record: logging.LogRecord, text: str) -> None:
        name = HERE.get() or ""
        if (node := nodes.get(name) or next(iter(nodes.values()), None)) is not None:
            agent = cast(Agent, node.native.role)
            if isinstance(agent, HostAgent):
                agent = agent.agents.get(name) or agent.agents[config.nodes[0]]
            node.on_loop(agent.report, Logged(record.name, record.levelno, text))
        elif logging.lastResort is not None and record.levelno >= logging.lastResort.level:
            logging.lastResort.handle(record)

    for name, level in config.log_levels.items():
        logging.getLogger(name).setLevel(level)
    if config.host is not None or len(config.nodes) > 1:
        label_output()
    offer_stacks()
    # The conductor reports long blocks itself: no message leaves this process meanwhile.
    with logged(report), Watchdog(blocked, long_s=None):
        if len(config.peers) == 1:
            await serve(config.peers[0])
            return
        async with anyio.create_task_group() as tasks:  # a task each, since the cancel scopes of nodes must not nest
            for name in config.peers:
                tasks.start_soon(serve, name, name=f"node {name}")


@asynccontextmanager
async def joined(
    config: WorkerConfig, name: str, computing: ComputeBackend | None = None, cache: RunCache | None = None
) -> AsyncIterator[tuple[Node, anyio.Event]]:
    """Open a node with an agent and join the conductor; the event is set when the conductor is gone."""
    conductor = RoleId(config.conductor)
    options = NodeOptions(role_relationships={NATIVE: {"manager": managed_by(conductor, {})}})
    native = (HostAgent if name == config.host else Agent, {"conductor": conductor, "policy": config.policy})
    over = anyio.Event()
    tls = TlsFiles.in_directory(config.certs, name) if config.certs is not None else None

    def lost(peer: str, why: str) -> None:
        if peer == conductor.home:
            over.set()

    async with Node(name, options=options, native=native, computing=computing, cache=cache) as node:
        agent = cast(Agent, node.native.role)
        links = agent.links = NodeNetwork(
            node, secret=config.secret, tls=tls, on_lost=lost, limits=config.limits, on_unknown=agent.reach
        )
        async with agent.hosting(config.nodes) if isinstance(agent, HostAgent) else nullcontext(), links:
            links.network.bind(conductor, conductor.home, listed=False)
            await links.manager.listen(config.listen)
            await links.dial_patiently(conductor.home, config.address)
            yield node, over
