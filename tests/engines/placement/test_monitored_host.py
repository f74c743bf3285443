"""Monitoring a host of several nodes."""

from __future__ import annotations

import threading

import pytest

import rolecall as rc
from rolecall.engines.placement import Offloading, Thresholds


class Idle(rc.Role):
    pass


@pytest.mark.integration
def test_monitored_host_exits_by_itself(caplog):
    stop, loads = threading.Event(), []

    def monitor(load):
        loads.append(load)
        if len(loads) >= 10:
            stop.set()

    nodes = dict.fromkeys("ab", rc.NodeSpec())
    app = rc.App(name="idle", nodes=nodes, roles={"*": {"idle": rc.RoleSpec(Idle)}}, until="stopped")
    offload = Offloading(Thresholds(), interval_s=0.2, dry_run=True)
    rc.run_sync(app, engine="processes", workers=1, monitor=monitor, offload=offload, stop=stop)
    assert "did not end" not in caplog.text
