"""The engine `containers`: workers are containers of a Docker Engine, joined over mutual TLS."""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import socket
import sys
from collections.abc import Awaitable, Callable, Collection
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

import anyio
import anyio.to_thread
import msgspec

from rolecall.app.importing import modules, own_file
from rolecall.core.errors import ConfigError
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.launchers.docker.client import (
    DOCKER_ERRORS,
    docker_engine,
    get_engine_host,
    reason_of,
    remove_run,
    report_refusals,
    run_labels,
    runs_on,
)
from rolecall.engines.launchers.docker.images import image_of
from rolecall.engines.launchers.workers import LOOPBACK, Launcher, WorkerEngine, WorkerHost
from rolecall.engines.node.process import ALIVE_FILE, ALIVE_S, WorkerConfig
from rolecall.runtime.hosting.contents import SCRATCH
from rolecall.wire.transport.sockets import address_toward

if TYPE_CHECKING:
    from aiodocker.containers import DockerContainer

_COMMAND: Final = "from rolecall.engines.node.process import main_of_container; main_of_container()"
_HEALTH: Final = f"import os, sys, time; sys.exit(time.time() - os.path.getmtime({ALIVE_FILE!r}) > {6 * ALIVE_S})"
_CERTS: Final = ".rolecall-certs"
SHARED_BYTES: Final = 1 << 30
"""How much memory the processes of a container may share, such as those of a `DataLoader` of torch."""
_MODULES_MAX_BYTES: Final = 64 << 20
_HINTS: Final = {
    "no space left": "`docker system prune` frees some",
    "capabilities: [[gpu]]": "The engine gives GPUs to containers once the NVIDIA Container Toolkit is installed there",
}
"""Hints by the words of an engine's error."""
_AT_ONCE: Final = 8
"""How many containers are being started at a time: an engine with hundreds of requests answers none in time."""
_LOOK_S: Final = 60.0
"""How long a container may take to say which GPUs there are; drivers that are broken do not answer."""
KILL_S: Final = 10.0
_REMOVE_S: Final = 60.0


class ContainerEngine(WorkerEngine):
    """Runs one application in containers; nothing of them is left when the run has ended."""

    def _launchers(self) -> dict[str, Launcher]:
        return dict.fromkeys(self._app.nodes, ContainerLauncher(self._run))


