"""The privacy ledger: the conductor records each release of a private run before it happens.

A run and all runs that are resumed from it have one account. Its ledger is a set of releases with unique ids, so copies
are merged by their union. Each checkpoint holds a copy, and each file `privacy-ledger-ACCOUNT.jsonl` is one, with a
line `{"id": ..., "release": {...}, "crc32": ...}` for each release.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import secrets
import threading
import zlib
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, BinaryIO, Final

import anyio.to_thread
import msgspec
import numpy as np

from rolecall.core.errors import DataError
from rolecall.core.files import sync_directory
from rolecall.core.privacy_account import PrivacyAccount, PrivacyRelease, Spending
from rolecall.core.tensor_buffers import Array

LEDGER_FILE: Final = "privacy-ledger-{}.jsonl"
_ANY_ROLE: Final = ""
_LOST: Final = "-lost-"
"""In the id of the rounds that `lost_rounds=` has added."""
_START: Final = b'{"id":"'
_READ_ONLY: Final = (errno.EACCES, errno.EPERM, errno.EROFS)
_DAMAGED_HINT: Final = "Restore the file, or delete the damaged lines and add their rounds with `lost_rounds=`"

logger = logging.getLogger(__name__)


class LedgerCopy(msgspec.Struct, frozen=True):
    """A ledger in a checkpoint; `origin` is the directory that gets the releases of all runs of the account."""

    account: Annotated[str, msgspec.Meta(pattern=r"\A[\w-]{1,64}\Z")]
    origin: str
    releases: dict[str, PrivacyRelease] = {}

    @classmethod
    def unpack(cls, packed: Array, source: Path) -> LedgerCopy:
        """Return the ledger in the checkpoint `source`; raise `DataError` if it is damaged."""
        try:
            return msgspec.msgpack.decode(packed.data, type=cls)
        except msgspec.DecodeError as error:
            raise DataError(source, f"its privacy ledger is damaged: {error}", "Use another checkpoint") from error


class _Line(msgspec.Struct, frozen=True):
    id: str
    release: msgspec.Raw
    crc32: int


class Ledger:
    """The releases of an account. Without an `account`, they are kept in memory only."""

    def __init__(self, account: str | None = None, origin: Path | None = None) -> None:
        self._account, self._origin = account, origin
        self._run = secrets.token_hex(8)
        self._releases: dict[str, PrivacyRelease] = {}
        self._lost: dict[str, PrivacyRelease] = {}
        """Rounds with unknown settings; the next release of their role decides what they cost."""
        self._accounts = defaultdict[str, PrivacyAccount](PrivacyAccount)
        self._started: set[str] = set()
        self._found: dict[Path, set[str]] = {}
        self._unwritten: dict[Path, list[str]] = {}
        self._lock = threading.Lock()

    # ------------------------------------------------------------------------------------------ before the run

    def merge(self, releases: Iterable[tuple[str, PrivacyRelease]]) -> None:
        """Add the releases, by id, that the ledger does not have yet."""
        for id, release in releases:
            if id in self._releases:
                continue
            if release.mechanism == "unknown":
                self._lost[id] = release
                continue
            self._lost.pop(id, None)
            self._releases[id] = release
            self._accounts[release.role].add(release)
            for ids in self._unwritten.values():
                ids.append(id)

    def read(self, directory: Path) -> set[str]:
        """Merge the account's file in a directory, if any, and return its ids; raise `DataError` if it is damaged."""
        file = directory / LEDGER_FILE.format(self._account)
        if file not in self._found:
            releases = _read_file(file) if os.path.isfile(file) else []
            self._found[file] = {id for id, release in releases if release.mechanism != "unknown"}
            self.merge(releases)
        return self._found[file]

    def write_to(self, directories: Iterable[Path]) -> None:
        """Merge the files in these directories, and keep the ledger there from now on; the first is the run's own."""
        for directory, written in {directory: self.read(directory) for directory in directories}.items():
            file = directory / LEDGER_FILE.format(self._account)
            self._unwritten[file] = [id for id in self._releases if id not in written]
        self._found.clear()

    # ------------------------------------------------------------------------------------------ during the run

    async def record(self, release: PrivacyRelease, lost_rounds: int) -> Spending:
        """Record a release, and return what its role has spent with it once that is on the disk.

        `lost_rounds` are charged with a role's first release in this run.

        Raises:
            ConfigError: the release cannot be accounted together with the earlier ones.
            DataError: the ledger cannot be written, so the release must not happen.
        """
        return await anyio.to_thread.run_sync(self._record, release, lost_rounds)

    def _record(self, release: PrivacyRelease, lost_rounds: int) -> Spending:
        with self._lock:
            role, account = release.role, self._accounts[release.role]
            account.require_composable(release)
            lost = [(id, each.count) for id, each in self._lost.items() if each.role in (role, _ANY_ROLE)]
            if lost_rounds and role not in self._started:
                if any(_LOST in id and each.count == lost_rounds for id, each in self._releases.items()):
                    text = "privacy: lost_rounds=%d is added again. If these are the same rounds, %s."
                    logger.warning(text, lost_rounds, "give privacy= again without lost_rounds; --resume keeps it")
                lost.append((f"{self._run}{_LOST}{len(self._started)}", lost_rounds))
            self._started.add(role)
            self.merge([(id, account.estimate_lost(count, release)) for id, count in lost])
            if release.round > account.round + 1:  # rounds that did not pass through a mechanism
                self._add(PrivacyRelease(role, release.round - 1, "none"))
            if release.count:
                self._add(release)
            self._flush()
            return account.summarize()

    def _add(self, release: PrivacyRelease) -> None:
        self.merge([(f"{self._run}-{len(self._releases) + 1}", release)])

    def _flush(self) -> None:
        for number, (file, ids) in enumerate(list(self._unwritten.items())):
            try:
                _append(file, b"".join(_encode_line(id, self._releases[id]) for id in ids))
            except OSError as error:
                problem = f"the privacy ledger cannot be written ({error.strerror or error})"
                if number == 0 or error.errno not in (errno.ENOENT, *_READ_ONLY):
                    raise DataError(file, f"{problem}, so the round is not run", "Fix that, and resume") from error
                del self._unwritten[file]
                if error.errno in _READ_ONLY:
                    logger.warning("%s: %s; a later resume from there may not count this run's rounds", file, problem)
            ids.clear()

    @property
    def file_name(self) -> str:
        """The name of the account's file in any directory."""
        return LEDGER_FILE.format(self._account)

    @property
    def directories(self) -> list[Path]:
        """The directories in which the ledger is kept."""
        return [file.parent for file in self._unwritten]

    def export(self, directory: Path) -> Path | None:
        """Write the whole ledger for a conductor elsewhere, and return its file; None without an account."""
        if self._account is None:
            return None
        file = directory / self.file_name
        file.write_bytes(b"".join(_encode_line(*each) for each in (self._releases | self._lost).items()))
        return file

    def absorb(self, directory: Path) -> None:
        """Record the releases in the file of a conductor elsewhere; raises `DataError`."""
        with self._lock:
            self.merge(_read_file(directory / self.file_name))
            self._flush()

    def pack(self) -> Array | None:
        """Return the copy for a checkpoint, or None if the run has no account; blocks."""
        if self._account is None:
            return None
        with self._lock:
            copy = LedgerCopy(self._account, str(self._origin), self._releases | self._lost)
        return np.frombuffer(msgspec.msgpack.encode(copy), np.uint8)


