"""Control of a run in a Kubernetes cluster, from any machine that has the kubeconfig."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread
import msgspec
from msgspec import structs

from rolecall.control.client import Client, RunUnavailable, connect
from rolecall.control.log import KEPT_LINES
from rolecall.core.errors import ConfigError, RolecallError, nearest
from rolecall.core.records import LogLine
from rolecall.engines.launchers.kubernetes import api as kubernetes
from rolecall.engines.launchers.kubernetes.fetching import fetch_from_claim
from rolecall.engines.launchers.kubernetes.forwarding import forward
from rolecall.engines.launchers.kubernetes.job_client import JobClient, PodUnreachable, read_secret, report_unwritable
from rolecall.engines.launchers.kubernetes.protocol import CONTROL_PORT
from rolecall.engines.launchers.kubernetes.runs import (
    ClusterRunId,
    ClusterRunState,
    StoredRun,
    ask_conductor,
    describe_waiting_worker,
    find_run,
    has_conductor,
    list_runs,
    remember_end,
)
from rolecall.engines.recovery.job_markers import JobMarker
from rolecall.wire.transport.identity import Unreachable

_POLL_S: Final = 1.0
_HELLO_S: Final = 30.0


class FetchedOutcome(msgspec.Struct):
    """The main entries of a fetched `summary.json`."""

    status: str
    rounds: int | None = None
    accuracy: float | None = None
    digest: str | None = None
    error: str | None = None
    main_metric: str | None = None
    main_value: float | None = None

    def describe(self) -> str:
        """Return a line for each entry that has a value; older summaries have only an accuracy."""
        score = (self.main_metric, self.main_value) if self.main_metric else ("accuracy", self.accuracy)
        rows = ("status", self.status), ("rounds", self.rounds), score, ("digest", self.digest), ("error", self.error)
        return "".join(f"{key}: {value}\n" for key, value in rows if value is not None)

    @classmethod
    def read(cls, directory: Path) -> FetchedOutcome:
        """Return the outcome in a run directory, which is "unfinished" without a summary."""
        try:
            return msgspec.json.decode((directory / "summary.json").read_bytes(), type=cls)
        except FileNotFoundError, msgspec.DecodeError:
            return cls("unfinished")


class ClusterRun:
    """The run with an id such as `k8s:NAMESPACE/NAME`. Each connection finds its current conductor."""

    def __init__(self, text: str) -> None:
        self.id: ClusterRunId = ClusterRunId.parse(text)
        self._context = self.id.context
        self._last_state: ClusterRunState | None = None

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[Client]:
        """Connect to the control service; raise `RunUnavailable` with the reason if no conductor serves it."""
        async with self._open_api() as api, AsyncExitStack() as stack:
            state = await self._read_state(api)
            if state.pod is None:
                raise self._explain(state)
            try:
                secret = await read_secret(api, self.id.name)
                address = await stack.enter_async_context(forward(api, state.pod, CONTROL_PORT))
                client = await stack.enter_async_context(connect(address, secret=secret, timeout_s=_HELLO_S))
            except (Unreachable, ConfigError) as error:
                if (state := await self._ask_state(api)).phase != "running":
                    raise self._explain(state) from None
                if isinstance(error, ConfigError):
                    raise
                if why := await describe_waiting_worker(api, self.id.name):
                    raise RunUnavailable("pending", f"{self.id} is pending: {why}.") from None
                text = f"{self.id} is starting or finishing: its conductor, the pod {state.pod}, does not answer now."
                raise RunUnavailable("busy", text) from None
            client.address = str(self.id)
            yield client

    async def wait_until_ready(self, on_wait: Callable[[str], object]) -> None:
        """Wait for a conductor, reporting each new reason; raise `RunUnavailable` if the run has ended."""
        async with self._connected_when_ready(on_wait):
            pass

    @asynccontextmanager
    async def _connected_when_ready(self, on_wait: Callable[[str], object]) -> AsyncIterator[Client]:
        reported: set[str] = set()
        async with AsyncExitStack() as stack:
            while True:
                try:
                    client = await stack.enter_async_context(self.connected())
                except RunUnavailable as error:
                    if error.phase == "ended":
                        raise
                    if str(error) not in reported:
                        reported.add(str(error))
                        on_wait(str(error))
                else:
                    yield client
                    return
                await anyio.sleep(_POLL_S)

    async def follow_logs(
        self, source: str, level: str, past: int, on_wait: Callable[[str], object]
    ) -> AsyncGenerator[LogLine]:
        """Yield lines as `Client.logs` does until the run ends, across lost connections and replaced conductors."""
        latest_s: dict[str | None, float] = {}  # by pod, since the clocks of machines differ
        while True:
            try:
                async with self._connected_when_ready(on_wait) as client:
                    pod = self._last_state.pod if self._last_state else None
                    seen_s = latest_s.get(pod, 0.0)
                    async for line in client.logs(source, level, past=past, follow=True):
                        if line.time_s > seen_s:
                            latest_s[pod], past = line.time_s, KEPT_LINES
                            yield line
            except RunUnavailable as ended:
                on_wait(str(ended))
                return
            except Unreachable:
                pass
            await anyio.sleep(_POLL_S)

    async def stop(self, timeout_s: float, on_wait: Callable[[str], object]) -> str:
        """Stop the run gracefully, or delete its Job if no conductor runs; return a sentence about its end."""
        deadline, asked = anyio.current_time() + timeout_s, None
        async with self._open_api() as api:
            while (state := await self._ask_state(api)).phase != "ended":
                if state.pod is None:
                    await api.delete("Job", self.id.name)
                    await self._remember_end(api, "stopped")
                    return f"{self.id} was {state.phase}, and its Job has been deleted."
                if state.pod != asked:
                    with suppress(PodUnreachable):
                        async with JobClient.open(api, state.pod, await read_secret(api, self.id.name)) as client:
                            await client.stop()
                        asked = state.pod
                        on_wait(f"{self.id} is stopping; waiting up to {timeout_s:g} s for it to save its results.")
                if anyio.current_time() >= deadline:
                    problem = "is stopping, and has not ended" if asked else "has not answered"
                    context = f" --context {self.id.context}" if self.id.context else ""
                    hint = f"Raise --timeout, or run kubectl delete job {self.id.name} -n {api.namespace}{context}"
                    raise RolecallError(f"{self.id} {problem} within {timeout_s:g} s. {hint}.")
                await anyio.sleep(_POLL_S)
            if asked:
                await self._remember_end(api, "stopped")
            if state.is_held:
                await api.delete("Job", self.id.name)
                state = ClusterRunState("ended", "", state.began_s, state.stored)
        return str(self._explain(state))

    async def fetch(
        self, directory: Path, claim: str | None, image: str | None, timeout_s: float, on_wait: Callable[[str], object]
    ) -> list[str]:
        """Copy the run directory from the conductor, or else from the claim; return the names of its files."""
        name, names = self.id.name, list[str]()
        async with self._open_api() as api:
            state = await find_run(api, name) if claim and image else await self._ask_state(api)
            stored, pod = (state.stored, state.pod) if state else (None, None)
            is_final = (state is None or state.phase == "ended") and bool(pod or not await has_conductor(api, name))
            if pod is not None and claim is None:
                with suppress(*([PodUnreachable] if stored else [])):
                    async with JobClient.open(api, pod, await read_secret(api, name)) as client:
                        names = await client.fetch_directory(directory)
            if not names:
                stored = self._choose_storage(stored, claim, image)
                if not (names := await fetch_from_claim(api, name, stored, directory, timeout_s, on_wait)):
                    problem = f"the claim {stored.claim!r} has no run directory in {name}/"
                    raise ConfigError(str(self.id), problem, hint="The run has not started, or its files were removed")
            marker = JobMarker(str(self.id), name)
            if is_final:
                await self._remember_end(api, FetchedOutcome.read(directory).status)
                with report_unwritable(directory.parent):
                    await anyio.to_thread.run_sync(marker.settle, directory)
            else:
                await anyio.to_thread.run_sync(marker.write, [directory])
        return names

    def _choose_storage(self, stored: StoredRun | None, claim: str | None, image: str | None) -> StoredRun:
        if stored is None and not (claim and image):
            problem = "no conductor has its files, and it has no volume claim"
            raise ConfigError(str(self.id), problem, hint="Set `containers.runs_claim` to keep the results of runs")
        stored = stored or StoredRun("")
        container = stored.container | ({"image": image} if image else {})
        return structs.replace(stored, claim=claim or stored.claim, container=container)

    @asynccontextmanager
    async def _open_api(self) -> AsyncIterator[kubernetes.KubernetesApi]:
        was_reached = self._last_state is not None
        try:
            async with kubernetes.connect(self.id.namespace, self._context) as api:
                # A command that follows the run must stay with it when the user switches kubectl's context.
                self.id, self._context = ClusterRunId(api.namespace, self.id.name, self.id.context), api.context
                yield api
        except kubernetes.KubernetesError as error:
            if error.is_transient and was_reached:
                raise RunUnavailable("unreachable", str(error)) from error
            raise

    async def _remember_end(self, api: kubernetes.KubernetesApi, status: str) -> None:
        if self._last_state is not None and self._last_state.stored is not None:
            await remember_end(api, self.id.name, self._last_state.stored.claim, status)

    async def _ask_state(self, api: kubernetes.KubernetesApi) -> ClusterRunState:
        return await ask_conductor(api, self.id.name, await self._read_state(api))

    async def _read_state(self, api: kubernetes.KubernetesApi) -> ClusterRunState:
        state, last = await find_run(api, self.id.name), self._last_state
        if state is None and last is not None:
            state = ClusterRunState("ended", "", last.began_s, last.stored)
        if state is None:
            problem = f"there is no such run.{nearest(self.id.name, await list_runs(api))}"
            listing = ClusterRunId(api.namespace, "", self.id.context)
            hint = f"See `rolecall ps {listing}`; to fetch a run that is no longer listed, pass --claim and --image"
            raise ConfigError(str(self.id), problem, hint=hint)
        self._last_state = state
        return state

    def _explain(self, state: ClusterRunState) -> RunUnavailable:
        why = f": {state.why}" if state.why else ""
        if state.phase != "ended":
            return RunUnavailable(state.phase, f"{self.id} is {state.phase}{why}.")
        hint = f" Get its results and its log: rolecall fetch {self.id}" if state.stored or state.pod else ""
        return RunUnavailable(state.phase, f"{self.id} has ended{why}.{hint}")
