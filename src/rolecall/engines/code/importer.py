"""Imports the modules of an approved archive from memory, so that no later change of a file can run."""

from __future__ import annotations

import importlib.util
from importlib.abc import SourceLoader
from importlib.machinery import ModuleSpec
from pathlib import Path, PurePosixPath

from rolecall.engines.code.archive import Archive, module_of


class ArchiveImporter(SourceLoader):
    """A finder for `sys.meta_path`, and its loader. Tracebacks show the copies in `directory`; no bytecode is used."""

    def __init__(self, archive: Archive, directory: Path) -> None:
        implied = {f"{parent}/__init__.py": b"" for path in archive for parent in PurePosixPath(path).parents[:-1]}
        sources = implied | archive
        self._files = {module_of(path): str(directory / path) for path in sources}
        self._sources = {str(directory / path): source for path, source in sources.items()}

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return the specification of a module of the archive, and None for other packages."""
        if name in self._files:
            return importlib.util.spec_from_file_location(name, self._files[name], loader=self)
        if name.partition(".")[0] in self._files:  # the next finder would look on the disk
            raise ModuleNotFoundError(f"No module named {name!r} in the approved code", name=name)
        return None

    def get_filename(self, fullname: str) -> str:
        """Return the path of the stored copy of a module."""
        return self._files[fullname]

    def get_data(self, path: str) -> bytes:
        """Return the approved content of a file."""
        if path not in self._sources:
            raise FileNotFoundError(f"{path} is not in the approved code, which has only Python files")
        return self._sources[path]
