"""Checkpoints on disk: the snapshots of all roles of a run, taken between two rounds.

| file                          | content                                                                      |
|-------------------------------|------------------------------------------------------------------------------|
| `last-checkpoint.safetensors` | the states of all roles after the last round that was saved                  |
| `best-checkpoint.safetensors` | the same, after the saved round with the best value of the main metric       |
| `model.safetensors`           | the parameters after the last one, or the final ones, for `load_state_dict`  |
| `best-model.safetensors`      | those of the best tested round, whether or not it has a checkpoint           |

A run that fails adds `failed-checkpoint.safetensors`: the states in the middle of the round that has failed.
One that resumes from an earlier round keeps the files that it replaces in `later`.

Each takes the place of the one before when it is whole. The first of a run that begins anew moves those of another run
to a directory beside them, `earlier`, so that none is lost where somebody forgot to resume. Only the last such
directory is kept; one with another name stays.
"""

from __future__ import annotations

import filecmp
import logging
import os
import re
import shutil
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import msgspec

from rolecall.app.resolution import Deployment
from rolecall.app.spec import App, Topology
from rolecall.app.structure import calls, graph_of
from rolecall.core.data_layout import PREPROCESSING_FILE
from rolecall.core.declarations import declarations
from rolecall.core.errors import ConfigError, DataError, summary_of
from rolecall.core.files import into_place, new_directory, remove_unfinished
from rolecall.core.ids import RoleId
from rolecall.core.notices import warn_once
from rolecall.core.records import Metric
from rolecall.core.role import Role
from rolecall.core.scores import uses_test_data
from rolecall.core.tensors import Tensors
from rolecall.engines.node.best import BestModel
from rolecall.engines.node.reports import TypedValue, list_keys
from rolecall.engines.node.saved_states import read_snapshot, require_same_states
from rolecall.engines.recovery.checkpoint_file import (
    START_FROM_WEIGHTS,
    describe_parameters,
    read_checkpoint,
    write_checkpoint,
)
from rolecall.engines.recovery.checkpoint_file import Checkpoint as Checkpoint
from rolecall.engines.recovery.constants import hash_constants, warn_of_other_constants
from rolecall.engines.recovery.ledger import Ledger
from rolecall.engines.recovery.ledger_places import ACCOUNT_FILE, find_privacy_mismatch, open_ledger
from rolecall.engines.recovery.parts import describe_parts
from rolecall.engines.targets import has_protection
from rolecall.runtime.hosting.elements import built

_CHECKPOINT, _MODEL = "{}-checkpoint.safetensors", {"last": "model.safetensors", "best": "best-model.safetensors"}
CHECKPOINT_FILES = (*_MODEL.values(), PREPROCESSING_FILE, *(_CHECKPOINT.format(name) for name in (*_MODEL, "failed")))
LAST_CHECKPOINT, ANY_CHECKPOINT = _CHECKPOINT.format("last"), _CHECKPOINT.format("*")
_RELEASED_BYTES = 1 << 20

_TEST_DATA = "the test data"

_RESUME_FAILED = (
    "checkpoints: to repeat only the round that has failed, resume from %s; what that round has already changed, such "
    'as a server optimizer, can count twice. For an exact result, resume from "last" instead'
)

logger = logging.getLogger(__name__)


