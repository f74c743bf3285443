"""The engine `swarm`: each worker is a service of a Docker swarm, which chooses its machine."""

from __future__ import annotations

import logging
from base64 import b64encode
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import anyio
import anyio.to_thread

from rolecall.core.errors import ConfigError
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.launchers.docker.client import DOCKER_ERRORS, DockerError, reason_of
from rolecall.engines.launchers.docker.images import login_for
from rolecall.engines.launchers.docker.launcher import KILL_S, DockerLauncher
from rolecall.engines.launchers.docker.modules import PROJECT_HINT
from rolecall.engines.launchers.workers import LOOPBACK, Launcher, WorkerEngine, WorkerHost
from rolecall.wire.link.limits import HEARTBEAT_TIMEOUT_S
from rolecall.wire.transport.sockets import address_toward

_SECRET_MAX_BYTES: Final = 500_000
_ENDED: Final = frozenset(("complete", "failed", "shutdown", "rejected", "orphaned", "remove"))
_POLL_S: Final = 0.5
_LOGS_S: Final = 5.0
"""How long the output of a task may take to arrive; the manager waits for a machine that has failed meanwhile."""

logger = logging.getLogger(__name__)


class SwarmEngine(WorkerEngine):
    """Runs one application in a swarm, and removes its services and secrets when the run ends."""

    def _launchers(self) -> dict[str, Launcher]:
        return dict.fromkeys(self._app.nodes, SwarmLauncher(self._run))


@dataclass
class _Service:
    """The service of a worker, and what is known about its only task."""

    name: str
    secret: str
    id: str = ""
    avoided: Sequence[str] = ()
    """The machines that the task must not be placed on."""
    machine: str | None = None
    """The machine on which the task was last seen running."""
    killed: anyio.Event = field(default_factory=anyio.Event)


