"""The progress of a slow start is shown, but never changes the records of a simulation."""

from __future__ import annotations

import sys

import pytest

import rolecall as rc
from rolecall.core.records import LogLine


class Idle(rc.Role):
    async def main(self):
        pass


def run_and_list_progress(engine):
    records = []
    app = rc.App(name="idle", nodes={"node[1-3]": rc.NodeSpec()}, roles={"node[1-3]": {"idle": rc.RoleSpec(Idle)}})
    rc.run_sync(app, engine=engine, seed=1, observers=[records.append])
    return [record.text for record in records if isinstance(record, LogLine) and record.text.startswith("starting:")]


@pytest.fixture(autouse=True)
def slow_start(monkeypatch):
    monkeypatch.setattr("rolecall.engines.conductor.start_progress.EVERY_S", 0.0)


def test_a_real_run_logs_the_progress_of_its_start():
    assert run_and_list_progress("local")[-1] == "starting: 3 of the 3 roles that start first are ready"


@pytest.mark.parametrize("is_terminal", [False, True])
def test_a_simulation_shows_it_only_on_a_terminal(is_terminal, capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    assert run_and_list_progress("sim") == []
    assert ("idle: starting: 3 of the 3 roles" in capsys.readouterr().err) == is_terminal