class ContainerLauncher:
    """Starts containers in a network of their own, each with a worker that gets all it needs by standard input."""

    kind = "container"
    replacements = 0

    def __init__(self, run: RunState) -> None:
        self._run, self._spec = run, run.app.containers
        self._id = secrets.token_hex(6)
        self._labels = run_labels(self._id, run.app.name)
        self._stack = AsyncExitStack()
        self._containers: dict[str, DockerContainer] = {}
        self._following: list[asyncio.Task[None]] = []
        self._gpus: dict[str, list[WorkerHost]] = {}
        """The workers that have had each GPU; empty where none wants one."""
        self._starting = asyncio.Semaphore(_AT_ONCE)

    async def __aenter__(self) -> Self:
        try:
            self._docker = await self._stack.enter_async_context(docker_engine(self._spec.engine))
            self._stack.push_async_callback(self._remove_all)
            self._env = await anyio.to_thread.run_sync(self._environment)
            self._links = await anyio.to_thread.run_sync(self._relative_mounts)
            # Read once: a container that starts later runs the same code, whatever has been edited meanwhile.
            self._modules = await anyio.to_thread.run_sync(own_modules, self._run.application, self._links)
            await self._make_network()
            with report_refusals("image of the containers"):
                self._image = await image_of(self._docker, self._spec)
            await self._find_gpus()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *error: object) -> None:
        with anyio.CancelScope(shield=True):
            await self._stack.aclose()

    async def _remove_all(self) -> None:
        """Remove all that has the labels of this run, even what was being made when the run was cancelled."""
        try:
            with anyio.fail_after(_REMOVE_S):
                for run in await runs_on(self._docker, self._id):
                    await remove_run(self._docker, run)
        except DOCKER_ERRORS as error:
            text = f"the containers of this run are left ({reason_of(error)}): `rolecall clean` removes them"
            self._run.log("warning", self._run.conductor, text)
        for task in self._following:
            task.cancel()
        await asyncio.gather(*self._following, return_exceptions=True)

    async def _make_network(self) -> None:
        config = {"Name": f"rolecall-{self._id}", "Driver": "bridge", "Labels": self._labels}
        network = await self._asked("network of the containers", lambda: self._docker.networks.create(config))
        shown = await self._asked("network of the containers", network.show)
        subnets = (shown.get("IPAM") or {}).get("Config") or ()
        gateway = next((str(subnet["Gateway"]) for subnet in subnets if subnet.get("Gateway")), None)
        if gateway and f"br-{shown['Id'][:12]}" in {name for _, name in socket.if_nameindex()}:
            self.host = gateway
            return
        # The gateway is another machine, that of Docker Desktop, or in the network namespace of a rootless engine.
        found = await anyio.to_thread.run_sync(address_toward, get_engine_host(self._docker) or LOOPBACK)
        if found in (None, LOOPBACK):  # such as for an alias in ~/.ssh/config
            found = await anyio.to_thread.run_sync(address_toward, LOOPBACK)
        if (host := found or gateway) is None:
            problem = "this machine has no address at which containers reach it"
            raise ConfigError("network of the containers", problem, hint="Connect it to a network")
        self.host = host

    async def _find_gpus(self) -> None:
        """List the GPUs of the engine's machine, by a container that gets all of them: engines do not tell."""
        if not (wanted := self._spec.gpus):
            return
        what = "GPUs of the containers"
        command = ["nvidia-smi", "--query-gpu=index", "--format=csv,noheader"]
        config = {**self._config([], {"Count": -1}), "Entrypoint": command}

        async def look() -> tuple[int, str]:
            with anyio.fail_after(_LOOK_S):
                container = await self._docker.containers.run(config)
                code = (await container.wait())["StatusCode"]
                return code, "".join(await container.log(stdout=True, stderr=True))

        code, said = await self._asked(what, look)
        if code != 0:
            raise ConfigError(what, f"nvidia-smi ends there with exit code {code}: {said.strip()}")
        self._gpus = {gpu: [] for gpu in said.split()}
        if len(self._gpus) < wanted:
            raise ConfigError(what, f"each gets {wanted}, and the machine has {len(self._gpus)}")

    def _gpus_for(self, worker: WorkerHost) -> dict[str, Any]:
        """Return a request for the GPUs that the fewest living workers have."""
        users = {gpu: sum(not user.over.is_set() for user in given) for gpu, given in self._gpus.items()}
        chosen = sorted(users, key=users.__getitem__)[: self._spec.gpus]
        for gpu in chosen:
            self._gpus[gpu].append(worker)
        return {"DeviceIDs": chosen}

    async def _asked(self, what: str, request: Callable[[], Awaitable[Any]]) -> Any:
        """Return the answer of the engine; raise `ConfigError` if it refuses."""
        try:
            with anyio.CancelScope(shield=True):  # what was asked for is made, and has to be known
                return await request()
        except DOCKER_ERRORS as error:
            reason = reason_of(error)
            hint = next((hint for said, hint in _HINTS.items() if said in reason), "")
            raise ConfigError(what, f"the Docker Engine refuses it: {reason}", hint=hint) from error

    # ------------------------------------------------------------------------------------------ containers

    async def start(self, worker: WorkerHost, config: WorkerConfig) -> None:
        """See `Launcher`."""
        async with self._starting:
            await self._start(worker, config)

    async def _start(self, worker: WorkerHost, config: WorkerConfig) -> None:
        packed, what, name = await self._packed(worker, config)
        settings = self._config(worker.nodes, self._gpus_for(worker))
        container = await self._asked(what, lambda: self._docker.containers.create(settings, name=name))
        self._containers[worker.name] = container
        stream = container.attach(stdin=True, stdout=True, stderr=True)
        await self._asked(what, stream.__aenter__)
        try:
            await self._asked(what, container.start)
        except BaseException:
            await stream.close()
            raise
        worker.id = container.id[:12]
        self._following.append(asyncio.create_task(self._follow(worker, container, stream)))
        with suppress(*DOCKER_ERRORS):  # it has ended, which `_follow` tells
            await stream.write_in(len(packed).to_bytes(8) + packed)  # a connection over TLS has no end of its own

    async def _packed(self, worker: WorkerHost, config: WorkerConfig) -> tuple[bytes, str, str]:
        """Return the configuration of a worker with all files that it needs, and its name for people and for Docker."""
        given = await anyio.to_thread.run_sync(self._files, Path(config.certs or ""), worker.nodes)
        config = msgspec.structs.replace(config, listen="0.0.0.0", certs=_CERTS, files=given, links=self._links)
        # A swarm takes names of 63 characters at most, without dots.
        short = re.sub(r"[^A-Za-z0-9_]+", "-", worker.name)[:36]
        name = f"rolecall-{self._id}-{short}-{secrets.token_hex(2)}"  # it may come again
        return msgspec.msgpack.encode(config), f"{self.kind} of {worker.name}", name

    def _relative_mounts(self) -> dict[str, str]:
        """Return where the mounts at or below the working directory are in a container, by their relative paths."""
        places = {Path(mount["Source"]): mount["Target"] for mount in map(mounted, self._spec.mounts)}
        here = Path.cwd()
        below = {path for path in places if path.is_relative_to(here)}
        return {path.relative_to(here).as_posix(): places[path] for path in below if below.isdisjoint(path.parents)}

    def _environment(self) -> dict[str, str]:
        """Return the environment variables of a container; its user has no name in the image."""
        data = {name: os.path.abspath(os.environ[name]) for name in ("ROLECALL_DATA",) if os.environ.get(name)}
        return {"HOME": "/tmp", "USER": "rolecall", "PYTHONUNBUFFERED": "1", SCRATCH: "/tmp", **data, **self._spec.env}

    def _files(self, certs: Path, nodes: list[str]) -> dict[str, bytes]:
        """Return the certificates of some nodes, and the modules that the application has brought."""
        names = ["ca.pem", *(f"{node}.{kind}" for node in nodes for kind in ("pem", "key"))]
        return {**self._modules, **{f"{_CERTS}/{name}": (certs / name).read_bytes() for name in names}}

    def _config(self, nodes: list[str], gpus: dict[str, Any]) -> dict[str, Any]:
        spec = self._spec
        memory = (spec.memory_mb or 0) << 20
        return {
            "Image": self._image,
            "Entrypoint": ["python", "-c", _COMMAND],
            "Cmd": [],
            "User": spec.user,
            "Env": [f"{name}={value}" for name, value in self._env.items()],
            "Labels": {**self._labels, "rolecall.nodes": ",".join(nodes)[:1_000]},
            "Healthcheck": {"Test": ["CMD", "python", "-S", "-c", _HEALTH]},
            "OpenStdin": True, "StdinOnce": True, "AttachStdin": True, "AttachStdout": True, "AttachStderr": True,
            "HostConfig": {
                "NetworkMode": f"rolecall-{self._id}",
                "ReadonlyRootfs": True,
                "ShmSize": memory or SHARED_BYTES,
                "Tmpfs": {"/tmp": "rw,exec,mode=1777"},
                "Mounts": [mounted(mount) for mount in spec.mounts],
                "CapDrop": ["ALL"],
                "SecurityOpt": ["no-new-privileges"],
                "Init": True,
                "Memory": memory,
                "MemorySwap": memory,  # the same: none of it is swap
                "NanoCpus": int((spec.cpus or 0) * 1e9),
                "DeviceRequests": [{**gpus, "Capabilities": [["gpu"]]}] if spec.gpus else [],
            },
        }  # fmt: skip

    async def _follow(self, worker: WorkerHost, container: DockerContainer, stream: Any) -> None:
        """Pass on the output of a container, and say how it ended."""
        readers = {1: worker.output.reader("stdout"), 2: worker.output.reader("stderr")}
        try:
            while (message := await stream.read_out()) is not None:
                readers[message.stream].data_received(message.data)
            code = (await container.wait())["StatusCode"]
            killed = (await container.show())["State"]["OOMKilled"]
            memory = f"{self._spec.memory_mb} MB (containers.memory_mb)" if self._spec.memory_mb else "the machine has"
            worker.end = (
                f"needed more memory than {memory}, and was killed" if killed else f"ended with exit code {code}"
            )
        except DOCKER_ERRORS as error:
            worker.end = f"is out of reach, since the Docker Engine is gone: {reason_of(error)}"
        finally:
            await stream.close()
            with suppress(*DOCKER_ERRORS):
                await container.delete(force=True, v=True)  # its node may come again
            for reader in readers.values():
                reader.connection_lost(None)
            worker.over.set()

    async def kill(self, worker: WorkerHost) -> None:
        """See `Launcher`."""
        with suppress(*DOCKER_ERRORS), anyio.fail_after(KILL_S):  # it has ended, or the engine has
            await self._containers[worker.name].kill()


