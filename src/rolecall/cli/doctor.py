"""`rolecall doctor` and `clean`: the state of this installation, and what killed runs have left."""

from __future__ import annotations

import importlib.util
import os
import platform
import warnings
from collections.abc import Iterator
from typing import Annotated, Final, Literal, NamedTuple

import msgspec
import typer

from rolecall.cli.data import data_sets, use_data_dir
from rolecall.cli.options import DataDir, Debug, FormatOption, command
from rolecall.cli.targets import DockerAt
from rolecall.core.errors import ConfigError, RolecallError, summary_of
from rolecall.observe.events import Format, Printer
from rolecall.observe.failures import ExitCode

_PURPOSES: Final = {
    "": "",
    "torch": "torch models",
    "keras": "Keras models",
    "jax": "JAX models",
    "data": "CSV and Parquet files, images, and the digits dataset",
    "sklearn": "scikit-learn models",
    "plots": "figures, such as curve.png in run directories",
    "dashboard": "rolecall dashboard",
    "containers": "the engines containers and swarm",
    "kubernetes": "the engine kubernetes",
    "compression": "wavelets and JWINS",
    "privacy": "differential privacy",
    "tensorboard": "--tensorboard",
    "mlflow": "--mlflow",
    "wandb": "--wandb",
}
"""Purposes of the extras for users; "" stands for the packages that are always needed."""
_MODULES: Final = {
    "pillow": "PIL.Image",
    "pywavelets": "pywt",
    "ruamel-yaml": "ruamel.yaml",
    "scikit-learn": "sklearn",
    "cryptography": "cryptography.x509",
}
"""What to import to see that a package loads, where that is not its name."""


class Finding(NamedTuple):
    """The result of one check; "missing" means an optional part, "problem" one that is needed."""

    what: str
    state: Literal["ok", "missing", "problem"]
    detail: str


def doctor(format: FormatOption = Format.TEXT, data_dir: DataDir = None, debug: Debug = False) -> None:
    """Check this installation: Python, packages, engines, torch, datasets.

    Exit code 0 means that all required packages work; missing extras
    are not errors. Exit code 4 means that something is too old, does not work,
    or is required but missing.

    Example:  rolecall doctor
    """
    with command(format, debug) as printer:
        use_data_dir(data_dir)
        troubled = []
        ready = "Ready."
        for finding in _findings():
            printer.row("check", finding._asdict())
            if finding.state == "problem":
                troubled.append(finding.what)
            elif finding.state == "missing" and finding.what == "torch":
                ready = "Ready for models without torch. `rolecall demo` needs torch: pip install 'rolecall[torch]'"
        code = ExitCode.MISSING if troubled else ExitCode.OK
        text = f"\n{'Problems with ' + ', '.join(troubled) + '.' if troubled else ready}\n"
        printer.finish(text, status="failed" if troubled else "ok", exit_code=int(code))
    raise typer.Exit(int(code))


def _findings() -> Iterator[Finding]:
    version = f"{platform.python_version()} on {platform.system()} {platform.machine()}, {os.cpu_count()} cores"
    yield Finding("python", "ok", version)
    yield from _packages()
    yield from _system()
    yield from _torch()
    yield from _data()


def _packages() -> Iterator[Finding]:
    """Check the packages that rolecall requires on this platform, always needed ones first."""
    from importlib import metadata

    from packaging.requirements import Requirement

    try:
        required = [Requirement(line) for line in metadata.requires("rolecall") or ()]
    except metadata.PackageNotFoundError:
        yield Finding("rolecall", "problem", "not installed as a package: pip install -e . in its source directory")
        return
    seen = set()
    for extra, purpose in _PURPOSES.items():
        for package in required:
            name, marker = package.name, package.marker
            if marker is not None and not marker.evaluate({"extra": extra}):
                continue
            if name in seen and (marker is None or marker.evaluate({"extra": ""}) or installed_version(name)):
                continue  # a missing package is listed for each extra that needs it
            seen.add(name)
            install = f"pip install 'rolecall[{extra}]'" if extra else f"pip install '{name}{package.specifier}'"
            version = installed_version(name)
            if version is None:
                needed = f"for {purpose}: {install}" if extra else install
                yield Finding(name, "missing" if extra else "problem", needed)
            elif not package.specifier.contains(version, prereleases=True):
                bounds = ",".join(sorted(map(str, package.specifier), reverse=True))  # the lower one first
                yield Finding(name, "problem", f"{version} is installed, {bounds} is needed: {install}")
            elif failure := _try_import(name):
                yield Finding(name, "problem", f"{version} is installed, and does not load: {failure}")
            else:
                yield Finding(name, "ok", f"{version} (extra {extra})" if extra else version)


