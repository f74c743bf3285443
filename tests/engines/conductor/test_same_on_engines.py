"""Behaviour of the conductor that every engine shares."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import anyio
import pytest

import rolecall as rc
from rolecall.core.records import Metric, Record
from rolecall.engines.handle import ControlHandle

HERE = str(Path(__file__).parent)
ENGINES = ("local", "sim", "processes")


def app() -> rc.App:
    """Return an application with a node that joins later and has two main routines, each waiting for the other."""
    pair = {name: rc.RoleSpec("joining_roles:Pair", options={"other": other}) for name, other in ("ab", "ba")}
    return rc.App(
        name="pairs",
        nodes={"first": rc.NodeSpec(), "late": rc.NodeSpec(join="later")},
        roles={"first": {"starter": rc.RoleSpec("joining_roles:Starter")}, "late": pair},
        relationships={"late/a": {"peer": "late/b"}, "late/b": {"peer": "late/a"}, "first": {"pairs": "late/*"}},
        start="first/starter.run",
        import_from=[HERE],
    )


@pytest.mark.may_block("simulated nodes import on the loop of the simulation")
@pytest.mark.parametrize("engine", ENGINES)
async def test_both_main_routines_of_a_late_joiner_start_and_results_keep_their_class(
    engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(HERE)
    tasks: list[Any] = []

    def controlled(control: ControlHandle) -> None:
        async def join() -> None:
            begun = anyio.Event()

            def record(record: Record) -> None:
                if isinstance(record, Metric):
                    begun.set()

            control.observers.append(record)
            await begun.wait()
            await control.join("late")

        tasks.append(asyncio.get_running_loop().create_task(join()))

    with anyio.fail_after(30):
        history = await rc.run(app(), engine=engine, on_control=controlled, states=())
    result = history.returned["first/starter.run"]
    assert (type(result).__name__, result.pairs, result.note) == ("Detailed", 2, "both ran")
    assert set(history.states) == {"first/starter"}
    assert type(history.states["first/starter"]).__name__ == "Detailed"
