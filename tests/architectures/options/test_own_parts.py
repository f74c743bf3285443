"""A user's rule, server optimizer, codec or schedule that cannot work as written is reported by its name."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.notices import forget_warnings
from rolecall.learn import LogisticRegression, OptimizerState, weighted_mean
from rolecall.learn.codecs import Uncompressed


def run(*, checkpoints=None, **options):
    app = fedavg.app(LogisticRegression, "digits", **{"clients": 3, "rounds": 2, **options})
    return rc.run_sync(app, engine="sim", seed=1, checkpoints=checkpoints)


class Decay:
    lr = 0.3

    def __call__(self, round):
        self.lr *= 0.8
        return self.lr


class WithMaximum(OptimizerState, frozen=True):
    maximum: rc.Tensors | None = None


class Extending:
    def step(self, params, mean, state):
        return mean, WithMaximum(state.steps + 1, maximum=mean)


class Drawing(Uncompressed):
    def encode(self, tensors, state, rng):
        np.random.rand()
        return super().encode(tensors, state, rng)


class Smoothing:
    last = None

    def merge(self, updates):
        self.last = weighted_mean(updates)
        return self.last


@pytest.mark.parametrize(
    ("make_options", "text"),
    [
        (lambda: {"lr": Decay()}, "lr= has returned 0.24 and then 0.192 for round 1"),
        (lambda: {"optimizer": Extending()}, "Extending.step returns a WithMaximum"),
        (lambda: {"upload": Drawing()}, "Drawing, or code in another thread, has used the global generator of numpy"),
        (lambda: {"rule": Smoothing().merge}, "the element 'rule' cannot be saved"),
    ],
)
def test_state_that_would_be_lost_or_shared_is_reported(make_options, text, caplog, tmp_path):
    forget_warnings()
    run(checkpoints=tmp_path, **make_options())
    assert text in caplog.text


def test_parts_without_state_get_no_warning(caplog, tmp_path):
    class Averaging:
        def merge(self, updates):
            return weighted_mean(updates)

    run(checkpoints=tmp_path, lr=lambda round: 0.3 * 0.8**round, rule=Averaging().merge)
    assert not [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")]


def first_update(updates):
    return updates[0]


class Forgetful:
    def step(self, params, mean, state):
        return mean


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rule": first_update}, "first_update returned a value of type Update"),
        ({"optimizer": Forgetful()}, r"Forgetful\.step returned a value of type Tensors"),
        ({"selector": first_update}, "selector: found the function first_update"),
    ],
)
def test_wrong_types_name_the_part(options, message):
    with pytest.raises(rc.errors.RolecallError, match=message):
        run(**options)
