"""Options that several commands share, and the values of `NAME=VALUE`."""

from __future__ import annotations

import errno
import json
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, TextIO, TypeAlias

import typer

from rolecall.core.errors import ConfigError
from rolecall.observe.events import EventStream, Failure, Format, Printer, printable
from rolecall.observe.failures import ExitCode, failure_of

FormatOption: TypeAlias = Annotated[
    Format,
    typer.Option(
        "--format", help='"text" for people; "jsonl" for programs: one JSON object per line, ending with "terminal".'
    ),
]
Seed: TypeAlias = Annotated[
    int | None, typer.Option("--seed", metavar="N", min=0, help="Random seed. The same seed gives the same result.")
]
RunsDir: TypeAlias = Annotated[
    Path, typer.Option("--runs-dir", metavar="DIR", help="Directory of run directories, DIR/<time>-<name>/.")
]
DataDir: TypeAlias = Annotated[
    Path | None,
    typer.Option("--data-dir", metavar="DIR", help="Directory searched first for data; by default $ROLECALL_DATA."),
]
HeartbeatTimeout: TypeAlias = Annotated[
    float | None,
    typer.Option(
        "--heartbeat-timeout-s",
        metavar="SECONDS",
        min=1.0,
        help="Seconds of silence after which a node is lost; by default the application's, or 90. A process exit "
        "is noticed at once.",
    ),
]
Debug: TypeAlias = Annotated[
    bool, typer.Option("--debug", help="Print the whole traceback of an error.", show_default=False)
]


# -------------------------------------------------------------------------------------------------------------- access

Certs: TypeAlias = Annotated[
    Path | None,
    typer.Option(
        "--certs",
        metavar="DIR",
        envvar="ROLECALL_CERTS",
        help="Certificates for mutual TLS, created by rolecall certs.",
    ),
]
SecretFile: TypeAlias = Annotated[
    Path | None,
    typer.Option(
        "--secret-file",
        metavar="FILE",
        envvar="ROLECALL_SECRET_FILE",
        help="A secret of at least 16 bytes shared by all nodes; on one machine it replaces certificates.",
    ),
]
Listen: TypeAlias = Annotated[
    str | None,
    typer.Option(
        "--listen",
        metavar="HOST:PORT",
        envvar="ROLECALL_LISTEN",
        help="Where nodes without an address, and containers, reach this run.",
    ),
]


def use_access(certs: Path | None, secret_file: Path | None, listen: str | None) -> None:
    """Set the environment variables from which the engine `nodes` reads its credentials."""
    given = {
        "ROLECALL_CERTS": certs and certs.resolve(),
        "ROLECALL_SECRET_FILE": secret_file and secret_file.resolve(),
        "ROLECALL_LISTEN": listen,
    }
    os.environ.update({name: str(value) for name, value in given.items() if value is not None})


# -------------------------------------------------------------------------------------------------------------- values


def json_object(text: str, others: Sequence[str] | None) -> dict[str, Any]:
    """Return the arguments of a call in `--json`, which excludes `others`."""
    if others:
        raise ConfigError("arguments", "they are given both as NAME=VALUE and with --json", hint="Choose one")
    try:
        found = json.loads(text)
    except ValueError as error:
        raise ConfigError("--json", f"invalid JSON: {error}") from None
    if not isinstance(found, dict):
        raise ConfigError("--json", "this is not a JSON object", hint="Write --json '{\"name\": value}'")
    return found


def yaml_values(texts: Sequence[str], where: str) -> dict[str, Any]:
    """Return `name=value` texts as a mapping, with values read as YAML."""
    from rolecall.app.conversion import read_value

    return {name: read_value(value, f"{where} {name}") for name, value in text_values(texts, where).items()}


def text_values(texts: Sequence[str], where: str) -> dict[str, str]:
    """Return `name=value` texts as a mapping; raise `ConfigError` for any other text, and for a repeated name."""
    found: dict[str, str] = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not equals or not name:
            raise ConfigError(where, f"found {text!r}, expected NAME=VALUE")
        if name in found:
            raise ConfigError(where, f"{name!r} is given twice")
        found[name] = value
    return found


# --------------------------------------------------------------------------------------------------------------- output


@contextmanager
def command(format: Format, debug: bool) -> Iterator[Printer]:
    """Yield the printer of a command; report its errors, and write the terminal event in any case."""
    out = sys.stdout
    with report_errors(debug, *([EventStream(out).failed] if format is Format.JSONL else [])):
        printer = Printer(format, out)
        try:
            yield printer
            printer.finish()
        except BrokenPipeError as error:
            report_lost_output(error)
            discard(out)
            raise typer.Exit(int(ExitCode.OUTPUT_CLOSED)) from None


@contextmanager
def report_errors(debug: bool, *on_failure: Callable[[Failure], None]) -> Iterator[None]:
    """Report an error of the body on stderr, and raise `typer.Exit` with its exit code.

    `on_failure` are called before: a run directory, a reporter.
    """
    try:
        yield
    except typer.Exit:
        raise
    except (Exception, KeyboardInterrupt) as error:
        failure = failure_of(error)
        for inform in on_failure:
            try:
                inform(failure)
            except BrokenPipeError:  # stderr may still work
                discard(sys.stdout)
        report_failure(failure, debug=debug)
        raise typer.Exit(failure.exit_code) from error


def report_failure(failure: Failure, *, debug: bool) -> None:
    """Write a failure to stderr, after the frames of the user's code; `debug` shows all frames."""
    frames = failure.traceback if debug else failure.user_traceback
    notify(f"{frames}{'' if failure.status == 'aborted' else 'error: '}{failure.error}")


def notify(text: str) -> None:
    """Write a line to stderr, if that is possible."""
    try:
        sys.stderr.write(f"{printable(text)}\n")
        sys.stderr.flush()
    except OSError:  # such as a full disk, which must not keep a run from saving its results elsewhere
        discard(sys.stderr)


def report_lost_output(error: OSError) -> None:
    """Say why the output cannot be written, unless its reader has gone, as `head` does."""
    if error.errno not in (errno.EPIPE, None):
        notify(f"warning: the output cannot be written ({error.strerror}), so the command stops. Send it elsewhere.")


def discard(out: TextIO) -> None:
    """Redirect a stream that has lost its reader to the null device; Python would report an error at exit."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, out.fileno())
    os.close(nowhere)
