"""Explain why a pod does not start or has ended, and wait for its start."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import anyio

from rolecall.core.errors import ConfigError
from rolecall.engines.launchers.kubernetes.api import (
    KubernetesApi,
    KubernetesError,
    Resource,
    container_state,
    hint_for,
)
from rolecall.engines.node.output import last_state

_LAST_LINES: Final = 5
_POLL_S: Final = 0.3
CHECK_S: Final = 2.0
"""How often a pod that has not started is examined."""
_CONFIRM_S: Final = 3.0
"""How long a permanent obstacle has to last: the cluster's caches may not have an object that was just created."""
_PERMANENT: Final = re.compile(
    r"InvalidImageName|ErrImageNeverPull|violates PodSecurity|failed quota|runAsNonRoot|couldn't find key"
    r'|(persistentvolumeclaim|secret|configmap|serviceaccount) "[^"]*" not found'
    r"|cannot be pulled.*(not found|manifest unknown|access denied|[Uu]nauthorized|no such host|x509)"
)
"""Obstacles that waiting does not remove. Others may pass: a cluster scales up, or another job frees its quota."""
_ROUTINE: Final = re.compile(r"failed to sync \w+ cache")
"""A busy kubelet reports this during healthy starts, so it is mentioned only if the time runs out."""
_PULL_FAILURES: Final = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName")
_HINTS: Final = {
    "cannot be pulled": "Check the image's name, push it to a registry that the cluster reaches, or set `pull_secrets`",
    r'"[^"]*" not found': "Create it in this namespace, or correct its name under `containers:`",
    "unbound .*PersistentVolumeClaim": "`kubectl describe pvc` shows why the claim has no volume",
    "cannot be scheduled": (
        "Check the resources, `node_selector` and `tolerations` under `containers:`, or raise its `start_timeout_s`"
    ),
}


def main_container(pod: Resource) -> str:
    """Return the name of the container that runs rolecall. An admission webhook may put a sidecar before it."""
    names: list[str] = [container["name"] for container in pod["spec"]["containers"]]
    return "rolecall" if "rolecall" in names else names[0]


def has_started(pod: Resource) -> bool:
    """Return whether the main container runs or has run."""
    return any(state.get("startedAt") for state in container_state(pod, main_container(pod)).values())


def describe_end(pod: Resource, *, is_deleted: bool = False) -> str | None:
    """Return how a pod has ended, such as "was deleted", or None if it has not. Sidecars do not count."""
    status = pod.get("status", {})
    ended = container_state(pod, main_container(pod)).get("terminated")
    if not (ended or is_deleted or status.get("phase") in ("Failed", "Succeeded")):
        return None
    if ended and ended.get("reason") == "OOMKilled":
        main = next(each for each in pod["spec"]["containers"] if each["name"] == main_container(pod))
        limit = main.get("resources", {}).get("limits", {}).get("memory")
        cause = f"OOMKilled, limit {limit}" if limit else "OOMKilled"
        return f"ran out of memory ({cause}): raise `memory_mb` under `containers:`"
    if disruption := find_condition(pod, "DisruptionTarget", "True"):
        return f"was evicted ({_reason(disruption)})"
    if status.get("reason"):
        return f"was {'evicted' if status['reason'] == 'Evicted' else 'ended by its node'} ({_reason(status)})"
    if is_deleted or "deletionTimestamp" in pod["metadata"]:
        return "was deleted"
    if ended:
        lines = (" ".join(last_state(line).split()) for line in ended.get("message", "").split("\n"))
        last = " | ".join(list(filter(None, lines))[-_LAST_LINES:])
        return f"ended with exit code {ended['exitCode']}" + (f"; its last output: {last}" if last else "")
    for each in status.get("initContainerStatuses", ()):
        if code := each["state"].get("terminated", {}).get("exitCode"):
            return f"failed: its init container {each['name']!r} ended with exit code {code}"
    return "failed"


async def find_obstacle(api: KubernetesApi, pod: Resource) -> str:
    """Return what keeps a pod from starting, or "" if nothing is known to be wrong."""
    if unscheduled := find_condition(pod, "PodScheduled", "False"):
        cause = _reason(unscheduled).partition(". ")[0]  # the rest is about the scheduler's attempts at preemption
        return f"it is Pending and cannot be scheduled ({cause})"
    status = pod.get("status", {})
    for each in (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())):
        waiting = each["state"].get("waiting", {})
        if waiting.get("reason") in _PULL_FAILURES:
            return f"the image {each['image']!r} cannot be pulled ({_reason(waiting)})"
        if waiting.get("reason") not in (None, "ContainerCreating", "PodInitializing"):
            return f"its container {each['name']!r} cannot start ({_reason(waiting)})"
    return await current_warning(api, pod)


