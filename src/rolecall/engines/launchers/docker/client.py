"""Connect to a Docker Engine, and find and remove what runs have left on it.

Every use of the private parts of aiodocker and aiohttp is in this module.
"""

from __future__ import annotations

import json
import os
import platform
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import datetime
from typing import Any, Final, Literal
from urllib.parse import urlsplit

import anyio
import anyio.to_thread
import msgspec

from rolecall.core.errors import ConfigError, summary_of
from rolecall.core.imports import require_package
from rolecall.wire.transport.identity import NAMESPACE, birth, is_alive

with require_package("aiodocker", needed_for="the engine `containers`", extra="containers"):
    import aiodocker
    import aiohttp
    from aiodocker import DockerError as DockerError

_RUN: Final = "rolecall.run"
_APPLICATION: Final = "rolecall.application"
_OWNER: Final = "rolecall.owner"
DOCKER_ERRORS: Final = (aiodocker.DockerError, aiohttp.ClientError, OSError, TimeoutError)
_ANSWER_S: Final = 60.0
"""How long the engine may take for an answer; pulling, building and waiting have no limit."""
_NO_SWARM: Final = (404, 501, 503)
"""The statuses with which an engine answers that it manages no swarm, or knows of none, as Podman."""
REASON_CHARACTERS: Final = 1_000


@asynccontextmanager
async def docker_engine(address: str | None) -> AsyncIterator[aiodocker.Docker]:
    """Connect to a Docker Engine, by default the one that the `docker` command uses.

    Raises:
        ConfigError: no engine is found, or this user has no permission to use it.
    """
    address = address or os.environ.get("DOCKER_HOST") or None
    where = f"Docker Engine {address or 'of this machine'}"
    try:
        docker = aiodocker.Docker(url=address, timeout=aiohttp.ClientTimeout(total=_ANSWER_S))
    except Exception as error:  # of the address, a context, config.json or the certificates
        hint = "Start Docker (systemctl start docker), or set DOCKER_HOST or `containers: {engine: ...}`"
        raise ConfigError(where, _describe_setup_error(error), hint=hint) from None
    docker.connector._limit = 0  # each container that is followed keeps a connection
    async with docker:
        try:
            await docker.version()
        except DOCKER_ERRORS as error:
            cause = getattr(error.__context__, "os_error", error)
            if isinstance(cause, PermissionError):
                hint = "Add this user to the group `docker`"
                raise ConfigError(where, "permission denied on its socket", hint=hint) from None
            reason = getattr(cause, "strerror", None) or reason_of(error)
            raise ConfigError(where, f"cannot connect ({reason})", hint="Check that Docker is running") from None
        except Exception as error:  # of ssh, or of reading the answer of another kind of server
            problem = f"the server at this address is not a Docker Engine ({summary_of(error)})"
            raise ConfigError(where, problem, hint="Check the address; `docker version` must work with it") from error
        with report_refusals(where):
            yield docker


def _describe_setup_error(error: Exception) -> str:
    if isinstance(error, AssertionError) and not str(error):  # aiodocker found no socket
        return "no Docker socket was found"
    return f"invalid connection settings ({reason_of(error)})"


@contextmanager
def report_refusals(what: str) -> Iterator[None]:
    """Raise `ConfigError` for a request in the body that the engine refuses or does not answer."""
    try:
        yield
    except* (aiodocker.DockerError, aiohttp.ClientError, TimeoutError) as errors:
        reason = reason_of(errors.exceptions[0])
        raise ConfigError(what, f"a request to the engine failed: {reason}", hint="See `docker info`") from errors


def get_engine_host(docker: aiodocker.Docker) -> str | None:
    """Return the host that an engine is reached at, None for a socket or pipe of this machine."""
    address = urlsplit(
        getattr(docker, "_connection_info", docker.docker_host)
    )  # `docker_host` says localhost for ssh://
    return None if address.scheme in ("unix", "npipe") else address.hostname


async def read_statistics(docker: aiodocker.Docker, container: str) -> Any:
    """Return one sample of a container's statistics."""
    # aiodocker's `stats` lacks `one-shot`, without which the engine waits a second for another sample.
    if hasattr(docker, "_query_json"):
        return await docker._query_json(f"containers/{container}/stats", params={"stream": "0", "one-shot": "1"})
    return next(iter(await docker.containers.container(container).stats(stream=False)), None)


