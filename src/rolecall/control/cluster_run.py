"""Control of a run in a Kubernetes cluster, from any machine that has the kubeconfig."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import anyio
from msgspec import structs

from rolecall.control.client import Client, RunUnavailable, connect
from rolecall.control.log import KEPT_LINES
from rolecall.core.errors import ConfigError, RolecallError, nearest
from rolecall.core.records import LogLine
from rolecall.engines.launchers.kubernetes import api as kubernetes
from rolecall.engines.launchers.kubernetes.fetching import fetch_from_claim
from rolecall.engines.launchers.kubernetes.forwarding import forward
from rolecall.engines.launchers.kubernetes.job_client import JobClient, PodUnreachable, read_secret
from rolecall.engines.launchers.kubernetes.protocol import CONTROL_PORT
from rolecall.engines.launchers.kubernetes.runs import (
    ClusterRunId,
    ClusterRunState,
    StoredRun,
    describe_waiting_worker,
    find_run,
    list_runs,
)
from rolecall.wire.transport.identity import Unreachable

_POLL_S: Final = 1.0
_HELLO_S: Final = 30.0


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
                if (state := await self._read_state(api)).pod is None:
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
                    break
                except RunUnavailable as error:
                    if error.phase == "ended":
                        raise
                    if str(error) not in reported:
                        reported.add(str(error))
                        on_wait(str(error))
                await anyio.sleep(_POLL_S)
            yield client

    async def follow_logs(
        self, source: str, level: str, past: int, on_wait: Callable[[str], object]
    ) -> AsyncGenerator[LogLine, None]:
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

    async def stop(self, timeout_s: float) -> str:
        """Stop the run gracefully, or delete its Job if no conductor runs; return a sentence about its end."""
        deadline, asked = anyio.current_time() + timeout_s, None
        async with self._open_api() as api:
            while (state := await self._read_state(api)).phase != "ended":
                if state.pod is None:
                    await api.delete("Job", self.id.name)
                    return f"{self.id} was {state.phase}, and its Job has been deleted."
                if state.pod != asked:
                    with suppress(PodUnreachable):
                        async with JobClient.open(api, state.pod, await read_secret(api, self.id.name)) as client:
                            await client.stop()
                        asked = state.pod
                if anyio.current_time() >= deadline:
                    problem = "is stopping, and has not ended" if asked else "has not answered"
                    context = f" --context {self.id.context}" if self.id.context else ""
                    hint = f"Raise --timeout, or run kubectl delete job {self.id.name} -n {api.namespace}{context}"
                    raise RolecallError(f"{self.id} {problem} within {timeout_s:g} s. {hint}.")
                await anyio.sleep(_POLL_S)
        return str(self._explain(state))

    async def fetch(
        self, directory: Path, claim: str | None, image: str | None, timeout_s: float, on_wait: Callable[[str], object]
    ) -> list[str]:
        """Copy the run directory from the conductor, or else from the claim; return the names of its files."""
        name = self.id.name
        async with self._open_api() as api:
            state = await (find_run(api, name) if claim and image else self._read_state(api))
            stored = state.stored if state else None
            if state is not None and state.pod is not None and claim is None:
                with suppress(*([PodUnreachable] if stored else [])):
                    async with JobClient.open(api, state.pod, await read_secret(api, name)) as client:
                        if names := await client.fetch_directory(directory):
                            return names
            if stored is None and not (claim and image):
                problem = "no conductor has its files, and it has no volume claim"
                raise ConfigError(str(self.id), problem, hint="Set `containers.runs_claim` to keep the results of runs")
            stored = stored or StoredRun("")
            container = stored.container | ({"image": image} if image else {})
            stored = structs.replace(stored, claim=claim or stored.claim, container=container)
            if names := await fetch_from_claim(api, name, stored, directory, timeout_s, on_wait):
                return names
        problem = f"the claim {stored.claim!r} has no run directory in {name}/"
        raise ConfigError(str(self.id), problem, hint="The run has not started, or its files were removed")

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
        hint = f" Get its results and its log: rolecall fetch {self.id}" if state.stored else ""
        return RunUnavailable(state.phase, f"{self.id} has ended{why}.{hint}")
