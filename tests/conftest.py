"""What every test gets: reproducible hypothesis runs, a proxy that cuts connections, none of the machine's settings."""

from __future__ import annotations

import asyncio
import atexit
import ctypes
import errno
import gc
import inspect
import os
import shutil
import signal
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Self

import psutil
import pytest
import uvloop
from blockbuster import blockbuster_ctx
from hypothesis import HealthCheck, settings

from rolecall.core.records import sound_text

from .docker_engines import DockerEngine, start_engine
from .suites import SOAK

# The idle threads of torch and BLAS spin by default. When other tests occupy the cores, each small operation of a
# reference in plain torch then takes milliseconds. The workers of pytest-xdist inherit these variables.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")

# A loaded machine must not fail tests by its slowness, and a failure must come back when they run again.
settings.register_profile(
    "rolecall",
    max_examples=300 if SOAK else 40,
    deadline=None,
    derandomize=True,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("rolecall")

EVERY_LOOP = os.environ.get("ROLECALL_EVERY_LOOP", "") not in ("", "0")
"""Whether all coroutine tests run on both loops, and not only those marked `every_loop`."""

PR_SET_CHILD_SUBREAPER = 36
MAY_BLOCK = (
    ("<frozen importlib._bootstrap>", "_find_and_load"),  # a first import reads files; it happens once
    ("rolecall/runtime/hosting/event_loop.py", "__exit__"),  # joins a thread that has been told to end
    ("rolecall/wire/transport/identity.py", "_status"),  # reads /proc, which is no disk
    ("rolecall/runtime/hosting/computing.py", "_has_runnable_thread"),  # likewise
)


# Tests that are started in the background, or by nohup, ignore signals that they and their processes are sent.
for number, usual in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, usual)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "every_loop: the test runs on asyncio's loop and on uvloop's")


