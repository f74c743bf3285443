"""What the launchers of containers and of swarm tasks share: the engine, the image, statistics and clean-up."""

from __future__ import annotations

import asyncio
import re
import secrets
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from typing import Any, Final, Self

import anyio
import anyio.to_thread

from rolecall.core.errors import ConfigError
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.launchers.docker.client import (
    DOCKER_ERRORS,
    docker_engine,
    reason_of,
    remove_run,
    report_refusals,
    run_labels,
    runs_on,
)
from rolecall.engines.launchers.docker.images import image_of
from rolecall.engines.launchers.docker.modules import WorkerFiles
from rolecall.engines.launchers.docker.settings import ContainerSettings, refuse_kubernetes_keys
from rolecall.engines.launchers.docker.statistics import read_usage
from rolecall.engines.launchers.workers import WorkerHost
from rolecall.engines.node.process import WorkerConfig
from rolecall.engines.placement.usage import ContainerUsage

KILL_S: Final = 10.0
_REMOVE_S: Final = 60.0
_STATISTICS_S: Final = 5.0
_AT_ONCE: Final = 8
"""How many containers start at a time: an engine with hundreds of requests answers none in time."""
_HINTS: Final = {
    "no space left": "Free disk space with `docker system prune`",
    "capabilities: [[gpu]]": "Install the NVIDIA Container Toolkit on the engine's machine",
}
"""Hints, by the words of an engine's error."""


class DockerLauncher(ABC):
    """Base class of the launchers that start workers through a Docker Engine; see `Launcher`."""

    kind: str
    host: str

    def __init__(self, run: RunState) -> None:
        refuse_kubernetes_keys(run.app)
        self._run = run
        self._spec = run.app.containers
        self._id = secrets.token_hex(6)
        self._labels = run_labels(self._id, run.app.name)
        self._stack = AsyncExitStack()
        self._background: set[asyncio.Task[None]] = set()
        self._starting = asyncio.Semaphore(_AT_ONCE)
        self._containers: dict[WorkerHost, str] = {}
        """The containers of the running workers, as far as they are on this engine."""

    async def __aenter__(self) -> Self:
        try:
            self._docker = await self._stack.enter_async_context(docker_engine(self._spec.engine))
            self._stack.push_async_callback(self._remove_all)
            self._files = await anyio.to_thread.run_sync(WorkerFiles, self._run.application, self._spec)
            self.host = await self._prepare_network()
            with report_refusals("image of the containers"):
                image = await image_of(self._docker, self._spec)
            self._settings = await anyio.to_thread.run_sync(
                ContainerSettings.from_spec, self._spec, image, self._labels
            )
            await self._find_gpus()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *error: object) -> None:
        with anyio.CancelScope(shield=True):
            await self._stack.aclose()

    @abstractmethod
    async def _prepare_network(self) -> str:
        """Return the address at which workers reach this machine."""

    @abstractmethod
    async def _find_gpus(self) -> None:
        """Prepare to give GPUs to workers."""

    @abstractmethod
    async def _launch(self, worker: WorkerHost, name: str, config: bytes) -> None:
        """Start a worker under a name that is unique on the engine, with its encoded configuration."""

    async def start(self, worker: WorkerHost, config: WorkerConfig) -> None:
        """Start a worker: at the beginning of the run, to restart its nodes, or to add a node."""
        async with self._starting:
            encoded = await anyio.to_thread.run_sync(self._files.encode, config)
            # A swarm takes names of 63 characters at most, without dots. The suffix tells restarts apart.
            short = re.sub(r"[^A-Za-z0-9_]+", "-", worker.name)[:36]
            name = f"rolecall-{self._id}-{short}-{secrets.token_hex(2)}"
            await self._launch(worker, name, encoded)

    async def usage(self, worker: WorkerHost) -> ContainerUsage | None:
        """Return Docker's statistics of a worker, which are available even if it is too busy to answer itself.

        The result is None after the worker has ended, and for a swarm task on another machine than the manager's.
        """
        if (container := self._containers.get(worker)) is not None:
            with suppress(*DOCKER_ERRORS), anyio.fail_after(_STATISTICS_S):
                return await read_usage(self._docker, container)
        return None

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background, until the end of the run at most."""
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    async def _request(self, what: str, request: Callable[[], Awaitable[Any]]) -> Any:
        """Return the engine's answer to a request; raise `ConfigError` if it refuses."""
        try:
            with anyio.CancelScope(shield=True):  # the engine creates it either way, and clean-up has to find it
                return await request()
        except DOCKER_ERRORS as error:
            reason = reason_of(error)
            hint = next((hint for words, hint in _HINTS.items() if words in reason), "")
            raise ConfigError(what, f"the Docker Engine refused to create it: {reason}", hint=hint) from error

    async def _remove_all(self) -> None:
        """Remove everything with this run's labels, including what was being created when the run was cancelled."""
        try:
            with anyio.fail_after(_REMOVE_S):
                for run in await runs_on(self._docker, self._id):
                    await remove_run(self._docker, run)
        except DOCKER_ERRORS as error:
            text = f"could not remove the containers of this run ({reason_of(error)}). Run `rolecall clean` later"
            self._run.log("warning", self._run.conductor, text)
        for task in self._background:
            task.cancel()
        await asyncio.gather(*self._background, return_exceptions=True)