class Checkpoints:
    """Where a run keeps its checkpoints, and what it resumes from; its methods read and write files.

    Args:
        every: the rounds from one to the next; with None, there is about one a minute.
        source: the file of the checkpoint that the run resumes from.
        data: what the data of each role is made of.
        parameters: the application's settings, see `_describe_settings`.
    """

    def __init__(
        self,
        directory: Path,
        every: int | None,
        resumed: Checkpoint | None,
        source: Path | None,
        data: dict[RoleId, str],
        parameters: dict[str, str],
    ) -> None:
        self._parameters = parameters
        self.directory, self.every, self.resumed, self._source, self._data = directory, every, resumed, source, data
        self._is_own = source is not None and source.parent.resolve() == directory.resolve()
        """Whether what is in the directory is of this run."""
        self._best = resumed.best if resumed is not None else None
        self._written: Path | None = None
        self._written_as: tuple[int, int] | None = None
        self.roles = frozenset(resumed.roles if resumed is not None else ())
        """The roles that have been saved."""
        self.resumed_best = resumed.best_model if resumed is not None else None
        self.earlier_metrics = resumed.metrics() if resumed is not None else []
        """What was logged before the checkpoint that the run resumes from."""
        self.saved_best: BestModel | None = None
        """The round that this run has written to `best-model.safetensors`."""
        self.model_round: int | None = None
        """The round of the model that this run has written to `model.safetensors`."""
        self.model_role: RoleId | None = None
        """The role whose model that is."""
        self.is_model_stale = False
        """Whether the latest model was not saved, so that `model.safetensors` is of an earlier round or run."""
        self.frozen = resumed.frozen if resumed is not None else None
        """The checksums of the model's frozen entries, once they are known."""
        self.unsent = resumed.unsent if resumed is not None else None
        self.has_other_layers = False
        """Whether the model has gained or lost a frozen or personal layer since the checkpoint."""
        self._is_source_best = self._has_released = False
        self._replaces_later = self._is_own and self._is_later("last")
        """Whether the directory has rounds after the one that this run resumes from."""
        self._has_later_best = self._is_later("best")
        if resumed is not None and self._has_later_best:
            self._best, self._is_source_best = resumed.score, resumed.score is not None
        elif source is not None and resumed is not None and resumed.score is not None and resumed.score == resumed.best:
            self._is_source_best = _has_worse_best(source, resumed.score)
        keys = set() if resumed is None else list_keys(resumed.roles.values())
        self._site_keys = {"resumed": keys, "last": set(), "best": set()}
        if keys and source is not None:
            with suppress(DataError):  # there is none, or nobody can resume from it
                best = read_checkpoint(source.with_name(_CHECKPOINT.format("best")))
                self._site_keys["best"] = list_keys(best.roles.values())
        self.ledger = Ledger()
        self.preprocessing = resumed.preprocessing if resumed is not None else None
        self.held_out = dict(resumed.held_out) if resumed is not None else {}

    def _is_later(self, kind: str) -> bool:
        """Return whether the last or best checkpoint beside the resumed one is, or may be, of a later round."""
        source, newest = self._source, (_CHECKPOINT.format(each) for each in (kind, "last", "failed"))
        if source is None or self.resumed is None or source.name in newest:
            return False
        file = source.with_name(_CHECKPOINT.format(kind))
        try:
            return file.exists() and read_checkpoint(file).round > self.resumed.round
        except DataError:
            return True

    def _keep_later_rounds(self) -> None:
        """Before the first write, keep the files of the rounds that this run abandons in the directory `later`."""
        if self._replaces_later:
            (later := self.directory / "later").mkdir(exist_ok=True)
            kept, last = later / LAST_CHECKPOINT, self.directory / LAST_CHECKPOINT
            is_kept = kept.exists() and filecmp.cmp(kept, last)  # by an attempt that may have replaced the models
            for name in () if is_kept else CHECKPOINT_FILES:
                (later / name).unlink(missing_ok=True)
                _keep(self.directory / name, later / name)
            logger.warning("checkpoints: those of the rounds that this run replaces are now in %s", later)
            if self._has_later_best:
                (self.directory / _CHECKPOINT.format("best")).unlink(missing_ok=True)
            self._replaces_later = False

    def list_site_keys(self) -> set[str]:
        """Return the keys of the private nodes' snapshots to which this run's checkpoints refer."""
        return set[str]().union(*self._site_keys.values())

    def open_ledger(self, deployed: Deployment, is_resuming: bool) -> None:
        """Read the privacy ledger that the run continues, or begin one; see `ledger_places.open_ledger`."""
        self.ledger = open_ledger(deployed, self.directory, self.resumed, self._source, is_resuming)

    @property
    def resumed_model_file(self) -> Path | None:
        """The file of the whole model beside the checkpoint that the run resumes from, if there is one."""
        file = None if self._source is None else self._source.with_name(_MODEL["last"])
        return file if file is not None and file.exists() else None

    def has_outdated_scores(self, criterion: str | None) -> bool:
        """Return whether earlier scores by a criterion, such as "min loss", are of another model or other test data."""
        if self.has_other_layers:
            return True
        before = None if self.resumed is None else self.resumed.parameters.get(_TEST_DATA)
        sizes = before, self._parameters[_TEST_DATA]
        if before in (None, sizes[1]) or not uses_test_data(criterion):
            return False
        if "missing" in sizes:  # the default metric then has another name too
            return True
        is_personal = not criterion and any("personal_loss" in metric.values for metric in self.earlier_metrics)
        return "given" not in sizes and not is_personal

    def forget_best(self) -> None:
        """Let the next checkpoint with a score replace the best one."""
        self._best = None

    def rescore(self, scores: Mapping[int, float]) -> None:
        """Rank the best and the resumed checkpoint by new scores of their rounds."""
        assert self._source is not None and self.resumed is not None
        file = self._source.with_name(_CHECKPOINT.format("best"))
        self._best = scores.get(read_checkpoint(file).round) if file.exists() and not self._has_later_best else None
        score = scores.get(self.resumed.round)
        is_failed = self._source.name == _CHECKPOINT.format("failed")
        if score is not None and not is_failed and (self._best is None or score > self._best):
            self._best = score
            self._is_source_best = not file.exists() or not file.samefile(self._source)

    def write(self, checkpoint: Checkpoint, model: Tensors | None, best_model: Tensors | None = None) -> None:
        """Write a checkpoint, the parameters in it, and the whole model of its best round if that has changed.

        Raises:
            DataError: it cannot be written; those before are still there.
        """
        is_best = checkpoint.score is not None and (self._best is None or checkpoint.score > self._best)
        best = checkpoint.score if is_best else self._best
        last = self.directory / _CHECKPOINT.format("last")
        aside, is_saved = None, False
        try:
            if self._written is not None and _identify(self._written) != self._written_as:
                problem = f"another run seems to write to {self.directory} at the same time, or files were removed"
                warn_once(f"checkpoints: {problem}. Runs overwrite each other's models; give each its own directory.")
            self._keep_later_rounds()
            if not self._is_own:
                aside = self._begin()
            if self._is_source_best and self._source is not None:
                _keep(self._source, self.directory / _CHECKPOINT.format("best"))
                self._is_source_best = False
            with self._first_model(model) as is_model_saved:
                write_checkpoint(last, completed := self._completed(checkpoint, best))
            self._site_keys["last"] = list_keys(completed.roles.values())
            self._written, self.roles = last, self.roles.union(checkpoint.roles)
            self._written_as = _identify(last)
            (self.directory / _CHECKPOINT.format("failed")).unlink(missing_ok=True)
            if is_best:  # before the models, whose writing may fail
                _keep(last, self.directory / _CHECKPOINT.format("best"))
                self._best, self._site_keys["best"] = best, self._site_keys["last"]
            is_saved = True
            if model is not None:
                if not is_model_saved:
                    model.save(self.directory / _MODEL["last"])
                self.model_round = checkpoint.round
            if best_model is not None:
                self.write_best(checkpoint.best_model, best_model)
            elif is_best and (checkpoint.best_model is None or checkpoint.best_model.model is None):
                # No node knows which parameters were tested, so only rounds with a checkpoint can compete.
                _keep(self.directory / _MODEL["last"], self.directory / _MODEL["best"])
            if aside is not None:  # not before: the run may have gone on from one of them
                self._forget(aside)
        except OSError as error:
            if not is_saved:
                raise DataError(last, f"cannot be written: {error.strerror or error}") from error
            text = "checkpoints: round %d was saved, but not its model files: %s"
            logger.warning(text, checkpoint.round, error.strerror or error)
            self.is_model_stale = True
        else:
            self.is_model_stale = False

    @contextmanager
    def _first_model(self, model: Tensors | None) -> Iterator[bool]:
        """Write a model before the first checkpoint, if a resume may need layers from it; yield whether it was."""
        file, is_saved = self.directory / _MODEL["last"], False
        if model is not None and (self.frozen or (self.unsent and self.unsent.checksums)) and not file.exists():
            with suppress(OSError, DataError):  # the checkpoint may be much smaller, and still fit
                model.save(file)
                is_saved = True
        try:
            yield is_saved
        except Exception:
            if is_saved:  # the disk may have room for the final model alone
                file.unlink(missing_ok=True)
            raise

    def write_final(self, model: Tensors) -> None:
        """Write the final model of a run whose last checkpoint was not saved; raises `OSError`."""
        if not self._claim():
            raise FileExistsError("the files there are those of an earlier run")
        model.save(self.directory / _MODEL["last"])

    def write_best(self, best: BestModel | None, model: Tensors) -> None:
        """Write the whole model of the best round, unless the directory is still another run's; raises `OSError`."""
        if self._claim() and best is not self.saved_best:
            model.save(self.directory / _MODEL["best"])
            self.saved_best = best

    def _claim(self) -> bool:
        """Return whether the directory is this run's; only a checkpoint may displace another run's files."""
        self._keep_later_rounds()
        if not self._is_own and not self._files():
            self._begin()
        return self._is_own

    def _files(self) -> list[Path]:
        return [file for name in CHECKPOINT_FILES if (file := self.directory / name).exists()]

    def write_failed(self, checkpoint: Checkpoint) -> None:
        """Write the states of a run that has failed; the next checkpoint removes them. Raises as `write` does."""
        file = self.directory / _CHECKPOINT.format("failed")
        try:
            if not self._is_own and (aside := self._begin()) is not None:
                self._forget(aside)
            write_checkpoint(file, self._completed(checkpoint, self._best))
        except OSError as error:
            raise DataError(file, f"cannot be written: {error.strerror or error}") from error
        logger.warning(_RESUME_FAILED, file)

    def export(self, scratch: Path) -> tuple[str | None, dict[str, Path]]:
        """Return the name of the resumed checkpoint, and by name the files that a conductor elsewhere needs."""
        resumed, files = None, {}
        if (source := self._source) is not None:
            resumed = source.name if source.name in CHECKPOINT_FILES else LAST_CHECKPOINT
            beside = map(source.with_name, (*_MODEL.values(), _CHECKPOINT.format("best")))
            files = {file.name: file for file in beside if file.exists()} | {resumed: source}
            if self._has_later_best:
                best = _CHECKPOINT.format("best")
                files = {name: file for name, file in files.items() if name not in (best, _MODEL["best"])}
                files |= {best: source} if self._is_source_best else {}
        if (ledger := self.ledger.export(scratch)) is not None:
            files |= {ledger.name: ledger, ACCOUNT_FILE: self.directory / ACCOUNT_FILE}
        return resumed, files

    def adopt(self, fetched: Path) -> None:
        """Move the files of a conductor elsewhere from a directory into this run's; raises `OSError`."""
        self._keep_later_rounds()
        aside = None if self._is_own else self._begin()
        failed = self.directory / _CHECKPOINT.format("failed")
        if (fetched / failed.name).exists():
            logger.warning(_RESUME_FAILED, failed)
        elif (fetched / LAST_CHECKPOINT).exists():
            failed.unlink(missing_ok=True)
        for file in list(fetched.iterdir()):
            file.replace(self.directory / file.name)
        if aside is not None:
            self._forget(aside)

    def last(self) -> Checkpoint | None:
        """Return the last checkpoint of this run, else the one that it resumed from; raise `DataError` if damaged."""
        if self._written is not None:
            return read_checkpoint(self._written)
        if self.resumed is None or self._source is None or not self._has_released:
            return self.resumed
        return msgspec.structs.replace(self.resumed, roles=read_checkpoint(self._source).roles | self.resumed.roles)

    def release(self, roles: Iterable[RoleId]) -> None:
        """Drop the large states of some roles from `resumed`; `last` reads them from the file again."""
        saved = {} if self.resumed is None else self.resumed.roles
        for role in roles:
            if role in saved and sum(array.nbytes for array in saved[role].arrays) >= _RELEASED_BYTES:
                del saved[role]
                self._has_released = True

    def _completed(self, checkpoint: Checkpoint, best: float | None) -> Checkpoint:
        """Return a checkpoint as it is written: with the last saved states of the roles that were lost since."""
        checkpoint = msgspec.structs.replace(
            checkpoint, ledger=self.ledger.pack(), preprocessing=self.preprocessing, held_out=dict(self.held_out)
        )
        roles = checkpoint.roles
        if not self.roles <= roles.keys():
            before = self.last()
            roles = {**(before.roles if before is not None else {}), **roles}
        absent = sorted(roles.keys() - checkpoint.roles.keys())
        checkpoint = msgspec.structs.replace(checkpoint, frozen=self.frozen, unsent=self.unsent, absent=absent)
        return msgspec.structs.replace(checkpoint, roles=roles, best=best, data=self._data, parameters=self._parameters)

    def _begin(self) -> Path | None:
        """Take over the best of the run that this one resumes; return where what another has left is now."""
        aside = None
        left = self._files()
        if left:
            aside = new_directory(self.directory, "earlier")
            for file in left:
                file.rename(aside / file.name)
            logger.warning(
                "checkpoints: those of an earlier run are now in %s; resume=%r resumes from them", aside, str(aside)
            )
        if self._source is not None and not self._has_later_best:
            for best in (_CHECKPOINT.format("best"), _MODEL["best"]):
                _keep(self._source.with_name(best), self.directory / best)
        if self.preprocessing is not None:
            with into_place(self.directory / PREPROCESSING_FILE) as unfinished:
                unfinished.write_text(self.preprocessing, encoding="utf-8")
        self._is_own = True
        return aside

    def _forget(self, last: Path) -> None:
        """Delete the checkpoints that were moved aside before the last ones; that of a failure displaces no model."""
        names = CHECKPOINT_FILES if (last / _CHECKPOINT.format("last")).exists() else [_CHECKPOINT.format("failed")]
        for directory in self.directory.glob("earlier*"):
            if directory != last and directory.is_dir() and re.fullmatch(r"earlier(-\d+)?", directory.name):
                for name in names:
                    (directory / name).unlink(missing_ok=True)
                if not any(directory.iterdir()):  # else somebody keeps more there
                    directory.rmdir()


