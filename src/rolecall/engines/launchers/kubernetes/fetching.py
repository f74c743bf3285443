"""Copy a run directory from its volume claim. Only a pod can read a claim, so a short-lived Job serves it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio

from rolecall.app.spec import Containers
from rolecall.core.errors import ConfigError
from rolecall.engines.launchers.kubernetes import manifests
from rolecall.engines.launchers.kubernetes.api import KubernetesApi, KubernetesError, Resource
from rolecall.engines.launchers.kubernetes.diagnosis import describe_end, wait_for_job
from rolecall.engines.launchers.kubernetes.job_client import JobClient, PodUnreachable
from rolecall.engines.launchers.kubernetes.pod_spec import CONTAINER, build_pod
from rolecall.engines.launchers.kubernetes.protocol import RUNS_DIR, SECRET_KEY
from rolecall.engines.launchers.kubernetes.runs import CONTAINER_FIELDS, POD_FIELDS, StoredRun
from rolecall.wire.transport.identity import new_secret

_POLL_S: Final = 0.3
_DEADLINE_S: Final = 12 * 3600  # removes a Job whose pod never starts, if the command was killed
_RESOURCES: Final = {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"cpu": "1", "memory": "512Mi"}}


async def fetch_from_claim(
    api: KubernetesApi, run: str, stored: StoredRun, directory: Path, timeout_s: float, on_wait: Callable[[str], object]
) -> list[str]:
    """Copy the files of a run into a directory, and return their names. `timeout_s` limits the start of the pod."""
    name, secret = manifests.name_worker(run, "fetch"), new_secret()
    try:
        job = await api.create(_build_job(run, name, stored))
        await api.create(manifests.secret(run, name, {SECRET_KEY: secret}, job))
        pod = (await wait_for_job(api, name, timeout_s, on_wait))["metadata"]["name"]
        async with JobClient.open(api, pod, secret) as client:
            await _wait_for_server(api, pod, client, timeout_s)
            return await client.fetch_directory(directory)
    finally:
        with anyio.CancelScope(shield=True), suppress(KubernetesError):  # the Job also ends by itself
            await api.delete("Job", name)


async def _wait_for_server(api: KubernetesApi, name: str, client: JobClient, timeout_s: float) -> None:
    with anyio.move_on_after(timeout_s):
        while True:
            with suppress(PodUnreachable):
                await client.list_files()
                return
            pod = await api.get("Pod", name)
            if end := "was deleted" if pod is None else describe_end(pod):
                raise ConfigError(
                    f"pod {name}", f"it {end}", hint="Pass --image with one that has rolecall[kubernetes]"
                )
            await anyio.sleep(_POLL_S)
    raise ConfigError(f"pod {name}", f"it did not answer within {timeout_s:g} s", hint="Raise --timeout")


def _build_job(run: str, name: str, stored: StoredRun) -> Resource:
    labels = {manifests.RUN_LABEL: run, manifests.COMPONENT_LABEL: "fetch"}
    # A ReadWriteOnce claim that another run is using can be mounted only on that run's node.
    conductors = {"matchLabels": {manifests.COMPONENT_LABEL: "conductor"}}
    nearby = {"weight": 100, "podAffinityTerm": {"labelSelector": conductors, "topologyKey": "kubernetes.io/hostname"}}
    # Other users can edit the claim's annotation, so `stored` must not set the account, volumes or command.
    container = {key: value for key, value in stored.container.items() if key in CONTAINER_FIELDS}
    pod = {key: value for key, value in stored.pod.items() if key in POD_FIELDS} | {
        "containers": [{"name": CONTAINER, **container}],
        "affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [nearby]}},
    }
    settings = Containers(claims=[f"{stored.claim}:{RUNS_DIR}:ro"], resources=_RESOURCES)
    command = ["python", "-P", "-m", f"{__package__}.claim_reader", run]
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name, "labels": labels},
        "spec": {
            "backoffLimit": 0,
            "activeDeadlineSeconds": _DEADLINE_S,
            "ttlSecondsAfterFinished": 30,
            "template": build_pod(settings, command, name, {"metadata": {"labels": labels}, "spec": pod}),
        },
    }
