"""The processes that commands start are not broken by files in the working directory."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.dashboard.scenes import request, write_fedavg

pytestmark = [pytest.mark.integration, pytest.mark.may_block("it waits for another process")]
ROLECALL = [sys.executable, "-P", "-m", "rolecall"]  # as the installed command, which does not search the directory


@pytest.fixture
def directory(tmp_path):
    (tmp_path / "typer.py").write_text("raise SystemExit('a file of the user was imported')")
    (tmp_path / "app").mkdir()
    return tmp_path


def test_the_dashboard_of_a_run_starts_and_its_end_is_reported_at_once(directory):
    psutil = pytest.importorskip("psutil")
    command = [*ROLECALL, "run", write_fedavg(directory / "app", rounds=100_000, sample_s=0.001), "--dashboard"]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as run:
        try:
            assert request(run.stderr.readline().split()[1], "/api/runs")[0] == 200
            (server,) = (child for child in psutil.Process(run.pid).children() if "--attached" in child.cmdline())
            server.kill()
            assert any("the dashboard ended early: exit code" in line for line in run.stderr)
        finally:
            run.kill()


def test_a_detached_run_starts_and_still_finds_modules_there(directory):
    (directory / "mine.py").write_text("import rolecall as rc\nclass Idle(rc.Role): ...")
    (directory / "app" / "app.yaml").write_text("{name: a, nodes: {a: {}}, roles: {a: {idle: {class: 'mine:Idle'}}}}")
    command = [*ROLECALL, "run", "app/app.yaml", "--detach", "--engine=sim"]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
