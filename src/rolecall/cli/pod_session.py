"""One attempt of a Kubernetes Job: receive the application, run or resume it, and wait until its results are fetched.

The Job's directory has a run directory for each attempt, and `exchange` for the inputs and the outcome.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import anyio
import typer
from msgspec import structs

from rolecall.app.portable import imported
from rolecall.app.resolution import Deployment
from rolecall.cli.last_run import LastRun, find_last_run
from rolecall.cli.options import notify, report_errors
from rolecall.cli.session import RunSettings, run_application
from rolecall.control.conductor_service import REMOTE_COMMAND, serve_on_loopback
from rolecall.core.errors import ApplicationFailed
from rolecall.core.records import Audited, LogLine, Metric, Record
from rolecall.engines.handle import IN_CONDUCTOR_POD, ControlHandle, OnControl
from rolecall.engines.history import History
from rolecall.engines.launchers.kubernetes.exchange import JobOutcome, JobRequest, PackedHistory, pack_failure
from rolecall.engines.launchers.kubernetes.following import beside
from rolecall.engines.launchers.kubernetes.manifests import EXIT_EVICTED
from rolecall.engines.launchers.kubernetes.protocol import CONTROL_PORT, OUTCOME_FILE, REQUEST_FILE, SILENCE_S
from rolecall.engines.launchers.kubernetes.transfer_server import TransferServer
from rolecall.engines.recovery import checkpoints
from rolecall.engines.recovery.ledger_places import ACCOUNT_FILE
from rolecall.engines.run import run
from rolecall.observe.failures import ExitCode
from rolecall.observe.run_directory import RunOptions, read_metrics
from rolecall.wire.serialization.inspection import load_value, save_value

_POLL_S: Final = 0.05
_BRIEF_S: Final = 10.0
"""How long a pod waits for a silent submitter if it is detached or is being deleted."""

logger = logging.getLogger("rolecall.conductor")


class PodSession:
    """Runs the command line's session in the conductor's pod."""

    def __init__(self, directory: Path, secret: bytes) -> None:
        self._directory, self._secret, self._exchange = directory, secret, directory / "exchange"
        self._exchange.mkdir(parents=True, exist_ok=True)
        self._stopped = self._exchange / "stopped"
        self._patience_s = float(os.environ.get("ROLECALL_SUBMITTER_TIMEOUT_S", SILENCE_S))
        self._is_terminated = self._has_claim = self._is_detached = False
        self._is_interrupted = False
        """Whether the run was stopped although no user has asked for that."""
        self._history: PackedHistory | None = None
        self._earlier_s = 0.0

    def run(self) -> int:
        """Return the pod's exit code, by which the Job decides whether to replace it."""
        with (self._directory / ".lock").open("w") as lock:
            with suppress(OSError):  # not every volume has locks
                fcntl.flock(lock, fcntl.LOCK_EX)  # a pod that was deleted by force may still be writing
            signal.signal(signal.SIGTERM, self._note_termination)
            self._server = TransferServer(self._secret, exchange=self._exchange)
            with self._server.serve():
                code = self._attempt()
            if code != EXIT_EVICTED:
                shutil.rmtree(self._exchange, ignore_errors=True)
        return code

    def _note_termination(self, *_: object) -> None:
        self._is_terminated = True

    def _attempt(self) -> int:
        server = self._server
        if not self._wait_for_submitter(lambda: server.phase != "waiting" or self._is_terminated):
            notify("error: the submitter has not sent the application")
            return ExitCode.FAILED
        return EXIT_EVICTED if self._is_terminated else self._run_and_deliver()

    def _run_and_deliver(self) -> int:
        server, file = self._server, self._exchange / OUTCOME_FILE
        if file.exists():  # the pod before was evicted after the end of the run
            outcome = load_value(file, JobOutcome)
            if runs := sorted(self._directory.glob("*/run.json"), key=os.path.getmtime):
                self._serve_directory(runs[-1].parent)
        else:
            outcome = self._run_session()
            if (
                self._is_terminated
                and self._has_claim
                and outcome.exit_code != ExitCode.OK
                and not self._stopped.exists()
            ):
                return EXIT_EVICTED
            save_value(file, outcome)
        server.phase = "ended"
        if not self._wait_for_submitter(server.released.is_set) and self._is_terminated and not self._is_detached:
            return EXIT_EVICTED
        return ExitCode.OK if outcome.exit_code == ExitCode.STOPPED else outcome.exit_code

    def _wait_for_submitter(self, is_done: Callable[[], bool]) -> bool:
        while not is_done():
            if self._server.silent_s > (_BRIEF_S if self._is_terminated or self._is_detached else self._patience_s):
                return False
            time.sleep(_POLL_S)
        return True

    def _run_session(self) -> JobOutcome:
        try:
            with report_errors(debug=False):
                request = self._request = load_value(self._exchange / REQUEST_FILE, JobRequest)
                self._is_detached, self._has_claim = request.options.is_detached, request.has_claim
                _enter_project(request)
                run_application(request.build_app, self._build_settings(request))
        except typer.Exit as ended:
            is_aborted = ended.exit_code == ExitCode.TERMINATED  # by a signal just before the run began
            self._is_terminated |= is_aborted
            code = ExitCode.STOPPED if self._is_interrupted and not ended.exit_code else ended.exit_code
            return JobOutcome(int(code), self._history, pack_failure(ended.__cause__))
        raise AssertionError("a session always exits")

    def _build_settings(self, request: JobRequest) -> RunSettings:
        options = request.options
        recorded = options.recorded or RunOptions(engine="kubernetes", checkpoint_every=request.checkpoint_every)
        application = Path(recorded.application or self._exchange / REQUEST_FILE)
        recorded = structs.replace(recorded, application=str(application))
        uploaded = LastRun(self._exchange, recorded, self._exchange / request.resume if request.resume else None)
        last = find_last_run(application, self._directory, "kubernetes") or uploaded
        continues_account = last.checkpoint is None and (last.directory / ACCOUNT_FILE).exists()
        return RunSettings(
            engine="kubernetes",
            seed=request.application["seed"],
            runs_dir=self._directory,
            check=options.verify_messages,
            workers=options.workers,
            checkpoint_every=request.checkpoint_every,
            resume=last.checkpoint,
            last_run=last if continues_account else None,
            recorded=recorded,
            monitor=options.monitor,
            live=False,
            on_directory=self._serve_directory,
            observers=(self._forward,),
            conduct=self._conduct,
        )

    def _serve_directory(self, directory: Path) -> None:
        self._server.directory = directory
        for metric in read_metrics(directory):
            self._server.record(metric)
            self._earlier_s = metric.time_s

    def _forward(self, record: Record) -> None:
        if isinstance(record, Metric):
            record = Metric(self._earlier_s + record.time_s, record.role, record.values)
        elif isinstance(record, LogLine) and (
            record.source == checkpoints.__name__ or record.text.startswith("Stopping gracefully;")
        ):
            return  # the submitter reports on its own checkpoints and signals
        elif isinstance(record, Audited) and record.what == "stop" and record.facts.get("who") == REMOTE_COMMAND:
            self._server.stop_requested.set()  # it counts even if an eviction has stopped the run already
        self._server.record(record)

    async def _conduct(
        self, deployed: Deployment, *, stop: anyio.Event, on_control: OnControl, **arguments: Any
    ) -> History:
        """Run the application as the session asks, with the options that only a script can give."""
        options, own_stop = self._request.options, anyio.Event()
        controlled: asyncio.Future[ControlHandle] = asyncio.Future()

        def begin(handle: ControlHandle) -> None:
            controlled.set_result(handle)
            on_control(handle)

        arguments |= {"states": options.states, "offload": imported(options.offload, "offload")}
        arguments |= {} if options.trace else {"trace": None}
        arguments |= {} if self._request.keeps_checkpoints else {"checkpoints": None}
        IN_CONDUCTOR_POD.set(True)
        history = None
        try:
            async with (
                beside(partial(self._watch_stops, stop, own_stop)),
                beside(partial(self._serve_control, controlled)),
            ):
                history = await run(deployed, stop=own_stop, on_control=begin, **arguments)
            return history
        except ApplicationFailed as failure:
            history = failure.history
            raise
        finally:
            self._is_terminated |= stop.is_set()
            if history is not None and not self._is_detached:
                self._history = PackedHistory.pack(history, deployed)

    async def _serve_control(self, controlled: asyncio.Future[ControlHandle]) -> None:
        handle = await controlled
        async with serve_on_loopback(handle, self._secret, str(self._server.directory), CONTROL_PORT):
            await handle.begun.wait()
            self._server.phase = "running"
            await anyio.sleep_forever()

    async def _watch_stops(self, signalled: anyio.Event, stop: anyio.Event) -> None:
        """Stop the run for any reason. A user's stop is noted on the claim, so that no later pod continues the run."""
        server, was_stopped = self._server, self._stopped.exists()
        while not (was_stopped or server.stop_requested.is_set() or (stop.is_set() and not self._is_interrupted)):
            is_abandoned = not self._has_claim and server.silent_s > self._patience_s
            if not stop.is_set() and (signalled.is_set() or self._is_terminated or is_abandoned):
                why = (
                    f"its submitter was silent for {self._patience_s:g} s"
                    if is_abandoned
                    else "its pod is being deleted or evicted"
                )
                logger.warning("the conductor stops, since %s", why)
                self._is_interrupted = True
                stop.set()
            await anyio.sleep(_POLL_S)
        stop.set()
        self._stopped.touch()


def _enter_project(request: JobRequest) -> None:
    """Make the user's modules importable, and their directory the working directory."""
    directory = request.project_dir or tempfile.mkdtemp(prefix="rolecall-")
    for name, content in request.modules.items():
        path = Path(directory, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    os.chdir(directory)
    sys.path.insert(0, directory)
    del sys.argv[1:]  # a script may parse its arguments when it is imported
