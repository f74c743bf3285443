"""Marks the directories whose run has continued in a cluster, until its results are fetched.

A resume from such a directory would repeat the rounds of the Job, and would not count the privacy that they spent.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from rolecall.core.errors import ConfigError, DataError
from rolecall.core.files import write_whole
from rolecall.engines.recovery.ledger import LEDGER_FILE, Ledger

_MARKER_FILE: Final = "unfetched-{}.json"

logger = logging.getLogger(__name__)


class JobMarker(msgspec.Struct, frozen=True):
    """The id of a run in a cluster, the name of its Job, and its application file."""

    id: str
    name: str
    application: str | None = None

    def write(self, directories: Iterable[Path]) -> None:
        """Mark directories. A run may resume from a read-only one, so a failure is only a warning."""
        for directory in directories:
            try:
                write_whole(directory / _MARKER_FILE.format(self.name), [msgspec.json.encode(self), b"\n"])
            except OSError as error:
                logger.warning("a resume from %s will not count the rounds of %s: %s", directory, self.id, error)

    def remove(self, directories: Iterable[Path]) -> None:
        """Remove the marker from the directories that have it."""
        for directory in directories:
            if (file := directory / _MARKER_FILE.format(self.name)).exists():
                file.unlink()

    def settle(self, fetched: Path) -> None:
        """Merge the ledger of the run's final copy into the marked directories beside it, and remove the markers."""
        marked = [file.parent for file in fetched.parent.glob(f"*/{_MARKER_FILE.format(self.name)}")]
        for file in fetched.glob(LEDGER_FILE.format("*")):
            ledger = Ledger(file.stem.rpartition("-")[2])
            ledger.write_to(marked)
            ledger.absorb(fetched)
        self.remove([*marked, fetched.parent])


def require_fetched(directory: Path, application: Path | None = None, since_ns: int = 0) -> None:
    """Raise `ConfigError` if a directory has a marker; optionally only one of an application, or a recent one."""
    for file in sorted(directory.glob(_MARKER_FILE.format("*"))):
        try:
            if file.stat().st_mtime_ns < since_ns:
                continue
            marker = msgspec.json.decode(file.read_bytes(), type=JobMarker)
        except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
            raise DataError(file, f"cannot be read ({error})", "Fetch the run of that name, or delete it") from error
        if application is None or (marker.application and Path(marker.application).resolve() == application.resolve()):
            hint = (
                f"Wait for its end or stop it, run `rolecall fetch {marker.id}`, and resume from the copy. "
                f"To do without its rounds, delete {file}; a private run then needs `lost_rounds=` for them"
            )
            raise ConfigError("resume", f"{marker.id} is still running, or its results were not fetched", hint=hint)
