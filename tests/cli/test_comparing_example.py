"""`examples/comparing` compares three architectures on a torch module by the one command of its page."""

from __future__ import annotations

import doctest
import re
import shlex
from pathlib import Path

import pytest

from .conftest import Rolecall

HERE = Path(__file__).parents[2] / "examples" / "comparing"


@pytest.mark.integration
def test_the_command_of_its_page_shows_what_it_says(
    rolecall: Rolecall, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown = re.search(r"^\$ rolecall (.*)\n((?s:.*?))```", (HERE / "README.md").read_text(), re.MULTILINE)
    assert shown is not None
    monkeypatch.chdir(HERE)
    done = rolecall(*shlex.split(shown[1]), "--jobs", "3", "--out", tmp_path)
    assert done.code == 0, done.err
    expected = shown[2].replace("compare/comparison.png", str(tmp_path / "comparison.png"))
    flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    assert doctest.OutputChecker().check_output(expected, done.out, flags), done.out