def _has_worse_best(source: Path, score: float) -> bool:
    """Return whether the best checkpoint beside one with that score is missing or worse, as a kill can leave it."""
    file = source.with_name(_CHECKPOINT.format("best"))
    with suppress(DataError, FileNotFoundError):
        return not file.samefile(source) and ((best := read_checkpoint(file).score) is None or best < score)
    return True


def _identify(file: Path) -> tuple[int, int] | None:
    """Return what changes when a file is replaced, or None if it is gone."""
    with suppress(FileNotFoundError):
        found = file.stat()
        return found.st_ino, found.st_size
    return None


def _keep(file: Path, name: Path) -> None:
    """Give a file a second name, which it keeps when another takes the place of the first."""
    if file.exists():
        with into_place(name) as unfinished:
            try:
                os.link(file, unfinished)
            except OSError:  # not every file system can
                shutil.copyfile(file, unfinished)


# ------------------------------------------------------------------------------------------------------------ options


def checkpoints_for(
    deployed: Deployment, directory: str | Path | None, every: int | None, resume: str | Path | None
) -> Checkpoints | None:
    """Return where a run keeps its checkpoints by the options of `rc.run`, None where it keeps none.

    Raises:
        ConfigError: the options do not fit together, there is no such checkpoint, or the application cannot resume from
            one.
        DataError: the checkpoint is damaged.
    """
    if directory is None and resume is None and every is None:
        return None
    if every is not None and every < 1:
        raise ConfigError("checkpoint_every", f"it is {every!r}", hint="Give a number of rounds, 1 or more")
    if (role := stateless(deployed)) is not None:
        raise ConfigError(
            "checkpoints", f"{role} keeps no state, so it could not resume from one",
            hint="Declare `state = rc.State(...)` there, and await `self.safe_point()` between rounds",
        )  # fmt: skip
    file = None if resume is None else find_checkpoint(resume, directory)
    place = Path(directory) if directory is not None else file.parent if file is not None else None
    if place is None:
        raise ConfigError("checkpoint_every", "there is nowhere to write them", hint='Give checkpoints="a/directory"')
    try:
        place.mkdir(parents=True, exist_ok=True)
        if file is None:  # a run may resume from a read-only volume, with a warning for each checkpoint
            TemporaryFile(dir=place).close()
    except OSError as error:
        problem = f"{place} cannot be written to ({error.strerror or error})"
        raise ConfigError("checkpoints", problem, hint="Give a writable directory") from error
    for used in {place, place if file is None else file.parent}:
        remove_unfinished(used, CHECKPOINT_FILES)
    data = _data_of(deployed)
    parameters = (
        _describe_settings(deployed.app) | describe_parts(deployed.app) | {_TEST_DATA: _describe_test(deployed)}
    )
    constants = hash_constants(deployed.app)
    if file is None:
        return Checkpoints(place, every, None, None, data, parameters | constants)
    resumed = _fitting(file, deployed)
    _require_same_models(resumed, deployed)
    _warn_of_other_data(resumed.data, data)
    _warn_of_other_parameters(resumed.parameters, parameters)
    if resumed.unsent is not None:
        warn_of_other_constants(resumed.parameters, hash_constants(deployed.app, resumed.unsent.role))
    if isinstance(rounds := deployed.app.parameters.get("rounds"), int) and rounds < resumed.round:
        text = "resume: rounds is %d, but the checkpoint is of round %d already. It is the total, so raise it to go on"
        logger.warning(text, rounds, resumed.round)
    return Checkpoints(place, every, resumed, file, data, parameters | constants)


