"""Finds the source files of packages, and those that an application needs. All of it blocks."""

from __future__ import annotations

import ast
import hashlib
import importlib.util
import sys
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from rolecall.app.importing import is_installed, modules, own_file
from rolecall.core.errors import ConfigError
from rolecall.engines.code.archive import Archive, list_sources, module_of, read_archive, refuse


def find_root(name: str) -> tuple[Path, str] | None:
    """Return the directory that a module of the user's is imported from, and the name of what is there."""
    file, top = own_file(name), name.partition(".")[0]
    if file is None:
        return None
    depth = name.count(".") + (file.name == "__init__.py")
    return (file.parents[depth], top) if depth < len(file.parents) else None


def find_roots(application: dict[str, Any]) -> set[Path]:
    """Return the directories of the modules that an application names, except for installed ones."""
    return {found[0] for name in modules(application) if (found := find_root(name)) is not None}


def locate(top: str) -> list[Path]:
    """Return the file of a top-level module, or the directories of a package, without importing it."""
    try:
        spec = importlib.util.find_spec(top)
    except ImportError, ValueError:
        return []
    if spec is None:
        return []
    places = spec.submodule_search_locations or ([spec.origin] if spec.has_location and spec.origin else [])
    return [Path(place).absolute() for place in places]


def find_sources(package: str) -> dict[str, Path]:
    """Return the Python files of a module or package, by their paths in an archive."""
    top, found = package.partition(".")[0], dict[str, Path]()
    for place in reversed(locate(top)):
        if (inner := place.joinpath(*package.split(".")[1:])).is_dir():
            found |= list_sources(inner, f"{package.replace('.', '/')}/")
        elif place.is_dir():
            found |= list_sources(place, f"{top}/")
        elif place.suffix == ".py":
            found[f"{top}.py"] = place
    return {path: file for path, file in found.items() if _is_in_package(path, package)}


def _is_in_package(path: str, package: str) -> bool:
    return f"{module_of(path)}.".startswith(f"{package}.")


def hash_modules(package: str) -> dict[str, str]:
    """Return the hash of each readable module of a package, by name."""
    hashes = {}
    for path, file in find_sources(package).items():
        with suppress(OSError):
            hashes[module_of(path)] = hashlib.sha256(file.read_bytes()).hexdigest()
    return hashes


class ApplicationCode:
    """The user's packages that an application names, and those beside them that they import.

    Those that this process has imported are read at once, so that a late site gets what the run started with. Parsing
    is slow, and waits until a site needs it; a package that only parsing finds is refused if it has changed meanwhile.
    Unlike containers, sites belong to other people: they get no unrelated scripts and no data files.
    """

    def __init__(self, application: dict[str, Any]) -> None:
        self._roots = find_roots(application)
        self._named = {name.partition(".")[0] for name in modules(application)}
        self._began = time.time()
        loaded = self._named | {name.partition(".")[0] for name in list(sys.modules)}
        self._archives = {top: _read_package(top) for top in loaded if self._roots and self._is_own(top)}
        self._imports: dict[str, set[str]] = {}

    def uses(self, top: str) -> bool:
        """Return whether the application names or imports a top-level package, which may be an installed one."""
        return top == "rolecall" or top in self._named or top in self._find_needed(())

    def hash_modules(self, package: str) -> dict[str, str]:
        """Return the hash of each module of a package; of the user's own, as they were at the start."""
        if not isinstance(archive := self._archives.get(package.partition(".")[0]), dict):
            return hash_modules(package)
        paths = (path for path in archive if _is_in_package(path, package))
        return {module_of(path): hashlib.sha256(archive[path]).hexdigest() for path in paths}

    def pack(self, without: Collection[str]) -> Archive:
        """Return the archive for a site that has some top-level packages itself; raise `ConfigError`."""
        self._find_needed(())  # so that all is read at one time, whatever this site needs
        archive: Archive = {}
        for top in sorted(self._find_needed(without)):
            if isinstance(found := self._archives.get(top, {}), ConfigError):
                raise found
            archive |= found
        return archive

    def _find_needed(self, without: Collection[str]) -> set[str]:
        needed, pending = set[str](), set(self._named)
        while pending := pending.difference(needed, without):
            needed.add(top := pending.pop())
            if top not in self._imports:
                self._imports[top] = self._find_imports(top)
            pending |= self._imports[top]
        return needed

    def _is_own(self, top: str) -> bool:
        places = [] if top in ("rolecall", "__main__") else locate(top)
        return any(not is_installed(place) and not self._roots.isdisjoint(place.parents) for place in places)

    def _find_imports(self, top: str) -> set[str]:
        if top not in self._archives and self._is_own(top):
            self._archives[top] = _read_package(top, unchanged_since=self._began)
        sources = archive.values() if isinstance(archive := self._archives.get(top), dict) else ()
        return {name.partition(".")[0] for source in sources for name in _list_imports(source)}


def _read_package(top: str, unchanged_since: float | None = None) -> Archive | ConfigError:
    """Return the files of a package, or the error for the sites that need it."""
    try:
        archive = read_archive(files := find_sources(top))
        for file in files.values():
            # A time in the future comes from another machine's clock, and is no sign of an edit.
            if unchanged_since is not None and unchanged_since < file.stat().st_ctime <= time.time():
                return refuse(f"{file} has changed since the run started", "Start or resume the run again")
    except ConfigError as error:
        return error
    except OSError as error:
        return refuse(f"{error.filename} cannot be read ({error.strerror})", "Check the file")
    return archive


def _list_imports(source: bytes) -> Iterator[str]:
    with suppress(SyntaxError, ValueError, RecursionError):  # reported if the module is ever imported
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                yield node.module
