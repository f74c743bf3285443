"""A mistake that several clients share is explained once."""

from __future__ import annotations

import logging

import numpy as np
import pytest
from torch import nn

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import ArrayDataset

EXPLANATION = "a label is out of range"


def run_with_labels(*labels, **options):
    data = [ArrayDataset(np.ones((8, 2), np.float32), np.full(8, label)) for label in labels]
    return rc.run_sync(fedavg.app(nn.Linear(2, 2), data, rounds=2, **options), seed=1)


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def test_run_that_continues_names_each_client_and_explains_once(caplog):
    run_with_labels(0, 1, 2, 2)
    warnings = list_warnings(caplog)
    assert {text.split()[0] for text in warnings if "failed in round" in text} == {"client3/trainer", "client4/trainer"}
    assert sum(EXPLANATION in text for text in warnings) == 1


def test_run_that_fails_explains_only_in_its_error(caplog):
    with pytest.raises(rc.errors.ApplicationFailed) as failure:
        run_with_labels(2, 2, 2, quorum=1)  # waits for all: an error after the round has ended is a dead letter
    assert str(failure.value).count(EXPLANATION) == 1
    assert not any(EXPLANATION in text for text in list_warnings(caplog))
