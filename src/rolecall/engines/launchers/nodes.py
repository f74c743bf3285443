"""The engine `nodes`: every node of an application is one that somebody started, and lives on afterwards."""

from __future__ import annotations

import logging
from collections.abc import Collection
from functools import partial
from typing import Final

import anyio
import anyio.to_thread

from rolecall.app.portable import portable
from rolecall.app.spec import App
from rolecall.app.structure import first_nodes
from rolecall.core.errors import ApplicationFailed, ConfigError, RolecallError
from rolecall.engines.conductor.attendance import StartRule
from rolecall.engines.conductor.run_state import RunResult, RunState
from rolecall.engines.handle import CONDUCTOR, LIMITS, LISTEN, Credentials, OnControl, offer_control
from rolecall.engines.launchers.linked import LinkedEngine
from rolecall.runtime.remote.network import NodeNetwork
from rolecall.wire.transport.identity import LinkRefused
from rolecall.wire.transport.sockets import parse_address, raise_limit

logger = logging.getLogger(__name__)

SEEK_S: Final = 1.0
"""How long to wait before nodes that were not there are looked for again."""
LONGEST_SEEK_S: Final = 10.0


class StandingNodes:
    """Those nodes of a run that somebody has started: who has an address is dialled, the others join by themselves."""

    def __init__(self, run: RunState, names: Collection[str]) -> None:
        self.access = Credentials.of()
        run.conductor = CONDUCTOR
        run.addresses = _addresses(run.app, names, self.access)
        self._run = run
        self.rule = StartRule(run, set(names)) if run.min_nodes is not None or run.admission.patterns else None
        """When the run starts, unless it needs all nodes."""

    async def dial(self, links: NodeNetwork) -> None:
        """Dial those that the run begins with, side by side; with a rule, that is left to `seek`."""
        first = first_nodes(self._run.app) if self.rule is None else []
        failed: list[tuple[str, RolecallError]] = []

        async def dial(name: str, address: str) -> None:
            try:
                await links.manager.dial(address, name)
            except RolecallError as error:
                failed.append((name, error))

        async with anyio.create_task_group() as tasks:
            for name, address in self._run.addresses.items():
                if name in first:
                    tasks.start_soon(dial, name, address)
        for name, error in failed:
            raise ApplicationFailed(f"node {name}", "start", error) from error

    async def seek(self, links: NodeNetwork) -> None:
        """Look from time to time for nodes that listen and are not there, or not any more; for all side by side."""
        async with anyio.create_task_group() as tasks:
            for name, address in self._run.addresses.items():
                tasks.start_soon(self._seek_one, links, name, address)

    async def _seek_one(self, links: NodeNetwork, name: str, address: str) -> None:
        pause_s = SEEK_S
        while True:
            if name not in links.manager.links:
                try:
                    await links.manager.dial(address, name)
                    pause_s = SEEK_S
                except LinkRefused as error:
                    if pause_s == SEEK_S:
                        self._run.log("warning" if self.rule else "info", name, f"it cannot join: {error}")
                    pause_s = min(2 * pause_s, LONGEST_SEEK_S)
                except RolecallError as error:  # it is not there (yet)
                    logger.debug("%s: %s", name, error)
            await anyio.sleep(pause_s)


class NodesEngine(LinkedEngine):
    """Runs one application; the environment says how its nodes are reached, see `Credentials`."""

    def __init__(self, run: RunState, on_control: OnControl | None = None) -> None:
        super().__init__(run, on_control)
        self._standing = StandingNodes(run, run.app.nodes)

    async def run(self) -> RunResult:
        """Run the application until it ends, is stopped or fails.

        Raises:
            ApplicationFailed: a node or a role failed, or a node could not be reached; its error is the cause.
            CallerError: the application does not fit together.
        """
        application = await anyio.to_thread.run_sync(portable, self._app)  # looks for modules in files
        application.pop("import_from", None)  # directories of this machine; nodes look where their operators say
        self._run.application = application
        raise_limit()
        access = self._standing.access
        return await self._conduct(
            secret=await anyio.to_thread.run_sync(access.secret),
            tls=access.tls(CONDUCTOR.home),
            limits=LIMITS.with_heartbeat_timeout(self._app.heartbeat_timeout_s),
        )

    async def _start(self) -> None:
        """Dial the nodes that listen, and wait for the others."""
        await self._linked.check_code(lambda peer: True)
        self._links.manager.require_links(len(first_nodes(self._app)), "nodes")
        if (listen := self._standing.access.listen) is not None:
            await offer_control(self._links.manager, self._conductor.control(None))
            address = await self._links.manager.listen(*parse_address(listen))
            self._run.log("info", CONDUCTOR, f"waiting for nodes to join at {address}")
        await self._standing.dial(self._links)
        self._node.spawn(partial(self._standing.seek, self._links), "nodes that come later")
        if self._standing.rule is None:
            await self._conductor.all_joined(first_nodes(self._app))
        else:
            await self._conductor.gather(self._standing.rule)
        if self._on_control is not None:
            self._on_control(self._conductor.control(None))


def _addresses(app: App, names: Collection[str], access: Credentials) -> dict[str, str]:
    """Return where some nodes of an application listen, those that join left out."""
    if CONDUCTOR.home in app.nodes:
        where = app.source.where(("nodes", CONDUCTOR.home))
        raise ConfigError(where, "this name is reserved for the conductor", hint="Choose another name")
    found: dict[str, str] = {}
    for name in names:
        node = app.nodes[name]
        if node.address is not None:
            try:
                parse_address(node.address)
            except ConfigError as error:
                raise app.source.error(("nodes", name, "address"), str(error)) from None
            found[name] = node.address
        elif access.listen is None and node.pattern is not None:
            raise app.source.error(
                ("nodes", name), "the nodes of a pattern join by themselves", f"Pass --listen ({LISTEN})"
            )
        elif access.listen is None:
            hint = f"Write `address: host:port`, or pass --listen ({LISTEN}) so that the node can join"
            raise app.source.error(("nodes", name), "it has no address, which the engine `nodes` needs", hint)
    return found
