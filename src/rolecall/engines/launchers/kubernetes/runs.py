"""The ids and states of the runs in a namespace.

A finished Job is soon deleted, so each run is also recorded in an annotation of the volume claim that has its results.
"""

from __future__ import annotations

import logging
import re
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, Literal

import anyio
import msgspec

from rolecall.core.errors import ConfigError, RolecallError
from rolecall.engines.launchers.kubernetes.api import KubernetesApi, KubernetesError, Resource, container_state
from rolecall.engines.launchers.kubernetes.diagnosis import (
    current_warning,
    describe_end,
    find_condition,
    find_obstacle,
    has_started,
    main_container,
)
from rolecall.engines.launchers.kubernetes.job_client import JobClient, read_secret
from rolecall.engines.launchers.kubernetes.manifests import COMPONENT_LABEL, REPLACED_EXITS, RUN_LABEL
from rolecall.engines.launchers.kubernetes.protocol import RUNS_DIR

logger = logging.getLogger(__name__)

_NAME: Final = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_ID: Final = re.compile(rf"k8s:(?P<namespace>{_NAME})?(?:/(?P<name>{_NAME}))?(?:@(?P<context>.+))?")
_CLAIM: Final = "PersistentVolumeClaim"
_ANNOTATION: Final = "rolecall.run/"
_ANNOTATION_BYTES: Final = 128 << 10  # half of what Kubernetes allows for an object
_ANSWER_S: Final = 10.0
_ENDS: Final = {"ok": "it finished", "stopped": "it was stopped", "failed": "it failed"}
POD_FIELDS: Final = ("imagePullSecrets", "nodeSelector", "tolerations", "securityContext")
CONTAINER_FIELDS: Final = ("image", "imagePullPolicy")


@dataclass(frozen=True)
class ClusterRunId:
    """`k8s:NAMESPACE/NAME@CONTEXT`. Without a name, it stands for all runs; the other parts default as in kubectl."""

    namespace: str | None
    name: str
    context: str | None = None

    def __str__(self) -> str:
        name, context = f"/{self.name}" if self.name else "", f"@{self.context}" if self.context else ""
        return f"k8s:{self.namespace or ''}{name}{context}"

    @classmethod
    def parse(cls, text: str, *, needs_name: bool = True) -> ClusterRunId:
        """Return the id in a text, or raise `ConfigError`."""
        found = _ID.fullmatch(text)
        if found is None or (needs_name and not found["name"]):
            form = "k8s:NAMESPACE/NAME" if needs_name else "k8s:NAMESPACE"
            hint = "`rolecall ps k8s:` lists the runs of your current namespace"
            raise ConfigError(repr(text), f"expected {form} or {form}@CONTEXT", hint=hint)
        return cls(found["namespace"], found["name"] or "", found["context"])


class StoredRun(msgspec.Struct, frozen=True):
    """The claim with a run's results, and the settings of a pod that can read them."""

    claim: str
    began_s: int = 0
    pod: dict[str, Any] = {}
    container: dict[str, Any] = {}
    end: str = ""


@dataclass(frozen=True)
class ClusterRunState:
    """What the cluster knows about a run. `pod` is set while the conductor runs."""

    phase: Literal["pending", "running", "stopping", "restarting", "ended"]
    why: str
    began_s: float
    stored: StoredRun | None
    pod: str | None = None
    is_held: bool = False
    """Whether a sidecar keeps the Job from finishing."""


async def remember_run(api: KubernetesApi, job: Resource) -> None:
    """Record a Job on its claim, if it has one. The oldest records make room; their files stay."""
    if (stored := _find_storage(job, time.time())) is None:
        return
    try:
        if (claim := await api.get(_CLAIM, stored.claim)) is None:
            return
        changes: dict[str, str | None] = {_ANNOTATION + job["metadata"]["name"]: msgspec.json.encode(stored).decode()}
        size = 0
        for name, earlier in sorted(_read_records(claim).items(), key=lambda item: -item[1].began_s):
            size += len(_ANNOTATION + name) + len(msgspec.json.encode(earlier))
            if size > _ANNOTATION_BYTES:
                changes[_ANNOTATION + name] = None
        await api.patch(_CLAIM, stored.claim, {"metadata": {"annotations": changes}})
    except KubernetesError as error:
        logger.warning("`rolecall fetch` will need --claim and --image for this run. %s", error)


async def remember_end(api: KubernetesApi, name: str, claim: str | None, status: str) -> None:
    """Add the status of a run to its record, if possible. The conductor itself has no rights on claims."""
    with anyio.move_on_after(_ANSWER_S, shield=True), suppress(ConfigError):
        if claim and (found := await api.get(_CLAIM, claim)) and (stored := _read_records(found).get(name)):
            record = msgspec.json.encode(msgspec.structs.replace(stored, end=_ENDS.get(status, "it was interrupted")))
            await api.patch(_CLAIM, claim, {"metadata": {"annotations": {_ANNOTATION + name: record.decode()}}})


async def ask_conductor(api: KubernetesApi, name: str, state: ClusterRunState) -> ClusterRunState:
    """Refine the state of a run by what only its pod knows, if that answers."""
    if state.pod is not None:
        with anyio.move_on_after(_ANSWER_S), suppress(RolecallError):
            async with JobClient.open(api, state.pod, await read_secret(api, name)) as client:
                phase = await client.read_phase()
            if phase == "stopping":
                return replace(state, phase="stopping")
            if phase == "ended":
                return replace(state, phase="ended", why="its pod waits for the submitter")
    return state


