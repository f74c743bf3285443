"""The monitor finds the limits that Slurm, systemd or a container sets, wherever they are in the tree of cgroups."""

from __future__ import annotations

import pytest

from rolecall.engines.placement import process_meter
from rolecall.engines.placement.process_meter import ProcessMeter, read_cgroup_cores, read_cgroup_memory


def version_2(folder, limit, used, quota="max"):
    files = {"memory.max": limit, "memory.current": used, "memory.stat": "inactive_file 10", "cpu.max": f"{quota} 1000"}
    return {f"{folder}/{name}": text for name, text in files.items()}


def version_1(folder, limit, used, quota=-1):
    memory = {"limit_in_bytes": limit, "usage_in_bytes": used, "stat": "total_inactive_file 10"}
    files = {f"memory/{folder}/memory.{name}": text for name, text in memory.items()}
    return files | {f"cpu/{folder}/cpu.cfs_quota_us": quota, f"cpu/{folder}/cpu.cfs_period_us": 1000}


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


JOB = version_2("job", 1000, 910, 500) | version_2("job/step", 400, 110, 2000) | version_2("job/step/task", "max", 5)
CASES = {
    "a parent is tighter": ("0::/job/step/task\n", JOB | version_2("other", 50, 50, 100), 0.5, (100, 400)),
    "version 1": (
        "5:cpu,cpuacct:/slurm/job\n4:memory:/slurm/job\n1:name=systemd:/other\n0::/\n",
        version_1(".", 2**63, 5000) | version_1("slurm/job", 400, 110, 1500) | version_1("other", 50, 50, 100),
        1.5,
        (300, 400),
    ),
    "no namespace": ("4:memory:/docker/a\n3:cpu:/docker/a\n", version_1(".", 400, 110), None, (300, 400)),
    "outside of the namespace": ("0::/../job\n", version_2("../job", 400, 110, 500), None, None),
    "no limit": ("0::/user\n", version_2("user", "max", 5), None, None),
}


@pytest.mark.parametrize(("membership", "files", "cores", "memory"), CASES.values(), ids=CASES)
def test_the_tightest_limits_apply(tmp_path, membership, files, cores, memory):
    root = tmp_path / "cgroup"
    write(root, files)
    assert (read_cgroup_cores(root, membership), read_cgroup_memory(root, membership)) == (cores, memory)


def test_the_meter_reports_the_limits_of_its_own_cgroup(tmp_path, monkeypatch):
    write(tmp_path, JOB | {"membership": "0::/job/step/task"})
    monkeypatch.setattr(process_meter, "_CGROUP", tmp_path)
    monkeypatch.setattr(process_meter, "_MEMBERSHIP", tmp_path / "membership")
    usage = ProcessMeter().read()
    assert (usage.cores, usage.free_bytes, usage.total_bytes) == (0.5, 100, 400)
