"""Before Python 3.11.8, `ast.parse` raises `SystemError` if another call of it runs during a garbage collection."""

from __future__ import annotations

import ast
import gc
import sys

import pytest

from rolecall.app.admitted_names import is_reflective
from rolecall.learn.codecs.text import imported_names


@pytest.fixture
def interrupted():
    """Parse something else in the middle of the next parse, as a second thread would."""
    collections, thresholds = [], gc.get_threshold()

    def interrupt(phase, _):
        if phase == "start" and sys._getframe(1).f_code is ast.parse.__code__:
            collections.append(phase)
            if len(collections) == 5:  # the first ones can precede the construction of the tree
                ast.parse("1")

    gc.callbacks.append(interrupt)
    gc.set_threshold(1, 10**6)
    yield
    gc.set_threshold(*thresholds)
    gc.callbacks.remove(interrupt)


def test_import_policy_survives_a_concurrent_parse(interrupted):
    def helper(value, name):
        return getattr(value, name)

    helper.__module__ = "rolecall.example"
    assert is_reflective("rolecall.example:helper", helper)


def test_codec_text_survives_a_concurrent_parse(interrupted):
    assert imported_names("ef(topk(0.1, values=mine:Codec(1, 2, 3)))") == ["mine:Codec"]
