"""Runs and comparisons of builders that import the user's other modules; each command is a new process."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import rolecall as rc

pytestmark = pytest.mark.integration

PARTS = """
from rolecall.learn import Transform

class Shrink(Transform):
    def on_client(self, change, context):
        return change * 0.5
"""
BUILDER = """
import os
import torch
from parts import Shrink
from rolecall.architectures import fedavg

class Mine(Shrink):
    held: object

def app(model, data, **options):
    values = torch.full([3], float(os.environ.get("VALUE", 1)))
    return fedavg.app(model, data, transforms=Mine([set("abcdef"), lambda: values]), **options)
"""
APPLICATION = """
import rolecall as rc
from parts import Shrink
from rolecall.architectures import fedavg
from rolecall.learn.models import MLP

app = fedavg.app(rc.ElementSpec(MLP, options={"dataset": "digits"}), "digits", rounds=1, transforms=Shrink())
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("project").mkdir()
    for name, text in {"parts": PARTS, "builder": BUILDER, "app": APPLICATION}.items():
        Path(f"project/{name}.py").write_text(text)


def call(line, **variables):
    command = [sys.executable, "-m", "rolecall", *line.split()]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | variables)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_a_run_directory_finds_the_modules_beside_its_python_file():
    call("run project/app.py")
    [run] = Path("runs").iterdir()
    assert "replay: as in" in call(f"replay {run}")
    call(f"run --resume {run}")
    call(f"run {run} --runs-dir again")
    [again] = Path("again").glob("*/model.safetensors")
    assert rc.Tensors.load(again) == rc.Tensors.load(run / again.name)
    Path("project/parts.py").rename("parts.py")  # `python -m` finds the original here
    Path("project/parts.py").write_text(PARTS.replace("0.5", "0.25"))
    assert "replay: as in" in call(f"replay {run}")


def test_a_comparison_runs_again_only_if_an_object_or_its_code_has_changed():
    def count_results(**variables):
        call("compare project/builder.py --dataset digits --model mlp --rounds 1 --seeds 1 --out out", **variables)
        return len(list(Path("out").glob("*seed*.json")))

    assert count_results(PYTHONHASHSEED="1") == count_results(PYTHONHASHSEED="2") == 1
    assert count_results(VALUE="2") == 2
    Path("project/parts.py").write_text(PARTS.replace("0.5", "0.25"))
    assert count_results() == 3
