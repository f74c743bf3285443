from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec import structs

from rolecall.control.registry import RunEntry, entries, publish, state_directory
from rolecall.core.errors import ConfigError


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a state directory of this test's own, which is not there yet."""
    monkeypatch.setenv("ROLECALL_STATE", str(tmp_path / "state"))
    return tmp_path / "state"


def record(name: str = "fedavg") -> RunEntry:
    return RunEntry(
        kind="run", name=name, address="127.0.0.1:1", secret=b"\0secret" * 3, nodes=("server", "client1"),
        engine="local", run_dir="runs/x",
    )  # fmt: skip


def test_what_runs_is_found_until_it_ends(state: Path) -> None:
    assert entries() == []
    mine = record()
    assert mine.id == f"fedavg-{os.getpid()}"
    with publish(mine) as path:
        assert entries() == [mine]
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        assert stat.S_IMODE(state.stat().st_mode) == 0o700
        assert path.parent == state
    assert entries() == []
    assert list(state.iterdir()) == []


def test_a_node_is_called_by_its_name() -> None:
    assert structs.replace(record("edge1"), kind="node").id == "edge1"


def test_names_are_no_paths(state: Path) -> None:
    with publish(record("../../a b/ü")) as path:
        assert path.parent == state
        assert [found.name for found in entries()] == ["../../a b/ü"]


def ended() -> int:
    """Return the id of a process that has ended."""
    child = subprocess.Popen([sys.executable, "-c", ""])
    child.wait()
    return child.pid


@pytest.mark.integration
def test_the_records_of_what_has_ended_are_removed() -> None:
    recycled = structs.replace(record("recycled"), born="long ago")
    with publish(structs.replace(record("killed"), pid=ended())) as one, publish(recycled) as two:
        assert entries() == []
        assert not one.exists()
        assert not two.exists()


@pytest.mark.integration
def test_files_of_others_stay(state: Path) -> None:
    with publish(structs.replace(record("killed"), pid=ended())) as path:
        content = path.read_bytes()
    others = {"notes.json": b'{"my": "notes"}', "torn.json": b'{"kind": "run", "na', "backup.json": content}
    for name, text in others.items():
        (state / name).write_bytes(text)
    assert entries() == []
    assert {path.name: path.read_bytes() for path in state.iterdir()} == others


@pytest.mark.integration
def test_a_record_that_cannot_be_judged_here_stays() -> None:
    """Its process may live in a container, or on another machine that shares the directory."""
    elsewhere = structs.replace(record("contained"), pid=ended(), machine="another boot pid:[1]")
    with publish(elsewhere) as path:
        assert entries() == []
        assert path.exists()


def test_equal_names_and_numbers_in_two_containers_are_two_files() -> None:
    mine = record()
    with publish(mine) as one:
        with publish(structs.replace(mine, machine="another boot pid:[1]")) as two:
            assert one != two
        assert entries() == [mine]


def test_the_oldest_comes_first() -> None:
    old, new = structs.replace(record("z"), began_s=1.0), structs.replace(record("a"), began_s=2.0)
    with publish(new), publish(old):
        assert entries() == [old, new]


@pytest.mark.parametrize("mode", [0o755, 0o770])
def test_a_directory_that_others_see_is_refused(state: Path, mode: int) -> None:
    state.mkdir()
    state.chmod(mode)
    with pytest.raises(ConfigError, match=r"other users can read it.*chmod 700"):
        entries()
    with pytest.raises(ConfigError, match="other users"), publish(record()):
        pass


def test_a_link_in_place_of_the_directory_is_refused(state: Path, tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir(mode=0o700)
    state.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(ConfigError, match="Set ROLECALL_STATE to a directory of yours"):
        entries()


def test_a_directory_that_cannot_be_made_is_named(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state.write_text("a file")
    monkeypatch.setenv("ROLECALL_STATE", str(state / "below"))
    with pytest.raises(ConfigError, match=r"state/below: it cannot be used"), publish(record()):
        pass


def test_where_the_files_are(tmp_path: Path) -> None:
    assert state_directory({"ROLECALL_STATE": "/x"}) == Path("/x")
    assert state_directory({"XDG_RUNTIME_DIR": str(tmp_path)}) == tmp_path / "rolecall"
    own = state_directory({"XDG_RUNTIME_DIR": str(tmp_path / "nowhere")})
    assert own.name == f"rolecall-{os.getuid()}"
