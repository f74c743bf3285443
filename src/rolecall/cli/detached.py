"""`rolecall run -d`: a run in a session of its own, which continues when the terminal is closed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

import msgspec
import typer

from rolecall.cli.options import command
from rolecall.core.errors import ConfigError
from rolecall.observe.events import Format

if TYPE_CHECKING:
    from rolecall.control.registry import RunEntry

OUTPUT = "output.txt"
"""The file in the run directory with the output of a detached run."""


class Starter:
    """In the process of a detached run: reports its beginning through a pipe to the process that started it."""

    def __init__(self, writing: int) -> None:
        os.set_inheritable(writing, False)
        if os.getcwd() not in sys.path:  # an application file may name modules there
            sys.path.append(os.getcwd())
        self._writing: int | None = writing

    def on_directory(self, directory: Path) -> None:
        """Redirect the output of this process into the run directory."""
        path = (directory / OUTPUT).resolve()
        sys.stdout.flush()
        sys.stderr.flush()
        with path.open("ab") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        self._report({"output": str(path)})

    def on_entry(self, entry: RunEntry | None) -> None:
        """Report that the application runs, with its id if the commands find it; only the first call counts."""
        self._report({"id": None if entry is None else entry.id, "pid": os.getpid()})
        if self._writing is not None:
            os.close(self._writing)
            self._writing = None

    def _report(self, what: Mapping[str, Any]) -> None:
        if self._writing is not None:
            os.write(self._writing, msgspec.json.encode(what) + b"\n")


def detach(arguments: Sequence[str], format: Format) -> None:
    """Run `rolecall` with these arguments and `--starter` in a process of its own; return when the application runs.

    If the other process ends before, this one ends with its exit code. Ctrl-C is passed on to it. Its output goes to
    `output.txt` once it has a run directory.
    """
    if not hasattr(os, "setsid"):
        with command(format, debug=False):
            problem = "this system cannot detach a process from its terminal"
            raise ConfigError("--detach", problem, hint="Run the command without it, in a separate terminal")
    sys.stdout.flush()
    sys.stderr.flush()
    reading, writing = os.pipe()
    subcommand, *rest = arguments
    # Unless this process searches the working directory first, a user's random.py must not replace Python's there.
    flags = [] if sys.path[0] in ("", os.getcwd()) else ["-P"]
    words = [sys.executable, *flags, "-m", "rolecall", subcommand, "--starter", str(writing), *rest]
    known: dict[str, Any] = {}
    with _SignalForwarder() as signals:
        process = subprocess.Popen(words, stdin=subprocess.DEVNULL, start_new_session=True, pass_fds=(writing,))
        signals.to(process)
        os.close(writing)
        with open(reading, "rb") as pipe:
            for line in pipe:
                known.update(msgspec.json.decode(line))
        if "pid" in known and not signals.received:
            process.returncode = 0  # it lives on, without a parent that waits for it
            _show(known, format)
            return
        code = process.wait()
    _repeat(known.get("output"))
    raise typer.Exit(code if code >= 0 else 128 - code)


class _SignalForwarder:
    """Passes Ctrl-C and SIGTERM on to a process, which does not get them in its own session."""

    def __init__(self) -> None:
        self.received: list[int] = []
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> _SignalForwarder:
        self._before = {number: signal.signal(number, self._pass) for number in (signal.SIGINT, signal.SIGTERM)}
        return self

    def __exit__(self, *error: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def to(self, process: subprocess.Popen[bytes]) -> None:
        """Set the process; it gets the signals received so far too."""
        self._process = process
        for number in self.received:
            process.send_signal(number)

    def _pass(self, number: int, frame: FrameType | None) -> None:
        self.received.append(number)
        if self._process is not None:
            self._process.send_signal(number)


def _show(begun: Mapping[str, Any], format: Format) -> None:
    """Print the id of the run, and the commands that control it."""
    name, pid, output = begun["id"], begun["pid"], begun["output"]
    run_dir = os.path.dirname(output)
    if format is Format.JSONL:
        from rolecall.observe.events import line_of

        sys.stdout.write(line_of({"event": "detached", "id": name, "pid": pid, "run_dir": run_dir}))
        sys.stdout.write(line_of({"event": "finished", "terminal": True, "status": "ok"}))
        return
    if name is None:
        sys.stdout.write(f"Running in process {pid}. Follow it in {output}; stop it with kill {pid}.\n")
    else:
        sys.stdout.write(f"{name} is running. Follow it: rolecall logs -f {name}. Stop it: rolecall stop {name}\n")
    sys.stdout.write(f"run directory: {run_dir}\n")


def _repeat(output: str | None) -> None:
    """Print the output of a run that has ended before it was detached: events to stdout, the rest to stderr."""
    for line in Path(output).read_text().splitlines(keepends=True) if output is not None else ():
        (sys.stdout if line.startswith('{"event"') else sys.stderr).write(line)
