"""A pytest plugin that skips the tests that turn out to need PyTorch, where that is not installed.

No test has to be marked: one whose failure names a missing package of `dev` or of a model library counts as skipped.
Where those packages are installed, as in `nox -s tests`, this changes nothing.
The marker `without_torch` exempts a test.
"""

from __future__ import annotations

import importlib.util
import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

EXTRAS = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]["optional-dependencies"]
OPTIONAL = [text for extra in ("torch", "keras", "jax", "privacy", "dev") for text in EXTRAS[extra]]
MODULES = {Requirement(text).name.replace("-", "_") for text in OPTIONAL} | {"grpc_tools"}
ABSENT = sorted(name for name in MODULES if importlib.util.find_spec(name) is None)
NAMED = re.compile(r"No\s+module\s+named\s+\W*(\w+)|needs\s+(\w+),\s+which\s+is\s+not\s+installed")


def skip_if_package_is_missing(report, location):
    if not report.failed:
        return
    text = "\n".join([report.longreprtext, *(content for _, content in report.sections)])
    for match in NAMED.finditer(text):
        if (name := match[1] or match[2]) in ABSENT:
            report.outcome = "skipped"
            report.longrepr = (str(location), 0, f"Skipped: needs {name}")
            return


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    report = yield
    skip_if_package_is_missing(report, collector.path)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if item.get_closest_marker("without_torch") is None:
        skip_if_package_is_missing(report, item.path)
    return report