def _try_import(package: str) -> str:
    """Import a package; return the error if that fails, else ""."""
    if package == "keras":  # it loads only with a back end, which the user's script chooses
        return ""
    try:
        with warnings.catch_warnings(action="ignore"):
            importlib.import_module(_MODULES.get(package.lower(), package.replace("-", "_")))
    except Exception as error:  # a mismatch of versions may raise anything
        return summary_of(error)
    return ""


def installed_version(name: str) -> str | None:
    """Return the version of an installed package, None if it is not installed."""
    from importlib import metadata

    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return installed_version("mlflow-skinny") if name == "mlflow" else None


def _system() -> Iterator[Finding]:
    """Try what depends on the operating system and on how this Python was built."""
    try:
        from rolecall.runtime.hosting.event_loop import has_uvloop
        from rolecall.wire.transport.memory_files import why_unavailable
    except ImportError as error:
        yield Finding("runtime", "problem", f"it does not load: {summary_of(error)}")
        return
    yield Finding("event loop", "ok", "uvloop" if has_uvloop() else "asyncio's own, which is slower than uvloop's")
    if why := why_unavailable():
        yield Finding("shared memory", "missing", f"{why}; large tensors use sockets, which is slower")
    else:
        yield Finding("shared memory", "ok", "for large tensors between processes")
    yield _try_engine("local")
    if hasattr(os, "fork"):
        yield _try_engine("processes")
    else:
        yield Finding("engine processes", "missing", "this system cannot fork processes; use local or sim")


def _try_engine(engine: str) -> Finding:
    """Run an application of one idle role."""
    import rolecall as rc
    from rolecall.app.spec import StopAfter

    roles = {"node": {"idle": rc.RoleSpec(rc.Role)}}
    try:
        app = rc.App(name="doctor", nodes={"node": rc.NodeSpec()}, roles=roles, until=StopAfter(seconds=0.01))
        rc.run_sync(app, engine=engine)
    except Exception as error:
        return Finding(f"engine {engine}", "problem", f"a trial run fails: {summary_of(error)}")
    return Finding(f"engine {engine}", "ok", "a trial run works")


def _torch() -> Iterator[Finding]:
    """Load torch, which may take seconds, and may fail although it is installed."""
    if importlib.util.find_spec("torch") is None:
        return
    try:
        import torch
    except Exception as error:
        yield Finding("torch threads", "problem", f"torch does not load: {type(error).__name__}: {error}")
        return
    threads = torch.get_num_threads()
    device = "CUDA is available" if torch.cuda.is_available() else "no GPU"
    yield Finding("torch threads", "ok", f"{threads} by default, 1 in a run for reproducibility; {device}")


def _data() -> Iterator[Finding]:
    try:
        rows = data_sets()
    except (RolecallError, ImportError) as error:
        yield Finding("data sets", "problem", str(error))
        return
    for row in rows:
        yield Finding(f"data set {row['name']}", "ok" if row["found"] else "missing", row["where"])


# ------------------------------------------------------------------------------------------------------------ cleaning


def clean(
    runs: Annotated[
        list[str] | None,
        typer.Argument(metavar="RUN", help="Only these runs from rolecall ps --all, even of other machines."),
    ] = None,
    docker_host: DockerAt = None,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
) -> None:
    """Remove the containers, networks, services and secrets that killed runs left behind.

    Live runs are kept. Runs of other machines are kept unless you name them.

    Example:  rolecall clean
    """
    from rolecall.runtime.hosting.event_loop import run_on_loop

    with command(format, debug) as printer:
        run_on_loop(_clean, printer, set(runs or ()), docker_host)


async def _clean(printer: Printer, names: set[str], docker_host: str | None) -> None:
    from rolecall.engines.launchers.docker.client import docker_engine, remove_run, runs_on

    async with docker_engine(docker_host) as docker:
        there = {run.id: run for run in await runs_on(docker)}
        for name in names:
            if name not in there:
                hint = f"Runs on it: {', '.join(there) or 'none'}"
                raise ConfigError(f"run {name!r}", "not found on the Docker Engine", hint=hint)
            if there[name].owner == "alive":
                problem = f"its process {there[name].pid} is still running"
                raise ConfigError(
                    f"run {name!r}", problem, hint="Use `rolecall stop`, which also removes its containers"
                )
        left = [run for run in there.values() if run.owner != "alive" and (run.id in names or not names)]
        for run in left:
            facts, of = msgspec.structs.asdict(run), f"{run.id} ({run.application})"
            if run.owner == "unknown" and not names:
                text = f"Kept {of}, which was started on {run.host}. If it has ended, run: rolecall clean {run.id}"
                printer.event("kept", facts, text)
                continue
            await remove_run(docker, run)
            count = f"{len(run.containers)} containers and {len(run.networks)} networks"
            printer.event("removed", facts, f"Removed {count} of {of}.")
        if not left:
            printer.event("nothing", {}, "Nothing to remove.")
