"""The engine `containers`: workers are containers of a Docker Engine, connected over mutual TLS."""

from __future__ import annotations

import logging
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import anyio
import anyio.to_thread

from rolecall.core.errors import ConfigError
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.launchers.docker.client import DOCKER_ERRORS, get_engine_host, reason_of
from rolecall.engines.launchers.docker.launcher import KILL_S, DockerLauncher
from rolecall.engines.launchers.workers import LOOPBACK, Launcher, WorkerEngine, WorkerHost
from rolecall.wire.transport.sockets import address_toward

if TYPE_CHECKING:
    from aiodocker.containers import DockerContainer

_LIST_GPUS_S: Final = 60.0
"""How long a container may take to list the GPUs; broken drivers do not answer."""

logger = logging.getLogger(__name__)


class ContainerEngine(WorkerEngine):
    """Runs one application in containers, and removes them when the run ends."""

    def _launchers(self) -> dict[str, Launcher]:
        return dict.fromkeys(self._app.nodes, ContainerLauncher(self._run))


class ContainerLauncher(DockerLauncher):
    """Starts containers in a network of their own; each receives its configuration on standard input."""

    kind = "container"
    replacements = 0

    def __init__(self, run: RunState) -> None:
        super().__init__(run)
        self._network = f"rolecall-{self._id}"
        self._gpus: dict[str, list[WorkerHost]] = {}
        """The workers that each GPU has been given to; empty if the application asks for none."""
        if self._spec.constraints and all(node.engine != "swarm" for node in run.app.nodes.values()):
            logger.warning("containers.constraints does not apply to the engine `containers`, which has one machine.")

    async def _prepare_network(self) -> str:
        what = "network of the containers"
        config = {"Name": self._network, "Driver": "bridge", "Labels": self._labels}
        network = await self._request(what, lambda: self._docker.networks.create(config))
        shown = await self._request(what, network.show)
        subnets = (shown.get("IPAM") or {}).get("Config") or ()
        gateway = next((str(subnet["Gateway"]) for subnet in subnets if subnet.get("Gateway")), None)
        if gateway and f"br-{shown['Id'][:12]}" in {name for _, name in socket.if_nameindex()}:
            return gateway
        # The gateway is another machine, that of Docker Desktop, or in the network namespace of a rootless engine.
        found = await anyio.to_thread.run_sync(address_toward, get_engine_host(self._docker) or LOOPBACK)
        if found in (None, LOOPBACK):  # such as for an alias in ~/.ssh/config
            found = await anyio.to_thread.run_sync(address_toward, LOOPBACK)
        if (host := found or gateway) is None:
            problem = "this machine has no address that containers can reach"
            raise ConfigError(what, problem, hint="Connect it to a network")
        return host

    async def _find_gpus(self) -> None:
        """List the GPUs of the engine's machine from a container that gets all of them; Docker's API has no list."""
        if not (wanted := self._settings.gpus):
            return
        what = "GPUs of the containers"
        command = ["nvidia-smi", "--query-gpu=index", "--format=csv,noheader"]
        config = {**self._settings.as_container([], self._network, {"Count": -1}), "Entrypoint": command}

        async def list_gpus() -> tuple[int, str]:
            with anyio.fail_after(_LIST_GPUS_S):
                container = await self._docker.containers.run(config)
                code = (await container.wait())["StatusCode"]
                return code, "".join(await container.log(stdout=True, stderr=True))

        code, output = await self._request(what, list_gpus)
        if code != 0:
            raise ConfigError(what, f"nvidia-smi failed in a container with exit code {code}: {output.strip()}")
        self._gpus = {gpu: [] for gpu in output.split()}
        if len(self._gpus) < wanted:
            problem = f"each container asks for {wanted}, but the machine has {len(self._gpus)}"
            raise ConfigError(what, problem, hint="Lower `containers.gpus`")

    def _assign_gpus(self, worker: WorkerHost) -> dict[str, Any]:
        """Return a request for the GPUs that the fewest running workers use."""
        users = {gpu: sum(not user.over.is_set() for user in given) for gpu, given in self._gpus.items()}
        chosen = sorted(users, key=users.__getitem__)[: self._settings.gpus]
        for gpu in chosen:
            self._gpus[gpu].append(worker)
        return {"DeviceIDs": chosen}

    async def _launch(self, worker: WorkerHost, name: str, config: bytes) -> None:
        what = f"container of {worker.name}"
        request = self._settings.as_container(worker.nodes, self._network, self._assign_gpus(worker))
        container = await self._request(what, lambda: self._docker.containers.create(request, name=name))
        stream = container.attach(stdin=True, stdout=True, stderr=True)
        await self._request(what, stream.__aenter__)
        try:
            await self._request(what, container.start)
        except BaseException:
            await stream.close()
            raise
        worker.id = container.id[:12]
        self._containers[worker] = container.id
        self._spawn(self._follow(worker, container, stream))
        with suppress(*DOCKER_ERRORS):  # it has exited, which `_follow` reports
            await stream.write_in(len(config).to_bytes(8) + config)  # a TLS connection cannot be half-closed

    async def _follow(self, worker: WorkerHost, container: DockerContainer, stream: Any) -> None:
        """Forward the output of a container, report how it ended, and remove it."""
        readers = {1: worker.output.reader("stdout"), 2: worker.output.reader("stderr")}
        try:
            while (message := await stream.read_out()) is not None:
                readers[message.stream].data_received(message.data)
            code = (await container.wait())["StatusCode"]
            if (await container.show())["State"]["OOMKilled"]:
                limit = f" (containers.memory_mb is {self._spec.memory_mb})" if self._spec.memory_mb else ""
                worker.end = f"ran out of memory{limit} and was killed"
            else:
                worker.end = f"ended with exit code {code}"
        except DOCKER_ERRORS as error:
            worker.end = f"is unreachable because the Docker Engine does not respond: {reason_of(error)}"
        finally:
            del self._containers[worker]
            await stream.close()
            with suppress(*DOCKER_ERRORS):
                await container.delete(force=True, v=True)
            for reader in readers.values():
                reader.connection_lost(None)
            worker.over.set()

    async def kill(self, worker: WorkerHost) -> None:
        """Kill the container of a worker, unless it has exited."""
        if (container := self._containers.get(worker)) is not None:
            with suppress(*DOCKER_ERRORS), anyio.fail_after(KILL_S):  # it has just exited, or the engine has
                await self._docker.containers.container(container).kill()
