"""Files written atomically; the state directory; the script and the standard streams of this process."""

from __future__ import annotations

import errno
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Buffer, Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Final

from rolecall.core.errors import ConfigError

STATE: Final = "ROLECALL_STATE"
"""The environment variable that names the directory of the registry and of the files of nodes."""
_OF_ONE_NAME = 1000


def write_whole(
    path: Path, parts: Iterable[Buffer], *, mode: int | None = None, verify: Callable[[Path], object] | None = None
) -> None:
    """Write `parts`, one after the other, to the file `path`, of which no reader ever sees less than all.

    Missing directories are created. The contents are on the disk before the file has its name. Where anything fails,
    the error is the caller's as it was, and what was there before still is.

    Args:
        mode: the permissions of the file; by default those of the file that was there, and where there was none,
            those that a plain `open` gives.
        verify: called with the complete new file; if it raises, that file does not replace the old one.
    """
    path = path.resolve()  # a link stays one
    if not path.parent.exists():  # for a file in its place, `mkdir` would give a misleading error
        path.parent.mkdir(parents=True, exist_ok=True)
    mode = _mode_of(path) if mode is None else mode
    with into_place(path) as unfinished, unfinished.open("xb") as file:
        if mode is not None:
            unfinished.chmod(mode)
        file.writelines(parts)
        file.flush()
        os.fsync(file.fileno())  # or a power cut could leave the new name with nothing behind it
        if verify is not None:
            verify(unfinished)


@contextmanager
def into_place(path: Path) -> Iterator[Path]:
    """Have the body write a file to the path it is given, which then takes the place of `path`.

    For what writes to a path only: to a file of the same name, in a directory beside `path` into which nobody else may
    look. A body that fails, or that writes no file, leaves `path` as it was. An `OSError` names `path`, not the
    temporary file.
    """
    prefix = f".{path.name}."
    try:
        with tempfile.TemporaryDirectory(dir=path.parent, prefix=prefix, ignore_cleanup_errors=True) as aside:
            unfinished = Path(aside, path.name)
            yield unfinished
            if unfinished.exists():
                os.replace(unfinished, path)
    except OSError as error:
        if error.errno is not None and error.filename is None:  # as after a failed write
            error.filename = str(path)
            raise
        if error.errno is None or prefix not in str(error.filename):
            raise
        raise OSError(error.errno, error.strerror, str(path)) from None


def remove_unfinished(directory: Path, names: Iterable[str]) -> None:
    """Remove what a process left in a directory when it was killed while it wrote one of these files."""
    for name in names:
        for aside in directory.glob(f".{name}.????????"):  # as `into_place` names them
            if aside.is_dir():
                shutil.rmtree(aside, ignore_errors=True)


def new_directory(parent: Path, name: str) -> Path:
    """Create a directory that nobody else has: `name`, or `name-2`, `name-3`, ... where that exists already."""
    for number in range(1, _OF_ONE_NAME):
        path = parent / (name if number == 1 else f"{name}-{number}")
        try:
            path.mkdir()
        except FileExistsError:
            continue
        return path
    raise OSError(f"{parent} already has {_OF_ONE_NAME - 1} directories named {name}")


def sync_directory(directory: Path) -> None:
    """Put the names in a directory on the disk, if the platform and the file system can do that."""
    try:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EBADF, errno.EINVAL, errno.ENOTSUP):
            raise


def find_state_home() -> Path:
    """Return the directory for the files of nodes that are kept when the machine restarts."""
    if given := os.environ.get(STATE):
        return private_directory(Path(given))
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "rolecall"


def private_directory(directory: Path) -> Path:
    """Return a directory, created if missing; raise `ConfigError` if other users can read it or write to it."""
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = directory.lstat()
    except OSError as error:
        raise ConfigError(str(directory), f"it cannot be used ({error.strerror})", hint=f"Set {STATE}") from None
    if not hasattr(os, "getuid"):  # on Windows, owner and mode say nothing: access lists are inherited
        return directory
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid():
        raise ConfigError(str(directory), "it belongs to another user", hint=f"Set {STATE} to a directory of yours")
    if status.st_mode & 0o077:
        raise ConfigError(str(directory), "other users can read it or write to it", hint=f"chmod 700 {directory}")
    return directory


def _mode_of(path: Path) -> int | None:
    """Return the permissions of a file, None where there is none."""
    try:
        status = path.stat()
    except OSError:  # which writing will meet again, if it matters
        return None
    return status.st_mode & 0o777 if stat.S_ISREG(status.st_mode) else None


def open_standard_streams() -> None:
    """Open /dev/null where standard input, output or error is closed.

    Otherwise the next file or socket to be opened gets its number: `print` would write to it, and libuv aborts the
    process when it closes one of these.
    """
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            stream = open(os.open(os.devnull, os.O_RDWR), mode, closefd=False)  # noqa: SIM115 - for as long as Python runs
            setattr(sys, name, stream)
            if getattr(sys, f"__{name}__") is None:
                setattr(sys, f"__{name}__", stream)


def find_module(name: str) -> ModuleType | None:
    """Return an imported module by the name that `name_module` gives it."""
    return sys.modules.get("__main__" if name == script_name() else name)


def name_module(name: str) -> str:
    """Return the name of a module for other processes, where the script is not `__main__`."""
    return (script_name() or name) if name == "__main__" else name


def script_name() -> str | None:
    """Return the name that a module has which is run as a script; other processes may find another one by it."""
    main = sys.modules["__main__"]
    spec, file = getattr(main, "__spec__", None), getattr(main, "__file__", None)
    if spec is not None:
        return str(spec.name)
    return None if file is None else os.path.splitext(os.path.basename(file))[0]  # Path takes ten times as long
