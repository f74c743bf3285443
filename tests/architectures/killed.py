"""The files that a killed run leaves."""

from __future__ import annotations

import shutil
from unittest import mock

from rolecall.engines.recovery.checkpoints import Checkpoints


def copying_checkpoints(after_round, target):
    """Copy a run's checkpoints as soon as that of a round is written.

    An observer would race with later writes: a simulation runs in its own thread, and does not wait for observers.
    """
    write = Checkpoints.write

    def write_and_copy(self, checkpoint, *models):
        write(self, checkpoint, *models)
        if checkpoint.round >= after_round and not target.exists():
            shutil.copytree(self.directory, target, ignore=shutil.ignore_patterns(".*"))

    return mock.patch.object(Checkpoints, "write", write_and_copy)
