"""`rolecall new`: create a small project from a template."""

from __future__ import annotations

import shlex
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from rolecall.cli.options import Debug, FormatOption, command
from rolecall.observe.events import Format


class ProjectKind(StrEnum):
    """The algorithm that a new project starts from."""

    FEDAVG = "fedavg"
    DPSGD = "dpsgd"
    SSP = "ssp"


def new(
    name: Annotated[Path, typer.Argument(metavar="NAME", help="The directory to create. It must be new or empty.")],
    like: Annotated[
        ProjectKind, typer.Option("--like", help="fedavg: a server and clients. dpsgd: peers. ssp: a parameter server.")
    ] = ProjectKind.FEDAVG,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
) -> None:
    """Create a project with a model, data, a role of your own, and a test.

    The project runs offline. No file is overwritten.

    Example:  rolecall new myproject --like dpsgd
    """
    with command(format, debug) as printer:
        from rolecall.templates import create_project

        files = create_project(name, like.value)
        steps = f"  cd {shlex.quote(str(name))}\n  rolecall run app.py\n  pip install pytest pytest-asyncio && pytest"
        text = f"Created {name} with {', '.join(files)}. Next:\n\n{steps}"
        printer.event("project", {"directory": str(name), "like": like.value, "files": files}, text)
