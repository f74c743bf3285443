"""The runs and nodes of this machine: a small file for each, which only its owner can read.

The directory may hold other files too, and entries of processes that this one cannot see: those of a container, or of
another machine where the directory is shared. Only an entry whose process is known to have ended is removed.
"""

from __future__ import annotations

import hashlib
import os
import platform
import re
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Literal

import msgspec

from rolecall.core.errors import ConfigError
from rolecall.core.files import STATE, private_directory, write_whole
from rolecall.wire.transport.identity import NAMESPACE, birth, is_alive

_MACHINE: Final = NAMESPACE or platform.node()
_BYTES_MAX: Final = 64 << 20  # an entry names every node, of which there may be millions
_SAFE = re.compile(r"[^A-Za-z0-9_.-]+")


class RunEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A run or a node of this machine, by default of this process, with the address and secret of its control service.

    `born` distinguishes the process from a later one with the same `pid`, which means the process on `machine` only.
    `began_s` is in seconds since 1970. A node has no `engine` and no `run_dir`, a run no `listen`.
    """

    kind: Literal["run", "node"]
    name: str
    address: str
    secret: bytes
    nodes: tuple[str, ...] = ()
    engine: str | None = None
    run_dir: str | None = None
    listen: str | None = None
    pid: int = msgspec.field(default_factory=os.getpid)
    born: str = msgspec.field(default_factory=lambda: birth(os.getpid()))
    began_s: float = msgspec.field(default_factory=time.time)
    machine: str = _MACHINE

    @property
    def id(self) -> str:
        """The name of a node, or that of a run with the number of its process."""
        return self.name if self.kind == "node" else f"{self.name}-{self.pid}"

    @property
    def is_local(self) -> bool:
        """Whether this process can see if the entry's process is alive."""
        return self.machine == _MACHINE

    @property
    def is_alive(self) -> bool:
        """Whether its process is alive, as far as this one can see."""
        return self.is_local and is_alive(self.pid, self.born)

    @property
    def is_published(self) -> bool:
        """Whether it is alive and has a file: one of several nodes in a process may end before the others."""
        return self.is_alive and _path(self).exists()


def state_directory(environment: Mapping[str, str] | None = None) -> Path:
    """Return the directory of this user's files: $ROLECALL_STATE, or one that is gone after a restart."""
    environment = os.environ if environment is None else environment
    if given := environment.get(STATE):
        return Path(given)
    runtime = environment.get("XDG_RUNTIME_DIR")
    if runtime and Path(runtime).is_dir():
        return Path(runtime) / "rolecall"
    # Windows has no user ids, and a temporary directory for each user.
    return Path(tempfile.gettempdir()) / (f"rolecall-{os.getuid()}" if hasattr(os, "getuid") else "rolecall")


@contextmanager
def publish(entry: RunEntry) -> Iterator[Path]:
    """Keep a file with an entry while the body runs.

    Raises:
        ConfigError: the directory cannot be written to, or other users could.
    """
    private_directory(state_directory())
    path = _path(entry)
    try:
        write_whole(path, [msgspec.json.encode(entry)], mode=0o600)
    except OSError as error:
        raise ConfigError(str(path), f"it cannot be written ({error.strerror})", hint=f"Set {STATE}") from None
    try:
        yield path
    finally:
        path.unlink(missing_ok=True)


def entries() -> list[RunEntry]:
    """Return the entries of live processes, the oldest first; remove those of processes that have ended.

    Raises:
        ConfigError: other users could write to the directory.
    """
    directory = state_directory()
    if not directory.is_dir():
        return []
    private_directory(directory)
    found = []
    for path in sorted(directory.glob("*.json")):
        entry = _read(path)
        if entry is None or not entry.is_local:
            continue
        if entry.is_alive:
            found.append(entry)
        elif path == _path(entry):  # a copy has another name
            path.unlink(missing_ok=True)
    return sorted(found, key=lambda entry: entry.began_s)


def _path(entry: RunEntry) -> Path:
    """Return the file of an entry, whose name is unique among processes and machines."""
    unique = "\0".join((entry.name, str(entry.pid), entry.born, entry.machine))
    digest = hashlib.blake2b(unique.encode(errors="surrogatepass"), digest_size=4).hexdigest()
    return state_directory() / f"{_SAFE.sub('-', entry.name)[:80]}-{entry.pid}-{digest}.json"


def _read(path: Path) -> RunEntry | None:
    """Return the entry in a file, None if it holds none."""
    try:
        with path.open("rb") as file:
            return msgspec.json.decode(file.read(_BYTES_MAX), type=RunEntry)
    except OSError, msgspec.MsgspecError:
        return None
