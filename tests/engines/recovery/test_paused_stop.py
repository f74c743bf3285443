"""A run that is stopped while it is paused saves its checkpoint."""

from __future__ import annotations

import anyio
import pytest

import rolecall as rc
from tests.engines.recovery.failing_roles import Counter, counters, driven


class Lockstep(Counter):
    lockstep = True


@pytest.mark.parametrize(
    ("app", "paused"),
    [
        (driven(rounds=30), ["head/driver"]),
        (driven(rounds=30), ["w1/adder"]),
        (counters(Lockstep, {"rounds": 30}, rounds=30), ["a/counter", "b/counter"]),
    ],
    ids=["start call", "callee", "peers in different rounds"],
)
def test_stopping_a_paused_run_saves_its_last_round(app, paused, tmp_path, caplog):
    def on_control(handle):
        async def pause_and_stop():
            for role in paused:
                await anyio.sleep(0.075)
                await handle.home(role).pause(rc.RoleId(role))
            await anyio.sleep(1)
            handle.stop.set()

        handle.tasks.append(pause_and_stop)

    stopped = rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=1000, on_control=on_control)
    assert stopped.status == "stopped" and "none was saved" not in caplog.text
    resumed = rc.run_sync(app, engine="sim", resume=tmp_path)
    assert 1 < resumed.resumed_round == max(metric.values["round"] for metric in stopped.metrics) < 30
    assert resumed.states == rc.run_sync(app, engine="sim").states
