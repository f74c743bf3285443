"""`rolecall image`: build the image of an application, or write its Dockerfile."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer
from msgspec import structs

from rolecall.cli.options import Debug, FormatOption, command
from rolecall.core.errors import ConfigError
from rolecall.observe.events import Format

if TYPE_CHECKING:
    from rolecall.app.spec import App, Containers

_TAG: Final = re.compile(r"([\w.-]+(:\d+)?/)?[a-z0-9][a-z0-9._/-]*(:\w[\w.-]{0,127})?", re.ASCII)


def image(
    application: Annotated[
        Path | None, typer.Argument(metavar="[APP]", help="The application whose key containers describes the image.")
    ] = None,
    tag: Annotated[
        str | None, typer.Option("--tag", "-t", metavar="NAME", help="The image's name; by default containers.image.")
    ] = None,
    with_project: Annotated[
        bool, typer.Option("--with-project", show_default=False, help="Copy the application's directory to the image.")
    ] = False,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", metavar="DIR", help="Only write the Dockerfile and its files. Needs no Docker."),
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="NAME=VALUE", help="Override a setting, such as containers.packages=timm."),
    ] = None,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
) -> None:
    """Build an image for Kubernetes or Docker, or write its Dockerfile.

    The image has this rolecall, and its requirements in the versions installed here.

    Example:  rolecall image app.py --tag registry.example.com/team/fedavg:1
    """
    with command(format, debug) as printer:
        from rolecall.engines.launchers.docker.build_context import PROJECT_DIRECTORY, read_context, write_context
        from rolecall.runtime.hosting.event_loop import run_on_loop

        app = _load(application, overrides or [])
        spec = structs.replace(app.containers, extras=[*app.containers.extras, "kubernetes"])
        tag = tag or spec.image
        if output is None and not _TAG.fullmatch(tag or ""):
            problem = f"found {tag!r}, expected a lowercase name" if tag else "the image has no name"
            raise ConfigError("--tag", problem, hint="Pass --tag REGISTRY/NAME:VERSION, or --output DIR")
        project = _find_project(application or Path(), app) if with_project else []
        context, name = read_context(spec, project), tag or "IMAGE"
        run = ["rolecall", "run", str(application or "APP"), "--engine", "kubernetes", "--image", name]
        project_dir = (spec.project_dir or PROJECT_DIRECTORY) if with_project else None
        steps = [
            ["docker", "push", name],
            run + (["--set", f"containers.project_dir={project_dir}"] if project else []),
        ]
        if output is None:
            run_on_loop(_build, spec, context, name)
        else:
            write_context(context, output)
            steps.insert(0, ["docker", "build", "--tag", name, str(output)])
        text = f"Built {name}" if output is None else f"Wrote {output / 'Dockerfile'}"
        text += ". Next:\n" + "".join(f"\n  {shlex.join(step)}" for step in steps)
        printer.event("image", {"image": tag, "directory": output and str(output), "project_dir": project_dir}, text)


def _load(application: Path | None, overrides: list[str]) -> App:
    from rolecall.app.expansion import expand
    from rolecall.app.files import load
    from rolecall.app.spec import App

    own, sys.argv = sys.argv, [str(application)]  # an application file may parse its arguments
    try:
        return expand(App(name="image") if application is None else load(application), overrides)
    finally:
        sys.argv = own


def _find_project(application: Path, app: App) -> list[Path]:
    """Return the project's directory, followed by the other directories that its modules are imported from."""
    from rolecall.app.importing import home_of

    root, _ = home_of(application / "app.py" if application.is_dir() else application)
    return list(dict.fromkeys([root, *(Path(directory).resolve() for directory in app.import_from)]))


async def _build(spec: Containers, context: Mapping[str, bytes], tag: str) -> None:
    from rolecall.engines.launchers.docker.client import docker_engine
    from rolecall.engines.launchers.docker.images import build_image

    async with docker_engine(spec.engine) as docker:
        await build_image(docker, spec, context, tag, sys.stderr.write)
