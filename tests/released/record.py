"""Record the public API of a release, and files written by it: `python tests/released/record.py COMMIT`.

It runs the source of that commit from git, and writes `tests/released/COMMIT/`. Run it once for each new release.
"""

from __future__ import annotations

import importlib
import inspect
import json
import os
import pkgutil
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import fmean

HERE = Path(__file__).resolve().parent
FIRST = "c2b6e31"
PACKAGES = ("rolecall", "rolecall.config", "rolecall.errors", "rolecall.learn", "rolecall.types", "rolecall.wire")
SERVERS = ("fedavg", "fedprox", "fedsgd", "hfl")
PEERS = ("dpsgd", "etree", "gossip", "adpsgd", "wagma")
RESUMED = ("fedavg", "scaffold", "dpsgd")
SECOND = "ccf39ca"
LATER = ("ps", "ssp", "fedbuff", "qfedavg", "prsgd", "moshpit", "epidemic")
"""Architectures that came after the second release, at least one of each family."""
LATER_RESUMED = ("ps", "diloco", "moshpit", "qfedavg")


def parameters_of(value):
    """Return the named parameters of a function, class or channel."""
    value = getattr(getattr(value, "channel", None), "handler", value)
    try:
        found = inspect.signature(value).parameters.values()
    except TypeError, ValueError:
        return []
    return [p.name for p in found if p.name != "self" and p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]


def public_modules():
    try:
        from rolecall.core.exports import PUBLIC_MODULES as names
    except ImportError:
        names = PACKAGES
    from rolecall import architectures

    below = [f"rolecall.architectures.{found.name}" for found in pkgutil.iter_modules(architectures.__path__)]
    names = sorted({*names, "rolecall.architectures", *below})
    return [importlib.import_module(name) for name in names if importlib.util.find_spec(name)]


def documented_names():
    """Yield what the release's documentation imports, which may be in an internal module."""
    import rolecall

    for page in Path(rolecall.__file__).parents[2].glob("docs/**/*.md"):
        for module, names in re.findall(r"^from (rolecall[\w.]*) import ([\w, ]+)$", page.read_text(), re.MULTILINE):
            yield from (f"{module}:{name.strip()}" for name in names.split(","))


def record_surface():
    """Return a line for each public name and member: its path, then its parameters."""
    lines = []
    for module in public_modules():
        home = {"rolecall.errors": "rolecall.core.errors"}.get(module.__name__, module.__name__)
        facade = module.__name__ in ("rolecall.learn", "rolecall.architectures.base")
        homes = {name: getattr(value, "__module__", None) or "" for name, value in vars(module).items()}
        own = [name for name, found in homes.items() if found == home or (facade and found.startswith("rolecall."))]
        for name in sorted(getattr(module, "__all__", [name for name in own if not name.startswith("_")])):
            value = getattr(module, name)
            lines.append([f"{module.__name__}:{name}", *parameters_of(value)])
            members = vars(value) if isinstance(value, type) else ()
            public = sorted(member for member in members if not member.startswith("_"))
            lines += [[f"{module.__name__}:{name}.{key}", *parameters_of(getattr(value, key))] for key in public]
    lines += [[path] for path in sorted(set(documented_names()) - {line[0] for line in lines})]
    return [" ".join(line) for line in lines]


def commands_of(group, words=()):
    """Return the flags of each command."""
    found = {}
    for name, command in getattr(group, "commands", {}).items():
        found[" ".join((*words, name))] = sorted(flag for p in command.params for flag in p.opts if flag[0] == "-")
        found |= commands_of(command, (*words, name))
    return found


def build(name, rounds):
    from rolecall.learn import FedAdam, LogisticRegression, Median

    options = {"nodes": 2} if name not in (*SERVERS, *LATER, *LATER_RESUMED, "scaffold") else {"clients": 3}
    options |= {"clients": 6} if name == "epidemic" else {}
    options |= {"topology": "complete"} if name in ("dpsgd", "gossip", "adpsgd") else {}
    options |= {"rule": Median(), "optimizer": FedAdam()} if name == "fedavg" and rounds > 2 else {}
    builder = importlib.import_module(f"rolecall.architectures.{name}").app
    return builder(LogisticRegression, "digits", rounds=rounds, seed=3, **options)


