"""`rolecall demo dpsgd --set sharing=NAME` learns with the defaults of every method."""

from __future__ import annotations

import pytest

from rolecall.learn.sharing.names import METHODS
from tests.conftest import SOAK

NAMES = [*METHODS, "half", "quantize", "qsgd", "sign"]


@pytest.mark.parametrize("engine", ["sim", "processes"] if SOAK else ["sim"])
@pytest.mark.parametrize("name", NAMES if SOAK else ["jwins"])
def test_the_demo_learns(rolecall, tmp_path, name, engine):
    for package in ("torch", "sklearn", "pywt"):
        pytest.importorskip(package)
    options = ("--engine", engine, "--runs-dir", tmp_path, "--format", "jsonl")
    last = rolecall("demo", "dpsgd", "--set", f"sharing={name}", *options).last
    assert last["accuracy"] >= max(0.75, last["local_only"] + 0.25)