def continue_time(metrics: Iterable[Metric], earlier: Sequence[Metric]) -> list[Metric]:
    """Return the metrics of a resumed run with their times counted from the last of the earlier ones."""
    if not earlier:
        return list(metrics)
    return [Metric(earlier[-1].time_s + metric.time_s, metric.role, metric.values) for metric in metrics]


def stateless(deployed: Deployment) -> RoleId | None:
    """Return a role that works on its own and has no state to resume from, None where there is none."""
    started = {RoleId(call.role) for call in calls(deployed.app)}
    for hosting in (*deployed.samples(), *filter(None, map(deployed.find, started))):
        made = hosting.role_class
        works = hosting.id in started or made.main is not Role.main
        if works and declarations(made).state is None and made.snapshot is Role.snapshot:
            return hosting.id
    return None


def to_resume(resume: str | Path | None, directory: str | Path | None) -> str | Path | None:
    """Return `resume`, or None where it is "last" and there is no checkpoint yet: a script can always pass it."""
    if str(resume) != "last" or directory is None or Path(directory, _CHECKPOINT.format("last")).exists():
        return resume
    # It names no directory: on the command line, each attempt has a new one.
    logger.warning("resume last: the run to resume has no checkpoint yet, so the run starts from the beginning")
    return None


def seed_of(resume: str | Path, directory: str | Path | None = None) -> int:
    """Return the seed of the run that a checkpoint is of, which is named as for `rc.run`; blocks.

    Raises:
        ConfigError: there is none.
        DataError: it is damaged.
    """
    return read_checkpoint(find_checkpoint(resume, directory)).seed


