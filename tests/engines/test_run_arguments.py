"""An argument of `rc.run` works, or is refused before anything starts."""

from __future__ import annotations

import asyncio
import inspect
import json
import multiprocessing
import threading

import anyio
import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.core.records import Metric
from rolecall.errors import ConfigError


class Progress(msgspec.Struct):
    round: int = 0


class Counter(rc.Role):
    state = rc.State(Progress)

    def __init__(self, rounds: int) -> None:
        self.rounds = rounds

    async def main(self) -> None:
        while self.state.round < self.rounds:
            await self.safe_point()
            await anyio.sleep(0.001)
            self.state.round += 1
            self.log(round=self.state.round)


def counting(rounds):
    roles = {"a": {"counter": rc.RoleSpec(Counter, {"rounds": rounds})}}
    return rc.App(name="counting", nodes={"a": rc.NodeSpec()}, roles=roles)


@pytest.mark.parametrize("engine", ["local", "sim"])
@pytest.mark.parametrize("kind", [threading.Event, multiprocessing.Event, asyncio.Event, anyio.Event])
def test_observer_stops_the_run_with_any_event(kind, engine):
    stop = kind()

    def observe(record):
        if isinstance(record, Metric):
            stop.set()

    assert rc.run_sync(counting(10**9), engine=engine, stop=stop, observers=observe).status == "stopped"


@pytest.mark.parametrize("engine", ["local", "sim", pytest.param("processes", marks=pytest.mark.integration)])
@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, pytest.fail.Exception])
def test_observer_that_exits_stops_the_run_and_keeps_its_results(kind, engine, tmp_path):
    def observe(record):
        if isinstance(record, Metric):
            raise kind("diverged")

    with pytest.raises(kind, match="diverged"):
        rc.run_sync(counting(10**9), engine=engine, observers=observe, run_dir=tmp_path / "run")
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["status"] == "stopped"


def test_another_thread_stops_the_run():
    stop = threading.Event()
    history = rc.run_sync(counting(10**9), stop=stop, on_control=lambda _: threading.Thread(target=stop.set).start())
    assert history.status == "stopped"


def test_event_that_is_never_set_changes_nothing():
    stop = threading.Event()
    assert rc.run_sync(counting(2), stop=stop).status == "ok"
    assert not stop.is_set()


async def coroutine(_):
    pass


WRONG = [
    ("stop", True), ("stop", threading.Event), ("stop", lambda: True), ("overrides", {"rounds": 3}), ("overrides", [3]),
    ("observers", [coroutine]), ("observers", "print"), ("on_control", coroutine), ("monitor", coroutine),
    ("states", None), ("checkpoints", True), ("checkpoint_every", 2.5), ("checkpoint_every", "2"), ("resume", True),
    ("verify_messages", "no"), ("heartbeat_timeout_s", "5"), ("engine", None), ("trace", True), ("seed", 1.5),
]  # fmt: skip
NAMES = [name for name in inspect.unwrap(rc.run).__annotations__ if name not in ("app", "return")]


@pytest.mark.parametrize(("name", "value"), [*WRONG, *((name, object()) for name in NAMES)])
def test_wrong_argument_is_refused_by_name(name, value):
    with pytest.raises(ConfigError, match=name):
        rc.run_sync(counting(1), **{name: value})


def test_builder_in_place_of_its_application_is_refused():
    with pytest.raises(ConfigError, match=r"app: found <function counting.*expected an `rc.App`"):
        rc.run_sync(counting)


def test_generators_and_numpy_numbers_are_accepted(tmp_path):
    seen = []
    history = rc.run_sync(
        counting(2),
        observers=(each for each in [seen.append]),
        states=(each for each in ["a/counter"]),
        checkpoints=tmp_path,
        checkpoint_every=np.int64(1),
        heartbeat_timeout_s=np.float32(30),
    )
    assert history.states == {"a/counter": Progress(2)}
    assert [record.values["round"] for record in seen if isinstance(record, Metric)] == [1, 2]
