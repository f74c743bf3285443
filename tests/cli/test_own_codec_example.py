"""`examples/own-codec` compares a user's codec with three others by the one command of its page."""

from __future__ import annotations

import doctest
import re
import shlex
from pathlib import Path

import pytest

HERE = Path(__file__).parents[2] / "examples" / "own-codec"


@pytest.mark.integration
def test_the_command_of_its_page_shows_what_it_says(rolecall, tmp_path, monkeypatch):
    for package in ("torch", "sklearn", "matplotlib"):
        pytest.importorskip(package)
    shown = re.search(r"^\$ rolecall (.*)\n((?s:.*?))```", (HERE / "README.md").read_text(), re.MULTILINE)
    monkeypatch.chdir(HERE)
    done = rolecall(*shlex.split(shown[1]), "--jobs", "1", "--out", tmp_path)
    assert done.code == 0, done.err
    expected = shown[2].replace("compare/comparison.png", str(tmp_path / "comparison.png"))
    flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    assert doctest.OutputChecker().check_output(expected, done.out, flags), done.out