def pytest_asyncio_loop_factories(item: pytest.Item) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    if EVERY_LOOP or item.get_closest_marker("every_loop"):
        return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
    return {"asyncio": asyncio.new_event_loop}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Write out lone surrogates that a test has logged: the workers of pytest-xdist cannot send them."""
    report = yield
    report.sections = [(name, sound_text(text)) for name, text in report.sections]
    return report


@pytest.fixture
def count() -> Callable[[int, int], int]:
    """Return a function that chooses between the count of every run and that of a soak."""
    return lambda usual, soak: soak if SOAK else usual


@pytest.fixture(autouse=True, scope="module")
def _what_stays_is_not_looked_at() -> None:
    """Have full collections, which hundreds of tests make, pass over what was there before them, such as modules."""
    gc.collect()
    gc.freeze()


atexit.register(gc.unfreeze)  # or triton, which torch imports, reports its objects as leaked


@pytest.fixture(autouse=True)
def _own_settings(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep the developer's `ROLECALL_*` settings and runs out, and terminal output at one width without colour."""
    for name in [name for name in os.environ if name.startswith("ROLECALL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("ROLECALL_STATE", str(tmp_path_factory.getbasetemp() / "state"))
    for name in ("FORCE_COLOR", "CLICOLOR_FORCE", "TTY_COMPATIBLE", "GITHUB_ACTIONS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "120")
    monkeypatch.setenv("TERM", "dumb")


@pytest.fixture(autouse=True)
def _same_initial_weights() -> None:
    """Seed torch, so that a module that a test makes does not depend on the tests before it."""
    if (torch := sys.modules.get("torch")) is not None:
        torch.default_generator.manual_seed(0)


@pytest.fixture(autouse=True)
def _loop_never_blocked(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a coroutine test in which `rolecall` blocks the event loop, unless it is marked `may_block`."""
    if not inspect.iscoroutinefunction(request.function) or request.node.get_closest_marker("may_block"):
        yield
        return
    with blockbuster_ctx("rolecall") as blockbuster:
        for function in blockbuster.functions.values():
            for file, name in MAY_BLOCK:
                function.can_block_in(file, name)
        yield


@pytest.fixture(scope="module")
def reaping() -> Iterator[None]:
    """Wait for runs that have detached themselves; the first process of a machine does, that of a container may not."""
    adopting = ctypes.CDLL(None).prctl
    adopting(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    earlier = set(psutil.Process().children())  # such as the service of wandb, which stays until this process ends
    yield
    for child in set(psutil.Process().children()) - earlier:
        if os.getsid(child.pid) == child.pid:  # nothing else here begins a session
            child.wait(timeout=20)
    adopting(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


@pytest.fixture
def surrounding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Stand in a new directory that shows the examples, as blocks of pages do; forget then what was imported there."""
    examples = Path(__file__).parents[1] / "examples"
    if examples.exists():
        (tmp_path / "examples").symlink_to(examples)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    before = set(sys.modules)
    yield tmp_path
    for name, module in list(sys.modules.items()):
        if name not in before and str(getattr(module, "__file__", "")).startswith(str(tmp_path)):
            del sys.modules[name]


class Proxy:
    """Stands before an address, for who dials it: cuts the connection after chosen numbers of bytes, or falls silent.

    Each cut number counts the bytes that have passed in both directions since the cut before it. `tell` is called when
    something happens.
    """

    def __init__(self, target: str, cuts: Iterable[int] = (), tell: Callable[[], None] = lambda: None) -> None:
        self._target, self._cuts, self._tell = target, iter(cuts), tell
        self._left = next(self._cuts, None)
        self._writers: set[asyncio.StreamWriter] = set()
        self._awake = asyncio.Event()
        self._awake.set()
        self._tasks: set[asyncio.Task[None]] = set()
        self.cuts = self.connections = 0
        self.open = True
        self.address = ""

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._connected, "127.0.0.1", 0)
        self.address = "{}:{}".format(*self._server.sockets[0].getsockname())
        return self

    async def __aexit__(self, *error: object) -> None:
        self._server.close()
        self.cut()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._server.wait_closed()

    def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.get_running_loop().create_task(self._join(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: writer.transport.abort())  # also if it is cancelled before its first step

    async def _join(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        self.connections += 1
        self._tell()
        try:
            if self.open:
                host, _, port = self._target.partition(":")
                other_reader, other_writer = await asyncio.open_connection(host, int(port))
                self._writers.add(other_writer)
                awake = self._awake
                await asyncio.gather(self._pass(reader, other_writer, awake), self._pass(other_reader, writer, awake))
        except OSError, RuntimeError:  # the latter is what uvloop says of a connection that was cut
            pass
        finally:
            self._abort(writer)

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, awake: asyncio.Event) -> None:
        try:
            while data := await reader.read(65_536):
                await awake.wait()
                if writer not in self._writers:  # what was read before a cut must not use up the next one
                    break
                passed = data if self._left is None else data[: self._left]
                writer.write(passed)
                if self._left is not None:
                    self._left -= len(passed)
                    if self._left <= 0:
                        self._left = next(self._cuts, None)
                        self.cut()
                await writer.drain()
        finally:
            self._abort(writer)

    def _abort(self, writer: asyncio.StreamWriter) -> None:
        writer.transport.abort()
        self._writers.discard(writer)

    def cut(self) -> None:
        """Break all connections."""
        self.cuts += bool(self._writers)
        for writer in list(self._writers):
            self._abort(writer)
        self._tell()

    def silence(self) -> None:
        """Let nothing through any more, and keep the connections."""
        self._awake.clear()

    def renew(self) -> None:
        """Let nothing through on the connections there are, and everything on new ones."""
        self._awake.clear()
        self._awake = asyncio.Event()
        self._awake.set()

    def speak(self) -> None:
        """Let everything through again."""
        self._awake.set()


@pytest.fixture
def cutting_proxy() -> type[Proxy]:
    """Return what stands between nodes and cuts their connections."""
    return Proxy


@pytest.fixture(scope="session")
def docker_engine() -> Iterator[DockerEngine]:
    """Start a Docker Engine; skip the test where that cannot be, but not in continuous integration."""
    if shutil.which("dockerd") is None or os.geteuid() != 0:
        missing = "a Docker Engine is started by root, with Debian's package docker.io"
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(missing)
    with start_engine(gpus=True) as engine:
        yield engine


@pytest.fixture
def charge_run_directories(monkeypatch):
    """Return a function that has each run directory report the size of its writes, which may raise `OSError`."""
    from rolecall.observe.run_directory import RunDirectory

    return lambda charge: monkeypatch.setattr(RunDirectory.__init__, "__defaults__", (charge,))


@pytest.fixture
def disk_full_once(charge_run_directories):
    """Fail the sixth write to a run directory; the list has the sizes of all writes."""
    sizes = []

    def charge(size):
        sizes.append(size)
        if len(sizes) == 6:
            raise OSError(errno.ENOSPC, "No space left on device")

    charge_run_directories(charge)
    return sizes
