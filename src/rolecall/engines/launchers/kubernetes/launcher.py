"""The engine that runs in the conductor's pod. Its workers are Pods, which that pod owns."""

from __future__ import annotations

import asyncio
import math
import os
from collections import defaultdict
from collections.abc import Coroutine
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Self

import anyio
import anyio.to_thread
import msgspec

from rolecall.app.containers import patterns_of
from rolecall.core.errors import ApplicationFailed, ConfigError, list_some
from rolecall.engines.conductor.run_state import RunResult, RunState
from rolecall.engines.handle import OnControl
from rolecall.engines.launchers.docker.modules import WorkerFiles
from rolecall.engines.launchers.kubernetes import manifests
from rolecall.engines.launchers.kubernetes.api import KubernetesError, Resource, connect
from rolecall.engines.launchers.kubernetes.diagnosis import (
    CHECK_S,
    StartTimer,
    describe_end,
    find_obstacle,
    has_started,
)
from rolecall.engines.launchers.kubernetes.pod_spec import count_cpus
from rolecall.engines.launchers.workers import Launcher, WorkerEngine, WorkerHost
from rolecall.engines.node.process import WorkerConfig

_DEFAULT_WORKERS: Final = 2
_AT_ONCE: Final = 16
"""How many pods are created or removed at a time."""
_STATUS_S: Final = 15.0
"""How long a kubelet may take to report that a container has ended."""
_LAST_LINES_S: Final = 5.0
_REMOVE_S: Final = 30.0
_NAMED_PODS: Final = 3


class PodEngine(WorkerEngine):
    """Runs one application in Pods. `workers` applies to each group of nodes that have the same settings."""

    _exit_delay_s = _STATUS_S

    def __init__(self, run: RunState, on_control: OnControl | None = None, *, workers: int | str | None = None) -> None:
        super().__init__(run, on_control, workers=workers)
        self._launcher = PodLauncher(run)

    async def run(self) -> RunResult:
        """See `WorkerEngine`."""
        try:
            return await super().run()
        except ApplicationFailed as failure:  # a link may break seconds before Kubernetes says why
            ends = [f"The pod {end}" for end in self._launcher.losses[-_NAMED_PODS:] if end not in str(failure)]
            if ends:
                failure.args = (". ".join([str(failure).rstrip("."), *ends]) + ".",)
            raise

    async def plan_manifests(self, name: str) -> list[Resource]:
        """Return the first workers' Pods, and their Secrets without data, for the Job `name`. It needs no cluster.

        Raises:
            ConfigError: the settings are invalid, or the project is too large for a Secret.
        """
        await self._make_portable()
        self._launcher_of = self._launchers()
        files = await anyio.to_thread.run_sync(WorkerFiles, self._run.application, self._app.containers)
        manifests.secret(name, name, files.modules)  # checks the size
        planned = []
        for worker, nodes, _ in await anyio.to_thread.run_sync(self._plan_workers):
            pod = manifests.name_worker(name, worker)
            planned += [manifests.secret(name, pod, {}), manifests.worker_pod(self._app, name, pod, nodes)]
        return planned

    def _launchers(self) -> dict[str, Launcher]:
        return dict.fromkeys(self._app.nodes, self._launcher)

    def _default_workers(self) -> int:
        return _DEFAULT_WORKERS

    def _share_threads(self, workers: int) -> int | None:
        return None  # the launcher takes the pod's CPUs

    def _separate(self, names: list[str]) -> list[list[str]]:
        groups = defaultdict[tuple[int, tuple[str, ...]], list[str]](list)
        for index, part in enumerate(super()._separate(names)):
            for name in part:
                groups[index, patterns_of(self._app.containers, name)].append(name)
        return list(groups.values())

    async def _start(self) -> None:
        await super()._start()
        places = self._conductor.places
        places.later = dict.fromkeys(places.later, "kubernetes")  # for `rolecall offload --into kubernetes`

    def _cut_off(self, peer: str, why: str) -> None:
        if peer in self._peers and not self._is_over:
            self._launcher.expect_end(self._peers[peer])
        super()._cut_off(peer, why)


