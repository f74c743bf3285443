"""Carries the options of `rolecall run` over to the command that resumes the run."""

from __future__ import annotations

import filecmp
import os
import shlex
import sys
from collections.abc import Collection
from importlib.machinery import PathFinder
from pathlib import Path

from msgspec import structs

from rolecall.app.expansion import override_limits
from rolecall.app.files import find_application_file, list_live_kinds, load, written
from rolecall.app.importing import home_of, modules
from rolecall.app.spec import App, with_fields
from rolecall.app.values import overridden
from rolecall.cli.options import notify
from rolecall.core.errors import ConfigError
from rolecall.observe.run_directory import RunOptions, read_options


def carry_over(earlier: RunOptions, now: RunOptions, given: Collection[str]) -> RunOptions:
    """Return the options of a resumed run: the earlier ones, except for those `given` again. Print what is kept."""
    names = {_name(override) for override in now.overrides}
    overrides = [override for override in earlier.overrides if _name(override) not in names]
    kept = {name: getattr(earlier, name) for name in earlier.__struct_fields__ if name not in given}
    kept.pop("overrides", None)
    if kept.pop("has_offload_object") and "offload" not in given:
        notify("warning: that run's offload= was an object, which is not saved. Give --offload to keep offloading")
    if "engine" in given and now.engine in ("local", "sim", "nodes", "slurm"):  # these would refuse it
        kept.pop("workers", None)
    if "engine" in given and now.engine not in ("nodes", earlier.engine):
        kept = {name: value for name, value in kept.items() if name not in ("min_nodes", "wait_for_nodes_s")}
    words = [word for override in overrides for word in ("--set", override)]
    for name, value in kept.items():
        if name not in ("application", "runs_dir") and value != getattr(now, name):
            flag = "--" + name.replace("_", "-")
            words += [flag] if value is True else [flag, str(value)]
    if words:
        notify(f"resume: keeping {shlex.join(words)}")
    return structs.replace(now, **kept, overrides=[*overrides, *now.overrides])


def read_project_options(directory: Path) -> RunOptions | None:
    """Return the options of a run; if its project was moved or copied with it, with the new paths."""
    options = read_options(directory)
    if options is None or options.application is None:
        return options
    runs_dir = directory.absolute().parent
    beside = locate_application(options.application, options.runs_dir, runs_dir)
    original = Path(options.application)
    if not beside.exists() or beside.resolve() == original.resolve():
        return options
    # A file with other content may be an edited copy, but also that of another project, which must not run unasked.
    is_same = not original.exists() or _has_same_content(beside, original)
    return structs.replace(options, application=str(beside if is_same else original), runs_dir=str(runs_dir))


def _has_same_content(application: Path, other: Path) -> bool:
    try:
        return filecmp.cmp(find_application_file(application), find_application_file(other), False)
    except ConfigError:  # one is not an application
        return False


def locate_application(application: str, earlier_runs_dir: str, runs_dir: Path) -> Path:
    """Return where an application is if it has moved together with its runs."""
    try:
        return Path(os.path.abspath(runs_dir / os.path.relpath(application, earlier_runs_dir)))
    except ValueError:  # they are on different drives
        return Path(application)


def has_live_objects(saved: Path) -> bool:
    """Return whether a run's saved application lacks objects that only its Python file can make."""
    try:
        return bool(list_live_kinds(saved.read_bytes()))
    except OSError:
        return False


def load_with_project(path: Path) -> App:
    """Load an application; that of a run directory finds the modules of its project, also if both were moved."""
    app = load(path)
    earlier = read_project_options(Path(app.source.directory)) if app.is_expanded and app.source.directory else None
    if earlier is None or earlier.application is None:
        return app
    saved = read_options(Path(str(app.source.directory))) or earlier
    if has_moved := saved.application != earlier.application:
        moved = {old: locate_application(old, saved.runs_dir, Path(earlier.runs_dir)) for old in app.import_from}
        project = Path(earlier.application) if Path(earlier.application).is_dir() else Path(earlier.application).parent
        copies = {old: str(new) for old, new in moved.items() if _is_copy(new, Path(old), project, app)}
        app = with_fields(app, import_from=[copies.get(old, old) for old in moved])
    app = app if app.import_from else _add_project(app, Path(earlier.application))
    if not has_moved and saved.runs_dir != earlier.runs_dir and app.import_from:
        cause = f"since the project beside this run differs from {earlier.application}"
        notify(f"warning: modules are imported from {', '.join(app.import_from)}, {cause}")
    return app


def _is_copy(new: Path, old: Path, project: Path, app: App) -> bool:
    """Return whether a directory of modules has moved with a project; one outside of it may have stayed."""
    if new.is_relative_to(project) or not old.exists():
        return new.is_dir()
    packages = {module.partition(".")[0] for module in modules(written(app))} - {"rolecall"}
    return any(PathFinder.find_spec(name, [str(new)]) for name in packages)


def _add_project(app: App, original: Path) -> App:
    file = original / "app.py" if os.path.isdir(original) else original
    if not os.path.isfile(file):
        return app
    named = {module.partition(".")[0] for module in modules(written(app))} - sys.modules.keys()
    supplied = [str(app.source.directory), *sys.path]  # these come first, since the project may have been edited
    packages = [name for name in named if PathFinder.find_spec(name, supplied) is None]
    places = dict.fromkeys(map(str, (home_of(file)[0], file.parent)))
    used = [place for place in places if any(PathFinder.find_spec(name, [place]) for name in packages)]
    return with_fields(app, import_from=used)


def still_applicable(app: App, earlier: Collection[str]) -> list[str]:
    """Return the earlier overrides to apply; one whose parameter has been removed is dropped with a warning."""
    if app.is_expanded:  # as in a run directory: they have been applied
        return []
    applicable = []
    for override in earlier:
        try:
            overridden(app.parameters, override_limits(app, [override])[1])
        except ConfigError as error:
            notify(f"warning: resume: an earlier option no longer applies: {error}")
        else:
            applicable.append(override)
    return applicable


def _name(override: str) -> str:
    return override.partition("=")[0].strip()
