from __future__ import annotations

import anyio.lowlevel
import pytest

import rolecall as rc


@pytest.mark.parametrize(
    "changed",
    [
        "anyio._core._eventloop.claim_worker_thread",
        "anyio._backends._asyncio._task_states",
        "anyio._backends._asyncio.AsyncIOBackend",
    ],
)
def test_a_release_of_anyio_that_simulations_do_not_know_is_named(monkeypatch, changed: str) -> None:
    monkeypatch.delattr(changed)
    with pytest.raises(rc.errors.ConfigError, match=r"^anyio 4\.\d+.*do not support this release .*Install anyio"):
        rc.simulate(anyio.lowlevel.checkpoint)


def test_a_release_of_python_that_simulations_do_not_know_is_named(monkeypatch) -> None:
    with monkeypatch.context() as other, pytest.raises(rc.errors.ConfigError, match=r"^Python 3.*_run_once"):
        other.delattr("asyncio.BaseEventLoop._run_once")
        rc.simulate(anyio.lowlevel.checkpoint)
