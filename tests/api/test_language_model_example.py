"""`examples/language-model` fine-tunes a pretrained model, which it downloads once, alike on two engines."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

import rolecall as rc

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timeout(600),
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]


def test_both_engines_give_one_model_with_the_loss_that_plain_torch_measures(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [str(Path(__file__).parents[2] / "examples" / "language-model"), *sys.path])
    example = importlib.import_module("finetune")
    app = example.application(rounds=1, count=12)
    local = rc.run_sync(app, seed=7)
    assert rc.run_sync(app, seed=7, engine="processes", workers=1).digest == local.digest
    assert local.last("loss") == pytest.approx(example.plain_loss(local.final), abs=1e-5)
    assert local.last("loss") < example.plain_loss() - 0.5
