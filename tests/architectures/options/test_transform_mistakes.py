"""A transform that cannot work as written fails in the first round, with advice."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import LogisticRegression, Transform


class ByRound(Transform):
    def on_result(self, change, context):
        context.state[context.round] = change
        return change


class Dropping(Transform):
    def on_server(self, change, context):
        return None


@pytest.mark.parametrize(
    ("transform", "message"),
    [(ByRound(), r"ByRound\.on_result: context\.state has the key 1"), (Dropping(), "cannot exclude an update")],
)
def test_mistake_is_named(transform, message):
    app = fedavg.app(LogisticRegression, "digits", clients=2, rounds=1, transforms=[transform])
    with pytest.raises(rc.errors.RolecallError, match=message):
        rc.run_sync(app, engine="sim")
