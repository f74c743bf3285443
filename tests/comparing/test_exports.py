"""What is saved is what the file's name says, and a spreadsheet evaluates none of it."""

from __future__ import annotations

import csv

import numpy as np
import pytest

import rolecall as rc
from rolecall.comparing import Comparison
from rolecall.comparing.meter import Point
from rolecall.comparing.runs import ComparedRun
from rolecall.errors import ConfigError, DataError

POINT = Point(samples=1, time_s=2.0, bytes=3, messages=4, accuracy=0.5, loss=-0.25, round=1)
OPTIONS = {"=key": "@SUM(A1)", "shift": -1, "spaced": "\t=1", "plain": "a-b"}
RESULTS = Comparison([ComparedRun(name="=1+1", contender="+é", seed=0, options=OPTIONS, points=[POINT], wall_s=1.0)])


@pytest.mark.parametrize(("name", "separator"), [("a.csv", ","), ("a.TSV", "\t")])
def test_text_is_no_formula_and_numbers_stay_numbers(name, separator, tmp_path):
    RESULTS.save(tmp_path / name)
    with (tmp_path / name).open(encoding="utf-8", newline="") as file:
        [row] = csv.DictReader(file, delimiter=separator)
    expected = {"name": "'=1+1", "contender": "'+é", "'=key": "'@SUM(A1)", "spaced": "'\t=1", "plain": "a-b"}
    assert row.items() >= (expected | {"shift": "-1", "loss": "-0.25", "epsilon": ""}).items()


@pytest.mark.parametrize("name", ["a.xlsx", "a.parquet", "a.PNG", "a.csv.gz"])
def test_the_suffix_of_another_format_is_refused(name, tmp_path):
    with pytest.raises(ConfigError, match=r"cannot be saved as .*Use \.csv"):
        RESULTS.save(tmp_path / name)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["a.json", "results", "lr0.1"])
def test_json_keeps_the_names_also_after_an_editor_has_saved_it(name, tmp_path):
    RESULTS.save(file := tmp_path / name)
    for encoding in "utf-8", "utf-8-sig":
        file.write_text(file.read_text(encoding="utf-8"), encoding=encoding)
        assert Comparison.load(file).runs == RESULTS.runs


def test_json_that_is_nested_too_deeply_is_refused(tmp_path):
    (file := tmp_path / "a.json").write_text('{"runs": [], "x": ' + "[" * 100_000)
    with pytest.raises(DataError, match="not a saved comparison"):
        Comparison.load(file)


def test_tensors_and_applications_warn_of_the_suffix_of_another_format(tmp_path, caplog):
    tensors, app = rc.Tensors({"w": np.zeros(1)}), rc.App(name="a")
    tensors.save(tmp_path / "m.safetensors"), rc.save(app, tmp_path / "a.yml")
    assert not caplog.text
    tensors.save(tmp_path / "m.pt"), rc.save(app, tmp_path / "a.json")
    assert "m.pt is written as safetensors" in caplog.text and "a.json is written as YAML" in caplog.text
