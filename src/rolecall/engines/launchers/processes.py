"""The engine `processes`: a pool of worker processes on this machine hosts the nodes of an application."""

from __future__ import annotations

import os
import signal
from functools import partial
from typing import Self

import msgspec

from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.launchers.fork.client import ForkServer, preloaded
from rolecall.engines.launchers.fork.server import Spawn
from rolecall.engines.launchers.workers import LOOPBACK, Launcher, WorkerEngine, WorkerHost
from rolecall.engines.node.process import ENTRY, WorkerConfig


class ProcessEngine(WorkerEngine):
    """Runs one application in processes, none of which outlives this one, however that ends."""

    def _launchers(self) -> dict[str, Launcher]:
        return dict.fromkeys(self._app.nodes, ProcessLauncher(self._run))


class ProcessLauncher:
    """Forks workers from a server that has imported what they need."""

    kind, host, replacements = "process", LOOPBACK, 0

    def __init__(self, run: RunState) -> None:
        self._run, self._server = run, ForkServer()

    async def __aenter__(self) -> Self:
        await self._server.__aenter__()
        await self._server.preload(preloaded(self._run.application))
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._server.__aexit__(None, None, None)

    async def start(self, worker: WorkerHost, config: WorkerConfig) -> None:
        """See `Launcher`."""
        if config.certs is not None:  # some nodes are elsewhere
            config = msgspec.structs.replace(config, listen="0.0.0.0")
        out, err = await worker.output.open()
        try:
            order = Spawn(worker.name, ENTRY, msgspec.msgpack.encode(config))
            pid = await self._server.spawn(order, out, err, partial(self._exited, worker))
            worker.id = str(pid)
        finally:
            os.close(out)
            os.close(err)

    def _exited(self, worker: WorkerHost, code: int) -> None:
        worker.end = f"was killed by {_signal_name(-code)}" if code < 0 else f"ended with exit code {code}"
        worker.over.set()

    async def kill(self, worker: WorkerHost) -> None:
        """See `Launcher`."""
        await self._server.kill(int(worker.id or 0), signal.SIGKILL)


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