def _encode_line(id: str, release: PrivacyRelease) -> bytes:
    encoded = msgspec.json.encode(release)
    return msgspec.json.encode(_Line(id, msgspec.Raw(encoded), zlib.crc32(id.encode() + encoded))) + b"\n"


def _decode_line(text: bytes) -> tuple[str, PrivacyRelease]:
    line = msgspec.json.decode(text, type=_Line)
    if zlib.crc32(line.id.encode() + bytes(line.release)) != line.crc32:
        raise ValueError("its checksum does not match its content")
    return line.id, msgspec.json.decode(line.release, type=PrivacyRelease)


def _read_file(file: Path) -> list[tuple[str, PrivacyRelease]]:
    releases = []
    try:
        with file.open("rb") as lines:
            for number, text in enumerate(lines, 1):
                try:
                    releases.append(_decode_line(text) if text.endswith(b"\n") else _decode_torn_line(text, number))
                except (ValueError, msgspec.DecodeError) as error:
                    problem = f"the privacy ledger is damaged: {error}"
                    raise DataError(f"{file}:{number}", problem, _DAMAGED_HINT) from error
    except OSError as error:
        raise DataError(file, f"the privacy ledger cannot be read ({error.strerror or error})") from error
    return releases


def _decode_torn_line(text: bytes, number: int) -> tuple[str, PrivacyRelease]:
    """Return a lost round for the start of a line: the file may have been cut after the release had happened."""
    if not _START.startswith(text[: len(_START)]) or text.count(_START) > 1 or b"\0" in text:
        raise ValueError("it does not end with a release")
    named = re.match(rb'([\w-]+)"', text[len(_START) :])
    return named[1].decode() if named else f"torn-{number}-{len(text)}", PrivacyRelease(_ANY_ROLE, 0, "unknown")


def _append(file: Path, lines: bytes) -> None:
    """Append lines in place of a torn last one, and return when they are on the disk; raises `OSError`."""
    with file.open("a+b") as opened:
        with suppress(ImportError, OSError):  # not every platform and file system has locks
            import fcntl

            fcntl.flock(opened, fcntl.LOCK_EX)  # runs that resume from one checkpoint may write side by side
        is_new = _drop_torn_line(opened) == 0
        opened.write(lines)
        opened.flush()
        os.fsync(opened.fileno())
    if is_new:
        with suppress(OSError):  # nor can every one synchronize a directory
            sync_directory(file.parent)


def _drop_torn_line(opened: BinaryIO) -> int:
    """Truncate a file after its last whole line, and return its size."""
    size = opened.seek(0, os.SEEK_END)
    opened.seek(max(0, size - 1))
    if opened.read(1) in (b"", b"\n"):
        return size
    opened.seek(0)
    return opened.truncate(opened.read().rfind(b"\n") + 1)
