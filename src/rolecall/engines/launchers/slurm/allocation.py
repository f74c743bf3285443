"""Reads the tasks of a Slurm job from its environment, and runs Slurm's commands."""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from rolecall.core.errors import ConfigError

WHERE: Final = "engine slurm"
_COMMAND_S: Final = 60.0
_PAUSES_S: Final = (1.0, 2.0, 4.0)
_BUSY: Final = re.compile("timed out|Unable to contact|temporarily|Zero Bytes|try again|standby mode", re.IGNORECASE)
_TASK_COUNTS: Final = ("SLURM_NTASKS", "SLURM_NTASKS_PER_NODE", "SLURM_NTASKS_PER_GPU")
_WITHOUT_SRUN: Final = "Remove `srun` before the command: the engine starts the tasks itself"


class TaskSlot(NamedTuple):
    """The place of a task: it is number `rank` of the `tasks` on the job's machine number `machine`."""

    machine: int
    rank: int
    tasks: int
    cpus: int
    machine_cpus: int


def read_allocation(environment: Mapping[str, str]) -> list[TaskSlot]:
    """Return the tasks of the job; raise `ConfigError` unless this process can start them."""
    if "SLURM_JOB_ID" not in environment:
        hint = "Submit the command with `sbatch`, or run it inside `salloc`. On one machine, use the engine `processes`"
        raise ConfigError(WHERE, "this is not a Slurm job (SLURM_JOB_ID is not set)", hint=hint)
    copies = environment.get("SLURM_STEP_NUM_TASKS", "1")
    # Under `srun --pty`, only one task reads commands.
    if copies != "1" and "SLURM_PTY_PORT" not in environment and not _is_step_inherited(environment):
        raise ConfigError(WHERE, f"srun has started this command {copies} times", hint=_WITHOUT_SRUN)
    if "SLURM_HET_SIZE" in environment:
        raise ConfigError(WHERE, "heterogeneous jobs are not supported", hint="Submit a job without `hetjob`")
    cpus = _read_counts(environment, "SLURM_JOB_CPUS_PER_NODE")
    tasks = [1] * len(cpus)  # as srun would start; SLURM_TASKS_PER_NODE then counts the CPUs
    if any(name in environment for name in _TASK_COUNTS):
        tasks = _read_counts(environment, "SLURM_TASKS_PER_NODE")
    if len(tasks) != len(cpus):
        problem = f"the job has {len(cpus)} machines, but SLURM_TASKS_PER_NODE describes {len(tasks)}"
        raise ConfigError(WHERE, problem, hint=_WITHOUT_SRUN)
    each = _read_counts(environment, "SLURM_CPUS_PER_TASK")[0] if "SLURM_CPUS_PER_TASK" in environment else None
    return [
        TaskSlot(machine, rank, count, each or max(1, cpus[machine] // count), cpus[machine])
        for machine, count in enumerate(tasks)
        for rank in range(count)
    ]


def _is_step_inherited(environment: Mapping[str, str]) -> bool:
    """Return whether the step's variables come from another job, which has submitted this one."""
    if (step := environment.get("SLURM_STEP_ID")) is None:
        return False
    steps = run_slurm("squeue", "--steps", "--noheader", "--format=%i", f"--jobs={name_job()}").split()
    return not any(name.endswith(f".{step}") for name in steps)


def _read_counts(environment: Mapping[str, str], name: str) -> list[int]:
    """Expand a variable such as `2(x3),1` to one number for each machine."""
    counts = []
    for part in environment.get(name, "").split(","):
        if (found := re.fullmatch(r"([1-9]\d{0,4})(?:\(x([1-9]\d{0,4})\))?", part)) is None:
            problem = f"is {environment[name]!r}, not a list such as '2(x3),1'" if name in environment else "is not set"
            raise ConfigError(WHERE, f"{name} {problem}", hint="Keep the environment that `sbatch` or `salloc` sets")
        counts += [int(found[1])] * int(found[2] or 1)
    return counts


def list_machines() -> list[tuple[str, int]]:
    """Return the name of each machine of the job, and how many GPUs the job has there; blocks."""
    gpus: dict[str, int] = {}
    for names, resources in re.findall(r" Nodes=(\S+) CPU_IDs=.* GRES=(\S*)", show_job()):
        count = sum(map(int, re.findall(r"(?:^|,)gpu(?::[^:,]+)?:(\d+)(?=\(|,|$)", resources)))  # gpu:a100:2(IDX:0-1)
        gpus |= dict.fromkeys(run_slurm("scontrol", "show", "hostnames", names).split(), count)
    here = os.environ.get("SLURM_GPUS_ON_NODE", "")  # in case a version of Slurm describes its jobs differently
    default = int(here) if here.isdecimal() else 0
    return [(name, gpus.get(name, default)) for name in run_slurm("scontrol", "show", "hostnames").split()]


def show_job() -> str:
    """Return Slurm's description of this job; blocks."""
    return run_slurm("scontrol", "--details", "show", "job", name_job())


def name_job() -> str:
    """Return the job's id for `scontrol`, to which the plain id of an array's last task means the whole array."""
    job = os.environ["SLURM_JOB_ID"]
    if os.environ.get("SLURM_ARRAY_JOB_ID") == job:  # another id may be inherited from the job that submitted this one
        return f"{job}_{os.environ['SLURM_ARRAY_TASK_ID']}"
    return job


def run_slurm(*command: str) -> str:
    """Return the output of a Slurm command, or raise `ConfigError`; blocks."""
    return retry_while_busy(lambda: run_once(*command))


def retry_while_busy(action: Callable[[], str]) -> str:
    """Return the result of an action, which is repeated a few times if Slurm's controller does not answer; blocks."""
    for pause_s in _PAUSES_S:
        try:
            return action()
        except ConfigError as error:
            if not _BUSY.search(str(error)):
                raise
        time.sleep(pause_s)
    return action()


def run_once(*command: str) -> str:
    """Like `run_slurm`, without retries."""
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=_COMMAND_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        hint = "Check that Slurm's commands are on the PATH and work inside the job"
        raise ConfigError(WHERE, f"`{' '.join(command)}` failed: {error}", hint=hint) from error
    if done.returncode:
        raise ConfigError(WHERE, f"`{' '.join(command)}` failed: {done.stderr.strip() or done.returncode}")
    return done.stdout
