"""What the elements of a role contain, when it moves to another node."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import rolecall as rc
from rolecall.core.records import DeadLetter, Record, StatusChange
from rolecall.wire import save_value

HERE = str(Path(__file__).parent)


def carrying(
    start: str, carrier: str = "Carrier", holder: str = "Holder", elements: Any = None, **options: Any
) -> rc.App:
    roles = {
        "carrier": rc.RoleSpec(f"carrying_roles:{carrier}", elements=elements or {}),
        "holder": rc.RoleSpec(f"carrying_roles:{holder}"),
    }
    return rc.App(
        name="carrying",
        seed=1,
        nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()},
        roles={"a": roles, "b": {"porter": rc.RoleSpec("carrying_roles:Porter")}},
        relationships={"b/porter": {"nodes": "*/node", "carrier": "a/carrier"}, "*/node": {"manager": "b/porter"}},
        start=rc.Call(f"b/porter.{start}", options),
        import_from=[HERE],
    )


@pytest.mark.sample(2)
@pytest.mark.may_block("simulated nodes import on the loop of the simulation")
@pytest.mark.parametrize("engine", ["local", "sim", "processes"])
@pytest.mark.parametrize("carrier", ["Carrier", "Tuner", "Explorer"])
async def test_they_go_on_where_they_were(monkeypatch: pytest.MonkeyPatch, engine: str, carrier: str) -> None:
    monkeypatch.syspath_prepend(HERE)
    stayed = await rc.run(carrying("carry", carrier, away=False))
    moved = await rc.run(carrying("carry", carrier, away=True), engine=engine)
    assert moved.returned == stayed.returned


@pytest.mark.may_block("simulated nodes import on the loop of the simulation")
async def test_what_cannot_go_along_keeps_the_role_from_being_paused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(HERE)
    records: list[Record] = []
    history = await rc.run(carrying("refused"), engine="sim", observers=[records.append])
    assert history.returned["b/porter.refused"] == (
        "a/holder.things: its content cannot be sent to another node: an object of type _thread.lock belongs "
        "to this process (cannot pickle '_thread.lock' object). Give the element `snapshot()` and `restore()`."
    )
    changes = [record.status for record in records if isinstance(record, StatusChange) and record.role == "a/holder"]
    assert "pausing" not in changes


def test_a_deadline_lets_a_long_round_end_and_a_message_that_cannot_travel_costs_only_itself() -> None:
    records: list[Record] = []
    history = rc.run_sync(carrying("carry", "Slow", away=True), engine="sim", observers=[records.append])
    assert history.returned["b/porter.carry"] == ["late", "whole"]
    assert [record.channel for record in records if isinstance(record, DeadLetter)] == ["box"]


def test_a_role_needs_no_file_on_the_other_node_and_leaves_no_memory_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    save_value(tmp_path / "start.safetensors", np.ones(2))
    weights = rc.ElementSpec(factory=np.zeros, options={"shape": 2}, restore="start.safetensors")
    history = rc.run_sync(carrying("carry", "Heavy", elements={"weights": weights}, away=True))
    assert history.returned["b/porter.carry"] == ["[1. 1.]", "1"]


@pytest.mark.parametrize(("holder", "why"), [("Silo", "differs from the role's data"), ("Pinned", "movable = False")])
def test_a_role_that_would_be_another_over_there_stays(holder: str, why: str) -> None:
    assert why in rc.run_sync(carrying("refused", holder=holder)).returned["b/porter.refused"]
