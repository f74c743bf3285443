from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from rolecall.cli import doctor
from rolecall.core.errors import ConfigError

from .conftest import Rolecall


@pytest.fixture(autouse=True)
def _no_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Spare the tests the seconds that loading torch takes."""
    import importlib.util

    found = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name == "torch" else found(name))


def pretend(monkeypatch: pytest.MonkeyPatch, versions: dict[str, str | None]) -> None:
    real = doctor.installed_version
    monkeypatch.setattr(doctor, "installed_version", lambda name: versions[name] if name in versions else real(name))


@pytest.mark.integration
def test_all_is_well(rolecall: Rolecall) -> None:
    done = rolecall("doctor")
    assert done.code == 0
    assert done.out.splitlines()[0].split() == ["what", "state", "detail"]
    assert done.out.splitlines()[1].startswith("python")
    assert "fashion-mnist" in done.out
    has_torch = doctor.installed_version("torch") is not None
    assert done.out.splitlines()[-1].partition(".")[0] == ("Ready" if has_torch else "Ready for models without torch")


@pytest.mark.integration
def test_for_programs(rolecall: Rolecall) -> None:
    done = rolecall("doctor", "--format", "jsonl")
    assert (done.last["status"], done.last["exit_code"]) == ("ok", 0)
    checks = {event["what"]: event for event in done.events[:-1]}
    assert checks["python"]["state"] == "ok"
    assert checks["anyio"]["detail"][0].isdigit()


@pytest.mark.integration
def test_a_missing_extra_is_no_fault(rolecall: Rolecall, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, {"matplotlib": None})
    done = rolecall("doctor")
    assert done.code == 0
    [line] = [line for line in done.out.splitlines() if line.startswith("matplotlib")]
    assert "missing" in line
    assert line.endswith("curve.png in run directories: pip install 'rolecall[plots]'")


@pytest.mark.integration
def test_something_needed_is_missing(rolecall: Rolecall, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, {"safetensors": None})
    done = rolecall("doctor")
    assert done.code == 4
    assert "pip install 'safetensors>=" in done.out
    assert done.out.endswith("Problems with safetensors.\n")


@pytest.mark.integration
def test_something_is_too_old(rolecall: Rolecall, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, {"torch": "1.9.0"})
    done = rolecall("doctor", "--format", "jsonl")
    assert done.code == 4
    assert done.last["status"] == "failed"
    [torch] = [event for event in done.events if event.get("what") == "torch"]
    assert torch["detail"].startswith("1.9.0 is installed, >=2.10,<2.17 is needed: pip install 'rolecall[torch]'")


@pytest.mark.integration
def test_data_sets_that_cannot_be_looked_at(rolecall: Rolecall, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise ConfigError("data sets", "broken")

    monkeypatch.setattr("rolecall.cli.doctor.data_sets", fail)
    done = rolecall("doctor")
    assert done.code == 4
    assert "data sets: broken." in done.out


def test_the_data_directory_is_looked_into(rolecall: Rolecall, tmp_path: Path) -> None:
    done = rolecall("doctor", "--data-dir", tmp_path / "nowhere")
    assert done.code == 3
    assert done.err == f"error: {tmp_path}/nowhere: there is no such directory. Check --data-dir.\n"


@pytest.mark.integration
def test_without_torch_the_demo_is_not_promised(rolecall: Rolecall, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, {"torch": None})
    done = rolecall("doctor")
    assert done.code == 0 and "`rolecall demo` needs torch" in done.out


def test_every_extra_for_users_is_checked(rolecall, monkeypatch):
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    development = {"all", "test", "docs", "dev"}
    extras = {name: needs for name, needs in project["optional-dependencies"].items() if name not in development}
    required = [f"{need}; extra == '{name}'" for name, needs in extras.items() for need in needs]
    monkeypatch.setattr("importlib.metadata.requires", lambda name: required)
    monkeypatch.setattr(doctor, "installed_version", lambda name: None)
    monkeypatch.setattr(doctor, "_system", list)
    output = rolecall("doctor").out
    assert [name for name in extras if f"pip install 'rolecall[{name}]'" not in output] == []


@pytest.mark.parametrize("package", ["PyWavelets", "pywavelets"])
def test_a_package_is_imported_by_the_name_of_its_module(rolecall, monkeypatch, package):
    pytest.importorskip("pywt")
    monkeypatch.setattr("importlib.metadata.requires", lambda name: [f"{package}; extra == 'compression'"])
    monkeypatch.setattr(doctor, "_system", list)
    [check] = [event for event in rolecall("doctor", "--format", "jsonl").events if event.get("what") == package]
    assert check["state"] == "ok"
