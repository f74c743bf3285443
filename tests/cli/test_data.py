from __future__ import annotations

import os
from pathlib import Path

import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import MLP

from .conftest import Rolecall


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Take back what a command sets."""
    monkeypatch.setattr(os, "environ", os.environ.copy())


def test_the_list(rolecall: Rolecall) -> None:
    done = rolecall("data", "list")
    assert done.code == 0
    heading, *rows = done.out.splitlines()
    assert heading.split() == [
        "name",
        "what",
        "it",
        "is",
        "shape",
        "train",
        "test",
        "found",
        "where,",
        "or",
        "how",
        "to",
        "get",
        "it",
    ]
    assert [row.split()[0] for row in rows] == ["cifar-10", "digits", "fashion-mnist", "mnist"]


def test_the_list_for_programs(rolecall: Rolecall, tmp_path: Path) -> None:
    done = rolecall("data", "list", "--format", "jsonl", "--data-dir", tmp_path)
    rows = {event["name"]: event for event in done.events[:-1]}
    assert done.last["status"] == "ok"
    assert rows["fashion-mnist"]["train"] == 60_000
    assert rows["cifar-10"]["found"] is False
    assert "cifar-10-binary.tar.gz" in rows["cifar-10"]["where"]


def test_who_holds_what(rolecall: Rolecall, tmp_path: Path) -> None:
    asked = ("data", "show", "digits", "--partition", "dirichlet(0.1)", "--clients", "4", "--seed", "7")
    heading, *rows = rolecall(*asked, "--plot", tmp_path / "shares.svg").out.splitlines()
    assert heading.split() == ["client", "samples", *"0123456789"]
    assert [row.split()[0] for row in rows] == ["client1", "client2", "client3", "client4"]
    events = rolecall(*asked, "--format", "jsonl").events[:-1]
    assert [f"{event['samples']:,}" for event in events] == [row.split()[1] for row in rows]
    assert sum(event["samples"] for event in events) == 1442
    assert "<svg" in (tmp_path / "shares.svg").read_text()


def test_what_is_shown_is_what_a_run_has(rolecall: Rolecall) -> None:
    shown = rolecall("data", "show", "digits", "--partition", "quantity(0.5)", "--clients", "3", "--format", "jsonl")
    app = fedavg.app(MLP, "digits", clients=3, partition="quantity(0.5)", rounds=1)
    history = rc.run_sync(app, seed=0)
    trained = {metric.role.home: metric.values["trained"] for metric in history.metrics if "trained" in metric.values}
    assert trained == {event["client"]: event["samples"] for event in shown.events[:-1]}


def test_many_labels_are_told_by_the_most_frequent(monkeypatch: pytest.MonkeyPatch, rolecall: Rolecall) -> None:
    monkeypatch.setattr("rolecall.cli.data._WIDEST", 9)
    heading, row = rolecall("data", "show", "digits", "--clients", "1").out.splitlines()
    assert heading.split() == ["client", "samples", "labels", "held", "most", "of"]
    assert row.split()[:4] == ["client1", "1,442", "10", "3:"]


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["digit"], "dataset 'digit': there is no dataset of this name"),
        (["digits", "--partition", "dirichlett(1)"], "Did you mean 'dirichlet'?"),
        (["digits", "--plot", "shares.xyz"], "--plot shares.xyz: Format 'xyz' is not supported"),
    ],
)
def test_what_cannot_be_shown(rolecall: Rolecall, arguments: list[str], says: str) -> None:
    done = rolecall("data", "show", *arguments)
    assert done.code == 2 and says in done.err


def test_without_a_command_it_explains_itself(rolecall: Rolecall) -> None:
    done = rolecall("data")
    assert done.code == 0
    assert "list" in done.out


def test_a_directory_that_is_not_there(rolecall: Rolecall) -> None:
    done = rolecall("data", "list", "--data-dir", "/no/such/place", "--format", "jsonl")
    assert done.code == done.last["exit_code"] == 3
    assert done.last["error"] == "/no/such/place: there is no such directory. Check --data-dir."


def test_files_are_shown_by_site_and_class(rolecall: Rolecall, tmp_path: Path) -> None:
    pytest.importorskip("pyarrow")
    file = tmp_path / "all.csv"
    file.write_text("id;site;x;y\na;north;0,5;cat\nb;south;1;dog\nc;south;2;dog\n")
    asked = ("data", "show", file, "--label", "y", "--set", "client=site", "--set", "ignore=[id]")
    assert [line.split() for line in rolecall(*asked, "--plot", tmp_path / "sites.svg").out.splitlines()] == [
        ["client", "site", "samples", "cat", "dog"],
        ["client1", "north", "1", "1", "-"],
        ["client2", "south", "2", "-", "2"],
    ]
    split = rolecall(*asked, "--clients", "3", "--format", "jsonl").of("share")
    assert sorted(event["labels"] for event in split) == [[0, 1], [0, 1], [1, 0]]
    targets = rolecall("data", "show", file, "--label", "x", "--set", "features=[y]", "--set", "missing=0")
    assert "line 2, column 'y': 'cat' is not a number" in targets.err
    assert "Add --label COLUMN" in rolecall("data", "show", file).err


def test_advice_about_tables_is_spelled_as_the_command_takes_it(rolecall, tmp_path, caplog):
    pytest.importorskip("pyarrow")
    (file := tmp_path / "test=1.csv").write_text("1,p1,0\n0,p2,3\n")

    def show(*options):
        done = rolecall("data", "show", file, *options)
        return " ".join((done.out + done.err).split())

    assert "set --label, --set separator= or --set header=False" in show("--label", "y")
    assert "--set \"ignore=['1']\"" in show("--label", "0", "--set", "header=False")
    assert "client1 test=1 2 1 1" in show("--label", "0", "--set", "header=False", "--set", "ignore=['1']")
    file.write_text("id,x,y\n1,2,0\n")
    assert "--set \"ignore=['id']\", or list them in --set features=" in show("--label", "y") + caplog.text
