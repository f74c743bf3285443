"""A worker may restore a snapshot while another of its threads is still importing torch."""

from __future__ import annotations

import sys
import types

import numpy as np
import pytest

import rolecall as rc
from rolecall.runtime.hosting.snapshot_packing import is_trusted
from rolecall.wire.serialization.objects import name_in_torch


@pytest.fixture(autouse=True)
def _half_imported(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", types.ModuleType("torch"))


def test_types_in_a_snapshot_are_judged():
    assert is_trusted(rc.History, rc.Role)
    assert not is_trusted(print, rc.Role)


def test_functions_are_named():
    assert name_in_torch(print) is None


def test_tensors_are_built():
    assert rc.Tensors({"w": np.float32(2)})["w"] == 2
