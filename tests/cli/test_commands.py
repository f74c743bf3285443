from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from .conftest import Rolecall

COMMANDS = ([], ["demo"], ["run"], ["compare"], ["data"], ["data", "list"], ["data", "show"], ["doctor"])
LOADED = """
import sys
import rolecall
from rolecall.cli import main
assert main(["--help"]) == 0
loaded = {name.partition(".")[0] for name in sys.modules}
heavy = loaded & {"torch", "numpy", "matplotlib", "networkx", "sklearn"}
sys.exit(f"loaded {sorted(heavy)}" if heavy else 0)
"""


@pytest.mark.integration
def test_help_loads_nothing_heavy() -> None:
    done = subprocess.run([sys.executable, "-c", LOADED], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.sample(6)
@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
def test_help_is_complete_and_has_an_example(rolecall: Rolecall, command: list[str]) -> None:
    done = rolecall(*command, "--help")
    assert done.code == 0
    assert "Example:  rolecall " in done.out
    assert "<bool>" not in done.out
    assert rolecall(*command, "-h").out == done.out


def test_without_a_command_there_is_help(rolecall: Rolecall) -> None:
    assert rolecall().out == rolecall("--help").out
    assert "Exit codes: 0 ok; 1 application failed; 2 usage" in " ".join(rolecall().out.split())


def test_version(rolecall: Rolecall) -> None:
    assert rolecall("--version").out.startswith("rolecall 0.")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["rnu"], "rnu"),
        (["run"], "Try: rolecall run --help"),
        (["demo", "--rounds", "0"], "--rounds"),
        (["demo", "--format", "xml"], "--format"),
        (["run", "app.yaml", "--seeed", "3"], "--seeed"),
    ],
)
def test_wrong_usage_is_one_line_and_code_2(rolecall: Rolecall, arguments: list[str], message: str) -> None:
    done = rolecall(*arguments)
    assert done.code == 2
    assert done.out == ""
    [line] = done.err.splitlines()
    assert line.startswith("error: ")
    assert message in line


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["run", "."], "this directory has no application in it"),
        (["run", os.devnull], f"{os.devnull}: this is not a file"),
        (["run", "file.yaml"], "file.yaml: the file cannot be read"),
        (["run", "x\udcff.yaml"], "there is no such file"),
        (["certs", "init", "--dir", "file.yaml"], "file.yaml: the directory cannot be created (File exists)"),
        (["certs", "init", "--days", "99999999"], "Invalid value for '--days'"),
        (["status", "--at", ""], "'': this is not a valid address"),
        (["replay", "file.yaml"], "file.yaml: this is not the directory of a finished run"),
    ],
)
def test_odd_arguments_are_named(
    rolecall: Rolecall, arguments: list[str], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("file.yaml").write_bytes(b"\0\xff")
    done = rolecall(*arguments)
    assert done.code == 2
    assert message in done.err
    assert "did not expect" not in done.err


@pytest.mark.integration
def test_a_terminal_that_lacks_a_character_gets_its_code() -> None:
    environment = {**os.environ, "PYTHONIOENCODING": "ascii"}
    words = [sys.executable, "-m", "rolecall", "run", "größe.yaml", "--format", "jsonl"]
    done = subprocess.run(words, capture_output=True, env=environment, check=False)
    assert done.returncode == 2
    assert done.stderr.startswith(b"error: gr\\xf6\\xdfe.yaml: there is no such file.")


@pytest.mark.parametrize("spelling", [["--format", "jsonl"], ["--format=jsonl"]])
def test_wrong_usage_ends_an_event_stream_too(rolecall: Rolecall, spelling: list[str]) -> None:
    done = rolecall("demo", *spelling, "--rounds", "many")
    assert done.code == done.last["exit_code"] == 2
    assert "--rounds" in done.last["error"]
