"""A pytest plugin that divides the tests into the suites of `nox -s tests`, `integration` and `soak`.

A test belongs to `integration` if it has that mark, an engine outside this process as a parameter, or a fixture with
processes. Any other test fails if it starts Python or forks, which keeps the quick suite quick.
"""

from __future__ import annotations

import os
import sys
import zlib
from collections import defaultdict
from pathlib import Path

import pytest

SOAK = os.environ.get("ROLECALL_SOAK", "") not in ("", "0")
"""Whether to take counts that need many minutes."""
ENGINES_OF_PROCESSES = ("processes", "containers", "swarm")
FIXTURES_WITH_PROCESSES = {"docker_engine", "adding", "cluster_and_image"}
"""Shared fixtures, which start their processes in whichever test comes first."""
PROGRAMS = Path(sys.executable).parent

started = []


def record_process(event, arguments):
    # Other programs do not count, since libraries run some, such as `ldconfig`, in whichever test first imports them.
    if event == "os.fork" or (event == "subprocess.Popen" and Path(os.fsdecode(arguments[0])).parent == PROGRAMS):
        started.append(event)


sys.addaudithook(record_process)


def pytest_addoption(parser):
    parser.addoption("--shard", default="1/1", metavar="K/N", help="Run the K-th of N equal parts of the tests.")


def pytest_configure(config):
    config.addinivalue_line("markers", "integration: the test needs processes, containers, a browser or a download")
    config.addinivalue_line("markers", "soak: the test takes long, and runs only with ROLECALL_SOAK=1")
    config.addinivalue_line("markers", "sample(n): outside soak, every n-th case of the test runs")
    config.addinivalue_line("markers", "shard_by(*parameters): cases that share a cached result stay in one shard")


def needs_processes(item):
    parameters = getattr(getattr(item, "callspec", None), "params", {})
    has_engine = any(isinstance(value, str) and value in ENGINES_OF_PROCESSES for value in parameters.values())
    return has_engine or not FIXTURES_WITH_PROCESSES.isdisjoint(getattr(item, "fixturenames", ()))


def find_unsampled(items):
    """Return the cases that the mark `sample` leaves to soak. Each test starts at another case."""
    cases = defaultdict(list)
    for item in items:
        if mark := item.get_closest_marker("sample"):
            cases[item.nodeid.partition("[")[0], mark.args[0]].append(item)
    return {
        item
        for (test, step), found in cases.items()
        for number, item in enumerate(found, zlib.crc32(test.encode()))
        if number % step and len(found) >= step  # a case that is named on the command line runs
    }


def shard_key(item):
    mark = item.get_closest_marker("shard_by")
    return repr([item.callspec.params[name] for name in mark.args]) if mark else item.nodeid


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by the marks
def pytest_collection_modifyitems(config, items):
    shard, shards = map(int, config.getoption("--shard").split("/"))
    unsampled = set() if SOAK else find_unsampled(items)
    items[:] = [item for item in items if item not in unsampled]
    items[:] = [item for item in items if zlib.crc32(shard_key(item).encode()) % shards == shard - 1]
    for item in items:
        if needs_processes(item):
            item.add_marker(pytest.mark.integration)
        if SOAK:
            item.add_marker(pytest.mark.timeout(3_600), append=False)  # before its own
        elif item.get_closest_marker("soak"):
            item.add_marker(pytest.mark.skip(reason="runs in soak"))
        elif "cluster_and_image" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.timeout(400))  # the first one waits for the cluster


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup():
    started.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    result = yield
    if started and not SOAK and item.get_closest_marker("integration") is None:
        pytest.fail("This test starts a process: mark it with `@pytest.mark.integration`.", pytrace=False)
    return result
