"""A Slurm cluster of two machines, each a network namespace without a link to the host."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

SETTINGS = """
ClusterName=tests
SlurmctldHost=one(10.0.0.1)
SlurmUser=root
SlurmdUser=root
AuthInfo=socket={directory}/munge.sock,cred_expire=10  # a requeued job waits as long
GresTypes=gpu
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/linuxproc
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=100
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
SlurmctldPidFile={directory}/controller.pid
SlurmdParameters=config_overrides
SlurmdPidFile={directory}/%n.pid
SlurmdSpoolDir={directory}/%n
StateSaveLocation={directory}
TaskPlugin=task/none
NodeName=DEFAULT Sockets=1 CoresPerSocket=8 RealMemory=4000 Gres=gpu:a100:4
NodeName=one NodeAddr=10.0.0.1
NodeName=two NodeAddr=10.0.0.2
PartitionName=all Nodes=ALL Default=YES
PartitionName=urgent Nodes=ALL PriorityTier=2
"""


def wait_until(condition: Callable[[], object], explain: Callable[[], str] = str) -> None:
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline, explain()
        time.sleep(0.2)


class SlurmCluster:
    """Starts the daemons; `stack` ends them."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        if missing := [name for name in ("slurmctld", "slurmd", "munged", "ip", "unshare") if not shutil.which(name)]:
            pytest.skip(f"{missing[0]} is missing: install Debian's slurm-wlm and iproute2")
        if os.geteuid() != 0 or subprocess.run(["unshare", "--net", "--uts", "true"]).returncode:
            pytest.skip("the Slurm cluster needs root and network namespaces")
        self._stack, self._log = stack, stack.enter_context((directory / "log").open("w"))
        own = {name: value for name, value in os.environ.items() if not name.startswith(("SLURM", "SBATCH", "CUDA"))}
        self._environment = {**own, "SLURM_CONF": str(directory / "slurm.conf")}
        self._machines = {name: self._create_machine(name) for name in ("one", "two")}
        self.run("ip", "link", "add", "lan", "type", "veth", "peer", "name", "lan", "netns", self._machines["two"])
        for number, name in enumerate(self._machines, 1):
            setup = f"ip address add 10.0.0.{number}/24 dev lan && ip link set lan up && ip link set lo up"
            self.run("sh", "-c", setup, machine=name)

        (directory / "slurm.conf").write_text(SETTINGS.format(directory=directory))
        (directory / "gres.conf").write_text(f"Name=gpu Type=a100 File={directory}/gpu[0-3]\n")
        for number in range(4):
            (directory / f"gpu{number}").symlink_to("/dev/null")
        (directory / "key").write_bytes(os.urandom(128))
        (directory / "key").chmod(0o600)
        files = [f"--{name}-file={directory}/{name}" for name in ("key", "pid", "seed")]
        self._start("one", "munged", "--force", "--foreground", f"--socket={directory}/munge.sock", *files)
        wait_until((directory / "munge.sock").exists, (directory / "log").read_text)
        self._start("one", "slurmctld", "-Di")
        for name in self._machines:
            self._start(name, "slurmd", "-D", "-N", name)
        wait_until(lambda: self.run("sinfo", "-ho%t", check=False) == "idle", (directory / "log").read_text)

    def _create_machine(self, name: str) -> str:
        command = ["unshare", "--net", "--uts", "sh", "-c", f"hostname {name}; echo; exec cat"]
        process = self._stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert process.stdout.readline()
        return str(process.pid)

    def _enter(self, machine: str) -> list[str]:
        return ["nsenter", "--net", "--uts", "--target", self._machines[machine]]

    def _start(self, machine: str, *command: str) -> None:
        words = [*self._enter(machine), *command]
        process = subprocess.Popen(words, stdout=self._log, stderr=self._log, env=self._environment)
        self._stack.callback(self._stack.enter_context(process).terminate)

    def run(self, *command: str, machine: str = "one", check: bool = True) -> str:
        done = subprocess.run([*self._enter(machine), *command], env=self._environment, capture_output=True, text=True)
        assert not (check and done.returncode), done.stderr
        return done.stdout.strip()

    def submit(self, *arguments: str) -> str:
        return self.run("sbatch", "--parsable", "--open-mode=append", *arguments)

    def wait(self) -> None:
        """Wait until all jobs have ended."""
        wait_until(lambda: not self.run("squeue", "-h"), lambda: self.run("squeue"))
