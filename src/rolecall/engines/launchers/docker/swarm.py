"""The engine `swarm`: each worker is a service of a Docker swarm, which chooses its machine."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from contextlib import suppress
from functools import partial
from typing import Any, Final

import anyio
import anyio.to_thread

from rolecall.core.errors import ConfigError
from rolecall.engines.launchers.docker.client import DOCKER_ERRORS, DockerError, reason_of
from rolecall.engines.launchers.docker.containers import KILL_S, SHARED_BYTES, ContainerLauncher, mounted
from rolecall.engines.launchers.docker.images import login_for
from rolecall.engines.launchers.workers import LOOPBACK, Launcher, WorkerEngine, WorkerHost
from rolecall.engines.node.process import WorkerConfig
from rolecall.wire.link.limits import HEARTBEAT_TIMEOUT_S
from rolecall.wire.transport.sockets import address_toward

_COMMAND: Final = "from rolecall.engines.node.process import main_of_container as main; main('/run/secrets/worker')"
_SECRET_MAX_BYTES: Final = 500_000
_ENDED: Final = frozenset(("complete", "failed", "shutdown", "rejected", "orphaned", "remove"))
_POLL_S: Final = 0.5


class SwarmEngine(WorkerEngine):
    """Runs one application in a swarm; nothing of it is left when the run has ended."""

    def _launchers(self) -> dict[str, Launcher]:
        return dict.fromkeys(self._app.nodes, SwarmLauncher(self._run))


class SwarmLauncher(ContainerLauncher):
    """Starts services of one task on the networks of their machines; each gets all it needs as a secret."""

    kind = "task"
    replacements = 3

    async def _make_network(self) -> None:
        """Take the address at which machines of the swarm reach this one, which may be none of them."""
        swarm = (await self._asked("swarm", self._docker.system.info)).get("Swarm") or {}
        if not swarm.get("ControlAvailable"):
            raise ConfigError("swarm", "the Docker Engine manages none", hint="`docker swarm init` makes one")
        manager = str(swarm["NodeAddr"])
        if manager == LOOPBACK:
            hint = "docker swarm init --advertise-addr ADDRESS"
            raise ConfigError("swarm", f"its manager is advertised as {LOOPBACK}, which no machine reaches", hint=hint)
        if self._spec.image is None and swarm["Nodes"] > 1:
            hint = "Push one to a registry, and name it: `containers: {image: ...}`"
            raise ConfigError("swarm", f"its {swarm['Nodes']} machines lack an image that is built here", hint=hint)
        found = await anyio.to_thread.run_sync(address_toward, manager)
        self.host = found or manager

    async def _find_gpus(self) -> None:
        """Do nothing: the swarm gives each task its own."""

    async def _start(self, worker: WorkerHost, config: WorkerConfig) -> None:
        packed, what, name = await self._packed(worker, config)
        if len(packed) > _SECRET_MAX_BYTES:
            problem = f"its modules and certificates have {len(packed):,} bytes; a swarm takes {_SECRET_MAX_BYTES:,}"
            raise ConfigError(what, problem, hint="Put the modules into the image: `containers: {image: ...}`")
        data, labels = b64encode(packed).decode(), self._labels
        secret = await self._asked(what, lambda: self._docker.secrets.create(name, data, b64=True, labels=labels))
        task = self._task(worker, {"SecretID": secret["ID"], "SecretName": name})
        login = await anyio.to_thread.run_sync(login_for, self._image)  # each machine of the swarm pulls it
        create = partial(self._docker.services.create, auth=login.credentials, registry=login.registry)
        service = await self._asked(what, lambda: create(task, name=name, labels=labels))
        worker.id = str(service["ID"])
        self._following.append(asyncio.create_task(self._follow_service(worker, worker.id)))

    def _task(self, worker: WorkerHost, secret: dict[str, Any]) -> dict[str, Any]:
        spec = self._spec
        share = {"MemoryBytes": (spec.memory_mb or 0) << 20, "NanoCPUs": int((spec.cpus or 0) * 1e9)}
        gpus = [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": spec.gpus}}] if spec.gpus else []
        in_memory = {
            "/tmp": {"Mode": 0o1777, "Options": [["exec"]]},
            "/dev/shm": {"Mode": 0o1777, "SizeBytes": share["MemoryBytes"] or SHARED_BYTES},
        }
        tmpfs = [{"Type": "tmpfs", "Target": path, "TmpfsOptions": options} for path, options in in_memory.items()]
        return {
            "ContainerSpec": {
                "Image": self._image,
                "Command": ["python", "-c", _COMMAND],
                "User": spec.user,
                "Env": self._env,
                "Labels": {**self._labels, "rolecall.nodes": ",".join(worker.nodes)[:1_000]},
                "Init": True,
                "ReadOnly": True,
                "CapabilityDrop": ["ALL"],
                "Privileges": {"NoNewPrivileges": True},
                "Mounts": [*tmpfs, *map(mounted, spec.mounts)],
                "Secrets": [{**secret, "File": {"Name": "worker", "UID": "0", "GID": "0", "Mode": 0o444}}],
            },
            "Resources": {"Limits": share, "Reservations": {**share, "GenericResources": gpus}},
            "Placement": {"Constraints": list(spec.constraints)},
            "RestartPolicy": {"Condition": "none"},  # the engine replaces it: a swarm cannot know which may begin anew
            "Networks": [{"Target": "host"}],
        }

    async def _follow_service(self, worker: WorkerHost, service: str) -> None:
        """Say why a task does not begin and how it has ended; its output comes at its end."""
        readers = {stream: worker.output.reader(stream) for stream in ("stdout", "stderr")}
        logs: Any = self._docker.services.logs
        try:
            status = await self._ended(worker, service)
            for stream, reader in readers.items():
                for text in await logs(service, **{stream: True}):
                    reader.data_received(text.encode())
            worker.end = f"has ended: {status.get('Err') or status['State']}"
        except DOCKER_ERRORS as error:
            worker.end = f"is out of reach: {reason_of(error)}"
        finally:
            for reader in readers.values():
                reader.connection_lost(None)
            worker.over.set()

    async def _ended(self, worker: WorkerHost, service: str) -> dict[str, Any]:
        """Return the last status of the task of a service."""
        told = ""
        while True:
            await anyio.sleep(_POLL_S)
            for task in await self._tasks_of(service):
                status: dict[str, Any] = task["Status"]
                if status["State"] in _ENDED:
                    return status
                if status["State"] == "pending" and status.get("Err", told) != told:
                    told = status["Err"]
                    self._run.log("warning", worker.name, f"its task waits: {told}")

    async def _tasks_of(self, service: str) -> Any:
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
        """See `Launcher`."""
        with suppress(*DOCKER_ERRORS), anyio.fail_after(KILL_S):
            await self._docker.services.delete(worker.id or "")
