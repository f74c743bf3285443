"""The projects that `rolecall new` creates.

A project consists of the files in `common`, in the directory of its algorithm, and in `torch` or `numpy` for its model.
They end in `.tmpl`, and `$name` in them stands for the name of the project.
"""

from __future__ import annotations

import re
from contextlib import suppress
from importlib import resources
from importlib.util import find_spec
from pathlib import Path

from rolecall.core.errors import ConfigError


def create_project(directory: Path, like: str) -> list[str]:
    """Write a project into a new or empty directory, and return the names of its files.

    Its model is a PyTorch module if PyTorch is installed, and a NumPy model otherwise.

    Raises:
        ConfigError: the directory is not empty, or cannot be written to. No file is left behind then.
    """
    written: list[Path] = []
    try:
        if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
            problem = "this directory is not empty" if directory.is_dir() else "a file of this name exists"
            raise ConfigError(str(directory), f"{problem}, and nothing is overwritten", hint="Choose another name")
        name = re.sub(r"[^\w.-]+", "-", directory.resolve().name).strip("-.")[:100] or "project"
        files = _render_files(name, like)
        directory.mkdir(parents=True, exist_ok=True)
        for file_name, text in files.items():
            with (directory / file_name).open("x", encoding="utf-8") as file:
                written.append(directory / file_name)
                file.write(text)
    except (OSError, ValueError) as error:
        for path in written:
            with suppress(OSError):
                path.unlink()
        problem = f"the project cannot be created ({getattr(error, 'strerror', None) or error})"
        raise ConfigError(str(directory), problem, hint="Choose a name in a directory that you can write to") from error
    return list(files)


def _render_files(name: str, like: str) -> dict[str, str]:
    """Return the text of each file; the parts of a file that several directories have are joined."""
    files: dict[str, str] = {}
    for folder in ("common", like, "numpy" if find_spec("torch") is None else "torch"):
        for template in resources.files(__name__).joinpath(folder).iterdir():
            if template.name.endswith(".tmpl"):
                file_name = template.name.removesuffix(".tmpl")
                files[file_name] = files.get(file_name, "") + template.read_text("utf-8").replace("$name", name)
    return dict(sorted(files.items()))