def warn_of_replaced_seed(app: App, saved: int) -> None:
    """Warn if an application has another seed than the saved one, with which it resumes."""
    if app.seed not in (None, saved):
        text = "resume: the saved seed %d is used, and not the application's seed %s. Give each seed its own directory."
        logger.warning(text, saved, app.seed)


def find_checkpoint(resume: str | Path, directory: str | Path | None = None) -> Path:
    """Return the file of a checkpoint: `last`, `best` or `failed` of `directory`, or a file itself.

    Another directory stands for the last checkpoint in it, or in the newest of the runs in it.

    Raises:
        ConfigError: there is none.
    """
    if str(resume) in (*_MODEL, "failed"):
        if directory is None:
            hint = 'Give checkpoints="its/directory", or resume="its/run/directory"'
            raise ConfigError(f"resume {resume}", "the checkpoint directory is not specified", hint=hint)
        file = Path(directory, _CHECKPOINT.format(resume))
    else:
        file = Path(resume)
        if file.is_dir():
            last = _CHECKPOINT.format("last")
            runs = [] if (file / last).exists() else file.glob(f"*/{last}")
            file = max(runs, key=lambda found: (found.stat().st_mtime_ns, found), default=file / last)
            if not file.exists() and any(file.parent.glob("*/metrics.jsonl")):
                hint = "Start again without resume. The engine sim saves them only with --checkpoint-every"
                raise ConfigError(f"resume {resume}", "none of the runs in it has a checkpoint", hint=hint)
    if file.is_file():
        return file
    if file.parent.is_dir():
        untested = file.name == _CHECKPOINT.format("best") and (file.parent / _CHECKPOINT.format("last")).exists()
        hint = "No accuracy or loss was logged with the number of a saved round. Use the last"
        hint = hint if untested else "The run's log says why. Start it again without resume"
        if not untested and (failed := file.parent / _CHECKPOINT.format("failed")).exists():
            hint = f"Its run has failed; resume from {failed}"
        raise ConfigError(f"resume {resume}", f"there is no checkpoint {file}", hint=hint)
    raise ConfigError(f"resume {resume}", f"there is no directory {file.parent}", hint="Give a run directory")


