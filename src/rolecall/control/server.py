"""The control server of a run or node: the control service on a loopback port, and an entry in the registry.

The service itself is loaded at the first connection: most runs end before one.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import anyio
import msgspec

from rolecall.control.log import LogBuffer
from rolecall.control.registry import RunEntry, publish
from rolecall.core.context import HERE
from rolecall.core.errors import ConfigError, LifecycleError
from rolecall.core.records import LogLine
from rolecall.engines.handle import REMOTE_CONTROL, Credentials
from rolecall.runtime.hosting.event_loop import is_virtual_time
from rolecall.wire.transport.identity import new_secret
from rolecall.wire.transport.sockets import accept_connection, format_address, keep_from_children

if TYPE_CHECKING:
    from grpclib.events import RecvRequest

    from rolecall.engines.handle import ControlHandle, OnControl
    from rolecall.wire.link.manager import LinkManager
    from rolecall.wire.transport.connection import Connection
    from rolecall.wire.transport.grpc import Listener


logger = logging.getLogger(__name__)

CheckRequest: TypeAlias = "Callable[[RecvRequest], Coroutine[Any, Any, None]]"
OnEntry: TypeAlias = Callable[[RunEntry | None], None]

CONNECTIONS: Final = 64
HANDSHAKE_S: Final = 5.0
_PAUSE_S: Final = 0.1


class ControlServer:
    """Serves control of `handle()` on a loopback port, to callers that know `secret`."""

    def __init__(self, name: str, handle: Callable[[], ControlHandle], log: LogBuffer) -> None:
        self.secret = new_secret()
        self._name, self._handle, self._log = name, handle, log
        self._listener: Listener | None = None

    def descriptors(self) -> list[int]:
        """See `SocketOwner`."""
        return [self._listening.fileno()]

    @asynccontextmanager
    async def open(self) -> AsyncIterator[str]:
        """Listen, and yield the address."""
        with socket.create_server(("127.0.0.1", 0), backlog=CONNECTIONS) as listening:
            listening.setblocking(False)
            self._listening = listening
            keep_from_children(self)
            serving = asyncio.get_running_loop().create_task(self._accept(listening))
            try:
                yield format_address(*listening.getsockname()[:2])
            finally:
                serving.cancel()
                with anyio.CancelScope(shield=True):
                    await asyncio.gather(serving, return_exceptions=True)
                    if self._listener is not None:
                        await self._listener.close()

    async def serve(self, entry: Callable[..., RunEntry], on_entry: OnEntry = lambda entry: None) -> None:
        """Serve until cancelled, and publish `entry(address=..., secret=...)`.

        `on_entry` is called with it once the run is at work. Where the run cannot be published, log a warning to it,
        and call `on_entry` with None.
        """
        try:
            async with self.open() as address:
                made = entry(address=address, secret=self.secret)
                with ExitStack() as stack:
                    with anyio.CancelScope(shield=True):  # or the thread might write the file after the stack is closed
                        await asyncio.to_thread(stack.enter_context, publish(made))
                    await self._at_work(on_entry, made)
                    await asyncio.get_running_loop().create_future()
        except (ConfigError, OSError) as error:
            text = f"the commands cannot find this run or node: {error}"
            logger.warning("%s: %s", self._name, text)
            handle = self._handle()
            for observer in handle.observers:
                observer(LogLine(handle.time_s, "warning", "rolecall", text))
            await self._at_work(on_entry, None)

    async def _at_work(self, on_entry: OnEntry, entry: RunEntry | None) -> None:
        """Call `on_entry` once the run is at work, also if it has ended since."""
        begun = self._handle().begun
        try:
            await begun.wait()
        finally:
            if begun.is_set():
                on_entry(entry)

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                connection, _ = await accept_connection(listening)
                if self._listener is None:
                    try:
                        await asyncio.to_thread(_load)
                        self._listener = self._make_listener()
                    except BaseException:
                        connection.close()
                        raise
                await self._listener.take(connection)
            except OSError as error:
                logger.warning("control server: no connection could be accepted: %s", error)
                await asyncio.sleep(_PAUSE_S)
            except Exception:
                logger.exception("the control server failed, so commands no longer reach %s", self._name)
                raise

    def _make_listener(self) -> Listener:
        from rolecall.wire.transport.grpc import Listener

        service, check_request = _service(self._name, self._handle, self._log, self.secret, is_local=True)
        return Listener(
            _refuse_link, [service], check_request, tls=None, connections=CONNECTIONS, handshake_s=HANDSHAKE_S
        )


async def _refuse_link(connection: Connection) -> None:
    connection.close("there are no links here")


def _load() -> None:
    import rolecall.control.conductor_service
    import rolecall.wire.transport.grpc  # noqa: F401


def _service(
    name: str, handle: Callable[[], ControlHandle], log: LogBuffer, secret: bytes | None, *, is_local: bool = False
) -> tuple[Any, CheckRequest]:
    """Return the service, and the check of each request to it."""
    from rolecall.control.service import Admission, ControlService

    admission = Admission(secret, lambda who, why: handle().audit("deny", who=who, why=why))
    return ControlService(name, handle, log, admission, is_local=is_local), admission.check


@asynccontextmanager
async def control_server(
    name: str, engine: str, run_dir: str | None = None, on_entry: OnEntry = lambda entry: None
) -> AsyncIterator[OnControl]:
    """Let the commands control a run while the body runs; pass what is yielded to `run` as `on_control`.

    `on_entry` is called with the entry once the commands find the run and all its roles are at work. If they cannot,
    the run continues with a warning in its log, and `on_entry` is called with None.
    """
    tasks: list[asyncio.Task[None]] = []

    def begin(handle: ControlHandle) -> None:
        serve = _prepare_server(handle, name, engine, run_dir)
        tasks.append(asyncio.get_running_loop().create_task(serve(on_entry)))

    token = REMOTE_CONTROL.set(partial(_serve_at_conductor, run_dir))
    try:
        yield begin
    finally:
        REMOTE_CONTROL.reset(token)
        await _cancel(tasks)


async def _serve_at_conductor(run_dir: str | None, manager: LinkManager, handle: ControlHandle) -> None:
    await asyncio.to_thread(_load)
    from rolecall.control.conductor_service import ConductorAdmission, ConductorService

    secret = await asyncio.to_thread(Credentials.of().secret)
    admission = ConductorAdmission(secret, lambda who, why: handle.audit("deny", who=who, why=why))
    manager.services.append(ConductorService(handle, admission, run_dir))
    manager.check_request = admission.check


def accept_commands(handle: ControlHandle) -> None:
    """Let `rolecall ps`, `status`, `top`, `move`, `pause`, `stop` and the other commands reach a script's run.

    Use it as `rc.run(app, on_control=accept_commands)`. The run listens on a loopback port, for this user only.

    Raises:
        ConfigError: the run is a simulation.
    """
    if is_virtual_time():
        problem = "a simulation runs in virtual time, so commands cannot reach it"
        raise ConfigError("on_control=accept_commands", problem, hint="Remove it, or use another engine")
    handle.tasks.append(_prepare_server(handle, handle.application or "run", "script", None))


def _prepare_server(
    handle: ControlHandle, name: str, engine: str, run_dir: str | None
) -> Callable[..., Coroutine[Any, Any, None]]:
    """Start keeping the log of a run, and return the function that serves it until cancelled."""
    log = LogBuffer()
    handle.observers.append(log.record)
    nodes = tuple(dict.fromkeys((*handle.names, *handle.expected)))
    entry = partial(RunEntry, kind="run", name=name, nodes=nodes, engine=engine, run_dir=run_dir)
    return partial(ControlServer(name, lambda: handle, log).serve, entry)


class NodeControlServer:
    """Serves control of a node of `rolecall node`, whose handle changes with each of its incarnations.

    Pass `services` to `NodeServer`, and call `start` with its address once it listens. `secret` is that of all nodes,
    for callers that connect to this address.
    """

    def __init__(self, name: str, secret: bytes | None) -> None:
        self.log = LogBuffer()
        self.tasks: list[asyncio.Task[None]] = []
        self._name, self._secret = name, secret
        self._handle: ControlHandle | None = None

    def services(self, handle: ControlHandle) -> tuple[Sequence[Any], CheckRequest]:
        """Return the services for the port of the node's links, and the check of each request to them."""
        self._handle = handle
        handle.observers.append(self.log.record)
        service, check_request = _service(self._name, lambda: handle, self.log, self._secret)
        return [service], check_request

    def start(self, listen: str | None) -> None:
        """Serve on loopback too, and publish an entry."""
        entry = partial(RunEntry, kind="node", name=self._name, nodes=(self._name,), listen=listen)
        serving = ControlServer(self._name, self._current_handle, self.log).serve(entry)
        self.tasks.append(asyncio.get_running_loop().create_task(serving))

    def record(self, line: LogLine) -> None:
        """Record a line that was logged or printed in this process; only on the event loop, in the line's context.

        Lines of roles and of libraries go to the node's run too, those of another node of this process nowhere.
        """
        if HERE.get() not in (None, self._name):
            return
        handle = self._handle
        if handle is None or handle.application is None or line.source.startswith("rolecall."):
            self.log.record(line)
            return
        line = msgspec.structs.replace(line, time_s=handle.time_s, printed=False)  # not on the terminal of the run
        for observer in handle.observers:
            observer(line)

    def _current_handle(self) -> ControlHandle:
        if self._handle is None:
            raise LifecycleError(f"node {self._name!r} has not started yet.")
        return self._handle


@asynccontextmanager
async def node_control_server(name: str, secret: bytes | None) -> AsyncIterator[NodeControlServer]:
    """Yield the control server of a node, and stop it after the body."""
    server = NodeControlServer(name, secret)
    try:
        yield server
    finally:
        await _cancel(server.tasks)


async def _cancel(tasks: Sequence[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
