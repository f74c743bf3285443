"""`rolecall shell`: the commands, and calls in Python, at a prompt."""

from __future__ import annotations

import ast
import cmd
import inspect
import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import typer

from rolecall.cli.options import Certs, Debug, SecretFile, notify, report_failure
from rolecall.cli.targets import At, ControlTargets, RunOption, complete_names
from rolecall.observe.failures import failure_of

_COMMANDS = (
    "ps",
    "status",
    "top",
    "logs",
    "call",
    "assign",
    "pause",
    "resume",
    "relate",
    "move",
    "drain",
    "offload",
    "stop",
)
_HELP = (
    f"Commands: {', '.join(_COMMANDS)}; `help COMMAND` describes one. `exit` or Ctrl-D leaves.\n"
    'Any other line is Python: await call("NODE/ROLE", "channel", name=value). `_` is the last result.'
)


def shell(
    context: typer.Context,
    run: RunOption = None,
    at: At = None,
    certs: Certs = None,
    secret_file: SecretFile = None,
    debug: Debug = False,
) -> None:
    """Control runs and nodes at a prompt.

    A line is a command such as status, call or stop, or else Python that may await
    call(role, channel, **arguments), status(node), assign(node, name, spec) and stop(roles).

    Example:  rolecall shell --run fedavg-4711
    """
    try:
        targets = ControlTargets(at, certs, secret_file, run)
        targets.all()
    except Exception as error:
        failure = failure_of(error)
        report_failure(failure, debug=debug)
        raise typer.Exit(failure.exit_code) from None
    given = {"--run": run, "--at": at, "--certs": certs, "--secret-file": secret_file}
    options = [f"{flag}={value}" for flag, value in given.items() if value is not None]
    prompt = Shell(context.find_root().command.main, options, _python_names(targets), debug=debug)
    typer.echo(_HELP)
    while True:
        try:
            return prompt.cmdloop()
        except KeyboardInterrupt:  # ends the line, not the shell
            typer.echo()


class Shell(cmd.Cmd):
    """Passes each line to the command line's `main`, with `options` added, or evaluates it among `names`."""

    prompt = "rolecall> "

    def __init__(self, main: Callable[..., Any], options: list[str], names: dict[str, Any], *, debug: bool) -> None:
        super().__init__()
        self._main = main
        self._options = options
        self._names = names
        self._debug = debug

    def onecmd(self, line: str) -> bool:
        """Run a line, and return whether to leave."""
        word, _, rest = line.strip().partition(" ")
        if word in ("EOF", "exit", "quit"):
            return True
        try:
            if word in ("help", "?") and rest in _COMMANDS:
                self._run_command([rest, "--help"])
            elif word in ("help", "?"):
                typer.echo(_HELP)
            elif word in _COMMANDS:
                self._run_command([word, *([] if word == "ps" else self._options), *shlex.split(rest)])
            elif word:
                self._run_python(line.strip())
        except Exception as error:
            if hasattr(error, "format_message"):  # a usage error
                notify(f"error: {error.format_message()}")
            else:
                report_failure(failure_of(error), debug=self._debug)
        return False

    def _run_command(self, words: list[str]) -> None:
        self._main(words, prog_name="rolecall", standalone_mode=False)

    def _run_python(self, line: str) -> None:
        from rolecall.runtime.hosting.event_loop import run_on_loop

        try:
            code = compile(line, "<shell>", "eval", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        except SyntaxError:
            code = compile(line, "<shell>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)

        async def evaluate() -> Any:
            result = eval(code, self._names)  # noqa: S307 - what the user types at the prompt
            return await result if inspect.isawaitable(result) else result

        result = run_on_loop(evaluate)
        if result is not None:
            self._names["_"] = result
            typer.echo(repr(result))

    def completenames(self, text: str, *ignored: Any) -> list[str]:
        """Complete a command."""
        return [name for name in (*_COMMANDS, "help", "exit") if name.startswith(text)]

    def completedefault(self, *arguments: Any) -> list[str]:
        """Complete the name of a run, node or role."""
        _, line, begin, end = arguments
        start = line.rfind(" ", 0, end) + 1  # readline also splits at the slash of a role's name
        return [name[begin - start :] for name in complete_names(line[start:end])]


def _python_names(targets: ControlTargets) -> dict[str, Any]:
    """Return the functions that lines of Python can use."""

    async def call(role: str, channel: str, /, *, timeout_s: float | None = None, **arguments: Any) -> Any:
        async with targets.of_role(role).connected() as client:
            return await client.call(role, channel, arguments, timeout_s=timeout_s or None)

    async def status(node: str) -> Any:
        import msgspec

        from rolecall.app.node_role import NodeStatus

        return msgspec.convert(await call(f"{node}/node", "status"), NodeStatus, dec_hook=lambda kind, text: kind(text))

    async def assign(node: str, name: str, spec: Mapping[str, Any], **relationships: Sequence[str]) -> Any:
        return await call(f"{node}/node", "assign", spec=spec, name=name, relationships=relationships)

    async def stop(roles: str) -> list[str]:
        async with targets.of_role(roles).connected() as client:
            found = await client.roles(roles)
            for role, node in found.items():
                await client.call(f"{node}/node", "stop", {"role": role})
        return [str(role) for role in found]

    return {"call": call, "status": status, "assign": assign, "stop": stop}
