"""Measure the CPU time of `import rolecall` and `rolecall --help`, beside that of the libraries they need."""

from __future__ import annotations

import os
import resource
import subprocess
import sys

TURNS = 9
ROWS = {  # the arguments of Python, the libraries, and the largest ratio wanted
    "import rolecall": (["-c", "import rolecall"], "anyio, msgspec", 4.0),
    "rolecall --help": (["-m", "rolecall", "--help"], "anyio, msgspec, typer.main, typer.rich_utils", 2.0),
}


def measure(arguments: list[str]) -> float:
    """Return the CPU seconds of a new interpreter."""
    before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run([sys.executable, *arguments], check=True, stdout=subprocess.DEVNULL)
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s


if __name__ == "__main__":
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or this would measure the compiler
    for name, (arguments, libraries, wanted) in ROWS.items():
        turns = [(measure(arguments), measure(["-c", f"import {libraries}"])) for _ in range(TURNS)]
        own_s, libraries_s = map(min, zip(*turns, strict=True))
        sys.stdout.write(
            f"{name}: {own_s:.2f} s, {own_s / libraries_s:.2f} times its libraries; at most {wanted} wanted\n"
        )
