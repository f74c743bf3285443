"""A worker of APDP that is asked to push begins no further batch."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.architectures import apdp, pdp
from rolecall.learn import LogisticRegression


def test_a_straggler_delays_apdp_no_more_than_pdp():
    def run(architecture):
        app = architecture.app(LogisticRegression, "digits", clients=4, devices=[1, 1, 1, 0.05], rounds=8, seed=1)
        return rc.run_sync(app, engine="sim")

    waiting, working = run(pdp), run(apdp)
    assert {m.values["batches"] for m in working.metrics if m.role.home == "client4" and "batches" in m.values} == {1}
    assert working.metrics[-1].time_s == pytest.approx(waiting.metrics[-1].time_s, rel=0.05)


def test_a_straggler_whose_batch_fits_the_deadline_is_not_excluded():
    app = apdp.app(LogisticRegression, "digits", clients=4, devices=[1, 1, 1, 0.05], rounds=8, deadline_s=2, seed=1)
    assert rc.run_sync(app, engine="sim").last("left_out") is None
