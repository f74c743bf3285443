"""Runs a node in one child process after another, each for one application.

The child is the whole node: it has the links, receives the code and waits for its approval. The parent imports nothing
of an application. They exchange messages, one a line, over a pair of sockets.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, cast

import anyio
import msgspec
from anyio.abc import Process, TaskStatus
from msgspec.structs import replace

from rolecall.core.errors import ConfigError, LifecycleError
from rolecall.core.python_internals import list_interpreter_flags
from rolecall.core.site_policy import SitePolicy, get_site_policy
from rolecall.engines.node.server import NodeServerConfig, lengthen_pause

logger = logging.getLogger(__name__)

_EXIT_S: Final = 5.0
"""How long a child that has served may take for its exit handlers."""
_LAST_LINE_S: Final = 0.5


class _Listening(msgspec.Struct, tag=True):
    address: str | None


class _Ended(msgspec.Struct, tag=True):
    is_stopped: bool = False
    error: str | None = None


def _encode(message: object) -> bytes:
    return base64.b64encode(msgspec.msgpack.encode(message, enc_hook=os.fsencode)) + b"\n"  # JSON has no infinity


def _decode(line: bytes, kind: Any) -> Any:
    return msgspec.msgpack.decode(base64.b64decode(line), type=kind, dec_hook=lambda _, raw: Path(os.fsdecode(raw)))


async def serve_in_children(
    main: Callable[[], None],
    config: NodeServerConfig,
    on_listening: Callable[[str | None], None],
    stop: anyio.Event,
    output: int,
) -> None:
    """Serve until `stop` is set or a child is stopped. Each child calls `main`, and prints to the descriptor `output`.

    Raises:
        RolecallError: the first child could not start the node.
    """
    has_started, pause_s = False, 0.0
    failure: Exception | None = None

    def listening(address: str | None) -> None:
        nonlocal config, has_started
        if not has_started:
            config, has_started = replace(config, listen=address), True  # the port that was chosen is kept
            on_listening(address)

    async with anyio.create_task_group() as tasks:
        spare: _Child = await tasks.start(_keep_child, main, output)
        while not stop.is_set():
            # The next child is started ahead, so that a run that follows at once finds the node.
            child, spare = spare, await tasks.start(_keep_child, main, output)
            try:
                await child.serve(config, listening, stop)
                pause_s = 0.0
            except Exception as error:
                if not has_started:
                    failure = error
                    break
                pause_s = lengthen_pause(pause_s)
                if not stop.is_set():
                    logger.error("%s: %s The node resumes in %g s", config.name, error, pause_s)
                with anyio.move_on_after(pause_s):
                    await stop.wait()
        spare.lifetime.cancel()
        spare.is_heard.set()
    if failure is not None:
        raise failure


async def _keep_child(main: Callable[[], None], output: int, task_status: TaskStatus[_Child]) -> None:
    """Start a child. When it exits, or its lifetime is over, kill it and all that it has started."""
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=ours)
    program = f"from {main.__module__} import {main.__name__} as main; main()"
    with closing(writer):
        with theirs:
            process = await anyio.open_process(
                [sys.executable, *list_interpreter_flags(), "-Pc", program, str(theirs.fileno()), str(os.getpid())],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=None,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                pass_fds=[theirs.fileno()],
                start_new_session=True,  # Ctrl-C reaches the parent alone
            )
        child = _Child(process, reader, writer)
        try:
            with child.lifetime:
                task_status.started(child)
                await process.wait()
        finally:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            with anyio.CancelScope(shield=True):
                await process.aclose()
        with anyio.move_on_after(_LAST_LINE_S):
            await child.is_heard.wait()


class _Child:
    """The parent's end."""

    def __init__(self, process: Process, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._process, self._reader, self._writer = process, reader, writer
        self.lifetime = anyio.CancelScope()
        self.is_heard = anyio.Event()

    async def serve(
        self, config: NodeServerConfig, on_listening: Callable[[str | None], None], stop: anyio.Event
    ) -> None:
        """Let it serve one application; set `stop` if it is stopped, and raise if it fails or crashes."""

        async def forward_stop() -> None:
            await stop.wait()
            self._send(None)

        self._send((config, get_site_policy()))
        forwarding = asyncio.create_task(forward_stop())
        try:
            while isinstance(message := await self._receive(), _Listening):
                on_listening(message.address)
        finally:
            forwarding.cancel()
            self.is_heard.set()
            self.lifetime.deadline = anyio.current_time() + _EXIT_S
        if message is None:
            code = await self._process.wait()
            how = f"signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exit code {code}"
            raise LifecycleError(f"the node's child process {self._process.pid} ended with {how}.")
        if message.is_stopped:
            stop.set()
        if message.error is not None:
            raise ConfigError.rebuilt(message.error, {}, (message.error,))

    def _send(self, message: object) -> None:
        if not self._writer.is_closing():
            self._writer.write(_encode(message))

    async def _receive(self) -> _Listening | _Ended | None:
        with suppress(ConnectionError):
            if line := await self._reader.readline():
                return cast("_Listening | _Ended", _decode(line, _Listening | _Ended))
        return None


class Parent:
    """The child's end. Creating it waits for this child's turn, and for the node's `config` and `policy`."""

    config: NodeServerConfig
    policy: SitePolicy

    def __init__(self) -> None:
        from rolecall.engines.launchers.fork.server import die_with_parent

        descriptor, parent = map(int, sys.argv[1:])
        die_with_parent(parent)
        self._socket = socket.socket(fileno=descriptor)
        self._socket.set_inheritable(False)
        self._socket.setblocking(True)
        self._lines = self._socket.makefile("rb", buffering=0)
        if not (line := self._lines.readline()):
            sys.exit()
        self.config, self.policy = _decode(line, tuple[NodeServerConfig, SitePolicy])

    def report_listening(self, address: str | None) -> None:
        """Tell the parent that the node is ready."""
        self._socket.sendall(_encode(_Listening(address)))

    @contextmanager
    def serving(self, stop: anyio.Event) -> Iterator[None]:
        """Set `stop` when the parent asks for it, and tell the parent how the body has ended."""
        loop, failure = asyncio.get_running_loop(), None

        def watch() -> None:
            with suppress(ConnectionError):
                for _ in self._lines:
                    with suppress(RuntimeError):  # the loop has closed
                        loop.call_soon_threadsafe(stop.set)
            os.killpg(os.getpid(), signal.SIGKILL)  # the parent is gone, and only Linux ends its children

        threading.Thread(target=watch, name="the parent", daemon=True).start()
        try:
            yield
        except ConfigError as error:
            failure = str(error)
        self._socket.sendall(_encode(_Ended(stop.is_set(), failure)))
