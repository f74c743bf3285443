"""Requests to the Kubernetes API server, within one namespace. Objects are plain dicts."""

from __future__ import annotations

import builtins
import json
import re
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Final, TypeAlias
from urllib.parse import quote

import anyio

from rolecall.core.errors import ConfigError, summary_of
from rolecall.core.imports import require_package
from rolecall.engines.launchers.kubernetes.credentials import load_client

with require_package("kubernetes_asyncio", needed_for="the engine `kubernetes`", extra="kubernetes"):
    import aiohttp
    from kubernetes_asyncio.client import ApiClient

Resource: TypeAlias = dict[str, Any]
Selector: TypeAlias = Mapping[str, str] | str
"""Required values by key, or a selector in the syntax of kubectl."""

_RBAC: Final = "apis/rbac.authorization.k8s.io/v1"
_GROUPS: Final = {"Job": "apis/batch/v1", "Role": _RBAC, "RoleBinding": _RBAC}
_NETWORK_ERRORS: Final = (aiohttp.ClientError, OSError)
_ANSWER_S: Final = 30.0
_CONNECT_S: Final = 10.0
_STREAM_S: Final = 120
"""A stream is reopened after this much silence, because a load balancer may have dropped it without notice."""
_PAUSES_S: Final = (0.2, 0.5, 1.0, 2.0, 4.0)
"""The pauses between the attempts of a request."""
_RENEW_PAUSE_S: Final = 5
_REOPEN_S: Final = 0.5
_MESSAGE_CHARACTERS: Final = 1_000
_HINTS: Final = {
    "exceeded quota": "Use fewer workers or smaller resources, or ask for a larger quota (`kubectl describe quota`)",
    "failed quota": "The namespace's quota requires these resources: set `cpus` and `memory_mb` under `containers:`",
    "violates PodSecurity": "Remove these settings from `containers:`, or use a namespace that allows them",
    r'namespaces "[^"]*" not found': "Create the namespace with `kubectl create namespace`, or choose another",
    r"cannot \w+ resource|attempting to grant RBAC": (
        "Ask the cluster's administrator for the missing rights; `kubectl auth can-i --list` shows yours"
    ),
    "^Unauthorized": "The credentials are invalid or have expired: log in to the cluster again",
    "no answer from": "Check that `kubectl get pods` works",
}


def hint_for(message: str) -> str:
    """Return the next step after a refusal by the API server, if one is known."""
    return next((hint for pattern, hint in _HINTS.items() if re.search(pattern, message)), "")


class KubernetesError(ConfigError):
    """Raised when a request fails. `status` is the HTTP status, or 0 if there was no answer."""

    def __init__(self, namespace: str, action: str, status: int, message: str) -> None:
        problem = f"cannot {action}: {message[:_MESSAGE_CHARACTERS].strip().rstrip('.')}"
        super().__init__(f"Kubernetes namespace {namespace!r}", problem, hint=hint_for(message))
        self.status: int = status
        self.reason: str = message[:_MESSAGE_CHARACTERS]
        # Concurrent requests conflict when they update the usage of a quota.
        self.is_transient: bool = status in (0, 429) or status >= 500 or (status == 409 and "resourcequotas" in message)


class _AlreadyCreated(Exception):
    """Raised when an object was created by an attempt whose answer was lost."""


@asynccontextmanager
async def connect(namespace: str | None = None, context: str | None = None) -> AsyncIterator[KubernetesApi]:
    """Use the cluster of the kubeconfig, or without one that of this pod. The default namespace is theirs.

    Raises:
        ConfigError: no cluster is configured, or its configuration is invalid.
    """
    client, default, context = await load_client(context)
    api = KubernetesApi(client, namespace or default, context)
    try:
        yield api
    finally:
        with anyio.CancelScope(shield=True):
            await api.close()


