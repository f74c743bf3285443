"""Follows the conductor's Job through broken connections and replaced pods, until its run has an outcome."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import anyio

from rolecall import __version__
from rolecall.core.errors import ApplicationFailed, ConfigError, NodeLost, RolecallError
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.handle import CONDUCTOR, FORWARDED_CONTROL
from rolecall.engines.launchers.kubernetes.api import KubernetesApi, KubernetesError, Resource, container_state
from rolecall.engines.launchers.kubernetes.diagnosis import describe_end, main_container, wait_for_job
from rolecall.engines.launchers.kubernetes.forwarding import forward
from rolecall.engines.launchers.kubernetes.job_client import JobClient, PodUnreachable
from rolecall.engines.launchers.kubernetes.manifests import EXIT_EVICTED, REPLACED_EXITS
from rolecall.engines.launchers.kubernetes.mirroring import FileMirror, RecordMirror
from rolecall.engines.launchers.kubernetes.protocol import CONTROL_PORT, OUTCOME_FILE, SILENCE_S

_POLL_S: Final = 0.2
_BACKLOG: Final = 1_000
"""After a reply with this many records, more are probably waiting."""
_RETRY_S: Final = 0.5
_WARN_S: Final = 10.0
_IMAGE_PROBLEMS: Final = {
    r"No module named '?rolecall'?(\)|$)": "has no rolecall",
    r"No module named '?rolecall\.": "has an older release of rolecall",
    r"needs kubernetes.asyncio": "lacks rolecall's extra `kubernetes`",
    r"this image has (rolecall \S+),": r"has \1",
    r"executable file not found": "has no `python` on its PATH",
}


class JobFollower:
    """Uploads a run's inputs, and mirrors its records and files. With `detaches`, it leaves once the run is at work."""

    def __init__(
        self,
        api: KubernetesApi,
        name: str,
        secret: bytes,
        run: RunState,
        *,
        inputs: Mapping[str, Path],
        scratch: Path,
        mirror_files: Callable[[], FileMirror],
        detaches: bool,
    ) -> None:
        self.records: RecordMirror = RecordMirror(run)
        self.has_begun: bool = False
        """Whether a pod has received the inputs."""
        self.is_detached: bool = False
        self._api, self._name, self._secret, self._run = api, name, secret, run
        self._inputs, self._scratch, self._mirror_files, self._detaches = inputs, scratch, mirror_files, detaches
        self._spec = run.app.containers
        self._warn = partial(run.log, "warning", f"Job {name}")
        self._pod: Resource | None = None
        self._position, self._files = 0, mirror_files()
        self._contact_s, self._has_answered, self._has_warned = anyio.current_time(), False, False

    async def follow(self) -> Path | None:
        """Return the file of the outcome; None if the run was detached, or was stopped before it began.

        Raises:
            ConfigError: the pod does not start, or the Job was deleted.
            ApplicationFailed: the pod was lost, and none takes its place.
            PodUnreachable: the connection could not be restored.
        """
        async with beside(partial(self._cancel_if_stopped, scope := anyio.CancelScope())):
            with scope:
                while True:
                    try:
                        return await self._attend(await self._find_pod())
                    except (PodUnreachable, KubernetesError) as error:
                        if isinstance(error, KubernetesError) and not error.is_transient:
                            raise
                        self._note_outage(error)
                    await anyio.sleep(_RETRY_S)
        return None

    async def _cancel_if_stopped(self, scope: anyio.CancelScope) -> None:
        await self._run.stop.wait()
        if not self.has_begun:
            scope.cancel()

    def _note_outage(self, error: RolecallError) -> None:
        silent_s = anyio.current_time() - self._contact_s
        if silent_s > SILENCE_S:
            raise PodUnreachable(f"Job {self._name}: no connection for {SILENCE_S:g} s: {error}") from None
        if silent_s > _WARN_S and self._has_answered and not self._has_warned:
            self._has_warned = True
            self._warn(f"reconnecting for up to {SILENCE_S:g} s: {error}")

    async def _find_pod(self) -> str:
        """Return the name of the conductor's pod, or wait for the next one if it has ended."""
        if (last := self._pod) is not None:
            now = await self._api.get("Pod", last["metadata"]["name"])
            if (end := describe_end(now or last, is_deleted=now is None)) is None:
                self._pod = now
                return str(last["metadata"]["name"])
            await self._require_replacement(now or last, end)
            self._pod = None
        pod = await wait_for_job(self._api, self._name, self._spec.start_timeout_s, self._warn)
        if pod["status"].get("phase") in ("Failed", "Succeeded"):  # the Job has finished
            raise await self._explain_end(pod, describe_end(pod) or "has ended")
        if not self.has_begun:  # from now on, the pod itself notices if this process is gone
            await self._api.patch("Job", self._name, {"spec": {"activeDeadlineSeconds": None}})
        self._pod, self._position, self._files = pod, 0, self._mirror_files()
        self._contact_s, self._has_answered = anyio.current_time(), False
        self.records.begin_pod()
        return str(pod["metadata"]["name"])

    async def _require_replacement(self, pod: Resource, end: str) -> None:
        if await self._api.get("Job", self._name) is None:
            raise _lost(f"its Job {self._name} was deleted")
        ended = container_state(pod, main_container(pod)).get("terminated", {})
        is_killed = ended.get("exitCode", EXIT_EVICTED) in REPLACED_EXITS and ended.get("reason") != "OOMKilled"
        if not (self._spec.runs_claim and is_killed):
            raise await self._explain_end(pod, end)
        self._warn(f"the conductor's pod {pod['metadata']['name']} {end}; a new one resumes from its last checkpoint")

    async def _explain_end(self, pod: Resource, end: str) -> RolecallError:
        name, container, output = pod["metadata"]["name"], main_container(pod), ""
        with suppress(KubernetesError):
            output = (await self._api.logs(name, container, tail=5)).strip()
        for pattern, problem in () if self.has_begun else _IMAGE_PROBLEMS.items():
            if found := re.search(pattern, f"{end}\n{output}", re.MULTILINE):
                image = next(each["image"] for each in pod["spec"]["containers"] if each["name"] == container)
                hint = f"It needs rolecall[kubernetes]=={__version__}; `rolecall image` builds such an image"
                return ConfigError(f"image {image}", f"it {found.expand(problem)}", hint=hint)
        if output and "exit code" in end:
            end += f"; its last output: {' | '.join(output.splitlines())}"
        elif not self._spec.runs_claim and "OOMKilled" not in end:
            end += ". With `runs_claim` under `containers:`, a run survives this"
        return _lost(f"its pod {name} {end}")

    async def _attend(self, pod: str) -> Path | None:
        async with JobClient.open(self._api, pod, self._secret) as client:
            async with beside(partial(self._files.follow, client)):
                await self._relay(client, pod)
            if not self.is_detached:
                await self._files.update(client)
                await client.download((await client.list_files())[OUTCOME_FILE], self._scratch)
            with suppress(PodUnreachable):  # it may exit before it answers
                await client.release()
        return None if self.is_detached else self._scratch / OUTCOME_FILE

    async def _relay(self, client: JobClient, pod: str) -> None:
        """Pass on records and a stop, until the run has ended or is detached."""
        publish = FORWARDED_CONTROL.get(None)
        async with AsyncExitStack() as stack:
            while True:
                if self._run.stop.is_set():
                    await client.stop()
                found = await client.read_records(self._position)
                self._contact_s, self._has_answered, self._has_warned = anyio.current_time(), True, False
                self._position = found.position
                for record in found.records:
                    self.records.replay(record)
                if found.phase == "waiting":
                    for name, path in self._inputs.items():
                        await client.upload(name, path)
                self.has_begun = True
                self.is_detached = self._detaches and found.phase == "running" and not self._run.stop.is_set()
                if found.phase == "ended" or self.is_detached:
                    return
                if found.phase == "running" and publish is not None:
                    address = await stack.enter_async_context(forward(self._api, pod, CONTROL_PORT))
                    stack.enter_context(publish(address, self._secret))
                    publish = None
                if len(found.records) < _BACKLOG:
                    await anyio.sleep(_POLL_S)


def _lost(why: str) -> ApplicationFailed:
    failure = ApplicationFailed.rebuilt(f"the conductor was lost: {why}.", {"role": str(CONDUCTOR)})
    failure.__cause__ = NodeLost(CONDUCTOR, why, "unknown")
    return failure


@asynccontextmanager
async def beside(work: Callable[[], Coroutine[Any, Any, None]]) -> AsyncIterator[None]:
    """Run a task as long as the body; raise the first error of either without a group around it."""
    try:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(work)
            yield
            tasks.cancel_scope.cancel()
    except ExceptionGroup as group:
        raise group.exceptions[0] from group.exceptions[0].__cause__