def reason_of(error: BaseException) -> str:
    """Return the engine's message for an error."""
    return (str(getattr(error, "message", error)) or type(error).__name__).strip()[-REASON_CHARACTERS:]


# ---------------------------------------------------------------------------------------------------------------- runs


def run_labels(run: str, application: str) -> dict[str, str]:
    """Return the labels of everything that a run of this process creates on an engine."""
    pid = os.getpid()
    return {_RUN: run, _APPLICATION: application, _OWNER: f"{NAMESPACE}:{pid}:{birth(pid)}:{platform.node()}"}


class EngineRun(msgspec.Struct):
    """The containers, networks, services and secrets of one run, and the process that created them."""

    id: str
    application: str
    pid: int
    host: str
    owner: Literal["alive", "ended", "unknown"]
    """The state of a process on another machine or in another container is unknown."""
    began_s: float
    containers: list[str] = msgspec.field(default_factory=list)
    networks: list[str] = msgspec.field(default_factory=list)
    services: list[str] = msgspec.field(default_factory=list)
    secrets: list[str] = msgspec.field(default_factory=list)


async def runs_on(docker: aiodocker.Docker, run: str | None = None) -> list[EngineRun]:
    """Return the runs that have resources on an engine, oldest first; `run` selects one by its id."""
    label = _RUN if run is None else f"{_RUN}={run}"
    found: dict[str, EngineRun] = {}
    containers = await docker.containers.list(all=True, filters=json.dumps({"label": [label]}))
    for container in containers:
        _run_of(container["Labels"], container["Created"], found).containers.append(container.id)
    for network in await docker.networks.list(filters={"label": [label]}):
        _run_of(network["Labels"], _seconds(network["Created"]), found).networks.append(network["Id"])
    try:
        for service in await docker.services.list(filters={"label": [label]}):
            _run_of(service["Spec"]["Labels"], _seconds(service["CreatedAt"]), found).services.append(service["ID"])
        for secret in await docker.secrets.list(filters={"label": [label]}):
            _run_of(secret["Spec"]["Labels"], _seconds(secret["CreatedAt"]), found).secrets.append(secret["ID"])
    except aiodocker.DockerError as error:
        if error.status not in _NO_SWARM:
            raise
    return sorted(found.values(), key=lambda run: run.began_s)


def _seconds(time: str) -> float:
    return datetime.fromisoformat(time).timestamp()


def _run_of(labels: dict[str, str], began_s: float, found: dict[str, EngineRun]) -> EngineRun:
    """Return the run that something with these labels belongs to."""
    run = found.get(labels[_RUN])
    if run is None:
        namespace, pid, born, host = [*labels.get(_OWNER, "").split(":", 3), "", "", ""][:4]
        owner: Literal["alive", "ended", "unknown"] = "unknown"
        if namespace == NAMESPACE != "" and pid.isdecimal():
            owner = "alive" if is_alive(int(pid), born) else "ended"
        number = int(pid) if pid.isdecimal() else 0
        run = EngineRun(labels[_RUN], labels.get(_APPLICATION, ""), number, host, owner, began_s)
        found[run.id] = run
    run.began_s = min(run.began_s, began_s)
    return run


async def remove_run(docker: aiodocker.Docker, run: EngineRun) -> None:
    """Remove a run's containers, networks, services and secrets."""

    async def remove(container: str) -> None:
        with suppress(aiodocker.DockerError):  # it is gone, or somebody else removes it
            await docker.containers.container(container).delete(force=True, v=True)

    for service in run.services:
        with suppress(aiodocker.DockerError):
            await docker.services.delete(service)
    async with anyio.create_task_group() as tasks:
        for container in run.containers:
            tasks.start_soon(remove, container)
    for network in run.networks:
        with suppress(aiodocker.DockerError):
            await (await docker.networks.get(network)).delete()
    for secret in run.secrets:
        with suppress(aiodocker.DockerError):
            await docker.secrets.delete(secret)


async def left_on(address: str | None) -> list[EngineRun]:
    """Return the runs on an engine whose process has ended or is on another machine; raises like `docker_engine`."""
    async with docker_engine(address) as docker:
        return [run for run in await runs_on(docker) if run.owner != "alive"]
