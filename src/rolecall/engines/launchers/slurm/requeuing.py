"""Requeues a Slurm job, and recognizes its own run afterwards."""

from __future__ import annotations

import hashlib
import logging
import os
import re
import signal
import sys
from collections import Counter
from pathlib import Path
from typing import Final

from rolecall.core.errors import ConfigError
from rolecall.engines.launchers.slurm.allocation import name_job, run_slurm, show_job
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.engines.recovery.checkpoints import LAST_CHECKPOINT, find_checkpoint

JOB_FILE: Final = "slurm-job.txt"
"""Holds `identify_command()` in a run directory, which may have no checkpoint yet."""
MAX_RESTARTS: Final = 100

logger = logging.getLogger(__name__)
_runs: Final = Counter[Path]()  # how many runs of this process have used a checkpoint directory


def count_restarts() -> int:
    """Return how often this job has been requeued; 0 outside of Slurm."""
    count = os.environ.get("SLURM_RESTART_COUNT", "")
    return int(count) if count.isdecimal() else 0


def identify_command() -> str:
    """Return a key for this command of this job that survives a requeue. Each task of an array has its own job id."""
    command = hashlib.sha256(ascii(sys.orig_argv[1:]).encode()).hexdigest()[:16]
    return f"job {os.environ.get('SLURM_JOB_ID')} on {os.environ.get('SLURM_CLUSTER_NAME')}, command {command}"


def identify_run(directory: Path) -> str:
    """Return the key that the current run stores in its checkpoints."""
    return f"{identify_command()}, run {_runs[directory.resolve()]}"


def choose_checkpoint(resume: str | Path | None, checkpoints: str | Path | None) -> str | Path | None:
    """Return the `resume` of a run that begins: after a requeue, its own last checkpoint takes precedence; blocks."""
    if checkpoints is not None:
        directory = Path(checkpoints)
    elif resume is not None:
        directory = find_checkpoint(resume).parent
    else:
        return None
    _runs[directory.resolve()] += 1
    if not count_restarts():
        return resume
    if not (file := directory / LAST_CHECKPOINT).exists():
        return resume or "last"  # which continues the privacy account
    if read_checkpoint(file).job == identify_run(directory):
        return file
    if resume is None:
        logger.warning("slurm: %s belongs to another job or command, so the run starts from the beginning", file)
    return resume


def read_time_left() -> float | None:
    """Return the seconds until the job's time limit; None if it has none, or Slurm does not answer. Blocks."""
    try:
        shown = show_job()
    except ConfigError:
        return None
    seconds = {
        name: ((int(days or 0) * 24 + int(hours)) * 60 + int(minutes)) * 60 + int(rest)
        for name, days, hours, minutes, rest in re.findall(r" (RunTime|TimeLimit)=(?:(\d+)-)?(\d+):(\d+):(\d+)", shown)
    }
    return seconds["TimeLimit"] - seconds["RunTime"] if len(seconds) == 2 else None


def is_ending() -> bool:
    """Return whether Slurm is ending the job already, as after `scancel`; blocks."""
    try:
        return " JobState=RUNNING " not in show_job()
    except ConfigError:
        return False


def requeue() -> None:
    """Put the job back into the queue, unless it has been cancelled meanwhile; Slurm then ends all its processes."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # this process is exiting, and has yet to flush its files
    try:
        if " JobState=RUNNING " in show_job():
            run_slurm("scontrol", "requeue", name_job())
    except ConfigError as error:
        hint = "Add `#SBATCH --requeue`, or resume from the checkpoint in a new job"
        sys.stderr.write(f"error: {error} {hint}.\n")
