"""Keras and JAX are tested in processes of their own: a back end is chosen once, and JAX warns at every later fork."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.util import find_spec

import pytest

from tests.learn.adapters.common import ROOT
from tests.suites import SOAK


@pytest.mark.integration
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("library", "needs"), [("keras", "torch"), pytest.param("keras", "jax", marks=pytest.mark.soak), ("jax", "flax")]
)
def test_adapter(library, needs, tmp_path):
    if not (find_spec(library) and find_spec(needs)):
        pytest.skip(f"needs {library} and {needs}")
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    env |= {"KERAS_BACKEND": needs, "KERAS_HOME": str(tmp_path)}
    env["ROLECALL_SOAK"] = str(int(SOAK))  # a fixture has removed it
    options = ["-q", "-p", "no:cacheprovider", "--timeout=300", f"--basetemp={tmp_path / 'tests'}"]
    command = [sys.executable, "-m", "pytest", *options, f"tests/learn/adapters/isolated_{library}.py"]
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert not (SOAK and "skipped" in done.stdout), done.stdout
