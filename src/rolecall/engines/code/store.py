"""The code that the nodes of a site have received, and its operator's approvals. All of it blocks.

Each archive has a directory named by its hash, with the sources in `files/`, `receipt.json`, and perhaps `approved`.
"""

from __future__ import annotations

import datetime
import re
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal, TypeAlias

import msgspec

from rolecall.core.errors import ConfigError
from rolecall.core.files import write_whole
from rolecall.engines.code.archive import Archive, check_archive, hash_archive, list_sources, read_archive
from rolecall.wire.transport.identity import printable

CodeStatus: TypeAlias = Literal["waiting", "approved", "changed"]

MAX_UNAPPROVED: Final = 20
"""The oldest unapproved archives beyond this number are deleted, so that a conductor cannot fill the disk."""


class Receipt(msgspec.Struct, frozen=True):
    """When an archive first arrived (UTC), for which application and at which node."""

    received: str = ""
    application: str = ""
    node: str = ""


class CodeStore:
    """A directory of archives, which several nodes and the command `rolecall code` may use at once."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def add(self, archive: Archive, application: str, node: str) -> str:
        """Store an archive unless it is there, and return its hash; raise `ConfigError` if it is not valid."""
        check_archive(archive)
        digest = hash_archive(archive)
        if digest in self:
            return digest
        unapproved = [other for other in self.list_hashes() if not self.is_approved(other)]
        for other in unapproved[: 1 - MAX_UNAPPROVED]:
            shutil.rmtree(self.directory / other, ignore_errors=True)
        now = datetime.datetime.now(datetime.UTC).isoformat(timespec="microseconds")
        with tempfile.TemporaryDirectory(dir=self.directory, prefix=".") as scratch:
            entry = Path(scratch, digest)
            for path, content in archive.items():
                file = entry / "files" / path
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(content)
            (entry / "receipt.json").write_bytes(msgspec.json.encode(Receipt(now, printable(application[:100]), node)))
            try:
                entry.rename(self.directory / digest)
            except OSError:
                if digest not in self:  # or another node has stored it meanwhile
                    raise
        return digest

    def __contains__(self, digest: str) -> bool:
        return (self.directory / digest).is_dir()

    def list_hashes(self) -> list[str]:
        """Return the hashes of all archives, the oldest first."""
        found = [entry.name for entry in self.directory.glob("*") if re.fullmatch("[0-9a-f]{64}", entry.name)]
        return sorted(found, key=lambda digest: self.read_receipt(digest).received)

    def find(self, prefix: str) -> str:
        """Return the one hash that begins with `prefix`, or raise `ConfigError`."""
        found = [digest for digest in self.list_hashes() if prefix and digest.startswith(prefix.lower())]
        if len(found) != 1:
            problem = f"{len(found) or 'no'} hashes in {self.directory} begin with it"
            hint = "Copy one from `rolecall code list`, as the node's user and with its --code-dir"
            raise ConfigError(f"code {prefix!r}", problem, hint=hint)
        return found[0]

    def locate(self, digest: str) -> Path:
        """Return the directory with the sources of an archive."""
        return self.directory / digest / "files"

    def read_receipt(self, digest: str) -> Receipt:
        """Return the receipt of an archive; an empty one if it is damaged."""
        with suppress(OSError, ValueError, msgspec.MsgspecError):
            return msgspec.json.decode((self.directory / digest / "receipt.json").read_bytes(), type=Receipt)
        return Receipt()

    def read(self, digest: str) -> Archive:
        """Return an archive; raise `ConfigError` if its files no longer have its hash."""
        with suppress(OSError, ConfigError):
            if hash_archive(archive := read_archive(list_sources(self.locate(digest)))) == digest:
                return archive
        hint = "Delete this directory. The node then stores the code again, for a new approval"
        raise ConfigError(str(self.directory / digest), "its files have changed since they arrived", hint=hint)

    def read_status(self, digest: str) -> CodeStatus:
        """Return whether an archive is intact and approved."""
        try:
            self.read(digest)
        except ConfigError:
            return "changed"
        return "approved" if self.is_approved(digest) else "waiting"

    def is_approved(self, digest: str) -> bool:
        """Return whether the operator has approved a hash."""
        with suppress(OSError), (self.directory / digest / "approved").open("rb") as file:
            return file.read(len(digest) + 1) == digest.encode()
        return False

    def approve(self, digest: str) -> None:
        """Approve an archive; raise `ConfigError` if the files that the operator could read are not its own."""
        self.read(digest)
        mark = self.directory / digest / "approved"
        write_whole(mark, [digest.encode()])
        mark.chmod(0o644)  # the node's user must be able to read an approval by root

    def withdraw(self, digest: str) -> None:
        """Remove an approval, if there is one."""
        (self.directory / digest / "approved").unlink(missing_ok=True)
