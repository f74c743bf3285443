"""Programs with the hooks and options of the first release give the results that it gave."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

pytest.importorskip("torch")
pytest.importorskip("sklearn")

RESULTS = json.loads((Path(__file__).parent / "c2b6e31" / "old_programs.json").read_text())


@pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")
@pytest.mark.parametrize("name", RESULTS)
def test_a_program_gives_its_old_result(name, beside):
    assert beside("old_programs").result_of(name) == pytest.approx(RESULTS[name], abs=1e-5)
