"""Record the import paths that the builders write into applications: `python -m tests.released.builder_paths`.

It adds those of the code on `PYTHONPATH` to `builders/paths.json`, and also runs with the source of each release.
"""

from __future__ import annotations

import json
import logging
import pkgutil
import re
import tempfile
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import rolecall as rc
from rolecall import architectures, learn
from rolecall.core.errors import ConfigError

RECORDED = Path(__file__).parent / "builders" / "paths.json"
# fmt: off
OPTIONS = (
    {}, {"upload": "half", "download": "half"}, {"codec": "half"}, {"sharing": "topk(0.3)"}, {"secure": "secagg"},
    {"privacy": "central(1.0)"}, {"privacy": "local(1.0)"}, {"early_stopping": 2}, {"min_clients": 2},
    {"test_every": 2}, {"test": ["digits", "digits"]}, {"test": {"a": "digits", "b": "digits"}}, {"shards": 2},
    {"keep_optimizer": True}, {"keep_optimizer": False}, {"epochs": 2}, {"local_steps": 2}, {"fraction": 0.5},
    {"deadline_s": 5.0}, {"devices": "edge", "network": "lte"}, {"kind": "tree"}, {"kind": "butterfly"},
    {"mode": "local"}, {"mode": "timeout"}, {"organize_every": 2}, {"organize_every": 2, "relocate": True},
    {"topology": "ring"}, {"topology": "dynamic(4)"}, {"bipartite": True}, {"adaptive": True}, {"auxiliary": 1},
    {"budget_s": 1.0}, {"helpers": [1.0]}, {"data_server": False}, {"data_server": True}, {"gate": False},
    {"allocation": False}, {"rotate": False}, {"period_s": 1.0},
)
# fmt: on


def read_site(index):
    return learn.load("digits")


def list_workloads():
    """Yield models and data of each kind, since the kind decides which factories and testers a builder names."""
    from .stored_module import Net

    x, y = learn.load("digits").x[:200], learn.load("digits").y[:200]
    plain = learn.ArrayDataset(x, y, 10)
    yield learn.MLP, "digits", {}
    yield Net, plain, {}
    yield Net, [plain] * 6, {}
    yield Net, read_site, {}
    yield Net, read_site, {"test": "digits"}
    with suppress(TypeError):  # not in every release
        yield Net, learn.ArrayDataset(x, y, 10, held_out=plain), {"test": "digits"}


def find_paths(tree):
    """Yield the paths in an application, without writing out its data."""
    if isinstance(tree, str):
        yield from re.findall(r"^rolecall[\w.]*:[\w.]+$", tree)
    elif isinstance(tree, dict | list | tuple):
        for item in tree.values() if isinstance(tree, dict) else tree:
            yield from find_paths(item)
    elif hasattr(tree, "__struct_fields__"):
        yield from find_paths([getattr(tree, name) for name in tree.__struct_fields__])
    elif callable(tree) and hasattr(tree, "__qualname__"):
        yield from find_paths(f"{tree.__module__}:{tree.__qualname__}")


def list_paths(file):
    """Yield the paths of expanded applications, which checkpoints hold, and the public ones of saved files."""
    save, seen = getattr(rc, "save", None) or rc.App.save, set()
    for found in pkgutil.iter_modules(architectures.__path__):
        builder = getattr(import_module(f"rolecall.architectures.{found.name}"), "app", None)
        for model, data, given in list_workloads() if builder else ():
            for options in OPTIONS:
                try:
                    app = builder(model, data, **given | options)
                except TypeError, ConfigError:
                    continue
                if (paths := frozenset(find_paths(app))) not in seen:
                    seen.add(paths)
                    save(app, file)
                    yield from (*paths, *re.findall(r"rolecall[\w.]*:[\w.]+", file.read_text()))
                    yield from find_paths(rc.expand(app) if hasattr(rc, "expand") else app.expanded())
    for packaged in Path(architectures.__file__).parent.glob("*.yaml"):
        yield from re.findall(r"rolecall[\w.]*:[\w.]+", packaged.read_text())


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as directory:
        paths = {*list_paths(Path(directory, "app.yaml")), *json.loads(RECORDED.read_text())}
    RECORDED.write_text(json.dumps(sorted(paths), indent=0) + "\n")
