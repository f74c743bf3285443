"""Collecting, comparing, storing and importing code, in one process."""

from __future__ import annotations

import importlib
import json
import shutil
import subprocess
import sys
import time

import pytest

from rolecall.cli import main
from rolecall.engines.code.archive import MAX_BYTES, MAX_FILES
from rolecall.engines.code.comparison import compare_package
from rolecall.engines.code.importer import ArchiveImporter
from rolecall.engines.code.sources import ApplicationCode, hash_modules
from rolecall.engines.code.store import MAX_UNAPPROVED, CodeStore
from rolecall.errors import ConfigError

ARCHIVE = {"trial/__init__.py": b"", "trial/parts/net.py": b"WIDTH = 3\n", "trial_util.py": b"import json\n"}


@pytest.fixture
def store(tmp_path):
    (tmp_path / "code").mkdir()
    return CodeStore(tmp_path / "code")


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Return a function that writes importable files, whose names begin with `trial`."""

    def write(files):
        for name, content in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_bytes(content)
        monkeypatch.syspath_prepend(tmp_path)

    yield write
    for name in [name for name in sys.modules if name.startswith("trial")]:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("archive", "problem"),
    [
        *(({path: b""}, "not the relative path") for path in ("../a.py", "a/../../b.py", "a\\b.py", "a.pyc", "a.py\n")),
        ({"a/" * 16 + "b.py": b""}, "not the relative path"),
        *(({path: b""}, "would shadow") for path in ("rolecall/learn/a.py", "json.py", "os/a.py", "__main__.py")),
        ({"a.py": b"", "A.py": b""}, "same module name"),
        ({"a.py": b"# coding: utf-7\n"}, "not encoded as UTF-8"),
        ({"a.py": bytes(MAX_BYTES + 1)}, "the limits are"),
        ({f"m{number}.py": b"" for number in range(MAX_FILES + 1)}, "the limits are"),
    ],
)
def test_invalid_archive_writes_nothing(store, tmp_path, archive, problem):
    with pytest.raises(ConfigError, match=problem):
        store.add(archive, "study", "north")
    assert list(tmp_path.rglob("*")) == [store.directory]


def test_absolute_path_is_refused(store, tmp_path):
    with pytest.raises(ConfigError, match="not the relative path"):
        store.add({str(tmp_path / "a.py"): b""}, "study", "north")


@pytest.mark.skipif(shutil.which("sha256sum") is None, reason="needs coreutils")
def test_hash_equals_that_of_the_documented_command(store):
    digest = store.add(ARCHIVE, "study", "north")
    command = "find * -name '*.py' | LC_ALL=C sort | xargs sha256sum | sha256sum"
    assert subprocess.check_output(["sh", "-c", command], cwd=store.locate(digest), text=True).split()[0] == digest


def test_only_the_oldest_unapproved_archives_are_deleted(store):
    store.approve(approved := store.add(ARCHIVE, "study", "north"))
    others = [store.add({"a.py": b"%d" % number}, "study", "north") for number in range(MAX_UNAPPROVED + 2)]
    assert store.list_hashes() == [approved, *others[2:]]


def test_commands_list_show_approve_and_withdraw(store, capsys):
    def code(*arguments, exit_code=0):
        assert main(["code", *arguments, "--code-dir", str(store.directory)]) == exit_code
        return "".join(capsys.readouterr())

    def status():
        return json.loads(code("list", "--format", "jsonl").splitlines()[0])["status"]

    assert "There is no code" in code("list")
    digest = store.add({"a.py": "# \x1b[8m\u202e\rx = 1\n".encode()}, "study", "north")
    assert "1  # \\x1b[8m\\u202e\n    2  x = 1" in code("show", digest[:4])
    assert "at least 32 digits" in code("approve", digest[:8], exit_code=2)
    assert "no hashes" in code("approve", "0" * 32, exit_code=2)
    assert status() == "waiting"
    code("approve", code("list").splitlines()[-1].split()[0])
    assert status() == "approved"
    code("withdraw", digest[:4])
    assert status() == "waiting"
    (store.locate(digest) / "added.py").touch()
    assert status() == "changed"
    assert "have changed" in code("approve", digest, exit_code=2)


def test_node_refuses_a_directory_in_which_others_could_approve(store, tmp_path, capsys):
    node = ["node", "north", "--listen", "127.0.0.1:0", "--code-dir", str(store.directory)]
    store.directory.chmod(0o777)
    for more, problem in [
        ([], "Add --accept-code"),
        (["--accept-code", "--save-dir", str(tmp_path)], "inside --save-dir"),
        (["--accept-code"], "other users could approve"),
    ]:
        assert main([*node, *more]) == 2
        assert problem in capsys.readouterr().err


def test_files_that_change_during_a_run_are_not_imported(write, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "meta_path", [ArchiveImporter(ARCHIVE, tmp_path), *sys.meta_path])
    write({"trial/parts/net.py": b"WIDTH = 4\n", "trial/added.py": b"", "trial/parts/__init__.py": b"1 / 0"})
    assert importlib.import_module("trial.parts.net").WIDTH == 3
    with pytest.raises(ModuleNotFoundError, match="approved code"):
        importlib.import_module("trial.added")


def test_only_needed_sources_are_sent(write):
    needed = ARCHIVE | {"trial/app.py": b"import numpy, rolecall\ndef read():\n    from trial_util import json\n"}
    write(needed | {"trial_plot.py": b"", "trial/rows.csv": b"1", "trial/.old/a.py": b"", "numpy/notes.py": b""})
    importlib.import_module("trial.app")
    code = ApplicationCode({"roles": {"north": {"site": {"class": "trial.app:Site"}}}})
    assert code.pack(without=["trial"]) == {}
    write({"trial_util.py": b"# edited during the run"})
    assert code.pack(without=()) == needed
    assert code.pack(without=["trial_util"]).keys() == needed.keys() - {"trial_util.py"}
    assert code.uses("numpy")
    assert not code.uses("trial_plot")


def test_edits_before_the_first_site_comes_are_neither_sent_nor_compared(write, tmp_path):
    files = ARCHIVE | {"trial/app.py": b"import trial_util\ndef read():\n    import trial_lazy\n"}
    write(files | {"trial_lazy.py": b""})
    importlib.import_module("trial.app")
    hashes = hash_modules("trial.parts")
    code = ApplicationCode({"roles": {"north": {"site": {"class": "trial.app:Site"}}}})
    began = time.time()
    while (tmp_path / "trial_lazy.py").stat().st_ctime <= began:  # the clock of a file system is coarse
        write(dict.fromkeys([*files, "trial/added.py", "trial_lazy.py"], b"# edited"))
    assert code.pack(without=["trial_lazy"]) == files
    assert code.hash_modules("trial.parts") == hashes
    with pytest.raises(ConfigError, match=r"trial_lazy\.py has changed since the run started"):
        code.pack(without=())


def test_comparison_names_what_differs(write, tmp_path):
    write(ARCHIVE | {"trial/gone.py": b""})
    expected = hash_modules("trial")
    assert [*hash_modules("trial.parts")] == [*hash_modules("trial.parts.net")] == ["trial.parts.net"]
    assert compare_package("trial", expected) is None
    assert "does not have its sources" in compare_package("trial_absent", expected)
    (tmp_path / "trial/gone.py").unlink()
    write({"trial/parts/net.py": b"WIDTH = 4\n", "trial/confidential.py": b""})
    assert compare_package("trial", expected).startswith(
        "its module 'trial.parts.net' is not the conductor's version; the module 'trial.gone' is missing; "
        "the conductor lacks 1 of its modules."
    )
    importlib.import_module("trial")
    write(ARCHIVE)
    assert "since the node imported it" in compare_package("trial", hash_modules("trial"))
