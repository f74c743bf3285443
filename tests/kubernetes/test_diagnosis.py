"""States of pods that the test cluster does not produce on demand."""

from __future__ import annotations

import pytest

pytest.importorskip("kubernetes_asyncio")

from rolecall.engines.launchers.kubernetes.diagnosis import StartTimer, describe_end, has_started
from rolecall.errors import ConfigError

RUNNING = {"running": {"startedAt": "2026-01-01T00:00:00Z"}}


def pod_with_sidecar(state, **status):
    containers = [{"name": "proxy", "state": RUNNING}, {"name": "rolecall", "state": state}]
    return {"metadata": {}, "spec": {"containers": containers}, "status": {"containerStatuses": containers, **status}}


def test_injected_sidecar_is_not_taken_for_the_worker():
    assert not has_started(pod_with_sidecar({"waiting": {}}))
    assert describe_end(pod_with_sidecar(RUNNING, phase="Running")) is None
    assert describe_end(pod_with_sidecar({"terminated": {"exitCode": 3}}, phase="Running")) == "ended with exit code 3"


def test_eviction_by_the_kubelet_names_its_cause():
    pod = pod_with_sidecar({"terminated": {"exitCode": 137}}, phase="Failed", reason="Evicted", message="low on disk")
    assert describe_end(pod) == "was evicted (Evicted: low on disk)"


async def test_slow_cache_of_the_kubelet_is_reported_only_at_the_timeout():
    slow, warnings = "Kubernetes reports FailedMount (failed to sync secret cache: timed out)", []
    timer = StartTimer("a", 600, warnings.append)
    timer.check(slow)
    timer.check("Kubernetes reports FailedMount (no NFS server)")
    assert warnings == ["waiting up to 600 s for a: Kubernetes reports FailedMount (no NFS server)"]
    with pytest.raises(ConfigError, match="secret cache"):
        StartTimer("a", 0).check(slow)