def mounted(text: str) -> dict[str, Any]:
    """Return a mount of an expanded application, which has all parts: `/from:/to:ro`."""
    source, target, mode = text.rsplit(":", 2)
    return {"Type": "bind", "Source": source, "Target": target, "ReadOnly": mode == "ro"}


def own_modules(application: dict[str, Any], mounts: Collection[str]) -> dict[str, bytes]:
    """Return the files of the modules that an application names and that are not installed, with those beside them.

    Beside them are other modules, and packages that have been imported. Left out is what a container finds in
    `mounts`, which are relative paths; the working directory as a whole does not count.

    Raises:
        ConfigError: they are too large to go with every container.
    """
    roots = {found[0] for name in modules(application) if (found := _place(name)) is not None}
    there = {file.name: file for root in roots for file in root.glob("*.py")}
    for root, top in {found for name in list(sys.modules) if (found := _place(name)) is not None and found[0] in roots}:
        files = (path for path in (root / top).rglob("*") if path.is_file() and "__pycache__" not in path.parts)
        there |= {path.relative_to(root).as_posix(): path for path in files}
    linked = [mount for mount in mounts if mount != "."]
    there = {name: file for name, file in there.items() if not any(map(Path(name).is_relative_to, linked))}
    if sum(file.stat().st_size for file in there.values()) > _MODULES_MAX_BYTES:
        hint = "Put data elsewhere, and mount it: `containers: {mounts: [...]}`"
        where = ", ".join(sorted(map(str, roots)))
        raise ConfigError(where, f"its modules have more than {_MODULES_MAX_BYTES >> 20} MB", hint=hint)
    return {name: file.read_bytes() for name, file in there.items()}


def _place(name: str) -> tuple[Path, str] | None:
    """Return the directory that a module of the user's is imported from, and the name of what is there."""
    file, top = own_file(name), name.partition(".")[0]
    if file is None:
        return None
    depth = name.count(".") + (file.name == "__init__.py")
    return (file.parents[depth], top) if depth < len(file.parents) else None