def _fitting(file: Path, deployed: Deployment) -> Checkpoint:
    """Return the checkpoint in a file; raise `ConfigError` where it is of another application."""
    checkpoint = read_checkpoint(file)
    if checkpoint.application != deployed.app.name:
        problem = f"{file} belongs to the application {checkpoint.application!r}, not {deployed.app.name!r}"
        raise ConfigError("resume", problem, hint=START_FROM_WEIGHTS)
    other_privacy = find_privacy_mismatch(deployed, checkpoint, file)
    states: list[tuple[RoleId, type[Role], TypedValue]] = []
    for role, saved in checkpoint.roles.items():
        if (hosting := deployed.find(role)) is None:
            hint = "Keep the saved roles on their nodes. To continue without a node, give it `join: later`"
            raise ConfigError("resume", f"{file} has the role {role}, which the application lacks", hint=hint)
        if saved.reference is None:  # a private node checks its own
            states.append((role, hosting.role_class, saved))
    require_same_states(states, other_privacy)
    return checkpoint


def _require_same_models(checkpoint: Checkpoint, deployed: Deployment) -> None:
    """Raise `ConfigError` where a model, or its optimizer, cannot resume from what a role has kept.

    One role of each class is asked, for its parameters and for the memory of its optimizer.
    """
    asked = set[tuple[type[Role], str]]()
    for hosting in filter(None, map(deployed.find, checkpoint.roles)):
        made = hosting.role_class
        if "model" not in hosting.elements or (made, "memory") in asked or checkpoint.roles[hosting.id].reference:
            continue
        state = read_snapshot(checkpoint.roles[hosting.id], hosting.id, made).state
        parts = [state, *(getattr(state, name) for name in getattr(state, "__struct_fields__", ()))]
        for kept in ("params", "memory"):
            found = next((found for part in parts if isinstance(found := getattr(part, kept, None), Tensors)), None)
            if found and (made, kept) not in asked:
                asked.add((made, kept))
                model = built(hosting.elements["model"], 0, checkpoint.preprocessing)
                if any(getattr(part, kept, None) is found and _is_packaged_state(part) for part in parts):
                    _check_layers(model, hosting.id, made, found, is_memory=kept == "memory")
                problem = _other_shape(model, found) if kept == "params" else _other_optimizer(model, found)
                if problem is not None:
                    hint = "Use the model and the optimizer of that run, or start again without resume"
                    raise ConfigError("resume", f"{hosting.id}: {problem}", hint=hint)


