"""Decides whether a run that has continued after failures has a result."""

from __future__ import annotations

from typing import Final

from rolecall.core import errors
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric, Record
from rolecall.core.scores import NO_PROGRESS, RUN_MODEL

_ABSENCES: Final = ("RoleLost", "NodeLost", "RoleMoved", "DeadlineExceeded", "Overloaded", "Refused", "QuorumMissed")
"""The errors that say nothing about a role's code or data."""


class RunOutcome:
    """Collects the routines that have returned, those that have achieved nothing, and the first errors."""

    def __init__(self) -> None:
        self.routines = 0
        """The number of routines that the run has begun with."""
        self.returned: set[RoleId] = set()
        self.tolerated: Exception | None = None
        """The first failure of a role that the run has continued without."""
        self._mistake: Exception | None = None
        self._idle: set[RoleId] = set()
        self._is_result_idle = False

    def observe(self, record: Record) -> None:
        """Note a role that reports `no_progress`, and the first error of one that was excluded from a round."""
        if not isinstance(record, Metric):
            return
        values = record.values
        if isinstance(values.get(NO_PROGRESS), str):
            self._idle.add(RoleId(record.role))
            self._is_result_idle |= values.get(RUN_MODEL) is True
        elif self._mistake is None and "left_out" in values and "why" in values:
            who, why = str(values["left_out"]), str(values["why"])
            failure = errors.ApplicationFailed(who, f"round {values.get('round')}", errors.RolecallError(why))
            self.note_error(failure, why)

    def note_error(self, failure: Exception, why: str) -> None:
        """Keep the first error of a role's code or data, also if the role is restarted or only misses a round."""
        if self._mistake is None and why.partition(":")[0] not in _ABSENCES:
            self._mistake = failure

    def find_failure(self) -> Exception | None:
        """Return the error of a run in which no routine has returned, or none has achieved anything after a mistake."""
        if not self.returned:
            return self.tolerated
        is_idle = self._is_result_idle or self.returned <= self._idle
        return self._mistake if is_idle and self.routines > 1 else None  # a single peer has nobody to mix with
