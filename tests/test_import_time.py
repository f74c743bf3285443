"""`import rolecall` and `rolecall --help` answer at once: they load none of the heavy packages.

`benchmarks/start_time.py` measures their time.
"""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

HEAVY = {"torch", "matplotlib", "sklearn", "networkx", "scipy", "pandas", "numpy", "grpclib", "cryptography", "pyarrow"}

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
REPORT = """
import json, sys
print(json.dumps(sorted({name.partition(".")[0] for name in sys.modules})), file=sys.stderr)
"""


@pytest.mark.parametrize("code", [IMPORT, HELP], ids=["import rolecall", "rolecall --help"])
def test_loads_no_heavy_package(code: str) -> None:
    done = subprocess.run([sys.executable, "-c", code + REPORT], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert not set(json.loads(done.stderr.splitlines()[-1])) & HEAVY