def _is_packaged_state(state: object) -> bool:
    """Return whether rolecall has defined what a state holds; a user's may hold any part of a model."""
    return any(base.__module__.startswith("rolecall.architectures.") for base in type(state).__mro__)


def _check_layers(model: Any, role: RoleId, role_class: type[Role], saved: Tensors, *, is_memory: bool) -> None:
    """Refuse a model that has frozen a trained layer, and warn of one that exchanges other layers."""
    from rolecall.learn.frozen import NEW_RUN, require_still_trained  # numpy is slow to import
    from rolecall.learn.model import NO_TENSORS, personal

    saved = personal(NO_TENSORS, saved) if is_memory else saved
    require_still_trained(model, saved, role, role_class)
    if is_memory and saved and getattr(model, "has_personal_layers", False) and hasattr(model, "whole"):
        shapes = {entry.name: entry.shape for entry in model.whole(model.parameters()).spec}
        if other := [entry.name for entry in saved.spec if shapes.get(entry.name) != entry.shape]:
            text = "resume: the model of %s lacks its saved personal layer %r or has resized it, so it may fail. %s."
            logger.warning(text, role, min(other), NEW_RUN)
    if is_memory or not hasattr(model, "whole"):
        return
    sent = model.parameters()
    if names := saved.keys() ^ sent.keys():
        text = "resume: the model of %s exchanges other layers than before, such as %r, so its updates may fail. %s."
        logger.warning(text, role, min(names), NEW_RUN)
    elif moved := next((pair for pair in zip(sent, saved, strict=True) if pair[0] != pair[1]), None):
        text = "resume: the model of %s has %r where the checkpoint has %r, so its updates may fail. %s."
        logger.warning(text, role, *moved, "Define the layers in their earlier order")


def _other_shape(model: Any, params: Tensors) -> str | None:
    now = {entry.name: entry for entry in model.parameters().spec} if hasattr(model, "parameters") else {}
    for entry in params.spec:
        new = now.get(entry.name, entry)
        if (new.dtype, new.shape) != (entry.dtype, entry.shape):
            before, after = (f"{of.dtype} {list(of.shape)}" for of in (entry, new))
            return f"the checkpoint has another model: {entry.name!r} is {before} there, and {after} in {model!r}"
    return None


