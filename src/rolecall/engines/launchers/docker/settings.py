"""The settings of a worker's container, and their spelling in Docker's container API and in its service API."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from rolecall.app.spec import App, Containers
from rolecall.engines.node.process import ALIVE_FILE, ALIVE_S
from rolecall.runtime.hosting.contents import SCRATCH

_MAIN: Final = "from rolecall.engines.node.process import main_of_container; main_of_container({file!r})"
_HEALTH: Final = f"import os, sys, time; sys.exit(time.time() - os.path.getmtime({ALIVE_FILE!r}) > {6 * ALIVE_S})"
_SECRET_NAME: Final = "worker"
SHARED_BYTES: Final = 1 << 30
"""The size of /dev/shm without a memory limit; the workers of a torch `DataLoader` need more than Docker's 64 MB."""
SCRATCH_DIRECTORY: Final = "/tmp"
THREADS_VARIABLE: Final = "OMP_NUM_THREADS"
"""Without it, torch and BLAS start a thread for each core of the machine, whatever the container's CPU limit."""
_WORLD_WRITABLE: Final = 0o1777
_LABEL_CHARACTERS: Final = 1_000
_KUBERNETES_KEYS: Final = {
    **dict.fromkeys(("namespace", "context"), "`engine` selects a Docker Engine"),
    **dict.fromkeys(("runs_claim", "conductor"), "With Docker, the conductor runs on this machine"),
    **dict.fromkeys(("node_selector", "tolerations"), "A swarm places containers by `constraints`"),
    **dict.fromkeys(("pod_template", "start_timeout_s"), "Docker has no pods"),
    "resources": "Docker takes `memory_mb`, `cpus` and `gpus`",
    "claims": "Docker takes `mounts`",
    "pull_secrets": "Docker uses the credentials of `docker login`",
    "nodes": "With Docker, all containers have the same settings",
}


