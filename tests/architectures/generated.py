"""Write what is derived from the builders' declarations: `python -m tests.architectures.generated`."""
from __future__ import annotations

import ast
import importlib
import inspect
import re
import subprocess
import sys
from pathlib import Path

from rolecall import architectures
from rolecall.architectures.base import ParameterServer

KEYWORDS = Path(architectures.__file__).with_name("keywords.py")
HEADER = '''"""The keywords of each builder, for type checkers; `python -m tests.architectures.generated` writes this file."""

# ruff: noqa: D101

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

if TYPE_CHECKING:
'''


def list_builders():
    """Return each builder by the name of its module."""
    names = sorted({demo.module for demo in architectures.CATALOGUE.values()})
    builders = {name: importlib.import_module(f"rolecall.architectures.{name}").app for name in names}
    return {name: builder for name, builder in builders.items() if hasattr(builder, "architecture")}


def name_family(architecture):
    if "coordinator" not in architecture.roles or "min_clients" not in architecture.keywords:
        return "Peers"
    return "Servers" if issubclass(architecture.roles["coordinator"], ParameterServer) else "Rounds"


def find_import(name, module):
    """Return the statement that imports a name of an annotation in a module; None for a builtin."""
    for node in ast.walk(ast.parse(inspect.getsource(module))):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    source = f"from {node.module} " if isinstance(node, ast.ImportFrom) else ""
                    return f"{source}import {alias.name}" + (f" as {name}" if alias.name != name else "")
    return f"from {module.__name__} import {name}" if name in vars(module) else None


def read_types(architecture, imports):
    """Return the annotation of each keyword as text, and add what they need to `imports`."""
    types = {}
    for name, option in architecture.keywords.items():
        assert option.owner is not None, f"{architecture.name}: declare {name} with rc.option"
        text = inspect.get_annotations(option.owner)[name]
        used = {node.id for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Name)}
        imports.update(filter(None, (find_import(each, sys.modules[option.owner.__module__]) for each in used)))
        types[name] = text.replace("learn.LearningRate", "LearningRate")
    return types


def render_keywords():
    imports, own, families = {"from rolecall.learn import LearningRate"}, {}, {}
    for builder in list_builders().values():
        name = re.fullmatch(r"Unpack\[keywords\.(\w+)\]", list(builder.__annotations__.values())[2])[1]
        own[name] = read_types(builder.architecture, imports)
        families.setdefault(name_family(builder.architecture), []).append(own[name])

    def share(members):
        return {key: text for key, text in members[0].items() if all(each.get(key) == text for each in members)}

    shared = {"Common": share(list(own.values()))} | {name: share(each) for name, each in sorted(families.items())}
    written, classes = {}, []
    for name, types in [*shared.items(), *sorted(own.items(), key=lambda item: (len(item[1]), item[0]))]:
        bases = [base for base, inherited in written.items() if inherited.items() <= types.items()]
        base = max(bases, key=lambda base: len(written[base]), default="TypedDict")
        fields = "".join(f"    {key}: {text}\n" for key, text in types.items() if key not in written.get(base, ()))
        classes.append(f"class {name}({base}, total=False):\n{fields}" if fields else f"{name} = {base}\n")
        if fields:
            written[name] = types
    source = HEADER + "".join(f"    {line}\n" for line in sorted(imports)) + "\n\n" + "\n\n".join(classes)
    for command in ("check --quiet --fix-only --select I,F401", "format"):
        ruff = [Path(sys.executable).with_name("ruff"), *command.split(), "--stdin-filename", KEYWORDS]
        source = subprocess.run(ruff, input=source, capture_output=True, text=True, check=True).stdout
    return source


if __name__ == "__main__":
    KEYWORDS.write_text(render_keywords())