class KubernetesApi:
    """One namespace of a cluster. A `kind` is written as in a manifest; failures raise `KubernetesError`."""

    def __init__(self, client: ApiClient, namespace: str, context: str | None) -> None:
        self.client: ApiClient = client
        """Replaced when a request finds that the credentials have expired."""
        self.namespace: str = namespace
        self.context: str | None = context
        self._renewing = anyio.Lock()
        self._clients = AsyncExitStack()  # a replaced client may still have open streams
        self._clients.push_async_callback(client.close)

    async def close(self) -> None:
        """Close all connections."""
        await self._clients.aclose()

    async def create(self, manifest: Resource) -> Resource:
        """Create an object and return it."""
        kind, name = manifest["kind"], manifest["metadata"].get("name", "")
        # By default the server drops a misspelled field.
        query = {"fieldValidation": "Strict"}
        action = f"create {kind} {name}"
        try:
            return await self._fetch(action, "POST", self._url(kind), query, manifest)
        except _AlreadyCreated:  # the right to create Secrets does not include reading them
            return manifest if kind == "Secret" else await self._fetch(action, "GET", self._url(kind, name), {})

    async def get(self, kind: str, name: str) -> Resource | None:
        """Return an object, or None if it does not exist."""
        return await self._fetch_if_found(f"get {kind} {name}", "GET", self._url(kind, name), {})

    async def patch(self, kind: str, name: str, changes: Resource) -> Resource:
        """Apply a JSON merge patch, and return the changed object."""
        return await self._fetch(f"patch {kind} {name}", "PATCH", self._url(kind, name), {}, changes)

    async def delete(self, kind: str, name: str, *, grace_s: int | None = None) -> bool:
        """Begin to delete an object and what it owns; return whether it existed."""
        query = {"propagationPolicy": "Background"}
        query |= {} if grace_s is None else {"gracePeriodSeconds": str(grace_s)}
        return await self._fetch_if_found(f"delete {kind} {name}", "DELETE", self._url(kind, name), query) is not None

    async def list(self, kind: str, labels: Selector = "", *, fields: Selector = "") -> builtins.list[Resource]:
        """Return the objects that match."""
        return (await self._fetch(f"list {kind}s", "GET", self._url(kind), _select(labels, fields)))["items"] or []

    async def watch(self, kind: str, labels: Selector = "") -> AsyncGenerator[tuple[str, Resource]]:
        """Yield "ADDED", "MODIFIED" or "DELETED" with an object, beginning with the objects that exist.

        The watch outlasts outages of the server. After it has expired, it yields what has changed meanwhile.
        """
        url, query, action = self._url(kind), _select(labels, ""), f"watch {kind}s"
        options = {"watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": str(_STREAM_S - 10)}
        known: dict[str, Resource] = {}
        version = ""
        while True:
            try:
                if not version:
                    listed = await self._fetch(action, "GET", url, query)
                    before, known = known, {item["metadata"]["uid"]: item for item in listed["items"] or ()}
                    version = listed["metadata"]["resourceVersion"]
                    for change in _compare(before, known):
                        yield change
                async with await self._open(action, url, query | options | {"resourceVersion": version}) as response:
                    while (line := await response.content.readline()).endswith(b"\n"):
                        event = json.loads(line)
                        if event["type"] == "ERROR":
                            version = ""
                            break
                        item = event["object"]
                        version = item["metadata"]["resourceVersion"]
                        if event["type"] != "BOOKMARK":
                            known[item["metadata"]["uid"]] = item
                            if event["type"] == "DELETED":
                                del known[item["metadata"]["uid"]]
                            yield event["type"], item
            except _NETWORK_ERRORS:
                pass
            except KubernetesError as error:
                if error.status != 410 and not error.is_transient:
                    raise
                version = ""
            await anyio.sleep(_REOPEN_S)

    async def logs(self, pod: str, container: str | None = None, *, tail: int = 100) -> str:
        """Return the last lines that a container has printed."""
        query = {"tailLines": str(tail), "limitBytes": str(2**20)} | ({"container": container} if container else {})
        response = await self._request(f"read the log of Pod {pod}", "GET", f"{self._url('Pod', pod)}/log", query)
        return await response.text("utf-8", "backslashreplace")

    async def follow_logs(self, pod: str, container: str) -> AsyncGenerator[bytes]:
        """Yield the output of a started container until it has ended. Reconnecting repeats no lines."""
        action, url = f"read the log of Pod {pod}", f"{self._url('Pod', pod)}/log"
        position, is_running = _LogPosition(), True
        while True:
            query = {"container": container, "follow": "true", "timestamps": "true"} | position.resume()
            try:
                async with await self._open(action, url, query) as response:
                    async for chunk in response.content.iter_any():
                        yield position.take(chunk)
                if not is_running:
                    return
                # The stream also ends when the log is rotated, so it is read once more after the container's end.
                is_running = "running" in container_state(await self.get("Pod", pod) or {}, container)
                if not is_running:
                    continue
            except _NETWORK_ERRORS:
                pass
            except KubernetesError as error:
                if error.status in (400, 404):  # the container or the pod has been removed
                    return
                if not error.is_transient:
                    raise
            await anyio.sleep(_REOPEN_S)

    def _url(self, kind: str, name: str | None = None) -> str:
        parts = ["namespaces", self.namespace, f"{kind.lower()}s", *([] if name is None else [name])]
        for part in parts:
            if not part.strip("."):  # the request would address a whole collection
                raise ConfigError(f"Kubernetes {kind}", f"{part!r} is not a valid name")
        root = f"{str(self.client.configuration.host).rstrip('/')}/{_GROUPS.get(kind, 'api/v1')}"
        return "/".join([root, *(quote(part, safe="") for part in parts)])

    async def _open(self, action: str, url: str, query: dict[str, str]) -> aiohttp.ClientResponse:
        return await self._request(action, "GET", url, query, is_stream=True)

    async def _fetch(
        self, action: str, method: str, url: str, query: dict[str, str], body: Resource | None = None
    ) -> Resource:
        response = await self._request(action, method, url, query, body)
        try:
            return dict(json.loads(await response.read()))
        except ValueError, TypeError:
            message = f"{self.client.configuration.host} does not answer like a Kubernetes API server"
            raise KubernetesError(self.namespace, action, response.status, message) from None

    async def _fetch_if_found(self, action: str, method: str, url: str, query: dict[str, str]) -> Resource | None:
        try:
            return await self._fetch(action, method, url, query)
        except KubernetesError as error:
            if error.status != 404:
                raise
            return None

    async def _request(
        self,
        action: str,
        method: str,
        url: str,
        query: dict[str, str],
        body: Resource | None = None,
        *,
        is_stream: bool = False,
    ) -> aiohttp.ClientResponse:
        """Return a successful response. Transient failures are retried, and expired credentials are renewed once."""
        timeout = aiohttp.ClientTimeout(None if is_stream else _ANSWER_S, connect=_CONNECT_S, sock_read=_STREAM_S)
        pauses, deadline = iter(_PAUSES_S), anyio.current_time() + 2 * _ANSWER_S
        is_renewed = may_have_arrived = False
        while True:
            client, asked_s = self.client, 0
            headers = {"Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json"}
            try:
                if token := await client.configuration.get_api_key_with_prefix("BearerToken"):
                    headers["Authorization"] = token.strip()
                response: aiohttp.ClientResponse = await client.rest_client.request(
                    method, url, query, headers, body, _preload_content=False, _request_timeout=timeout
                )
                if response.ok and is_stream:
                    return response
                message = await response.text("utf-8", "replace")
                if response.ok:
                    return response
                with suppress(ValueError, KeyError, TypeError):
                    message = str(json.loads(message)["message"])
                with suppress(ValueError):
                    asked_s = int(response.headers.get("Retry-After", 0))
                error = KubernetesError(self.namespace, action, response.status, message or f"HTTP {response.status}")
            except _NETWORK_ERRORS as failure:
                message = f"no answer from {client.configuration.host} ({summary_of(failure)})"
                error = KubernetesError(self.namespace, action, 0, message)
            if error.status == 401 and not is_renewed:
                try:
                    await self._renew(client)
                except ConfigError as failure:  # an outage: the login service may return, or the user may log in
                    message, asked_s = f"the credentials cannot be renewed: {failure}", _RENEW_PAUSE_S
                    error = KubernetesError(self.namespace, action, 401, message)
                    error.is_transient = True
                else:
                    is_renewed = True
                    continue
            if method == "POST" and may_have_arrived and message.endswith("already exists"):
                raise _AlreadyCreated
            may_have_arrived |= error.status == 0 or error.status >= 500
            pause_s = max(next(pauses, float("inf")), asked_s)
            if not error.is_transient or anyio.current_time() + pause_s > deadline:
                raise error
            await anyio.sleep(pause_s)

    async def _renew(self, expired: ApiClient) -> None:
        async with self._renewing:
            if self.client is expired:
                self.client, _, _ = await load_client(self.context)
                self._clients.push_async_callback(self.client.close)


