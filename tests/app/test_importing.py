from __future__ import annotations

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rolecall.app.importing import adopt_arguments, load, reference
from rolecall.core import ids as patterns
from rolecall.core.elements import factory
from rolecall.core.errors import ConfigError


class Outer:
    class Inner: ...


def test_names_and_objects_lead_to_each_other() -> None:
    assert load("rolecall.core.ids:matches", "w") is patterns.matches
    assert reference(patterns.matches) == "rolecall.core.ids:matches"
    assert load(f"{__name__}:Outer.Inner", "w") is Outer.Inner
    assert reference(Outer.Inner) == f"{__name__}:Outer.Inner"
    assert load(Outer, "w") is Outer


def test_what_cannot_be_found_again_has_no_name(monkeypatch: pytest.MonkeyPatch) -> None:
    class Local: ...

    assert reference(Local) is None
    assert reference(lambda: 1) is None
    assert reference(3) is None
    assert reference(Outer().__init__) is None
    monkeypatch.setattr(Outer, "__module__", "__main__")
    assert reference(Outer) is None


SCRIPT = """
import argparse
import msgspec
import rolecall as rc

print("the script begins")
parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.01)
LR = parser.parse_args().lr
STEPS = 1

class Trained(msgspec.Struct):
    lr: float
    steps: int

class Trainer(rc.Role):
    @rc.task
    async def train(self) -> Trained:
        return Trained(LR, STEPS)

class Caller(rc.Role):
    trainer: Trainer = rc.one()

    @rc.task
    async def go(self) -> Trained:
        return await self.trainer.train()

app = rc.App(
    name="script",
    nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()},
    roles={"a": {"caller": rc.RoleSpec(Caller)}, "b": {"trainer": rc.RoleSpec(Trainer)}},
    relationships={"a": {"trainer": "b/trainer"}},
    start="a/caller.go",
)
"""
RUN = """
found = rc.run_sync(app, engine={engine!r}).returned["a/caller.go"]
print(found, "of this class" if type(found) is Trained else "of another class")
"""
GUARDED = "if __name__ == '__main__':\n    STEPS = 2\n    " + RUN.strip().replace("\n", "\n    ")