@dataclass
class _WorkerPod:
    """The Pod of a worker; its Secret has the same name."""

    name: str
    state: Resource = field(default_factory=dict)
    end: str = ""
    is_cut_off: bool = False
    settled: anyio.Event = field(default_factory=anyio.Event)
    """Set when it has started, or has ended without starting."""
    ended: anyio.Event = field(default_factory=anyio.Event)

    def finish(self, end: str) -> None:
        """Record how it has ended, unless that is known."""
        self.end = self.end or end
        self.settled.set()
        self.ended.set()


class PodLauncher:
    """Starts workers as Pods, and follows all of them with one watch; see `Launcher`."""

    kind, replacements = "pod", 0
    host: str

    def __init__(self, run: RunState) -> None:
        self._run, self._app = run, run.app
        self._pods: dict[str, _WorkerPod] = {}  # by name, until they are removed
        self._pod_of: dict[WorkerHost, _WorkerPod] = {}
        self._stack = AsyncExitStack()
        self._background: set[asyncio.Task[None]] = set()
        self._requests = asyncio.Semaphore(_AT_ONCE)
        self._obstacles: set[str] = set()  # already reported; a hundred pods may have the same one
        self.losses: list[str] = []
        """The name and the end of each pod that has failed."""

    async def __aenter__(self) -> Self:
        self.host, self._job = os.environ["ROLECALL_POD_IP"], os.environ["ROLECALL_JOB"]
        own = {"name": os.environ["ROLECALL_POD_NAME"], "uid": os.environ["ROLECALL_POD_UID"]}
        self._owner = {"apiVersion": "v1", "kind": "Pod", "metadata": own}
        self._files = await anyio.to_thread.run_sync(WorkerFiles, self._run.application, self._app.containers)
        self._api = await self._stack.enter_async_context(connect(os.environ["ROLECALL_POD_NAMESPACE"]))
        self._stack.push_async_callback(self._remove_all)
        self._spawn(self._watch_pods())
        return self

    async def __aexit__(self, *error: object) -> None:
        with anyio.CancelScope(shield=True):
            await self._stack.aclose()

    async def start(self, worker: WorkerHost, config: WorkerConfig) -> None:
        """Return when the worker's container has started; raise `ConfigError` with the reason if it does not."""
        app, name = self._app, manifests.name_worker(self._job, worker.name)
        manifest = manifests.worker_pod(app, self._job, name, worker.nodes, self._owner)
        if len(worker.nodes) > 1:
            threads = app.limits.compute_threads or count_cpus(manifest, "limits") or count_cpus(manifest, "requests")
            config = msgspec.structs.replace(config, compute_threads=threads)
        encoded = await anyio.to_thread.run_sync(self._files.encode, config, "::" if ":" in self.host else "0.0.0.0")
        secret = manifests.secret(self._job, name, {manifests.WORKER_KEY: encoded}, self._owner)
        what = f"the pod of {list_some(worker.nodes)}"
        warn = partial(self._run.log, "warning", "kubernetes")
        timer = StartTimer(what, app.containers.start_timeout_s, warn, self._obstacles)
        pod = self._pods[name] = self._pod_of[worker] = _WorkerPod(name)
        try:
            await self._create(secret, timer)
            created = await self._create(manifest, timer)
            pod.state = pod.state or created
            pause_s = CHECK_S
            while not await _is_set_within(pod.settled, pause_s):
                with suppress(KubernetesError):  # an expired watch misses a pod that came and went meanwhile
                    if await self._api.get("Pod", name) is None:
                        pod.finish("was deleted")
                timer.check(await find_obstacle(self._api, pod.state))
                pause_s = CHECK_S * math.ceil(len(self._pods) / _AT_ONCE)  # limits the rate of requests
            if not has_started(pod.state):
                raise ConfigError(what, f"before it started, it {pod.end}")
        except BaseException:
            self._spawn(self._remove(name))
            raise
        worker.id = name
        self._spawn(self._follow(worker, pod, worker.output.reader("stdout")))  # a pod's log merges both streams

    def expect_end(self, worker: WorkerHost) -> None:
        """End a worker whose link has broken, but first wait for the cause, which deleting its pod would hide."""

        async def wait(pod: _WorkerPod) -> None:
            if not await _is_set_within(pod.ended, _STATUS_S):
                silent = f"did not respond on the Kubernetes node {pod.state['spec'].get('nodeName')}, and was deleted"
                pod.finish(describe_end(pod.state, is_deleted="deletionTimestamp" in pod.state["metadata"]) or silent)

        if (pod := self._pod_of.get(worker)) and not pod.is_cut_off:
            pod.is_cut_off = True
            self._spawn(wait(pod))

    async def kill(self, worker: WorkerHost) -> None:
        """See `Launcher`."""
        if not (pod := self._pod_of[worker]).is_cut_off:
            pod.finish("was killed")

    async def _create(self, manifest: Resource, timer: StartTimer) -> Resource:
        """Create an object. A full quota is waited for: it may still count the pod that this one replaces."""
        while True:
            try:
                async with self._requests:
                    with anyio.CancelScope(shield=True):  # else it could be created after its removal
                        return await self._api.create(manifest)
            except KubernetesError as error:
                if "exceeded quota" not in error.reason:
                    raise
                timer.check(f"the namespace's quota is full ({error.reason})")
            await anyio.sleep(CHECK_S)

    async def _watch_pods(self) -> None:
        labels = {manifests.RUN_LABEL: self._job, manifests.COMPONENT_LABEL: "worker"}
        try:
            async with aclosing(self._api.watch("Pod", labels)) as events:
                async for event, state in events:
                    name = state["metadata"]["name"]
                    if pod := self._pods.get(name):
                        pod.state = state
                        if end := describe_end(state, is_deleted=event == "DELETED"):
                            pod.finish(end)
                        elif has_started(state):
                            pod.settled.set()
                    elif event == "ADDED":  # an evicted conductor's pod remains, and so do its workers
                        self._spawn(self._remove(name))
        except Exception as error:  # no pod's start or end would be noticed
            self._run.end(error)

    async def _follow(self, worker: WorkerHost, pod: _WorkerPod, output: asyncio.Protocol) -> None:
        """Relay a pod's output until it ends; then remove it, and report the end."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._relay, pod.name, output)
            await pod.ended.wait()
            has_exited = describe_end(pod.state) is not None
            tasks.cancel_scope.deadline = anyio.current_time() + (_LAST_LINES_S if has_exited else 0)
        if pod.end not in ("ended with exit code 0", "was killed"):
            self.losses.append(f"{pod.name} {pod.end}")
            if pod.is_cut_off:  # its loss has been logged without the cause
                self._run.log("warning", worker.name, f"its pod {pod.name} {pod.end}")
        worker.end = pod.end
        worker.over.set()
        await self._remove(pod.name)

    async def _relay(self, name: str, output: asyncio.Protocol) -> None:
        try:
            async with aclosing(self._api.follow_logs(name, manifests.CONTAINER)) as chunks:
                async for chunk in chunks:
                    output.data_received(chunk)
        except ConfigError as error:
            self._run.log("warning", "kubernetes", f"a worker's output is not shown: {error}")
        finally:
            output.connection_lost(None)

    async def _remove(self, name: str) -> None:
        """Delete a Pod and its Secret. If that fails, it is tried again when the run ends."""
        pod = self._pods.get(name)
        # Sidecars get their grace period. Any other pod may be on a lost node, which would never confirm its end.
        has_exited = pod is not None and bool(pod.state) and describe_end(pod.state) is not None
        with suppress(ConfigError):
            async with self._requests:
                await self._api.delete("Secret", name)
                await self._api.delete("Pod", name, grace_s=None if has_exited else 0)
            self._pods.pop(name, None)

    async def _remove_all(self) -> None:
        for task in self._background:
            task.cancel()
        await asyncio.gather(*self._background, return_exceptions=True)
        with anyio.move_on_after(_REMOVE_S):  # what remains is deleted with the conductor's pod
            await asyncio.gather(*map(self._remove, list(self._pods)))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)


async def _is_set_within(event: anyio.Event, seconds: float) -> bool:
    with anyio.move_on_after(seconds):
        await event.wait()
    return event.is_set()
