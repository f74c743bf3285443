"""Start a fork server, tell it what to import, and fork nodes from it."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator, Sequence
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType, TracebackType
from typing import Any, Final, Self, TypeAlias

import anyio
import anyio.to_thread
import msgspec

from rolecall.app.importing import modules
from rolecall.core.errors import ConfigError, RolecallError
from rolecall.core.files import find_module
from rolecall.core.python_internals import list_interpreter_flags
from rolecall.core.randomness import find_accelerator_type
from rolecall.engines.launchers.fork.server import (
    SIZE_BYTES,
    Exited,
    Forked,
    Kill,
    Notice,
    Preload,
    Spawn,
    pack,
    unpack_size,
)

_RUNTIME: Final = (
    "numpy",
    "numpy.ma",  # numpy itself imports it when it reads text
    "encodings.idna",  # asyncio does when it looks up a host
    "uvloop",
    "rolecall.engines.node.process",
)
_TORCH: Final = (
    "torch",
    "rolecall.learn.pytorch.model",
    "rolecall.learn.pytorch.module_pool",
    "rolecall.learn.pytorch.optimizers",
    "rolecall.learn.pytorch.training",
)
_USE_TORCH: Final = frozenset(("rolecall.learn.models", "rolecall.learn.pytorch.model"))
"""What imports torch when it is used."""
# The first step of an optimizer of torch's own imports its compiler; in each node that would take two seconds.
_OPTIMIZERS: Final = ("torch._dynamo",)
_LARGE: Final = ("torch", "torchvision", "torchaudio", "sklearn", "scipy", "pandas", "transformers")
# A GPU's driver is unusable after a fork once it has been asked for devices, which transformers does at import.
# Only CUDA has a way to ask without the driver.
_ASK_FOR_GPUS: Final = frozenset(("transformers",))
_SPARE_CUDA: Final = {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}


def preloaded(application: dict[str, Any]) -> list[str]:
    """Return the modules to import for the nodes of an application, which has been imported in this process.

    Modules of the application's own are not among them: they may do more than define something when they are
    imported. Of the large packages that they use, all is that is loaded here.
    """
    named = modules(application)
    found = [*_RUNTIME]
    found += [name for name in named if _package(name) == "rolecall"]
    used = _used(named)
    if used & {"torch", "transformers"} or not _USE_TORCH.isdisjoint(named):
        found += _TORCH
    if any("adam" in text or "torch.optim" in text for text in _texts(application)):
        found += _OPTIMIZERS
    if find_accelerator_type() not in (None, "cuda"):
        used -= _ASK_FOR_GPUS
    found += [name for name in sys.modules if _package(name) in used]
    return list(dict.fromkeys(found))


def _used(named: list[str]) -> set[str]:
    """Return which of the large packages an application's own modules have at hand, and those that they import."""
    found: set[str] = set()
    seen: set[str] = set()
    waiting = list(named)
    while waiting:
        name = waiting.pop()
        module = find_module(name)
        if name in seen or module is None or _package(name) == "rolecall":
            continue
        seen.add(name)
        if _package(name) in _LARGE:
            found.add(_package(name))
        elif not _is_installed(module):
            waiting += _homes(module)
    return found


def _homes(module: ModuleType) -> Iterator[str]:
    """Yield the modules that the global names of a module stand for, or come from."""
    for value in vars(module).values():
        kind = type(value)  # `isinstance` and `getattr` would evaluate a lazy proxy
        named = value if issubclass(kind, type | FunctionType | BuiltinFunctionType | MethodType) else kind
        home = value.__name__ if issubclass(kind, ModuleType) else getattr(named, "__module__", None)
        if isinstance(home, str):
            yield home


def _is_installed(module: ModuleType) -> bool:
    file = getattr(module, "__file__", None)
    return file is None or file.startswith(tuple(sysconfig.get_paths().values()))


def _package(module: str) -> str:
    return module.partition(".")[0]


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        for item in value.values():
            yield from _texts(item)
    elif isinstance(value, list):
        for item in value:
            yield from _texts(item)


# ------------------------------------------------------------------------------------------------------------- forking

_END_S: Final = 5.0
_NO_FORK: Final = "Use the engine `local` or `sim`; on Windows, the others run in WSL"
_START = (
    "import sys; sys.path[:] = {path!r}; from rolecall.engines.launchers.fork.server import serve; serve({descriptor})"
)

OnExit: TypeAlias = Callable[[int], None]

_notices = msgspec.msgpack.Decoder(Notice)


