"""Tests that need the emulated GPU. They are collected only by `pytest -p tests.on_emulated_gpu`."""

from __future__ import annotations

import sys

collect_ignore_glob = [] if "tests.on_emulated_gpu" in sys.modules else ["test_*.py"]
