"""MkDocs hooks that generate the reference of the commands and of the public API."""

from __future__ import annotations

import importlib
import inspect
import re
import subprocess
import sys

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

from rolecall.architectures import CATALOGUE
from rolecall.core.exports import PUBLIC_MODULES

ARCHITECTURES = sorted({f"rolecall.architectures.{demo.module}" for demo in CATALOGUE.values()})
# A name that several modules export is documented in the first, so the general ones come first.
MODULES = list(dict.fromkeys([*sorted(PUBLIC_MODULES, key=lambda name: name.count(".")), *ARCHITECTURES]))
# Hundreds of signatures mention `resume` or `checkpoint`; a search should find the page that explains them.
FRONT_MATTER = "---\nsearch:\n  boost: 0.01\n---\n\n"


def on_config(config: MkDocsConfig) -> None:
    """Add the generated pages to the section Reference."""
    reference = next(section["Reference"] for section in config.nav if "Reference" in section)
    api = [{module.removeprefix("rolecall."): f"reference/api/{module}.md"} for module in sorted(MODULES)]
    reference += ["reference/commands.md", {"API": api}]


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Generate the pages."""
    pages = {"reference/commands.md": render_commands()}
    documented: dict[tuple[str, int], str] = {}
    for module in MODULES:
        pages[f"reference/api/{module}.md"] = render_module(module, documented)
    for path, text in pages.items():
        files.append(File.generated(config, path, content=FRONT_MATTER + text))


def render_commands() -> str:
    """Return the help of all commands as Markdown."""
    command = [sys.executable, "-m", "typer", "rolecall.cli.commands", "utils", "docs", "--name=rolecall"]
    text = subprocess.run([*command, "--title=Commands"], check=True, capture_output=True, encoding="utf-8").stdout
    return re.sub(r"</?span[^>]*>", "", text)


def render_module(name: str, documented: dict[tuple[str, int], str]) -> str:
    """Return the page of a public module, and add its objects to those that are `documented`."""
    module = importlib.import_module(name)
    sections, elsewhere = [], []
    for export in sorted(module.__all__, key=lambda export: (export != "app", export.lower())):
        value = getattr(module, export)
        if inspect.ismodule(value):
            continue
        path = documented.setdefault((export, id(value)), f"{name}.{export}")
        if path == f"{name}.{export}":
            sections.append(f"::: {path}\n    options: {{show_if_no_docstring: true}}")
            if architecture := getattr(value, "architecture", None):  # its source shows only `**given`
                keywords = ", ".join(f"`{keyword}`" for keyword in architecture.keywords)
                sections.append(f"[Keywords](../builders.md#{name.rpartition('.')[2]}): {keywords}.")
        else:
            elsewhere.append(f"[`{export}`][{path}]")
    if elsewhere:
        sections.insert(0, f"Also exported here: {', '.join(elsewhere)}.")
    return "\n\n".join([f"# {name}", inspect.getdoc(module) or "", *sections])
