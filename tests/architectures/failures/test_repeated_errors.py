"""One mistake in many peers does not fill the terminal."""

from __future__ import annotations

import logging
from contextlib import suppress

import rolecall as rc
from rolecall.architectures import dpsgd
from rolecall.errors import ApplicationFailed
from rolecall.learn import Transform
from tests.architectures.small import MODEL, shares


class Broken(Transform):
    def on_client(self, change, context):
        if int(context.client.removeprefix("node")) % 2:
            raise KeyError("a typo")
        return change


def test_an_error_of_many_peers_is_shown_a_few_times(caplog):
    with caplog.at_level(logging.INFO, "rolecall"), suppress(ApplicationFailed):
        rc.run_sync(dpsgd.app(MODEL, shares(40), rounds=2, transforms=Broken()), engine="sim", seed=1)
    shown = [each for each in caplog.records if "a typo" in each.getMessage() and each.levelno > logging.INFO]
    assert 2 <= len(shown) <= 12
