"""`rolecall dashboard`, and the option `--dashboard` of the commands that start a run."""

from __future__ import annotations

import importlib.util
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeAlias

import anyio
import anyio.to_thread
import typer

from rolecall.cli.options import Certs, Debug, FormatOption, SecretFile, command, notify, report_errors
from rolecall.cli.targets import ControlTarget, is_cluster_id
from rolecall.core.errors import ConfigError, MissingDependency
from rolecall.core.imports import require_package
from rolecall.dashboard.address import DashboardAddress
from rolecall.observe.events import EventStream, Format

if TYPE_CHECKING:
    from rolecall.cli.session import RunSettings
    from rolecall.dashboard.server import DashboardServer

_IDLE_S = 120.0
"""How long the dashboard of an ended run waits for a request; browsers wake a background tab once a minute."""

DashboardOption: TypeAlias = Annotated[
    bool, typer.Option("--dashboard", show_default=False, help="Serve the dashboard of the run, and print its address.")
]


def dashboard(
    runs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="RUN",
            help="Run directories, or live runs as rolecall ps names them. A directory of runs stands for its newest; "
            "the default is runs.",
        ),
    ] = None,
    port: Annotated[
        int, typer.Option("--port", metavar="N", min=0, max=65535, help="Port on 127.0.0.1; 0 picks a free one.")
    ] = 0,
    attached: Annotated[bool, typer.Option("--attached", hidden=True)] = False,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
    at: Annotated[
        str | None,
        typer.Option("--at", metavar="HOST:PORT", help="Address of a conductor; with --certs or --secret-file."),
    ] = None,
    certs: Certs = None,
    secret_file: SecretFile = None,
) -> None:
    """Show live or finished runs in the browser, until Ctrl-C.

    The page has the graph of nodes, a timeline and the curves, with several
    runs overlaid. It can pause and stop a live run, and move its roles.
    Anyone who has the printed address can do the same from this machine.

    Example:  rolecall dashboard runs/*-fedavg
    """

    async def serve(server: DashboardServer) -> None:
        address = await anyio.to_thread.run_sync(_inherit_address if attached else DashboardAddress.open, port)
        async with server.listen(address):
            if not attached:
                facts = {"url": address.url, "runs": list(map(str, directories))}
                printer.event("dashboard", facts, f"dashboard: {address.url}")
            if mirror is not None:
                await mirror.follow()
            await (_outlast_run(server) if attached else anyio.sleep_forever())

    with command(format, debug) as printer, ExitStack() as stack:
        with require_package("aiohttp", needed_for="the dashboard", extra="dashboard"):
            import aiohttp  # noqa: F401
        from rolecall.dashboard.server import DashboardServer
        from rolecall.dashboard.watching import locate_run

        remote = [*filter(is_cluster_id, runs or ()), *([at] if at else [])]
        if len(remote) > 1:
            hint = "Copy the others with `rolecall fetch`, and name their directories"
            raise ConfigError(", ".join(remote), "the dashboard follows one remote run at a time", hint=hint)
        local = [run for run in runs or () if not is_cluster_id(run)]
        directories = list(dict.fromkeys(map(locate_run, local or ([] if remote else ["runs"]))))
        mirror = None
        if remote:
            from rolecall.dashboard.mirror import RunMirror
            from rolecall.runtime.hosting.event_loop import handled, list_stop_signals

            # Every signal acts as Ctrl-C, so that the copy is deleted.
            stack.enter_context(handled(dict.fromkeys(list_stop_signals(), signal.default_int_handler)))
            copy = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rolecall-dashboard-")))
            target = ControlTarget(None, remote[0], certs, secret_file)
            if target.cluster is not None:
                anyio.run(target.cluster.wait_until_ready, notify)
            mirror = RunMirror(target.id, target.connected, copy)
            anyio.run(mirror.start)
        with suppress(KeyboardInterrupt):
            anyio.run(serve, DashboardServer(directories, mirror))  # `run_on_loop` would import the runtime and numpy


def _inherit_address(port: int) -> DashboardAddress:
    """Return the address that the run has printed; its token comes through the input, which other users cannot see."""
    given = json.loads(sys.stdin.buffer.readline())
    listening = socket.socket(fileno=given["socket"]) if given["socket"] else DashboardAddress.open(port).listening
    return DashboardAddress(listening, given["token"])


async def _outlast_run(server: DashboardServer) -> None:
    """Return when the run has closed this process's input, and no page is open."""
    await anyio.to_thread.run_sync(sys.stdin.buffer.read, abandon_on_cancel=True)
    while server.last_request_s is not None:
        remaining_s = server.last_request_s + _IDLE_S - time.monotonic()
        if remaining_s <= 0:
            return
        await anyio.sleep(remaining_s)


@contextmanager
def attach_dashboard(settings: RunSettings, wanted: bool, *, may_monitor: bool = True) -> Iterator[RunSettings]:
    """Yield settings under which the run starts its dashboard, if that is `wanted`.

    The load of the nodes is recorded for it too, except in a simulation, whose events the monitor would change.
    """
    if not wanted:
        yield settings
        return
    with report_errors(settings.debug, *([EventStream(sys.stdout).failed] if settings.format is Format.JSONL else [])):
        if importlib.util.find_spec("aiohttp") is None:
            raise MissingDependency("aiohttp", needed_for="the dashboard", extra="dashboard")
    with ExitStack() as stack:

        def on_directory(directory: Path) -> None:
            # First, because a detached run then redirects its output to a file, where the token must not be.
            stack.enter_context(_serve_in_background(directory))
            settings.on_directory(directory)

        monitor = settings.monitor or (may_monitor and settings.engine != "sim")
        yield replace(settings, on_directory=on_directory, monitor=monitor)


@contextmanager
def _serve_in_background(directory: Path) -> Iterator[None]:
    """Serve a run from another process, which does not delay it, shares no event loop and survives its Ctrl-C."""
    address = DashboardAddress.open()
    url = address.url
    arguments = ["dashboard", "--attached", f"--port={address.port}", str(directory.resolve())]
    descriptor = address.listening.fileno() if os.name == "posix" else None  # elsewhere it opens the port again
    with address.listening:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "rolecall", *arguments],  # -P: a user's secrets.py must not replace Python's
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pass_fds=[descriptor] if descriptor else [],
            start_new_session=True,
        )
    assert process.stdin is not None
    with process.stdin:
        with suppress(BrokenPipeError):  # it has already ended, which is reported below
            process.stdin.write(json.dumps({"socket": descriptor, "token": address.token}).encode() + b"\n")
        notify(f"dashboard: {url}")
        threading.Thread(target=_report_early_end, args=(process,), name="rolecall-dashboard", daemon=True).start()
        yield


def _report_early_end(process: subprocess.Popen[bytes]) -> None:
    """Wait for the dashboard's process, and print its last line if it has failed."""
    assert process.stdout is not None
    with process.stdout:
        last = b"".join(deque(process.stdout, maxlen=1)).decode(errors="replace").strip()
    if code := process.wait():
        why = f"exit code {code}: {last}" if last else f"exit code {code}"
        notify(f"warning: the dashboard ended early: {why}")
