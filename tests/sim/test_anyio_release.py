from __future__ import annotations

import importlib.util

import pytest

import rolecall as rc
from rolecall.sim.loop import tasks as backend


@pytest.mark.parametrize(
    "changed", ["anyio._core._eventloop.claim_worker_thread", "anyio._backends._asyncio._task_states"]
)
def test_a_release_of_anyio_that_simulations_do_not_know_is_named(monkeypatch, changed: str) -> None:
    monkeypatch.delattr(changed)
    spec = importlib.util.find_spec(backend.__name__)
    assert spec is not None and spec.loader is not None
    with pytest.raises(rc.errors.ConfigError, match=r"^anyio 4\.\d+.*do not support this release .*Install anyio"):
        spec.loader.exec_module(importlib.util.module_from_spec(spec))