def container_state(pod: Resource, container: str) -> Resource:
    """Return a container's state, with the key "waiting", "running" or "terminated"; empty if it has none yet."""
    statuses = pod.get("status", {}).get("containerStatuses", ())
    return next((status.get("state", {}) for status in statuses if status["name"] == container), {})


def _select(labels: Selector, fields: Selector) -> dict[str, str]:
    return {
        key: selector if isinstance(selector, str) else ",".join(map("=".join, selector.items()))
        for key, selector in (("labelSelector", labels), ("fieldSelector", fields))
        if selector
    }


def _compare(before: dict[str, Resource], after: dict[str, Resource]) -> list[tuple[str, Resource]]:
    """Return the events that lead from one set of objects to another; both are keyed by UID."""
    events = [("DELETED", item) for uid, item in before.items() if uid not in after]
    for uid, item in after.items():
        if uid not in before:
            events.append(("ADDED", item))
        elif item["metadata"]["resourceVersion"] != before[uid]["metadata"]["resourceVersion"]:
            events.append(("MODIFIED", item))
    return events


class _LogPosition:
    """Removes the timestamps from a log, and the lines that the server repeats: it resumes at whole seconds."""

    def __init__(self) -> None:
        self._latest = self._seen = self._rest = b""
        self._is_new: bool | None = None  # of the current line; None before its timestamp

    def resume(self) -> dict[str, str]:
        """Prepare for a new stream, and return its query."""
        self._seen, self._rest, self._is_new = self._latest, b"", None
        return {"sinceTime": self._latest.decode()} if self._latest else {}

    def take(self, chunk: bytes) -> bytes:
        """Return the new text in a part of the stream."""
        pieces, self._rest = re.findall(rb"[^\n]*\n|[^\n]+", self._rest + chunk), b""
        taken = []
        for piece in pieces:
            text = piece
            if self._is_new is None:
                if b" " not in piece and not piece.endswith(b"\n"):
                    self._rest = piece
                    break
                stamp, _, text = piece.partition(b" ")
                self._is_new = stamp[:4].isdigit() and stamp > self._seen  # the kubelet's own remarks have none
                if self._is_new:
                    self._latest = max(self._latest, stamp)
            if self._is_new:
                taken.append(text)
            if piece.endswith(b"\n"):
                self._is_new = None
        return b"".join(taken)
