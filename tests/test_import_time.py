"""`import rolecall` and `rolecall --help` answer at once: they load none of the heavy packages.

Bounded is their processor time, as a multiple of what the libraries take that they cannot do without: some machines
are slower than others, and a busy one is slower than itself.
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

HEAVY = {"torch", "matplotlib", "sklearn", "networkx", "scipy", "pandas"}
RUNS = 5

IMPORT = "import rolecall"
HELP = """
import sys
from rolecall.cli import main
sys.argv = ["rolecall", "--help"]
try:
    main()
except SystemExit as exit:
    assert not exit.code, f"rolecall --help exited with {exit.code}"
"""
LIBRARIES = {IMPORT: "import anyio, msgspec", HELP: "import anyio, msgspec, typer.main, typer.rich_utils"}
BOUNDS = {IMPORT: 4.0, HELP: 2.0}
REPORT = """
import json, sys
print(json.dumps(sorted({name.partition(".")[0] for name in sys.modules})), file=sys.stderr)
"""


def children_s() -> float:
    """Return the processor seconds that this process's ended children took."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def run(code: str) -> tuple[float, set[str]]:
    """Run code in a new interpreter; return the processor seconds it took, and the packages it loaded."""
    # As for users, modules compiled once are kept; a machine that forbids it would measure the compiler.
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
    before_s = children_s()
    done = subprocess.run(
        [sys.executable, "-c", code + REPORT], env=environment, capture_output=True, text=True, check=False
    )
    took_s = children_s() - before_s
    assert done.returncode == 0, done.stderr
    return took_s, set(json.loads(done.stderr.splitlines()[-1]))


@pytest.mark.parametrize("code", [IMPORT, HELP], ids=["import rolecall", "rolecall --help"])
def test_loads_no_heavy_package(code: str) -> None:
    _, loaded = run(code)
    assert not loaded & HEAVY


@pytest.mark.parametrize("code", [IMPORT, HELP], ids=["import rolecall", "rolecall --help"])
def test_takes_little_more_than_its_libraries(code: str) -> None:
    took_s, libraries_s = [], []
    while len(took_s) < RUNS and min(took_s, default=1.0) >= BOUNDS[code] * min(libraries_s, default=0.0):
        took_s.append(run(code)[0])
        libraries_s.append(run(LIBRARIES[code])[0])
    found = f"best of {RUNS} runs: {min(took_s):.2f} s, and {min(libraries_s):.2f} s for the libraries alone"
    assert min(took_s) < BOUNDS[code] * min(libraries_s), found
