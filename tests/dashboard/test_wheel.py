"""The wheel has the files that are not modules, and its commands work away from the checkout."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile

import pytest

from tests.conftest import SOAK
from tests.dashboard.scenes import ROOT, request

pytestmark = pytest.mark.integration


def test_the_wheel_has_the_page_and_the_templates(tmp_path):
    if not os.environ.get("CI"):
        pytest.importorskip("hatchling")
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path], cwd=ROOT, check=True)
    site = tmp_path / "site"
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        wheel.extractall(site)
    for folder in ("rolecall/dashboard/page", "rolecall/templates"):
        source, packed = (
            {file.relative_to(top) for file in (top / folder).rglob("*") if "__pycache__" not in file.parts}
            for top in (ROOT / "src", site)
        )
        assert source and packed == source
    assert "MIT" in (site / "rolecall/dashboard/page/uplot/LICENSE").read_text()

    python = {"cwd": tmp_path, "env": {**os.environ, "PYTHONPATH": str(site)}}
    rolecall = [sys.executable, "-m", "rolecall"]
    with subprocess.Popen(
        [*rolecall, "dashboard", ROOT / "tests/released/ccf39ca/run"], stdout=subprocess.PIPE, **python
    ) as served:
        try:
            url = served.stdout.readline().split()[1].decode()
            assert b"uPlot" in request(url, "/uplot/uPlot.iife.min.js")[1]
            assert request(url, "/api/runs")[1][0]["state"] == "finished"
        finally:
            served.terminate()
    subprocess.run([*rolecall, "new", "mine"], check=True, **python)
    assert list((tmp_path / "mine").rglob("test_*.py"))
    if SOAK:
        subprocess.run([sys.executable, "-m", "pytest", "-q"], check=True, **{**python, "cwd": tmp_path / "mine"})
