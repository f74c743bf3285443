"""Progress messages for a run whose start takes long."""

from __future__ import annotations

import sys
import time
from typing import Final

from rolecall.core.records import DEPLOYMENT, Record, Status, StatusChange
from rolecall.engines.conductor.run_state import RunState
from rolecall.runtime.hosting.event_loop import is_virtual_time

EVERY_S: Final = 3.0


class StartProgress:
    """Counts the nodes that have joined and the roles that are ready, and logs the counts every few seconds.

    It reads the real clock, since a simulation of many nodes takes real time to start and no virtual time. A
    simulation's log must depend on its seed alone, so there the counts go only to a terminal.
    """

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._shown_s = time.monotonic()
        self._ready = 0
        self.roles = 0
        """How many roles have to become ready."""

    def joined(self, nodes: int, total: int) -> None:
        """Note how many nodes have joined."""
        self._show(f"starting: {nodes:,} of {total:,} nodes have joined")

    def __call__(self, record: Record) -> None:
        """Observe the records of the run."""
        if isinstance(record, StatusChange) and record.status == Status.READY.value:
            self._ready += 1
            self._show(f"starting: {self._ready:,} of the {self.roles:,} roles that start first are ready")

    def _show(self, text: str) -> None:
        if time.monotonic() - self._shown_s < EVERY_S:
            return
        self._shown_s = time.monotonic()
        is_logged = not is_virtual_time()
        if is_logged:
            self._run.log("info", DEPLOYMENT, text)
        if (self._run.is_script or not is_logged) and sys.stderr.isatty():  # a command shows its log itself
            sys.stderr.write(f"{self._run.app.name}: {text}\n")