class StartTimer:
    """Limits the wait for a pod, and passes each kind of obstacle that is not yet `reported` to `on_wait`."""

    def __init__(
        self,
        what: str,
        timeout_s: float,
        on_wait: Callable[[str], object] | None = None,
        reported: set[str] | None = None,
    ) -> None:
        self._what, self._timeout_s, self._on_wait = what, timeout_s, on_wait
        self._began = self._hopeful_at = anyio.current_time()
        self._reported = set() if reported is None else reported

    def check(self, obstacle: str) -> None:
        """Raise `ConfigError` if the time is over, or if waiting does not help against the obstacle."""
        now = anyio.current_time()
        hint = hint_for(obstacle) or next((hint for words, hint in _HINTS.items() if re.search(words, obstacle)), "")
        if not _PERMANENT.search(obstacle):
            self._hopeful_at = now
        elif now - self._hopeful_at >= _CONFIRM_S:
            raise ConfigError(self._what, f"it cannot start: {obstacle}", hint=hint)
        if now - self._began >= self._timeout_s:
            problem = f"it did not start within {self._timeout_s:g} s: {obstacle or 'it is still Pending'}"
            hint = hint or "If the image is large or the cluster is busy, raise `start_timeout_s` under `containers:`"
            raise ConfigError(self._what, problem, hint=hint)
        kind = obstacle.partition(" (")[0]
        if kind and kind not in self._reported and self._on_wait is not None and not _ROUTINE.search(obstacle):
            self._reported.add(kind)
            self._on_wait(f"waiting up to {self._timeout_s:g} s for {self._what}: {obstacle}")


async def wait_for_job(
    api: KubernetesApi, name: str, timeout_s: float, on_wait: Callable[[str], object] | None = None
) -> Resource:
    """Return the running pod of a Job, or its last pod if the Job has finished; `describe_end` tells which.

    Raises:
        ConfigError: no pod starts within the timeout, or the Job is deleted or has finished without a pod.
    """
    what = f"the pod of Job {name}"
    timer, check_at = StartTimer(what, timeout_s, on_wait), anyio.current_time() + CHECK_S
    while True:
        job = await api.get("Job", name)
        if job is None or "deletionTimestamp" in job["metadata"]:
            raise ConfigError(f"Job {name}", "it was deleted")
        pods = await api.list("Pod", job["spec"]["selector"]["matchLabels"])
        pods.sort(key=lambda pod: pod["metadata"]["creationTimestamp"])
        if finished := find_condition(job, "Failed", "True") or find_condition(job, "Complete", "True"):
            if not pods:
                raise ConfigError(f"Job {name}", f"it has ended, and its pod is gone ({_reason(finished)})")
            return pods[-1]
        # A pod that a sidecar keeps running is returned too: its Job would never finish.
        active = [pod for pod in pods if pod["status"].get("phase") in ("Pending", "Running")]
        active = [pod for pod in active if "deletionTimestamp" not in pod["metadata"]]
        if active and has_started(active[-1]):
            return active[-1]
        if anyio.current_time() >= check_at:
            check_at = anyio.current_time() + CHECK_S
            obstacle = await (find_obstacle(api, active[-1]) if active else current_warning(api, job))
            timer.check(obstacle or ("the Job is suspended" if job["spec"].get("suspend") else ""))
        await anyio.sleep(_POLL_S)


async def current_warning(api: KubernetesApi, item: Resource) -> str:
    """Return an object's latest event if it is a warning. Only events tell of failed mounts and refused pods."""
    with suppress(KubernetesError):  # the right to list events is optional
        events = await api.list("Event", fields={"involvedObject.uid": item["metadata"]["uid"]})
        events = [event for event in events if event.get("reason") not in ("FailedScheduling", "Scheduled", "Resumed")]
        events.sort(key=lambda event: (event.get("lastTimestamp") or "", event["metadata"]["name"]))
        if events and events[-1].get("type") == "Warning":
            return f"Kubernetes reports {events[-1].get('reason')} ({events[-1].get('message', '').strip()})"
    return ""


def find_condition(item: Resource, kind: str, status: str) -> Resource | None:
    """Return an object's condition of a type, if it has this status."""
    conditions = item.get("status", {}).get("conditions") or ()
    return next((each for each in conditions if (each["type"], each["status"]) == (kind, status)), None)


def _reason(state: Resource) -> str:
    return ": ".join(" ".join(state[key].split()) for key in ("reason", "message") if state.get(key))
