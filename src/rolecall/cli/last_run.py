"""Finds what `rolecall run APP --resume last` continues."""

from __future__ import annotations

import filecmp
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from rolecall.app.spec import App
from rolecall.control import registry
from rolecall.core.errors import ConfigError
from rolecall.core.files import write_whole
from rolecall.engines.recovery.checkpoint_file import Checkpoint, describe_parameters
from rolecall.engines.recovery.ledger_places import ACCOUNT_FILE
from rolecall.observe.events import Summary
from rolecall.observe.run_directory import RESUMED, RunOptions, read_options

_LAST: Final = "last-checkpoint.safetensors"


@dataclass(frozen=True)
class LastRun:
    """The newest run of an application; `checkpoint` is None if it has to begin again."""

    directory: Path
    options: RunOptions
    checkpoint: Path | None

    def read_seed(self) -> int | None:
        """Return the seed that the run was given or has drawn."""
        file = self.directory / "app.yaml"  # not parsed, since it may hold large data
        found = re.search(rb"^seed: (\d{1,19})\r?$", file.read_bytes(), re.MULTILINE) if file.exists() else None
        return None if found is None else int(found[1])

    def hand_over_account(self, directory: Path) -> None:
        """Continue the privacy account in another run directory: rounds without a checkpoint were released too."""
        if (file := self.directory / ACCOUNT_FILE).exists():
            write_whole(directory / ACCOUNT_FILE, [file.read_bytes()])

    def read_final_summary(self, app: App, saved: Checkpoint) -> Summary | None:
        """Return the summary of the run if it has finished, and the application asks for the same rounds."""
        is_same = (saved.application, saved.seed) == (app.name, app.seed)
        is_same = is_same and describe_parameters(app.parameters).items() <= saved.parameters.items()
        if is_same and "rounds" in app.parameters and app.until == "all-returned":
            with suppress(FileNotFoundError, msgspec.DecodeError):  # then a resume finds out what is left to do
                summary = msgspec.json.decode((self.directory / "summary.json").read_bytes(), type=Summary)
                return summary if summary.status == "ok" else None
        return None


def find_last_run(application: Path, runs_dir: Path) -> LastRun | None:
    """Return the run of an application file that was started or checkpointed last, if there is one.

    Raises:
        ConfigError: it is still running.
        DataError: a run that may be the one is damaged.
    """
    runs = _list_runs(application, runs_dir)
    if (newest := next(runs, None)) is None:
        return None
    directory, options = newest
    _require_ended(directory)
    if (directory / _LAST).exists():
        return LastRun(directory, options, directory / _LAST)
    if not (copy := directory / RESUMED).exists():
        return LastRun(directory, options, None)
    # Unlike the copy, the original has the best checkpoint and the frozen weights beside it.
    originals = (file for file in runs_dir.glob("*/*-checkpoint.safetensors") if file.name != RESUMED)
    ordered = sorted(originals, key=lambda file: (file.name != _LAST, file))
    return LastRun(directory, options, next((file for file in ordered if filecmp.cmp(file, copy, False)), copy))


def _list_runs(application: Path, runs_dir: Path) -> Iterator[tuple[Path, RunOptions]]:
    def find_activity(directory: Path) -> tuple[int, str]:
        files = [file for name in ("run.json", _LAST) if (file := directory / name).exists()]
        return max((file.stat().st_mtime_ns for file in files), default=0), directory.name

    for directory in sorted((file.parent for file in runs_dir.glob("*/run.json")), key=find_activity, reverse=True):
        options = read_options(directory)
        if options is None or options.application is None:
            continue
        places = [Path(options.application)]
        with suppress(ValueError):  # they are on different drives
            relative = os.path.relpath(options.application, options.runs_dir)
            places.append(Path(os.path.abspath(runs_dir / relative)))  # the project may have moved with its runs
        if application.resolve() in map(Path.resolve, places):
            yield directory, options


def _require_ended(directory: Path) -> None:
    running = []
    with suppress(ConfigError, OSError):  # a run works without the registry, and reports what is wrong with it
        running = [entry for entry in registry.entries() if entry.run_dir == str(directory.resolve())]
    if running:
        hint = f"Wait for its end, or run: rolecall stop {running[0].id}"
        raise ConfigError("--resume last", f"{directory} is still running", hint=hint)