class ForkServer:
    """A fork server of this process; use it as an async context manager, whose exit ends all that it forked."""

    def __init__(self) -> None:
        if not hasattr(os, "fork"):
            raise ConfigError("engine processes", "this system cannot fork processes", hint=_NO_FORK)
        self._on_exit: dict[int, OnExit] = {}
        self._received = bytearray()
        self._asked: tuple[asyncio.Future[int], OnExit] | None = None
        self._turn = anyio.Lock()
        self._closed = False

    async def __aenter__(self) -> Self:
        self._socket, theirs = socket.socketpair()
        with theirs:
            self._process = await anyio.to_thread.run_sync(_start, theirs.fileno())
        self._socket.setblocking(False)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket, self._readable)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._disconnect()
        if not self._on_exit:  # no process has begun that it would have to end, and it may be in a long import
            self._process.kill()
        with anyio.CancelScope(shield=True):
            await anyio.to_thread.run_sync(_ended, self._process)

    # ------------------------------------------------------------------------------------------ asking

    async def preload(self, modules: Sequence[str]) -> None:
        """Have modules imported; what is asked for next waits until they are."""
        await self._send(Preload(list(modules)))

    async def spawn(self, order: Spawn, stdout: int, stderr: int, on_exit: OnExit) -> int:
        """Fork a process; return its id.

        The descriptors become its standard output and standard error, and stay open here. `on_exit` is called with its
        exit code, when it has ended; a negative one is minus the number of the signal that ended it.

        Raises:
            RolecallError: the fork server has ended.
        """
        async with self._turn:
            forked: asyncio.Future[int] = self._loop.create_future()
            self._asked = (forked, on_exit)
            await self._send(order, (stdout, stderr))
            return await forked

    async def kill(self, pid: int, number: int) -> None:
        """Send a signal to a node and to what it has started."""
        await self._send(Kill(pid, number))

    async def _send(self, order: Preload | Spawn | Kill, descriptors: Sequence[int] = ()) -> None:
        if self._closed:
            raise _gone()
        packed = pack(order)
        try:
            sent = socket.send_fds(self._socket, [packed], descriptors) if descriptors else 0
            await self._loop.sock_sendall(self._socket, memoryview(packed)[sent:])
        except OSError as error:
            raise _gone() from error

    # ------------------------------------------------------------------------------------------ hearing

    def _readable(self) -> None:
        try:
            part = self._socket.recv(65_536)
        except BlockingIOError:
            return
        except OSError:
            part = b""
        if not part:
            self._lost()
            return
        self._received += part
        while (size := self._size()) is not None:
            body = bytes(self._received[SIZE_BYTES : SIZE_BYTES + size])
            del self._received[: SIZE_BYTES + size]
            self._take(_notices.decode(body))

    def _size(self) -> int | None:
        """Return the length of the message that is here as a whole, None when none is."""
        if len(self._received) < SIZE_BYTES:
            return None
        size = unpack_size(bytes(self._received[:SIZE_BYTES]))
        return size if len(self._received) >= SIZE_BYTES + size else None

    def _take(self, notice: Notice) -> None:
        match notice:
            case Forked(pid=pid):
                if self._asked is not None:
                    forked, self._on_exit[pid] = self._asked
                    self._asked = None
                    if not forked.done():
                        forked.set_result(pid)
            case Exited(pid=pid, code=code):
                self._on_exit.pop(pid)(code)

    def _lost(self) -> None:
        """Take note that the fork server has ended; the kernel has ended its nodes, or does now."""
        self._disconnect()
        if self._asked is not None and not self._asked[0].done():
            self._asked[0].set_exception(_gone())
        for pid in list(self._on_exit):
            self._take(Exited(pid, -signal.SIGKILL))

    def _disconnect(self) -> None:
        if not self._closed:
            self._closed = True
            self._loop.remove_reader(self._socket)
            self._socket.close()


def _start(descriptor: int) -> subprocess.Popen[bytes]:
    """Start the fork server, with what this interpreter was started with; its own output is for people."""
    flags = list_interpreter_flags()
    code = _START.format(path=sys.path, descriptor=descriptor)
    return subprocess.Popen(
        [sys.executable, *flags, "-c", code], env=_SPARE_CUDA | os.environ,
        stdin=subprocess.DEVNULL, stdout=2, pass_fds=[descriptor], start_new_session=True,
    )  # fmt: skip


def _ended(process: subprocess.Popen[bytes]) -> None:
    """Wait until the fork server has ended its processes and itself."""
    try:
        process.wait(_END_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def _gone() -> RolecallError:
    return RolecallError("The process that starts the nodes has ended; see its standard error for the cause.")