def run_script(directory: Path, text: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Save a program and run it, as users do."""
    (directory / "my_run.py").write_text(text)
    command = [sys.executable, "my_run.py", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=60)


@pytest.mark.integration
def test_a_script_runs_as_it_stands_with_its_own_objects(tmp_path: Path) -> None:
    text = f"{SCRIPT}STEPS = 3\n{RUN.format(engine='local')}{RUN.format(engine='sim')}"
    ran = run_script(tmp_path, text, "--lr", "0.5")
    assert ran.stdout.splitlines() == ["the script begins", *["Trained(lr=0.5, steps=3) of this class"] * 2], ran.stderr


@pytest.mark.integration
def test_processes_import_the_script_with_its_arguments(tmp_path: Path) -> None:
    ran = run_script(tmp_path, f"{SCRIPT}\n{GUARDED.format(engine='processes')}", "--lr", "0.5")
    assert ran.stdout.splitlines()[-1] == "Trained(lr=0.5, steps=1) of this class", ran.stderr


def test_a_node_imports_a_script_again_for_a_run_with_other_arguments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "argv", ["rolecall", "node"])
    (tmp_path / "looking.py").write_text("import sys\nclass Here: args = sys.argv[1:]\n")
    found = []
    for arguments in (["looking.py", "1"], ["looking.py", "1"], ["looking.py", "2"]):
        adopt_arguments(arguments, "looking")
        found.append(load("looking:Here", "w", [str(tmp_path)]))
    assert [each.args for each in found] == [["1"], ["1"], ["2"]]
    assert found[0] is found[1]


@pytest.mark.integration
@pytest.mark.parametrize("call", ["rc.run_sync(app, engine={!r})", "asyncio.run(rc.run(app, engine={!r}))"])
@pytest.mark.parametrize("engine", ["processes", "nodes"])
def test_a_script_without_a_main_guard_is_told_what_to_write(tmp_path: Path, call: str, engine: str) -> None:
    ran = run_script(tmp_path, f"import asyncio\n{SCRIPT}\n{call.format(engine)}\n")
    assert ran.stdout == "the script begins\n"
    assert ran.stderr.count("\n") < 10 or "asyncio" in call
    assert ran.stderr.splitlines()[-1] == (
        f"rolecall.core.errors.ConfigError: my_run.py:37: with the engine `{engine}`, other processes import this "
        'script, and would start the run again. Put this line below `if __name__ == "__main__":`.'
    )


@pytest.mark.integration
def test_a_guard_that_does_not_keep_others_from_running_is_noticed_by_them(tmp_path: Path) -> None:
    ran = run_script(tmp_path, f"{SCRIPT}\nif True:\n    rc.run_sync(app, engine='processes')\n")
    assert "module my_run: it starts a run when it is imported, as nodes do. Put what a script does under" in ran.stderr


def test_a_module_that_simulates_or_ends_the_program_when_it_is_imported_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    simulated = "async def main():\n    async with rc.simulation(rc.App(name='x')):\n        ..."
    (tmp_path / "simulating.py").write_text(f"import rolecall as rc\n{simulated}\nrc.simulate(main)\n")
    with pytest.raises(ConfigError, match="module simulating: it starts a run when it is imported"):
        load("simulating:main", "w", [str(tmp_path)])
    (tmp_path / "exiting.py").write_text("import sys\nsys.exit(3)\n")
    with pytest.raises(ConfigError, match=r"importing the module exiting failed: SystemExit: 3 \(.*exiting.py:2\)"):
        load("exiting:main", "w", [str(tmp_path)])


def test_a_registered_factory_is_found_by_its_name() -> None:
    @factory("test-importing")
    def make() -> int:
        return 1

    assert load("test-importing", "w") is make
    with pytest.raises(
        ConfigError, match=r"found 'test-imprting', expected module:name. Did you mean 'test-importing'"
    ):
        load("test-imprting", "w")


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("rolecall.core.ids.matches", "a.yaml:3: found .* Did you mean rolecall.core.ids:matches"),
        ("matches", "a.yaml:3: found 'matches', expected module:name"),
        (":matches", "expected module:name"),
        ("rolecall.core.ids:", "expected module:name"),
        ("rolecall.core.ids:match", "the module rolecall.core.ids has no 'match'. Did you mean 'matches'"),
        ("rolecall.core.ids:Xyz", "It has RoleId, expand_range, .*natural_key"),
        ("rolecall.core.id:x", "there is no module rolecall.core.id. Did you mean 'rolecall.core.ids'"),
        ("rolecall.zzz.x:y", "there is no module rolecall.zzz. Modules in rolecall: .*core"),
        ("rolecal.core:y", "there is no module rolecal. Did you mean 'rolecall'"),
        ("qqqqqq:y", "Is it installed, or beside the application's file"),
    ],
)
def test_what_is_not_there_names_the_nearest(name: str, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        load(name, "a.yaml:3")


def test_directories_are_searched_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "small_search.py").write_text("import colorsys as used\nclass Here: ...\n")
    assert load("small_search:Here", "w", [str(tmp_path)]).__name__ == "Here"
    with pytest.raises(ConfigError, match=r"has no 'There'. Did you mean 'Here'"):
        load("small_search:There", "w", [str(tmp_path)])
    with pytest.raises(ConfigError, match=r"there is no module small_serch. Did you mean 'small_search'"):
        load("small_serch:Here", "w", [str(tmp_path)])
    del sys.modules["small_search"]


@pytest.mark.integration
def test_a_file_in_a_package_imports_what_is_beside_it_as_python_does(tmp_path: Path) -> None:
    package = tmp_path / "beside"
    package.mkdir()
    for name, text in {"__init__": "", "lone_helper": "X = 1\n", "app": BESIDE}.items():
        (package / f"{name}.py").write_text(text)
    for command in (["beside/app.py"], ["-m", "rolecall", "run", "beside/app.py", "--engine", "processes"]):
        done = subprocess.run([sys.executable, *command], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr


BESIDE = """
import lone_helper
import rolecall as rc

class Role(rc.Role):
    async def main(self) -> None:
        self.log(x=lone_helper.X)

app = rc.App(name="t", nodes={"n": rc.NodeSpec()}, roles={"n": {"a": rc.RoleSpec(Role)}})
if __name__ == "__main__":
    rc.run_sync(app)
"""


def test_two_threads_import_a_package_from_two_of_its_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    begun = threading.Event()

    class Slow:
        """Takes a while to look for the package, in which the other thread has its turn."""

        def find_spec(self, name: str, path: object, target: object = None) -> None:
            if name == "two_ends":
                begun.set()
                for _ in range(1_000_000):
                    pass

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [Slow(), *sys.meta_path])
    (tmp_path / "two_ends").mkdir()
    (tmp_path / "two_ends" / "__init__.py").write_text("from two_ends import first, second\n")
    for part in ("first", "second"):
        (tmp_path / "two_ends" / f"{part}.py").write_text("class Found: ...\n")
    with ThreadPoolExecutor(2) as threads:
        first = threads.submit(load, "two_ends.first:Found", "here")
        assert begun.wait(30)
        second = threads.submit(load, "two_ends.second:Found", "here")
        assert (first.result().__module__, second.result().__module__) == ("two_ends.first", "two_ends.second")
