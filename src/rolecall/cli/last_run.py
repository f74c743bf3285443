"""Finds what `rolecall run APP --resume last` continues."""

from __future__ import annotations

import filecmp
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from rolecall.app.conversion import read
from rolecall.app.files import is_saved_as, list_live_kinds
from rolecall.app.population import compact
from rolecall.app.spec import App, with_fields
from rolecall.cli.options import notify
from rolecall.cli.resuming import locate_application
from rolecall.control import registry
from rolecall.core.errors import ConfigError
from rolecall.core.files import write_whole
from rolecall.engines.launchers.slurm.requeuing import JOB_FILE, count_restarts, identify_command
from rolecall.engines.recovery.checkpoint_file import Checkpoint, describe_parameters
from rolecall.engines.recovery.checkpoints import ANY_CHECKPOINT, LAST_CHECKPOINT, find_checkpoint
from rolecall.engines.recovery.job_markers import require_fetched
from rolecall.engines.recovery.ledger_places import ACCOUNT_FILE
from rolecall.observe.events import Summary
from rolecall.observe.run_directory import RESUMED, RunOptions, read_options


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
        """Return the summary of the run if it has finished, and the application asks for the same rounds.

        Raises:
            ConfigError: the application has changed otherwise, so a resume would succeed without having trained it.
        """
        rounds = describe_parameters(app.parameters).get("rounds")
        if rounds is None or rounds != saved.parameters.get("rounds") or app.until != "all-returned":
            return None
        try:
            summary = msgspec.json.decode((self.directory / "summary.json").read_bytes(), type=Summary)
            before = (self.directory / "app.yaml").read_bytes()
        except FileNotFoundError, msgspec.DecodeError:  # then a resume finds out what is left to do
            return None
        if summary.status != "ok":
            return None
        if is_saved_as(self._undo_move(compact(app), before), before):
            if live := list_live_kinds(before):
                notify(f"resume last: app.yaml cannot hold these parts, so they are not compared: {', '.join(live)}")
            return summary
        problem = f"{self.directory} has finished, and the application differs from the app.yaml there"
        hint = "To start a new run, omit --resume; to continue that one with the changes, raise its rounds"
        raise ConfigError("--resume last", problem, hint=hint)

    def _undo_move(self, app: App, before: bytes) -> App:
        """Return the application with the `import_from` that it had before its project was moved, if it was."""
        found = re.search(rb"^import_from:.*\n(?:[- ] .*\n)*", before, re.MULTILINE)  # the rest may hold large data
        saved = [] if found is None else read(found[0].decode(), "app.yaml").tree["import_from"]
        runs_dir = self.directory.absolute().parent
        moved = {str(locate_application(old, self.options.runs_dir, runs_dir)): old for old in saved}
        return with_fields(app, import_from=[new if new in saved else moved.get(new, new) for new in app.import_from])


def find_last_run(application: Path, runs_dir: Path, engine: str = "local") -> LastRun | None:
    """Return the run of an application file that was started or checkpointed last, if there is one.

    Standing nodes have their own data, so their runs and the trials on other engines do not continue each other.

    Raises:
        ConfigError: it is still running, or its results are in a cluster.
        DataError: a run that may be the one is damaged.
    """
    if (own := _find_requeued_run(runs_dir)) is not None:
        return own
    directory: Path | None
    for index, (directory, options) in enumerate(_list_runs(application, runs_dir)):
        if (options.engine == "nodes") == (engine == "nodes"):
            break
        if index == 0:
            notify(f"resume last: ignoring {directory}, which ran with --engine {options.engine}, not {engine}")
    else:
        directory = None
    if engine != "nodes":  # a detached Job has no directory here
        require_fetched(runs_dir, application, 0 if directory is None else _find_activity(directory)[0])
    if directory is None:
        return None
    _require_ended(directory)
    require_fetched(directory)
    return _with_checkpoint(directory, options, runs_dir)


def choose_resume(resume: str | None, application: Path | None, runs_dir: Path) -> str | None:
    """Return the value of `--resume`: in a requeued Slurm job, the run that this command began takes precedence."""
    if not count_restarts():
        return resume
    own = _find_requeued_run(runs_dir)
    if own is not None and application is not None:
        return "last"
    if own is None and resume not in (None, "last"):  # a resumed run keeps the --runs-dir of the earlier one
        earlier = read_options(find_checkpoint(str(resume)).parent)
        own = None if earlier is None else _find_requeued_run(Path(earlier.runs_dir))
    return resume if own is None or own.checkpoint is None else str(own.checkpoint)


def _find_requeued_run(runs_dir: Path) -> LastRun | None:
    files = runs_dir.glob(f"*/{JOB_FILE}") if count_restarts() else ()
    key = identify_command().encode()
    own = [file for file in files if os.access(file, os.R_OK) and file.read_bytes() == key]
    newest = max(own, key=lambda file: file.stat().st_mtime_ns, default=None)
    if newest is None or (options := read_options(newest.parent)) is None:
        return None
    return _with_checkpoint(newest.parent, options, runs_dir)


def _with_checkpoint(directory: Path, options: RunOptions, runs_dir: Path) -> LastRun:
    if os.path.lexists(directory / LAST_CHECKPOINT):  # a broken link is an error, and no reason to start anew
        return LastRun(directory, options, directory / LAST_CHECKPOINT)
    if not (copy := directory / RESUMED).exists():
        return LastRun(directory, options, None)
    # Unlike the copy, the original has the best checkpoint and the frozen weights beside it.
    originals = (file for file in runs_dir.glob(f"*/{ANY_CHECKPOINT}") if file.name != RESUMED)
    ordered = sorted(originals, key=lambda file: (file.name != LAST_CHECKPOINT, file))
    return LastRun(directory, options, next((file for file in ordered if filecmp.cmp(file, copy, False)), copy))


def _find_activity(directory: Path) -> tuple[int, str]:
    files = [file for name in ("run.json", LAST_CHECKPOINT) if (file := directory / name).exists()]
    return max((file.stat().st_mtime_ns for file in files), default=0), directory.name


def _list_runs(application: Path, runs_dir: Path) -> Iterator[tuple[Path, RunOptions]]:
    for directory in sorted((file.parent for file in runs_dir.glob("*/run.json")), key=_find_activity, reverse=True):
        options = read_options(directory)
        if options is None or options.application is None:
            continue
        places = Path(options.application), locate_application(options.application, options.runs_dir, runs_dir)
        if application.resolve() in map(Path.resolve, places):
            yield directory, options


def _require_ended(directory: Path) -> None:
    running = []
    with suppress(ConfigError, OSError):  # a run works without the registry, and reports what is wrong with it
        running = [entry for entry in registry.entries() if entry.run_dir == str(directory.resolve())]
    if running:
        hint = f"Wait for its end, or run: rolecall stop {running[0].id}"
        raise ConfigError("--resume last", f"{directory} is still running", hint=hint)
