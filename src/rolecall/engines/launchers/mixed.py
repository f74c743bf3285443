"""Runs whose nodes are in several places: processes of this machine, containers, and where somebody started them."""

from __future__ import annotations

import shutil
from functools import partial

from msgspec.structs import replace

from rolecall.core.errors import ConfigError
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.handle import OnControl, offer_control
from rolecall.engines.launchers.nodes import StandingNodes
from rolecall.engines.launchers.processes import ProcessLauncher
from rolecall.engines.launchers.workers import Launcher, WorkerEngine
from rolecall.wire.transport.certificates import issue
from rolecall.wire.transport.identity import TlsFiles


class MixedEngine(WorkerEngine):
    """Runs one application; `places` says for each node which engine has it.

    Certificates are issued by the authority of the nodes that somebody has started, if there are some.
    """

    def __init__(
        self,
        run: RunState,
        on_control: OnControl | None = None,
        *,
        workers: int | str | None = None,
        places: dict[str, str],
    ) -> None:
        super().__init__(run, on_control, workers=workers)
        self._places = places
        standing = [name for name, engine in places.items() if engine == "nodes"]
        self._standing = StandingNodes(run, standing) if standing else None

    def _launchers(self) -> dict[str, Launcher]:
        engines = set(self._places.values())
        launchers: dict[str, Launcher] = {}
        if engines & {"local", "processes"}:  # which not every system can start
            launchers["local"] = launchers["processes"] = ProcessLauncher(self._run)
        if "containers" in engines:
            from rolecall.engines.launchers.docker.containers import ContainerLauncher  # which needs an extra

            launchers["containers"] = ContainerLauncher(self._run)
        if "swarm" in engines:
            from rolecall.engines.launchers.docker.swarm import SwarmLauncher

            launchers["swarm"] = SwarmLauncher(self._run)
        return {name: launchers[engine] for name, engine in self._places.items() if engine != "nodes"}

    async def _make_portable(self, *, folds: bool = True) -> None:
        await super()._make_portable(folds=self._standing is None)  # these check the roles that they import by name
        if self._standing is not None:
            self._run.application.pop("import_from", None)  # directories of this machine

    def _credentials(self) -> tuple[bytes | None, TlsFiles | None]:
        if self._standing is None:
            return super()._credentials()
        access = self._standing.access
        if access.certs is not None:
            for name in ("ca.pem", "ca.key"):
                if not (access.certs / name).exists():
                    problem = "the nodes that this run starts need certificates from the same authority as the others"
                    raise ConfigError(str(access.certs / name), f"it is missing, and {problem}")
                shutil.copy(access.certs / name, self._certs)
            files = issue(self._certs, self._run.conductor.home)
            return access.secret(), replace(files, revocations=access.certs / "ca.crl")
        if self._hosts:
            problem = "containers and nodes of `rolecall node` need certificates to authenticate each other"
            raise ConfigError(f"app {self._app.name!r}", problem, hint="Name their directory: --certs DIR")
        return access.secret(), None

    async def _listen(self) -> tuple[str, int]:
        if self._standing is not None:
            # A node that a pattern admits has no place.
            await self._linked.check_code(
                lambda peer: self._places.get(peer) == "nodes" or peer in self._run.admission.admitted
            )
            await offer_control(self._links.manager, self._conductor.control(self._join))
        return await super()._listen()

    async def _wait_for_nodes(self, awake: list[str]) -> list[str]:
        if self._standing is None or self._standing.rule is None:
            return await super()._wait_for_nodes(awake)
        await super()._wait_for_nodes([node for node in awake if self._places[node] != "nodes"])
        await self._conductor.gather(self._standing.rule)
        return list(filter(self._conductor.has_joined, awake))

    async def _start_workers(self) -> None:
        await super()._start_workers()
        if self._standing is not None:
            await self._standing.dial(self._links)
            self._node.spawn(partial(self._standing.seek, self._links), "nodes that come later")