def _other_optimizer(model: Any, memory: Tensors) -> str | None:
    """Try a step along no gradient, with the memory and without."""
    if not hasattr(model, "apply_gradient"):
        return None
    from rolecall.learn.model import Gradient  # numpy is slow to import

    params = model.parameters()
    still = Gradient(params * 0, 1, None)
    try:
        model.apply_gradient(params, still, memory=memory)
    except Exception as error:
        with suppress(Exception):  # where this fails too, the memory is not the cause
            model.apply_gradient(params, still)
            return f"the checkpoint has the state of a different optimizer than {model!r} ({summary_of(error)})"
    return None


def _data_of(deployed: Deployment) -> dict[RoleId, str]:
    """Return what the data of each role is made of: names and numbers, the size of what lies in memory, the seed."""
    found = {}
    for hosting in deployed.samples():
        if "data" in hosting.elements:
            options = {**hosting.elements["data"].options, "seed": deployed.app.seed}
            options = {name: value for name, value in options.items() if name not in ("fitted", "is_personal")}
            if callable(options.get("partition")):  # before version 0.4, the script's global generators decided
                options["partition"] = "function, seeded by the run"
            found[hosting.id] = ", ".join(f"{name} {_in_short(value)}" for name, value in options.items())
    if has_protection(deployed.app, "secure"):  # which hides the sample counts
        return {role: _drop_sizes(data) for role, data in found.items()}
    return found


def _describe_test(deployed: Deployment) -> str:
    """Return whether there are test data, and their size if they are in memory; a file may move without changing."""
    source = next((each.elements["test_data"] for each in deployed.samples() if "test_data" in each.elements), None)
    if source is None:
        return "missing"
    first = source.options.get("dataset", next(iter(source.options.get("datasets", ())), None))
    size = re.search(r"^\w+ of (\d+)$", _in_short(first))
    return "given" if size is None else f"{size[1]} samples"


def _drop_sizes(data: str) -> str:
    return re.sub(r"\b of \d+", "", data)


def _in_short(value: Any) -> str:
    if value is None or isinstance(value, str | int | float):
        return str(value)
    try:
        return f"{type(value).__name__} of {len(value)}"
    except TypeError, NotImplementedError:  # it has no length, such as a stream
        return type(value).__name__


def _describe_settings(app: App) -> dict[str, str]:
    """Return the parameters of an application as text, and a summary of each of its graphs."""
    found = describe_parameters(app.parameters)
    targets = (target for own in app.relationships.values() for target in own.values())
    for target in {each for each in targets if isinstance(each, Topology) and each.topology.startswith("file(")}:
        graph = graph_of(app, target)
        summary = f"{sum(map(len, graph.values())) // 2} edges (checksum {zlib.crc32(repr(graph).encode()):08x})"
        found[f"the graph in {Path(target.topology[5:-1]).name}"] = summary
    for key, own in () if "topology" in app.parameters else app.relationships.items():
        for name, text in ((name, each.topology) for name, each in own.items() if isinstance(each, Topology)):
            shown = text if len(text) <= 40 else f"{text[:20]}... (checksum {zlib.crc32(text.encode()):08x})"
            found[f"the topology of {key}: {name}"] = "a file" if text.startswith("file(") else shown
    return found


def _warn_of_other_parameters(before: dict[str, str], now: dict[str, str]) -> None:
    """Name the parameters that differ from those of the checkpoint; raising `rounds` is what resuming is for."""
    now = {"secure": repr(None)} | now  # peers have no ledger, which would refuse its omission
    changed = [name for name, value in now.items() if name != "rounds" and before.get(name, value) != value]
    if changed:
        changes = "; ".join(f"{name} was {before[name]} and is now {now[name]}" for name in changed[:10])
        logger.warning("resume: %s%s", changes, f"; and {len(changed) - 10} more" if len(changed) > 10 else "")


def _warn_of_other_data(before: dict[RoleId, str], now: dict[RoleId, str]) -> None:
    pairs = ((role, before.get(role, data), data) for role, data in now.items())
    changed = [role for role, old, new in pairs if new not in (old, _drop_sizes(old)) and old != _drop_sizes(new)]
    if changed:
        role, more = changed[0], f" (and {len(changed) - 1} more)" if len(changed) > 1 else ""
        logger.warning(
            "resume: %s%s had different data before: %s; now: %s. Held-out samples may include some that the "
            "model was trained on, which inflates the test results",
            role, more, before[role], now[role],
        )  # fmt: skip
