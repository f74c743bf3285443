"""The applications and checkpoints that `builder_checkpoints.py` saved resume to their recorded results."""

from __future__ import annotations

import shutil

import pytest

import rolecall as rc

from .builder_checkpoints import build, resume
from .builder_results import RECORDED, find_differences, read, summarize

RESUMED = read("resumed")

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")


def assert_recorded(history, name):
    assert history.resumed_round == RESUMED[name]["resumed_round"]
    differences = find_differences(
        {"resumed_round": history.resumed_round, **summarize(history)}, RESUMED[name], case=name
    )
    assert not differences, "\n".join(f"{field}: {text}" for field, text in differences.items())


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", RESUMED)
def test_a_saved_application_resumes(name, tmp_path):
    assert_recorded(resume(name, tmp_path), name)


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", RESUMED)
def test_a_newly_built_application_resumes_from_the_saved_checkpoint(name, tmp_path):
    copy = shutil.copytree(RECORDED / name, tmp_path / name)
    assert_recorded(rc.run_sync(build(name), engine="sim", checkpoints=copy, resume="last"), name)
