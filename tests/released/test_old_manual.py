"""The Python blocks in the manual of the release b932679 still run. The pages come from the history of the clone."""

from __future__ import annotations

import io
import re
import subprocess
import tarfile
from functools import cache
from pathlib import Path

import pytest

from tests.docs.test_code_blocks import run_page

RELEASE = "b932679"
ROOT = Path(__file__).parents[2]

pytestmark = [pytest.mark.soak, pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")]


@cache
def read_release():
    """Return the pages and examples of the release by their paths; none if git or the commit is missing."""
    command = ["git", "archive", RELEASE, "README.md", "docs", "examples"]
    try:
        archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        return {}
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        return {member.name: files.extractfile(member).read() for member in files if member.isfile()}


def list_pages():
    if not read_release():
        return [pytest.param(None, marks=pytest.mark.skip(reason=f"needs git and a clone with the commit {RELEASE}"))]
    pages = [name for name in read_release() if name.endswith(".md") and not name.startswith("examples/")]
    return [name for name in pages if b"```python" in read_release()[name] and not name.endswith("/containers.md")]


def drop_output(block):
    """Return a console block with only its commands, on the same lines."""
    return re.sub(r"(?<!\\\n)^(?! *(\$ |```)).*$", "", block[0], flags=re.MULTILINE)


@pytest.mark.parametrize("name", list_pages())
def test_python_blocks_run(name, surrounding, reaping):
    (surrounding / "examples").unlink()
    for path, content in read_release().items():
        if path.startswith("examples/"):
            (surrounding / path).parent.mkdir(parents=True, exist_ok=True)
            (surrounding / path).write_bytes(content)
    # Commands still run, since later blocks read their files, but what they print may have changed.
    text = re.sub(r"```console\n.*?```", drop_output, read_release()[name].decode(), flags=re.DOTALL)
    run_page(Path(RELEASE, name), text, surrounding)
