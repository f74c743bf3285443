"""`examples/slurm` runs on two machines of a Slurm cluster, as far as Slurm can tell."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.ports import choose_port

EXAMPLES = Path(__file__).parents[3] / "examples"
SETTINGS = """
ClusterName=tests
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={ports[0]}
SlurmUser=root
SlurmdUser=root
AuthInfo=socket={directory}/munge.sock
MpiDefault=none
ProctrackType=proctrack/pgid
SchedulerParameters=batch_sched_delay=0
SlurmctldPidFile={directory}/controller.pid
SlurmdPidFile={directory}/%n.pid
SlurmdSpoolDir={directory}/%n
StateSaveLocation={directory}
TaskPlugin=task/none
NodeName=one NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[1]}
NodeName=two NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[2]}
PartitionName=all Nodes=ALL Default=YES
"""

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(
        "ROLECALL_SOAK" not in os.environ or os.geteuid() != 0 or shutil.which("slurmctld") is None,
        reason="`nox -s soak` runs it, as root and with Debian's packages slurm-wlm and munge",
    ),
    pytest.mark.timeout(300),
]


@pytest.fixture
def slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Start a controller and two `slurmd`, which the commands of Slurm then use."""
    directory = tmp_path / "slurm"
    directory.mkdir(mode=0o755)
    ports = [choose_port() for _ in range(3)]
    settings = SETTINGS.format(host=socket.gethostname(), ports=ports, directory=directory)
    (directory / "slurm.conf").write_text(settings)
    (directory / "key").write_bytes(os.urandom(128))
    (directory / "key").chmod(0o600)
    monkeypatch.setenv("SLURM_CONF", str(directory / "slurm.conf"))
    files = {"key-file": "key", "socket": "munge.sock", "log-file": "munge.log", "pid-file": "pid", "seed-file": "seed"}
    munge = [f"--{option}={directory}/{name}" for option, name in files.items()]
    commands = [["munged", "--force", "--foreground", *munge], ["slurmctld", "-Di"]]
    with ExitStack() as stack, (directory / "log").open("w") as log:
        for words in [*commands, *(["slurmd", "-D", "-N", name] for name in ("one", "two"))]:
            process = stack.enter_context(subprocess.Popen(words, stdout=log, stderr=log))
            stack.callback(process.terminate)
        yield


def test_a_job_comes_to_the_result_of_one_process(slurm: None, tmp_path: Path, example_digest: str) -> None:
    shutil.copytree(EXAMPLES, tmp_path / "examples")
    os.mkfifo(tmp_path / "out")  # which ends when all that the job has started there has ended
    words = ["sbatch", "--output", str(tmp_path / "out"), "job.sh", "--seed", "7"]
    subprocess.run(words, cwd=tmp_path / "examples" / "slurm", check=True)
    said = (tmp_path / "out").read_text()
    assert f"digest of the final parameters: {example_digest}" in said
    assert sorted(path.name for path in (tmp_path / "examples" / "slurm").glob("certs-*")) == []