async def has_conductor(api: KubernetesApi, name: str) -> bool:
    """Return whether a conductor may still write, which it does for a while after its Job was deleted."""
    return not all(map(describe_end, await api.list("Pod", {RUN_LABEL: name, COMPONENT_LABEL: "conductor"})))


async def find_run(api: KubernetesApi, name: str) -> ClusterRunState | None:
    """Return the state of a run, or None if it has neither a Job nor a record."""
    job = await api.get("Job", name)
    if job is not None and _is_conductor(job):
        return await _examine(api, job)
    return (await _list_recorded(api)).get(name)


async def list_runs(api: KubernetesApi) -> dict[str, ClusterRunState]:
    """Return the runs of the namespace by name, the oldest first."""
    jobs = filter(_is_conductor, await api.list("Job", RUN_LABEL))
    runs = await _list_recorded(api)
    for job in jobs:
        name, state = job["metadata"]["name"], await _examine(api, job)
        if state.phase != "ended" or state.why or name not in runs:  # otherwise the record may know more
            runs[name] = state
    return dict(sorted(runs.items(), key=lambda item: item[1].began_s))


async def describe_waiting_worker(api: KubernetesApi, name: str) -> str:
    """Return why a worker of a run has not started, or "" if none is waiting."""
    pods = await api.list("Pod", {RUN_LABEL: name, COMPONENT_LABEL: "worker"}, fields={"status.phase": "Pending"})
    if not pods:
        return ""
    pod = min(pods, key=lambda pod: "nodeName" in pod["spec"])  # an unscheduled one waits longest
    return f"the worker's pod {pod['metadata']['name']}: {await find_obstacle(api, pod) or 'it is starting'}"


def _is_conductor(job: Resource) -> bool:
    return bool(job["metadata"].get("labels", {}).get(RUN_LABEL) == job["metadata"]["name"])


async def _examine(api: KubernetesApi, job: Resource) -> ClusterRunState:
    began_s = datetime.fromisoformat(job["metadata"]["creationTimestamp"]).timestamp()
    stored = _find_storage(job, began_s)
    pods = await api.list("Pod", job["spec"]["selector"]["matchLabels"])
    pod = max(pods, key=lambda pod: pod["metadata"]["creationTimestamp"], default=None)
    end = pod and describe_end(pod, is_deleted="deletionTimestamp" in pod["metadata"])
    why = f"its conductor {end}" if end else ""
    if find_condition(job, "Complete", "True") or (pod and pod["status"].get("phase") == "Succeeded"):
        return ClusterRunState("ended", "", began_s, stored)
    if failed := find_condition(job, "Failed", "True") or find_condition(job, "FailureTarget", "True"):
        return ClusterRunState("ended", why or failed.get("message", ""), began_s, stored)
    if "deletionTimestamp" in job["metadata"]:
        return ClusterRunState("ended", "its Job was deleted", began_s, stored)
    code = container_state(pod, main_container(pod)).get("terminated", {}).get("exitCode") if pod else None
    if pod and code not in (None, *REPLACED_EXITS):  # the Job does not replace this pod
        is_held = len(pod["spec"]["containers"]) > 1
        reasons = ["a sidecar keeps its Job, which `rolecall stop` deletes" if is_held else "", why if code else ""]
        return ClusterRunState("ended", "; ".join(filter(None, reasons)), began_s, stored, is_held=is_held)
    if end:
        return ClusterRunState("restarting" if stored else "ended", why, began_s, stored)
    if pod is not None and has_started(pod):
        return ClusterRunState("running", "", began_s, stored, pod["metadata"]["name"])
    if job["spec"].get("suspend"):
        why = "its Job is suspended"
    elif pod is None:
        why = await current_warning(api, job) or "its conductor has no pod yet"
    else:
        why = f"the conductor's pod: {await find_obstacle(api, pod) or 'it is starting'}"
    return ClusterRunState("restarting" if job.get("status", {}).get("failed") else "pending", why, began_s, stored)


def _find_storage(job: Resource, began_s: float) -> StoredRun | None:
    spec = job["spec"]["template"]["spec"]
    claims = {each["name"]: each.get("persistentVolumeClaim") for each in spec.get("volumes", ())}
    for container in spec["containers"]:
        for mount in container.get("volumeMounts", ()):
            if mount["mountPath"] == RUNS_DIR and (claim := claims.get(mount["name"])):
                pod = {key: spec[key] for key in POD_FIELDS if key in spec}
                own = {key: container[key] for key in CONTAINER_FIELDS if key in container}
                return StoredRun(claim["claimName"], int(began_s), pod, own)
    return None


async def _list_recorded(api: KubernetesApi) -> dict[str, ClusterRunState]:
    try:
        claims = await api.list(_CLAIM)
    except KubernetesError as error:
        if error.status != 403:  # rights on claims are optional
            raise
        return {}
    return {
        name: ClusterRunState("ended", stored.end, stored.began_s, stored)
        for claim in claims
        for name, stored in _read_records(claim).items()
    }


def _read_records(claim: Resource) -> dict[str, StoredRun]:
    found = {}
    for key, value in claim["metadata"].get("annotations", {}).items():
        if key.startswith(_ANNOTATION):
            with suppress(msgspec.DecodeError):
                stored = msgspec.json.decode(value, type=StoredRun)
                found[key.removeprefix(_ANNOTATION)] = msgspec.structs.replace(stored, claim=claim["metadata"]["name"])
    return found
