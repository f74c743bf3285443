"""The engine `slurm`: reading an allocation, and jobs on a real cluster of two machines."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import rolecall as rc
from rolecall.engines.conductor.run_state import DRAIN_S
from rolecall.engines.launchers.slurm.allocation import TaskSlot, read_allocation
from rolecall.engines.launchers.slurm.task import take_share
from rolecall.errors import ConfigError

from .slurm_cluster import SlurmCluster, wait_until

EXAMPLES = Path(__file__).parents[3] / "examples"
APP = """
name: sums
nodes: {server: {}, "client[1-7]": {}}
roles:
  server: {server: {class: slurm_roles:Server}}
  client*: {client: {class: slurm_roles:Client}}
relationships:
  server: {clients: client*/client}
start: server/server.run
"""
TOTAL = 7 * (1 + 2 + 3 + 4 + 5)
RUN = "rolecall run app.yaml --engine slurm"


def job_variables(**more: str) -> dict[str, str]:
    return {f"SLURM_{name}": value for name, value in {"JOB_ID": "1", "JOB_CPUS_PER_NODE": "8(x2),4", **more}.items()}


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"TASKS_PER_NODE": "8(x2),4"}, [(0, 8), (1, 8), (2, 4)]),
        ({"NTASKS": "4", "TASKS_PER_NODE": "2,1(x2)"}, [(0, 4), (0, 4), (1, 8), (2, 4)]),
        ({"NTASKS_PER_NODE": "1", "TASKS_PER_NODE": "1(x3)", "CPUS_PER_TASK": "3"}, [(0, 3), (1, 3), (2, 3)]),
    ],
)
def test_allocation_gives_each_task_a_machine_and_cpus(variables, expected):
    assert [(slot.machine, slot.cpus) for slot in read_allocation(job_variables(**variables))] == expected


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"STEP_NUM_TASKS": "4"}, "started this command 4 times. Remove `srun`"),
        ({"NTASKS": "1", "TASKS_PER_NODE": "1"}, "has 3 machines"),
        ({"NTASKS": "1"}, "SLURM_TASKS_PER_NODE is not set"),
        ({"JOB_CPUS_PER_NODE": "2(x"}, "SLURM_JOB_CPUS_PER_NODE is '2"),
        ({"HET_SIZE": "2"}, "heterogeneous"),
    ],
)
def test_unusable_allocation_is_refused(variables, message):
    with pytest.raises(ConfigError, match=message):
        read_allocation(job_variables(**variables))


@pytest.mark.parametrize("shares", [["ab", "cd"], ["a", "b", "cd"], ["a", "a", "b", "b", "c", "c", "d", "d"]])
def test_devices_are_shared_only_if_there_are_too_few(shares):
    slots = [TaskSlot(0, rank, len(shares), 1, 8) for rank in range(len(shares))]
    assert ["".join(take_share(list("abcd"), slot)) for slot in slots] == shares


def test_run_outside_a_job_is_refused(monkeypatch):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    with pytest.raises(ConfigError, match=r"not a Slurm job.*sbatch"):
        rc.run_sync(EXAMPLES / "fedavg/app.yaml", engine="slurm")


@pytest.fixture(scope="module")
def daemons(tmp_path_factory):
    with ExitStack() as stack:
        yield SlurmCluster(tmp_path_factory.mktemp("slurm"), stack)


@pytest.fixture
def slurm(daemons, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(Path(__file__).with_name("slurm_roles.py"), tmp_path)
    Path("app.yaml").write_text(APP)
    yield daemons
    daemons.run("scancel", "--user=root")
    daemons.wait()


def output(job: str) -> str:
    file = Path(f"slurm-{job}.out")
    return file.read_text() if file.exists() else ""


def wait_for(job: str, text: str, times: int = 1) -> None:
    wait_until(lambda: output(job).count(text) >= times, lambda: output(job))


def places(job: str) -> dict[str, tuple[str, str | None, int]]:
    """Return the machine, the GPUs and the process of each client."""
    return {node: tuple(json.loads(place)) for node, place in re.findall(r"(client\d): place (.*)", output(job))}


def rounds(job: str) -> str:
    return "".join(re.findall(r"server: begins round (\d)", output(job)))


def write_fedavg_script(options: str = "", every: int = 1) -> None:
    shutil.copy(Path(__file__).with_name("slurm_children.py"), ".")
    shutil.copy(Path(__file__).parents[2] / "kubernetes/counting.py", ".")
    run = f"rc.run_sync(slurm_children.app({options}), engine='slurm', checkpoints='kept', checkpoint_every={every})"
    Path("train.py").write_text(f"import rolecall as rc, slurm_children\nprint('loss', {run}.last('loss'))")


@pytest.mark.soak
@pytest.mark.integration
class TestJobs:
    def test_requeued_example_has_the_digest_of_local(self, slurm, monkeypatch):
        shutil.copytree(EXAMPLES, "examples")
        monkeypatch.chdir("examples/slurm")
        app = Path("../fedavg/app.yaml")

        def set_rounds(count: int) -> None:
            app.write_text(re.sub(r"\brounds: \d+", f"rounds: {count}", app.read_text(), count=1))

        set_rounds(1_000_000)  # so that the run cannot finish before the signal
        job = slurm.submit("--nodes=2", "job.sh", "--seed", "7")
        wait_until(lambda: list(Path().glob("runs/*/last-checkpoint.safetensors")), lambda: output(job))
        slurm.run("scontrol", "update", "PartitionName=all", "State=DOWN")  # the requeued job waits
        try:
            slurm.run("scancel", "--signal=USR1", job)
            wait_for(job, "will resume after round")
            set_rounds(int(re.search(r"will resume after round (\d+)", output(job))[1]) + 20)
        finally:
            slurm.run("scontrol", "update", "PartitionName=all", "State=UP")
        digest = rc.run_sync(app, seed=7).digest
        slurm.wait()
        first, second = (json.loads(file.read_text()) for file in sorted(Path().glob("runs/*/summary.json")))
        assert (first["status"], second["status"], second["digest"]) == ("stopped", "ok", digest)
        assert "resume last: the newest run" in output(job)

    @pytest.mark.parametrize(
        ("options", "expected"),
        [
            ("-N2 --exclusive", "one:0,1,2,3 two:0,1,2,3"),
            ("-N2 --ntasks-per-node=2 --gpus-per-task=1 -c2 --mem=1G", "one:0 one:1 two:0 two:1"),
            ("-n3 -c4 --gres=gpu:2 --mem-per-cpu=200", "one:0 one:1 two:0,1"),
            ("-n2 -N1 --gpus=4 --cpus-per-gpu=1 --mem-per-gpu=300", "one:0,1 one:2,3"),
            ("-n2 -N1 --gpus-per-node=1 --mem=0", "one:0 one:0"),
            ("-N2 -n2 --gpus=a100:6", "one:0,1,2,3 two:0,1"),
            ("-N2", "one:None two:None"),
            ("-N1 --gpus=2 --ntasks-per-gpu=1", "one:0 one:1"),
        ],
    )
    def test_each_task_has_its_machine_and_gpus(self, slurm, options, expected):
        Path("go").touch()
        job = slurm.submit(*options.split(), "--wrap", RUN)
        slurm.wait()
        assert f"total {TOTAL}." in output(job), output(job)
        hosts = Counter(places(job).values())
        assert sorted(f"{machine}:{gpus}" for machine, gpus, _ in hosts) == expected.split()
        assert max(hosts.values()) - min(hosts.values()) <= 1
        assert "srun:" not in output(job)

    def test_killed_task_is_restarted(self, slurm):
        job = slurm.submit("-N2", "-n2", "--gpus-per-task=1", "--wrap", f"{RUN} --on-failure rerun")
        wait_for(job, "begins round 3")
        wait_for(job, ": place", 7)
        machine, _, process = places(job)["client1"]
        os.kill(process, signal.SIGKILL)
        wait_for(job, "rerun: it continues", 4)
        assert f"{job}.2 {machine}" in slurm.run("squeue", "--steps", "-ho%i %N")
        Path("go").touch()
        slurm.wait()
        assert f"total {TOTAL}." in output(job), output(job)
        # Both nodes are this machine, so the link may see the process end before srun reports it.
        reasons = (f"its task on {machine} was killed by SIGKILL", f"its process {process} has ended")
        assert any(reason in output(job) for reason in reasons)

    def test_script_finishes_a_long_round_and_resumes(self, slurm):
        run = "rc.run_sync('app.yaml', engine='slurm', checkpoints='kept')"
        Path("train.py").write_text(f"import rolecall as rc\nprint('status', {run}.status)")
        job = slurm.submit("-N2", "--time=20", "--wrap", "exec python train.py")
        wait_for(job, "begins round 3")
        slurm.run("scancel", "--batch", "--signal=USR1", job)
        wait_for(job, "received SIGUSR1")
        time.sleep(DRAIN_S + 1)  # the round outlasts the patience of an ordinary stop
        Path("go").touch()
        slurm.wait()
        assert rounds(job) == "12345", output(job)
        assert f"total {TOTAL}." in output(job)
        assert output(job).count("status ") == 1
        assert "Traceback" not in output(job)

    def test_script_does_not_resume_the_checkpoint_of_another_job(self, slurm):
        run = "rc.run_sync('app.yaml', engine='slurm', checkpoints='kept', checkpoint_every=5)"
        Path("train.py").write_text(f"import rolecall as rc\n{run}")
        Path("go").touch()
        slurm.submit("--wrap", "python train.py")
        slurm.wait()
        Path("go").unlink()
        job = slurm.submit("--wrap", "exec python train.py")
        wait_for(job, "begins round 3")
        slurm.run("scontrol", "requeue", job)
        wait_for(job, "belongs to another job")
        Path("go").touch()
        slurm.wait()
        assert rounds(job) == "12312345"

    def test_array_tasks_resume_their_own_runs(self, slurm):
        array = slurm.submit("--array=1-2", "-N2", "--wrap", f"{RUN} --checkpoint-every 1")
        first, second = f"{array}_1", f"{array}_2"
        for job in (first, second):
            wait_for(job, "begins round 3")
        slurm.run("scontrol", "requeue", first)
        wait_for(first, "begins round 3", 2)
        slurm.run("scancel", "--signal=USR1", second)
        wait_for(second, "received SIGUSR1")
        Path("go").touch()
        slurm.wait()
        assert (rounds(first), rounds(second)) == ("123345", "12345")
        assert f"total {TOTAL}." in output(first)
        assert f"total {2 * TOTAL}." in output(second)

    def test_preempted_job_repeats_a_round_that_lost_clients(self, slurm):
        job = slurm.submit("-N2", "--wrap", f"exec {RUN} --on-failure resign")
        wait_for(job, "begins round 3")
        wait_for(job, ": place", 7)
        slurm.submit("-N2", "--exclusive", "--partition=urgent", "--wrap", "true")
        wait_for(job, "Stopping gracefully")
        with suppress(ProcessLookupError):  # whether Slurm spares the tasks for a while depends on its plugins
            os.kill(places(job)["client1"][2], signal.SIGKILL)
        wait_for(job, "the node is lost")
        Path("go").touch()
        slurm.wait()
        assert f"total {TOTAL}." in output(job), output(job)
        assert rounds(job).count("1") == 1

    def test_job_without_progress_is_not_requeued_again(self, slurm):
        script = f"scontrol update JobId=$SLURM_JOB_ID TimeLimit=20; {RUN} --checkpoint-every 1"
        job = slurm.submit("--time=20", "--signal=USR1@50", "--wrap", script)
        for attempt in (1, 2):  # the limit comes near only once the run is in its endless round
            wait_for(job, "begins round 3", attempt)
            minutes = int(slurm.run("squeue", "-hj", job, "-o%M").split(":")[0])
            slurm.run("scontrol", "update", f"JobId={job}", f"TimeLimit={minutes + 2}")
        assert "will resume after round 2" in output(job)
        slurm.wait()
        assert "not requeued: it has saved no new round" in output(job)
        assert rounds(job) == "1233"

    def test_cancelled_job_is_not_requeued_even_after_the_signal(self, slurm):
        job = slurm.submit("-N2", "--wrap", f"exec {RUN}")
        wait_for(job, "begins round 3")
        slurm.run("scancel", "--signal=USR1", job)
        wait_for(job, "received SIGUSR1")
        slurm.run("scancel", job)
        Path("go").touch()
        slurm.wait()
        assert re.search("JobState=CANCELLED .* Restarts=0", slurm.run("scontrol", "-o", "show", "job", job))
        assert "requeuing" not in output(job)

    @pytest.mark.parametrize(("child_dies", "saved"), [(False, 3), (True, 2)])
    def test_sigusr1_with_child_processes_keeps_the_result(self, slurm, child_dies, saved):
        write_fedavg_script()
        job = slurm.submit("--wrap", "exec python train.py")
        wait_for(job, "child ")
        slurm.run("scancel", "--signal=USR1", job)
        wait_for(job, "received SIGUSR1")
        if child_dies:
            os.kill(int(re.search(r"child (\d+)", output(job))[1]), signal.SIGKILL)
        Path("go").touch()
        slurm.wait()
        assert f"resume after round {saved}" in output(job), output(job)
        assert f"loss {5 * (0 + 1 + 2 + 3) / 4}" in output(job), output(job)

    def test_rounds_after_sigterm_to_the_tasks_are_not_saved(self, slurm):
        job = slurm.submit("--wrap", f"exec {RUN} --checkpoint-every 1")
        wait_for(job, "begins round 3")
        wait_for(job, ": place", 7)
        os.kill(places(job)["client1"][2], signal.SIGTERM)
        slurm.run("scancel", "--signal=USR1", job)
        wait_for(job, "received SIGUSR1")
        Path("go").touch()
        slurm.wait()
        assert rounds(job) == "123345", output(job)
        assert f"total {TOTAL}." in output(job)

    def test_stop_after_the_signal_ends_the_job_and_a_failed_round_is_not_saved(self, slurm):
        job = slurm.submit("--wrap", f"exec {RUN} --checkpoint-every 1")
        wait_for(job, "begins round 3")
        slurm.run("scancel", "--signal=USR1", job)
        wait_for(job, "received SIGUSR1")
        slurm.run("scancel", "--batch", "--signal=INT", job)
        wait_for(job, "Stopping gracefully")
        Path("fail").touch()
        Path("go").touch()
        slurm.wait()
        assert "none was saved after round 3: server/server.run failed" in output(job), output(job)
        assert rounds(job) == "123"

    def test_job_from_a_step_of_an_array_requeues_itself_despite_timeouts(self, slurm):
        Path("scontrol").write_text(
            '#!/bin/sh\nmkdir "tried$1" 2>/dev/null && echo Socket timed out on send/recv operation >&2 && exit 1\n'
            f'exec {shutil.which("scontrol")} "$@"'
        )
        Path("scontrol").chmod(0o755)
        Path("job.sh").write_text(f"#!/bin/sh\nPATH=$PWD:$PATH exec {RUN}")
        submit = "test $SLURM_PROCID = 1 || sbatch -n1 -Jchild -oslurm-child.out --open-mode=append job.sh"
        slurm.submit("--array=1", "-n2", "--wrap", f"srun sh -c '{submit}'")
        wait_for("child", "begins round 3")
        slurm.run("scancel", "--signal=USR1", "--name=child")
        wait_for("child", "received SIGUSR1")
        Path("go").touch()
        slurm.wait()
        assert rounds("child") == "12345", output("child")
        assert Path("triedrequeue").exists()

    def test_sweep_remembers_the_signal_and_needs_a_directory_for_each_run(self, slurm):
        Path("go").touch()
        Path("hold").touch()
        run = "rc.run_sync('app.yaml', engine='slurm', checkpoints=name)"
        Path("train.py").write_text(f"import rolecall as rc\nfor name in 'abb': {run}")
        job = slurm.submit("--wrap", "exec python train.py")
        wait_for(job, "tearing down")
        slurm.run("scancel", "--batch", "--signal=USR1", job)
        wait_for(job, "received SIGUSR1")
        Path("hold").unlink()
        slurm.wait()
        assert "requeuing the job" in output(job), output(job)
        assert rounds(job) == "1234512345", output(job)
        assert "an earlier run of this script has used b" in output(job)

    def test_requeued_script_keeps_its_privacy_account_and_leaves_no_keys(self, slurm):
        write_fedavg_script("privacy='local(1.0)'", every=5)
        Path("scratch").mkdir()
        Path("go").touch()
        slurm.submit("--wrap", "exec python train.py")
        slurm.wait()
        Path("go").unlink()
        job = slurm.submit("--wrap", "TMPDIR=$PWD/scratch exec python train.py")
        wait_for(job, "child ")
        account = Path("kept/privacy-account.json").read_text()
        slurm.run("scontrol", "requeue", job)
        wait_for(job, "belongs to another job")
        Path("go").touch()
        slurm.wait()
        assert not [file for file in Path("scratch").rglob("*.key") if not file.is_symlink()]
        assert Path("kept/privacy-account.json").read_text() == account

    def test_detaching_is_refused(self, slurm):
        Path("go").touch()
        job = slurm.submit("--wrap", f"{RUN} -d")
        slurm.wait()
        assert "--detach: Slurm ends the run" in output(job)

    def test_command_under_srun_is_refused(self, slurm):
        job = slurm.submit("-n2", "--wrap", f"srun {RUN}")
        slurm.wait()
        assert "srun has started this command 2 times" in output(job)
        assert not Path("runs").exists()
