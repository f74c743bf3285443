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
from rolecall.observe.progress import PlainProgress
from rolecall.observe.run_directory import RunDirectory

signal.signal(signal.SIGINT, signal.default_int_handler)
method = {method}
{method} = lambda *args: (signal.raise_signal({number}), method(*args))[1]
runpy.run_module("rolecall", run_name="__main__")
"""


def run_with_signal(directory, method, number, fails):
    (directory / "learners.py").write_text(ROLES)
    role = {"class": "learners:Learner", "options": {"fails": fails}}
    (directory / "app.json").write_text(json.dumps({"name": "x", "nodes": {"n": {}}, "roles": {"n": {"r": role}}}))
    script = COMMAND.format(method=method, number=int(number))
    command = [sys.executable, "-c", script, "run", "app.json", "--engine", "sim"]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=120)
    [run] = (directory / "runs").glob("2*")
    assert json.loads((run / "summary.json").read_text())["status"] == ("failed" if fails else "ok"), done.stderr
    assert (run / "model.safetensors").exists()
    return done


@pytest.mark.parametrize(("number", "fails"), [(signal.SIGINT, False), (signal.SIGTERM, False), (signal.SIGTERM, True)])
def test_model_and_summary_are_written(number, fails, tmp_path):
    done = run_with_signal(tmp_path, "RunDirectory.save_model", number, fails)
    assert "Stopping gracefully" in done.stderr and done.returncode == int(fails)


@pytest.mark.parametrize("fails", [False, True])
def test_signal_ends_a_command_that_only_has_to_print(fails, tmp_path):
    done = run_with_signal(tmp_path, f"PlainProgress.{'failed' if fails else 'finished'}", signal.SIGTERM, fails)
    assert done.returncode == -signal.SIGTERM