@dataclass(frozen=True, kw_only=True)
class ContainerSettings:
    """What all containers of a run have in common, on one engine or in a swarm. A limit of 0 is no limit."""

    image: str
    user: str
    environment: Mapping[str, str]
    labels: Mapping[str, str]
    mounts: Sequence[Mapping[str, Any]]
    memory_bytes: int
    shared_bytes: int
    nano_cpus: int
    gpus: int
    is_read_only: bool = True
    has_init: bool = True
    no_new_privileges: bool = True
    dropped_capabilities: Sequence[str] = ("ALL",)

    @classmethod
    def from_spec(cls, spec: Containers, image: str, labels: Mapping[str, str]) -> ContainerSettings:
        """Return the settings for the key `containers` of an application."""
        memory_bytes = (spec.memory_mb or 0) << 20
        threads = {THREADS_VARIABLE: str(math.ceil(spec.cpus))} if spec.cpus else {}
        return cls(
            image=image,
            user=spec.user,
            environment={**default_environment(), **threads, **spec.env},
            labels=labels,
            mounts=[mounted(mount) for mount in spec.mounts],
            memory_bytes=memory_bytes,
            shared_bytes=memory_bytes or SHARED_BYTES,
            nano_cpus=int((spec.cpus or 0) * 1e9),
            gpus=spec.gpus or 0,
        )

    def as_container(self, nodes: Sequence[str], network: str, gpus: Mapping[str, Any]) -> dict[str, Any]:
        """Return the request that creates a container, which reads its configuration from standard input."""
        return {
            **self._common_fields(nodes),
            "Entrypoint": worker_command(None),
            "Cmd": [],
            "Env": [f"{name}={value}" for name, value in self.environment.items()],
            "Healthcheck": {"Test": ["CMD", "python", "-S", "-c", _HEALTH]},
            **dict.fromkeys(("OpenStdin", "StdinOnce", "AttachStdin", "AttachStdout", "AttachStderr"), True),
            "HostConfig": {
                "NetworkMode": network,
                "Init": self.has_init,
                "ReadonlyRootfs": self.is_read_only,
                "CapDrop": self.dropped_capabilities,
                "SecurityOpt": ["no-new-privileges"] if self.no_new_privileges else [],
                "Tmpfs": {SCRATCH_DIRECTORY: f"rw,exec,mode={_WORLD_WRITABLE:o}"},
                "ShmSize": self.shared_bytes,
                "Mounts": self.mounts,
                "Memory": self.memory_bytes,
                "MemorySwap": self.memory_bytes,  # memory and swap together, so no swap
                "NanoCpus": self.nano_cpus,
                "DeviceRequests": [{**gpus, "Capabilities": [["gpu"]]}] if self.gpus else [],
            },
        }

    def as_task(self, nodes: Sequence[str], secret: Mapping[str, str], constraints: Sequence[str]) -> dict[str, Any]:
        """Return the task template of a service, which reads its configuration from a secret."""
        limits = {"MemoryBytes": self.memory_bytes, "NanoCPUs": self.nano_cpus}
        gpus = [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": self.gpus}}] if self.gpus else []
        scratch = _tmpfs(SCRATCH_DIRECTORY, Options=[["exec"]])
        return {
            "ContainerSpec": {
                **self._common_fields(nodes),
                "Command": worker_command(f"/run/secrets/{_SECRET_NAME}"),
                "Env": self.environment,
                "Init": self.has_init,
                "ReadOnly": self.is_read_only,
                "CapabilityDrop": self.dropped_capabilities,
                "Privileges": {"NoNewPrivileges": self.no_new_privileges},
                "Mounts": [scratch, _tmpfs("/dev/shm", SizeBytes=self.shared_bytes), *self.mounts],
                "Secrets": [{**secret, "File": {"Name": _SECRET_NAME, "UID": "0", "GID": "0", "Mode": 0o444}}],
            },
            "Resources": {"Limits": limits, "Reservations": {**limits, "GenericResources": gpus}},
            "Placement": {"Constraints": constraints},
            "RestartPolicy": {"Condition": "none"},  # only the run knows which nodes may be restarted
            "Networks": [{"Target": "host"}],
        }

    def _common_fields(self, nodes: Sequence[str]) -> dict[str, Any]:
        """Return the fields that both APIs spell alike."""
        return {
            "Image": self.image,
            "User": self.user,
            "Labels": {**self.labels, "rolecall.nodes": describe_nodes(nodes)},
        }


def refuse_kubernetes_keys(app: App) -> None:
    """Raise `ConfigError` for a key of `containers` that Docker cannot apply."""
    for key, advice in _KUBERNETES_KEYS.items():
        if getattr(app.containers, key) != getattr(Containers(), key):
            hint = f"{advice}. Remove the key, or pass --set containers.{key}=null"
            raise app.source.error(("containers", key), "only the engine `kubernetes` supports this key", hint)


def default_environment() -> dict[str, str]:
    """Return the environment variables that a container has besides `containers.env`."""
    # The user has no name and no home directory in the image.
    environment = {"HOME": SCRATCH_DIRECTORY, "USER": "rolecall", "PYTHONUNBUFFERED": "1", SCRATCH: SCRATCH_DIRECTORY}
    if data := os.environ.get("ROLECALL_DATA"):
        environment["ROLECALL_DATA"] = os.path.abspath(data)
    return environment


def describe_nodes(nodes: Sequence[str]) -> str:
    """Return the nodes of a worker as the text of a label."""
    return ",".join(nodes)[:_LABEL_CHARACTERS]


def worker_command(config_file: str | None) -> list[str]:
    """Return the command of a worker that reads its configuration from a file, or else from standard input."""
    return ["python", "-c", _MAIN.format(file=config_file)]


def _tmpfs(target: str, **options: Any) -> dict[str, Any]:
    return {"Type": "tmpfs", "Target": target, "TmpfsOptions": {"Mode": _WORLD_WRITABLE, **options}}


def mounted(text: str) -> dict[str, Any]:
    """Return Docker's description of a mount such as `/data`, `/data:/there` or `/data:/there:rw`."""
    # Expansion writes mounts in full, but they may have been added to an expanded application.
    paths, mode = text.rsplit(":", 1) if text.endswith((":ro", ":rw")) else (text, "ro")
    source, target = paths.rsplit(":", 1) if ":" in paths else (paths, paths)
    return {"Type": "bind", "Source": source, "Target": target, "ReadOnly": mode == "ro"}
