"""The command `rolecall`: its subcommands, and its errors of usage."""

from __future__ import annotations

import io
import itertools
import sys
from collections.abc import Sequence
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from rolecall import __version__
from rolecall.cli import (
    certs,
    code,
    compare,
    dashboard,
    data,
    doctor,
    fetch,
    image,
    manage,
    moving,
    new,
    node,
    run,
    shell,
    top,
    trace,
)
from rolecall.cli.options import report_failure
from rolecall.core.files import open_standard_streams
from rolecall.observe.events import EventStream, Failure
from rolecall.observe.failures import SHORT, ExitCode
from rolecall.runtime.hosting.terminal import tolerate_closed_terminal


class _Commands(TyperGroup):
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _hide_flag_types(self, ctx)
        return super().parse_args(ctx, args)


def _hide_flag_types(command: Any, context: Any) -> None:
    """Keep Typer from showing `<bool>` in the help of flags, which take no value."""
    for parameter in command.get_params(context):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_flag_types(subcommand, context)


app = typer.Typer(
    name="rolecall",
    cls=_Commands,
    rich_markup_mode="rich",
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="Exit codes: " + "; ".join(f"{code} {SHORT[code]}" for code in SHORT),
)
app.command("demo")(run.demo)
app.command("new")(new.new)
app.command("run")(run.run)
app.command("compare")(compare.compare)
app.command("replay")(run.replay)
app.command("dashboard")(dashboard.dashboard)
app.command("trace")(trace.trace)
app.command("node")(node.node)
for _command in (
    manage.ps, manage.status, manage.logs, manage.call, manage.assign, moving.pause, moving.resume, manage.relate,
    moving.move, moving.drain, moving.offload, manage.stop,
):  # fmt: skip
    app.command(_command.__name__)(_command)
app.command("top")(top.top)
app.command("fetch")(fetch.fetch)
app.command("shell")(shell.shell)
app.add_typer(data.app, name="data")
app.add_typer(certs.app, name="certs")
app.add_typer(code.app, name="code")
app.command("image")(image.image)
app.command("doctor")(doctor.doctor)
app.command("clean")(doctor.clean)


@app.callback(invoke_without_command=True)
def rolecall(
    context: typer.Context,
    version: Annotated[bool, typer.Option("--version", help="Print the version and exit.")] = False,
) -> None:
    """Roles, channels and nodes for distributed machine learning.

    Start with:  [bold]rolecall demo[/bold]  (ten clients learn to read digits, offline)

    Example:  rolecall run examples/fedavg/app.yaml --set rounds=5 --seed 7
    """
    if version:
        typer.echo(f"rolecall {__version__}")
    elif context.invoked_subcommand is None:
        typer.echo(context.get_help())


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit code; `arguments` defaults to those of the process."""
    open_standard_streams()
    tolerate_closed_terminal()
    given = list(sys.argv[1:] if arguments is None else arguments)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # a terminal that lacks a character gets its code
            stream.reconfigure(errors="backslashreplace")
    try:
        code = app(given, prog_name="rolecall", standalone_mode=False)
    except typer.Abort:
        return int(ExitCode.ABORTED)
    except Exception as error:
        return _usage_error(error, given)
    return code if isinstance(code, int) else int(ExitCode.OK)


def _usage_error(error: Exception, arguments: Sequence[str]) -> int:
    """Report an error of Typer about the arguments; raise any other error again."""
    message = getattr(error, "format_message", None)
    if message is None:
        raise error
    command = getattr(getattr(error, "ctx", None), "command_path", "rolecall")
    text = f"{_ended(message())} Try: {command} --help"
    failure = Failure(status="failed", error=text, error_type="UsageError", exit_code=int(ExitCode.USAGE))
    if _wants_events(arguments):
        EventStream(sys.stdout).failed(failure)
    report_failure(failure, debug=False)
    return failure.exit_code


def _ended(sentence: str) -> str:
    sentence = sentence.replace("?.", "?")
    return sentence if sentence.endswith(("?", ".")) else f"{sentence}."


def _wants_events(arguments: Sequence[str]) -> bool:
    pairs = itertools.pairwise(arguments)
    return "--format=jsonl" in arguments or ("--format", "jsonl") in pairs
