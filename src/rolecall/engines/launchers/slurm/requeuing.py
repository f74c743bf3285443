"""Requeues a Slurm job, and recognizes its own run afterwards."""

from __future__ import annotations

import hashlib
import logging
import os
import re
import signal
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from rolecall.core.errors import ConfigError
from rolecall.engines.launchers.slurm.allocation import name_job, retry_while_busy, run_once, show_job
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.engines.recovery.checkpoints import LAST_CHECKPOINT, find_checkpoint

JOB_FILE: Final = "slurm-job.txt"
"""Holds `identify_command()` in a run directory, which may have no checkpoint yet."""
MAX_RESTARTS: Final = 100

logger = logging.getLogger(__name__)


@dataclass
class JobAttempt:
    """What the runs of one script share until the job is requeued."""

    directories: set[Path] = field(default_factory=set)
    is_signalled: bool = False
    has_progress: bool = False


attempt: Final = JobAttempt()


def count_restarts() -> int:
    """Return how often this job has been requeued; 0 outside of Slurm."""
    count = os.environ.get("SLURM_RESTART_COUNT", "")
    return int(count) if count.isdecimal() else 0


def identify_command() -> str:
    """Return a key for this command of this job that survives a requeue. Each task of an array has its own job id."""
    command = hashlib.sha256(ascii(sys.orig_argv[1:]).encode()).hexdigest()[:16]
    return f"job {os.environ.get('SLURM_JOB_ID')} on {os.environ.get('SLURM_CLUSTER_NAME')}, command {command}"


def choose_checkpoint(resume: str | Path | None, checkpoints: str | Path | None) -> str | Path | None:
    """Return the `resume` of a run that begins: after a requeue, its own last checkpoint takes precedence; blocks."""
    if checkpoints is not None:
        directory = Path(checkpoints)
    elif resume is not None:
        directory = find_checkpoint(resume).parent
    else:
        return None
    if directory.resolve() in attempt.directories and os.environ.get("ENVIRONMENT") == "BATCH":
        problem = f"an earlier run of this script has used {directory}, so a requeued job could not resume both"
        raise ConfigError("checkpoints", problem, hint="Give each run its own `checkpoints=` directory")
    if not count_restarts():
        return resume
    if not (file := directory / LAST_CHECKPOINT).exists():
        return resume or "last"  # which warns that the run starts again
    if read_checkpoint(file).job == identify_command():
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

    def request() -> str:
        is_running = " JobState=RUNNING " in run_once("scontrol", "show", "job", name_job())
        return run_once("scontrol", "requeue", name_job()) if is_running else ""

    try:
        retry_while_busy(request)
    except ConfigError as error:
        hint = " Next time, add `#SBATCH --requeue`." if "disabled" in str(error) else ""
        sys.stderr.write(f"error: {error} Resume from the checkpoint in a new job.{hint}\n")