def final_loss(history):
    """Return the mean of the last test loss of each role."""
    return fmean({m.role: m.values["loss"] for m in history.metrics if "loss" in m.values}.values())


def record_files(commit, out):
    import rolecall as rc
    from rolecall.architectures import fedavg
    from rolecall.cli import main

    save = rc.App.save if commit == FIRST else rc.save
    names = (*SERVERS, *PEERS, *(("ring_allreduce", "tree_allreduce") if commit == FIRST else ("allreduce",)))
    is_later = commit not in (FIRST, SECOND)
    apps = {name: build(name, 2) for name in (*names, *(LATER if is_later else ()))}
    apps["module"] = fedavg.app(importlib.import_module("stored_module").Net, "digits", clients=2, rounds=2, seed=3)
    losses = {}
    for name, app in apps.items():
        save(app, out / "apps" / f"{name}.yaml")
        losses[name] = final_loss(rc.run_sync(out / "apps" / f"{name}.yaml", engine="sim" if is_later else "local"))
    (out / "losses.json").write_text(json.dumps(losses, indent=1) + "\n")

    os.chdir(out)
    assert main(["run", "apps/fedavg.yaml", "--runs-dir", "runs"]) == 0
    next(path for path in Path("runs").iterdir() if not path.is_symlink()).rename("run")
    shutil.rmtree("runs")
    Path("run", "curve.png").unlink(missing_ok=True)
    for path in (*Path("run").glob("*.json"), Path("run", "app.yaml")):  # local paths mean nothing elsewhere
        path.write_text(path.read_text().replace(str(out), ".."))
    if is_later:
        record_exports(out)
    for name in (*RESUMED, *(LATER_RESUMED if is_later else ())) if commit != FIRST else ():
        with tempfile.TemporaryDirectory() as directory:
            rc.run_sync(build(name, 3), checkpoints=directory)
            (out / "checkpoints" / name).mkdir(parents=True)
            shutil.copy(Path(directory, "last-checkpoint.safetensors"), out / "checkpoints" / name)
        rc.run_sync(build(name, 5)).final.save(out / "checkpoints" / f"{name}-after-5.safetensors")


def record_exports(out):
    """Save a comparison with its records, and the timeline that the release makes of its run's trace."""
    import rolecall as rc
    from rolecall.cli import main
    from rolecall.learn import LogisticRegression

    comparison = rc.compare(["fedavg", "ps"], LogisticRegression, "digits", clients=3, rounds=2, seeds=1, points=2)
    comparison.save(out / "comparison.json")
    (out / "comparison-records.json").write_text(json.dumps(comparison.records()) + "\n")
    assert main(["trace", "run", "--out", "timeline.json"]) == 0


def record(commit, out):
    import typer

    from rolecall.cli import app

    (out / "surface.txt").write_text("\n".join(record_surface()) + "\n")
    commands = commands_of(typer.main.get_command(app))
    (out / "flags.json").write_text(json.dumps({name: " ".join(flags) for name, flags in commands.items()}, indent=1))
    record_files(commit, out)
    if commit == FIRST:
        programs = importlib.import_module("old_programs")
        results = {name: programs.result_of(name) for name in programs.PROGRAMS}
        (out / "old_programs.json").write_text(json.dumps(results, indent=1) + "\n")


def main(commit, *inside):
    out = HERE / commit
    if inside:
        record(commit, out)
        return
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir()
    with tempfile.TemporaryDirectory() as source:
        archive = subprocess.run(
            ["git", "archive", commit, "src", "docs"], cwd=HERE.parents[1], check=True, stdout=subprocess.PIPE
        ).stdout
        subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
        environment = {**os.environ, "PYTHONPATH": str(Path(source, "src"))}
        subprocess.run([sys.executable, __file__, commit, "inside"], env=environment, check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
