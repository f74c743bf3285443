from __future__ import annotations

import importlib
from pathlib import Path

import pytest

HERE = Path(__file__).parent


@pytest.fixture
def beside(monkeypatch):
    """Return a function that imports a module of this directory under the name that stored files give it."""
    monkeypatch.syspath_prepend(HERE)
    return importlib.import_module
