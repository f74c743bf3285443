"""An archive of Python sources: the content of each file by its relative path. It has no links and no compression."""

from __future__ import annotations

import codecs
import hashlib
import re
import sys
import tokenize
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, TypeAlias

from rolecall.core.disclosure import disclose
from rolecall.core.errors import ConfigError

Archive: TypeAlias = dict[str, bytes]

MAX_FILES: Final = 2_000
MAX_BYTES: Final = 16 << 20
SHORT_HASH: Final = 32
"""The digits of a hash that are shown, and that an approval needs: too many to prepare two archives that share them."""
_PATH: Final = re.compile(r"([\w-]{1,100}/){0,15}[\w-]{1,100}\.py")


def list_sources(directory: Path, prefix: str = "") -> dict[str, Path]:
    """Return the Python files under a directory that can be imported, by their relative paths after `prefix`."""
    found = {prefix + file.relative_to(directory).as_posix(): file for file in directory.rglob("*.py")}
    return {path: file for path, file in found.items() if _PATH.fullmatch(path) and file.is_file()}


def read_archive(files: Mapping[str, Path]) -> Archive:
    """Read files; raise `ConfigError` if they exceed the limits."""
    _check_size(len(files), sum(file.stat().st_size for file in files.values()))
    return {path: file.read_bytes() for path, file in files.items()}


def hash_archive(archive: Archive) -> str:
    """Return the SHA-256 of what `sha256sum` prints for the files, sorted by path."""
    lines = (f"{hashlib.sha256(archive[path]).hexdigest()}  {path}\n" for path in sorted(archive))
    return hashlib.sha256("".join(lines).encode()).hexdigest()


def module_of(path: str) -> str:
    """Return the name of the module in a file."""
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def packages_of(paths: Iterable[str]) -> list[str]:
    """Return the top-level modules and packages of some files."""
    return sorted({module_of(path).partition(".")[0] for path in paths})


def check_archive(archive: Archive) -> None:
    """Raise `ConfigError` if an archive is too large, leaves its directory, or shadows Python or rolecall."""
    _check_size(len(archive), sum(map(len, archive.values())))
    seen: dict[str, str] = {}
    for path in archive:
        if not _PATH.fullmatch(path):
            raise refuse(f"{path[:200]!r} is not the relative path of a Python module", "Rename the file")
        if not _is_utf8(archive[path]):  # in UTF-7, what looks like a comment can be code
            raise refuse(f"{path} is not encoded as UTF-8", "Convert it, and remove its `coding:` line")
        if (other := seen.setdefault(module_of(path).casefold(), path)) != path:  # some file systems ignore case
            raise refuse(f"{other} and {path} have the same module name", "Rename one of them")
    for name in packages_of(archive):
        if name in sys.stdlib_module_names or name in ("rolecall", "__main__"):
            raise refuse(f"its module {name!r} would shadow rolecall or the standard library", "Rename the module")


def refuse(problem: str, hint: str) -> ConfigError:
    """Return the error for an archive that a site does not take. It may leave a private site."""
    return disclose(ConfigError("the application's code", problem, hint=hint))


def _is_utf8(source: bytes) -> bool:
    try:
        encoding, _ = tokenize.detect_encoding(iter(source.splitlines(keepends=True)).__next__)
    except SyntaxError:
        return False
    return codecs.lookup(encoding).name in ("utf-8", "utf-8-sig", "ascii")


def _check_size(files: int, size: int) -> None:
    if files > MAX_FILES or size > MAX_BYTES:
        problem = f"it has {files:,} files of {size:,} bytes; the limits are {MAX_FILES:,} and {MAX_BYTES >> 20} MB"
        raise refuse(problem, "Install large packages at the sites, and name them with --allow")
