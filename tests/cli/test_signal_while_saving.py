"""One signal does not keep a run that has ended from saving its results."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

ROLES = """
import msgspec, numpy as np, rolecall as rc

class Held(msgspec.Struct):
    params: rc.Tensors | None = None

class Learner(rc.Role):
    state = rc.State(Held)
    fails: bool = rc.option(False, "whether it raises at the end")

    async def main(self):
        self.state.params = rc.Tensors({"w": np.ones(3)})
        if self.fails:
            raise ValueError("too late")
"""
COMMAND = """
import runpy, signal
from rolecall.observe.run_directory import RunDirectory

signal.signal(signal.SIGINT, signal.default_int_handler)
save = RunDirectory.save_model
RunDirectory.save_model = lambda *args: (signal.raise_signal({number}), save(*args))[1]
runpy.run_module("rolecall", run_name="__main__")
"""


@pytest.mark.parametrize(("number", "fails"), [(signal.SIGINT, False), (signal.SIGTERM, False), (signal.SIGTERM, True)])
def test_model_and_summary_are_written(number, fails, tmp_path):
    (tmp_path / "learners.py").write_text(ROLES)
    role = {"class": "learners:Learner", "options": {"fails": fails}}
    app = {"name": "x", "nodes": {"n": {}}, "roles": {"n": {"r": role}}}
    (tmp_path / "app.json").write_text(json.dumps(app))
    command = [sys.executable, "-c", COMMAND.format(number=int(number)), "run", "app.json", "--engine", "sim"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert "Stopping gracefully" in done.stderr and done.returncode == int(fails), done.stderr
    [directory] = (tmp_path / "runs").glob("2*")
    assert json.loads((directory / "summary.json").read_text())["status"] == ("failed" if fails else "ok")
    assert (directory / "model.safetensors").exists()
