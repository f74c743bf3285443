"""`rolecall fetch`: copy the directory of a run from a Kubernetes cluster."""

from __future__ import annotations

import shutil
import signal
from datetime import datetime
from pathlib import Path
from typing import Annotated

import anyio
import msgspec
import typer

from rolecall.cli.options import Debug, FormatOption, RunsDir, command, notify
from rolecall.core.files import new_directory
from rolecall.observe.events import Format


def fetch(
    run: Annotated[str, typer.Argument(metavar="RUN", help="The id that rolecall run -d printed: k8s:NAMESPACE/NAME.")],
    runs_dir: RunsDir = Path("runs"),
    claim: Annotated[
        str | None, typer.Option("--claim", metavar="NAME", help="The volume claim; by default that of the run.")
    ] = None,
    image: Annotated[
        str | None,
        typer.Option("--image", metavar="IMAGE", help="Image of the pod that reads the claim; by default the run's."),
    ] = None,
    timeout_s: Annotated[
        float, typer.Option("--timeout", metavar="SECONDS", min=1, help="Time for that pod to start.")
    ] = 600.0,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
) -> None:
    """Copy the directory of a run from a Kubernetes cluster.

    The run may have ended or still be running. Each call creates a new
    directory, and the files in the cluster are kept.

    Example:  rolecall fetch k8s:team/fedavg-3fa94c1e
    """
    with command(format, debug) as printer:
        from rolecall.control.cluster_run import ClusterRun, FetchedOutcome
        from rolecall.engines.launchers.kubernetes.job_client import report_unwritable
        from rolecall.runtime.hosting.event_loop import handled, list_stop_signals

        source = ClusterRun(run)
        with report_unwritable(runs_dir):
            runs_dir.mkdir(parents=True, exist_ok=True)
            directory = new_directory(runs_dir, f"{datetime.now():%Y%m%d-%H%M%S}-{source.id.name}")
        try:
            # Every signal acts as Ctrl-C, so that the Job that reads the claim is deleted.
            with handled(dict.fromkeys(list_stop_signals(), signal.default_int_handler)):
                files = anyio.run(source.fetch, directory, claim, image, timeout_s, notify)
        except BaseException:
            shutil.rmtree(directory, ignore_errors=True)  # a partial copy would look like a run that was killed
            raise
        outcome = FetchedOutcome.read(directory)
        facts = {"id": str(source.id), "run_dir": str(directory), "files": files, **msgspec.structs.asdict(outcome)}
        printer.event("fetched", facts, f"{outcome.describe()}run directory: {directory}")