class SwarmLauncher(DockerLauncher):
    """Starts services of one task on the networks of their machines; each receives its configuration as a secret."""

    kind = "task"
    replacements = 3

    def __init__(self, run: RunState) -> None:
        super().__init__(run)
        self._services: dict[WorkerHost, _Service] = {}
        self._suspects: set[str] = set()
        """Machines on which a task stopped responding. The swarm takes 15 s to notice that a machine has failed, and
        until then prefers it for new tasks because it looks idle."""

    async def _prepare_network(self) -> str:
        swarm = (await self._request("swarm", self._docker.system.info)).get("Swarm") or {}
        if not swarm.get("ControlAvailable"):
            hint = "Set DOCKER_HOST to a manager, or create a swarm with `docker swarm init`"
            raise ConfigError("swarm", "the Docker Engine is not a swarm manager", hint=hint)
        manager = str(swarm["NodeAddr"])
        if manager == LOOPBACK:
            problem = f"its manager advertises {LOOPBACK}, which other machines cannot reach"
            raise ConfigError("swarm", problem, hint="Create it with `docker swarm init --advertise-addr ADDRESS`")
        if self._spec.image is None and swarm["Nodes"] > 1:
            problem = f"an image that is built here would be missing on its other {swarm['Nodes'] - 1} machines"
            hint = "Push an image to a registry and set `containers: {image: ...}`"
            raise ConfigError("swarm", problem, hint=hint)
        self._manager_id = swarm.get("NodeID")
        return await anyio.to_thread.run_sync(address_toward, manager) or manager

    async def _find_gpus(self) -> None:
        """Warn if the swarm may assign GPUs that the containers do not see: a service cannot choose its runtime."""
        if not self._settings.gpus:
            return
        runtime = (await self._request("swarm", self._docker.system.info)).get("DefaultRuntime")
        if runtime != "nvidia":
            logger.warning(
                "swarm: the manager's default runtime is %r. Workers see their GPUs only on machines where it is "
                "'nvidia'; set \"default-runtime\" in their /etc/docker/daemon.json.",
                runtime,
            )

    async def _launch(self, worker: WorkerHost, name: str, config: bytes) -> None:
        what = f"task of {worker.name}"
        if len(config) > _SECRET_MAX_BYTES:
            problem = f"its modules and certificates are {len(config):,} bytes; a swarm allows {_SECRET_MAX_BYTES:,}"
            raise ConfigError(what, problem, hint=PROJECT_HINT)
        create = partial(self._docker.secrets.create, name, b64encode(config).decode(), b64=True, labels=self._labels)
        service = _Service(name, (await self._request(what, create))["ID"])
        await self._create_service(worker, service, sorted(self._suspects))
        self._services[worker] = service
        self._spawn(self._follow(worker, service))

    async def _create_service(self, worker: WorkerHost, service: _Service, avoided: Sequence[str]) -> None:
        constraints = [*self._spec.constraints, *(f"node.id!={machine}" for machine in avoided)]
        secret = {"SecretID": service.secret, "SecretName": service.name}
        task = self._settings.as_task(worker.nodes, secret, constraints)
        login = await anyio.to_thread.run_sync(login_for, self._settings.image)  # each machine pulls the image
        create = partial(self._docker.services.create, auth=login.credentials, registry=login.registry)
        created = await self._request(
            f"task of {worker.name}", lambda: create(task, name=service.name, labels=self._labels)
        )
        worker.id = service.id = str(created["ID"])
        service.avoided = avoided

    async def _follow(self, worker: WorkerHost, service: _Service) -> None:
        """Report how the task of a worker ended, and remove its service."""
        try:
            worker.end = await self._wait_for_end(worker, service)
        except ConfigError as error:
            worker.end = f"could not be placed again: {error}"
        except DOCKER_ERRORS as error:
            worker.end = f"is unreachable because the swarm manager does not respond: {reason_of(error)}"
        finally:
            del self._services[worker]
            self._containers.pop(worker, None)
            # If the task's machine was only cut off, it ends the task when it reconnects.
            with suppress(*DOCKER_ERRORS), anyio.fail_after(KILL_S):
                await self._docker.services.delete(service.id)
                await self._docker.secrets.delete(service.secret)
            worker.over.set()

    async def _wait_for_end(self, worker: WorkerHost, service: _Service) -> str:
        """Return how the task of a service ended; place it again if it cannot start because of a failed machine."""
        reported = ""
        while True:
            with anyio.move_on_after(_POLL_S):
                await service.killed.wait()
            for task in await self._list_tasks(service.id):
                status: dict[str, Any] = task["Status"]
                is_abandoned = task["DesiredState"] in _ENDED  # its last state stays if its machine is down
                obstacle = status.get("Err", "") if status["State"] == "pending" else ""
                if status["State"] in _ENDED:
                    await self._forward_output(worker, service)
                    return f"ended: {status.get('Err') or status['State']}"
                if status["State"] == "running":
                    if is_abandoned:
                        return f"was lost with its machine {task['NodeID']}"
                    service.machine = task["NodeID"]
                    if service.machine == self._manager_id:
                        self._containers[worker] = status["ContainerStatus"]["ContainerID"]
                elif is_abandoned or (obstacle and service.avoided):
                    await self._docker.services.delete(service.id)
                    await self._create_service(worker, service, ())
                elif obstacle not in ("", reported):
                    reported = obstacle
                    self._run.log("warning", worker.name, f"its task is waiting for a machine: {obstacle}")
            if service.killed.is_set():
                if service.machine is not None:
                    self._suspects.add(service.machine)
                return "was removed"

    async def _forward_output(self, worker: WorkerHost, service: _Service) -> None:
        logs: Any = self._docker.services.logs
        for stream in ("stdout", "stderr"):
            reader = worker.output.reader(stream)
            try:
                with suppress(*DOCKER_ERRORS), anyio.fail_after(_LOGS_S):
                    for text in await logs(service.id, **{stream: True}):
                        reader.data_received(text.encode())
            finally:
                reader.connection_lost(None)

    async def _list_tasks(self, service: str) -> Any:
        """Return the tasks of a service; managers that elect a leader may take as long as a node may be silent."""
        end_s = anyio.current_time() + (self._run.app.heartbeat_timeout_s or HEARTBEAT_TIMEOUT_S)
        while True:
            try:
                return await self._docker.tasks.list(filters={"service": service})
            except DockerError as error:
                if error.status // 100 != 5 or anyio.current_time() >= end_s:
                    raise
            await anyio.sleep(_POLL_S)

    async def kill(self, worker: WorkerHost) -> None:
        """Have the service of a worker removed, without waiting for its machine."""
        if (service := self._services.get(worker)) is not None:
            service.killed.set()
