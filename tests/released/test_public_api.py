"""The public API is declared, and documentation, examples and generated files use nothing else."""

from __future__ import annotations

import ast
import importlib
import re
from pathlib import Path

import numpy as np
import pytest

import rolecall as rc
from rolecall import architectures
from rolecall.architectures import fedavg
from rolecall.compat.table import MODULES_WITHOUT_ALL, NAMES
from rolecall.core.exports import PUBLIC_MODULES, public_path
from rolecall.learn import ArrayDataset

ROOT = Path(__file__).parents[2]
ARCHITECTURES = {f"rolecall.architectures.{demo.module}" for demo in architectures.CATALOGUE.values()}
PAGES = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
EXAMPLES = [path for path in ROOT.glob("examples/**/*") if path.suffix in (".py", ".md", ".yaml")]
# In a frame, and in `rolecall status`.
OUTPUT = {"rolecall.core.errors:RoleMoved", "rolecall.engines.launchers.local:LocalAgent"}


def paths_in(text):
    """Yield `module:name` for each import from rolecall in a text, and each path of that form."""
    for module, names in re.findall(r"from (rolecall[\w.]*) import (\([^)]*\)|[\w, ]+)", text):
        yield from (f"{module}:{name.split()[0]}" for name in names.strip("()").split(",") if name.strip())
    yield from (f"{package}:{name}" for package, name in re.findall(r"import (rolecall[\w.]*)\.(\w+)", text))
    yield from re.findall(r"\brolecall(?:\.\w+)+:(?!NAME\b)[A-Za-z_]\w*", text)
    yield from (f"rolecall:{name}" for name in re.findall(r"\brc\.([A-Za-z]\w*)", text))


def is_public(path):
    module, _, name = path.partition(":")
    if f"{module}.{name}" in (*PUBLIC_MODULES, *ARCHITECTURES) or path in OUTPUT:
        return True
    if module not in (*PUBLIC_MODULES, *ARCHITECTURES):
        return False
    return name in importlib.import_module(module).__all__


@pytest.mark.parametrize("module", sorted(ARCHITECTURES & MODULES_WITHOUT_ALL))
def test_a_star_import_of_an_architecture_binds_what_it_did_without_all(module):
    found = {}
    exec(f"from {module} import *", found)
    assert {name for name in vars(importlib.import_module(module)) if not name.startswith("_")} <= found.keys()


@pytest.mark.parametrize("name", PUBLIC_MODULES)
def test_a_public_module_lists_its_names_and_has_them(name):
    module = importlib.import_module(name)
    assert module.__all__
    assert [export for export in module.__all__ if not hasattr(module, export)] == []
    assert not NAMES.get(name, {}).keys() & set(module.__all__)
    assert f"`{name}`" in (ROOT / "docs" / "reference" / "stability.md").read_text()


def test_no_module_has_a_star_import():
    sources = Path(rc.__file__).parent.rglob("*.py")
    trees = {path.name: ast.parse(path.read_bytes()) for path in sources if b"import *" in path.read_bytes()}
    imports = [(name, node) for name, tree in trees.items() for node in ast.walk(tree) if isinstance(node, ast.alias)]
    assert [name for name, node in imports if node.name == "*"] == []


def test_the_scan_finds_internal_and_deprecated_paths():
    text = (
        "from rolecall.app.spec import App\nfactory: rolecall.learn.data:shard\nrc.Node(), rc.App, rolecall.learn:MLP"
    )
    found = {path: is_public(path) for path in paths_in(text)}
    assert [path for path, public in found.items() if public] == ["rolecall.learn:MLP", "rolecall:App"]
    assert len(found) == 5


def test_documentation_and_examples_use_public_paths():
    found = {(file, path) for file in (*PAGES, *EXAMPLES) for path in paths_in(file.read_text(encoding="utf-8"))}
    assert sorted(f"{file.relative_to(ROOT)}: {path}" for file, path in found if not is_public(path)) == []


def make_model():
    raise NotImplementedError


def read_data(index):
    raise NotImplementedError


@pytest.mark.sample(3)
@pytest.mark.parametrize("module", sorted(ARCHITECTURES))
def test_a_saved_application_loads_and_has_public_paths(module, tmp_path):
    builder = importlib.import_module(module).app
    samples = ArrayDataset(np.zeros((40, 2), np.float32), np.arange(40) % 2)
    rc.save(builder(make_model, "digits"), tmp_path / "app.yaml")
    assert rc.load(tmp_path / "app.yaml").roles
    for data in ("digits", read_data, samples, [samples] * 10):
        app = builder(make_model, data)
        for form in (app, rc.expand(app)):
            rc.save(form, tmp_path / "app.yaml")
            paths = set(paths_in((tmp_path / "app.yaml").read_text()))
            assert "rolecall.architectures.base:made_model" in paths
            assert sorted(path for path in paths if not is_public(path)) == []


def test_only_internal_paths_of_rolecall_are_shortened():
    assert public_path(f"{fedavg.Trainer.__module__}:Trainer.train") == "rolecall.architectures.base:Trainer.train"
    for path in ("rolecall.learn.models:MLP", "json:loads", "rolecall.app.files:merged", "rolecall.nowhere:x", "text"):
        assert public_path(path) == path
