"""`rolecall image` without Docker."""

from __future__ import annotations

from importlib.metadata import version
from pathlib import Path

import pytest


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/none")
    monkeypatch.chdir(tmp_path)
    Path("project").mkdir()
    Path("project/app.yaml").write_text("name: toy\nimport_from: lib\ncontainers: {extras: [], base: 'mine:1'}")
    return Path("project")


def test_context_has_the_kubernetes_extra_and_the_settings(rolecall, project):
    done = rolecall("image", project, "-o", "out", "--set", "containers.packages=tqdm")
    assert "docker build --tag IMAGE out" in done.out
    needed = Path("out/needed/requirements.txt").read_text()
    assert {f"{name}=={version(name)}" for name in ("kubernetes-asyncio", "tqdm")} <= set(needed.split())
    assert "torch" not in needed
    assert 'ARG BASE="mine:1"' in Path("out/Dockerfile").read_text()
    assert not Path("out/project").exists()


def test_project_is_copied_without_private_and_generated_files(rolecall, project):
    kept = {"lib/roles.py", "lib/runs/table.csv", "data/labels.txt"}
    excluded = {".env", ".git/config", "runs/1/log", "venv/pyvenv.cfg", "data/patients.csv", "lib/a/old.bak"}
    for name in kept | excluded:
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).touch()
    (project / "ca.key").write_text("-----BEGIN PRIVATE KEY-----\n")
    (project / ".dockerignore").write_bytes(b"\xef\xbb\xbf/data/\r\n\r\n# lib\r\n!data/*.txt\r\n**/*.bak")
    done = rolecall("image", project, "--with-project", "-o", "out")
    assert "--set containers.project_dir=/app" in done.out
    copy = Path("out/project")
    assert {path.relative_to(copy).as_posix() for path in copy.rglob("*") if path.is_file()} == {*kept, "app.yaml"}
    assert "/app:/app/lib" in Path("out/Dockerfile").read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "the image has no name"),
        (["--tag", "My Image"], "expected a lowercase name"),
        (["--tag", "toy:1"], "Docker Engine"),
        (["-o", "project"], "not an empty directory"),
    ],
)
def test_errors_name_the_cause(rolecall, project, arguments, message):
    done = rolecall("image", *arguments)
    assert done.code != 0
    assert message in done.err
