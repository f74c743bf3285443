"""Keeps the links of a long-lived node in step with its certificates: renewal, expiry and revocation.

TLS checks a certificate once, when a connection begins, and links last for weeks.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509

from rolecall.core.errors import ConfigError
from rolecall.wire.link.frames import RevocationsFrame
from rolecall.wire.link.link import Link
from rolecall.wire.transport import certificates
from rolecall.wire.transport.connection import Connection
from rolecall.wire.transport.identity import PeerCertificate, TlsFiles, tls_context
from rolecall.wire.transport.revocations import RevocationList

logger = logging.getLogger(__name__)

CAPABILITY: Final = "revocations"
"""Announces that a node understands `RevocationsFrame`."""
_DAY_S: Final = 86_400
_WARNING_S: Final = 30 * _DAY_S
_unsaved: Final[dict[tuple[Path, x509.Certificate], RevocationList]] = {}
"""Lists that could not be written, by file and authority, for the next incarnation of a node in this process."""


class _OwnFiles(NamedTuple):
    dialling: ssl.SSLContext
    listening: ssl.SSLContext
    certificate: PeerCertificate
    authority: x509.Certificate


class LinkTrust:
    """The certificate of one node, and its judgement of those of its peers. `links` is a live view by name.

    The constructor reads files, and raises `ConfigError` if they cannot be used.
    """

    def __init__(self, files: TlsFiles, node: str, links: Mapping[str, Link]) -> None:
        self._files, self._node, self._links = files, node, links
        self._stamps = self._read_stamps()
        self._own = self._load_own()
        self._list = RevocationList.load(files.revocation_file, self._own.authority)
        self._saved_number = self._list.number
        self._revoked = set(self._list.revoked)
        self._peers: dict[Link, tuple[PeerCertificate, ssl.SSLContext | None]] = {}
        self._outdated: list[ssl.SSLContext] = []
        self._warned_s: dict[str, float] = {}
        self._file_problem = ""
        self._apply(_unsaved.get((files.revocation_file, self._own.authority), self._list))

    def context(self, *, listens: bool = False) -> ssl.SSLContext:
        """Return the TLS settings for a new connection."""
        return self._own.listening if listens else self._own.dialling

    def find_problem(self, certificate: PeerCertificate) -> str | None:
        """Return why a certificate that TLS has accepted is no longer valid, or None."""
        if certificate.serial in self._revoked:
            return f"{certificate} has been revoked"
        now_s = time.time()
        if now_s > certificate.until_s:
            return f"{certificate} expired on {_format_time(certificate.until_s)}"
        if now_s > (until_s := self._own.authority.not_valid_after_utc.timestamp()):
            return f"the certificate of the authority expired on {_format_time(until_s)}"
        return None

    @property
    def own_revocation(self) -> str | None:
        """What to tell the operator if this node's own certificate has been revoked."""
        if self._own.certificate.serial not in self._revoked:
            return None
        return (
            f"this node's certificate {self._files.certificate} has been revoked. For a new one, move its key away "
            f"and run `rolecall certs request {self._node}`"
        )

    # ------------------------------------------------------------------------------------------------------- links

    def watch(self, link: Link, connection: Connection) -> None:
        """Remember the certificates of a link's new connection, and send the peer the revocation list."""
        if (found := connection.certificate) is not None:
            certificate = PeerCertificate.of(found)
            self._peers[link] = certificate, connection.tls
            self._warn_of_expiry(certificate)
            self._send_list(link)

    def receive(self, content: bytes, sender: str) -> None:
        """Apply a revocation list and pass it on; raise `ConfigError` unless the authority has signed it."""
        if content != self._list.der:
            self._apply(RevocationList.parse(content, self._own.authority, sender))

    def _apply(self, received: RevocationList) -> None:
        self._revoked.update(received.revoked)
        if received.number > self._list.number:
            self._list = received
            logger.info("%s: new revocation list; revoked certificates: %d", self._node, len(received.revoked))
            for link in list(self._links.values()):
                self._send_list(link)
                link.flush()  # a revoked peer gets it too, and stops dialling
        self._check_links()

    def _send_list(self, link: Link) -> None:
        if self._list.der and link.connected and CAPABILITY in link.peer.capabilities:
            link.send(RevocationsFrame(self._list.der))

    def _check_links(self) -> None:
        self._peers = {link: known for link, known in self._peers.items() if link.ended is None}
        for link, (certificate, context) in list(self._peers.items()):
            if (problem := self.find_problem(certificate)) is not None:
                link.mark_lost(problem)
            elif link.connected and context in self._outdated:
                # The session resumes on a new connection, which shows the peer the new certificate.
                link.connection_lost("this node's certificate has been renewed")
            else:
                self._warn_of_expiry(certificate)

    # ------------------------------------------------------------------------------------------------------- files

    async def refresh(self) -> None:
        """Use files that have changed, save a received list, and end the links that are no longer valid."""
        stamps = await asyncio.to_thread(self._read_stamps)
        if stamps != self._stamps or self._file_problem:
            self._stamps, problems = stamps, []
            for reload in (self._reload_own, self._reload_list):
                try:
                    await reload()
                except ConfigError as error:
                    problems.append(str(error))
            problem = " ".join(problems)
            if problem and problem == self._file_problem:  # not at once: the files may be being copied
                self._warn(f"{problem} What was read before stays in use.")
            self._file_problem = problem
        self._check_links()
        self.warn_of_own()
        await self.save()

    def _read_stamps(self) -> list[tuple[int, ...]]:
        files, stamps = self._files, list[tuple[int, ...]]()
        for path in (files.authority, files.certificate, files.key, files.revocation_file):
            with suppress(OSError):
                status = path.stat()
                stamps.append((status.st_ino, status.st_mtime_ns, status.st_ctime_ns, status.st_size))
        return stamps

    def _load_own(self) -> _OwnFiles:
        files = self._files
        for _ in range(3):
            stamps = self._read_stamps()
            contexts = tls_context(files), tls_context(files, listens=True)
            certificates.check_own_certificate(files, self._node)
            own, authority = map(certificates.load_certificate, (files.certificate, files.authority))
            if stamps == self._read_stamps():  # else the contexts may hold another certificate than `own`
                return _OwnFiles(*contexts, _summarize(own, self._node), authority)
        raise ConfigError(str(files.certificate), "it keeps changing while it is read")

    async def _reload_own(self) -> None:
        old, new = self._own, await asyncio.to_thread(self._load_own)
        if (new.certificate, new.authority) == (old.certificate, old.authority):
            return
        self._own = new
        logger.info("%s: using a new certificate, valid until %s", self._node, _format_time(new.certificate.until_s))
        if new.authority.public_key() == old.authority.public_key():
            self._outdated += (old.dialling, old.listening)
        else:  # connections stay, since the peers may not know the new authority yet
            self._list = RevocationList()
            self._saved_number = self._list.number

    async def _reload_list(self) -> None:
        found = await asyncio.to_thread(RevocationList.load, self._files.revocation_file, self._own.authority)
        self._saved_number = found.number
        self._apply(found)

    async def save(self) -> None:
        """Write a received list to the disk, so that it holds after a restart."""
        newest, path = self._list, self._files.revocation_file

        def write() -> None:
            if RevocationList.load(path, self._own.authority).number < newest.number:  # others may share the file
                newest.save(path)

        if newest.number > self._saved_number:
            try:
                await asyncio.to_thread(write)
            except (OSError, ConfigError) as error:
                _unsaved[path, self._own.authority] = newest
                self._warn(f"the revocation list cannot be saved ({error}). Make {path} writable to keep it.")
            self._saved_number = newest.number

    # ---------------------------------------------------------------------------------------------------- warnings

    def warn_of_own(self) -> None:
        """Warn if this node's certificate is revoked, or if it or that of the authority expires soon."""
        if (revocation := self.own_revocation) is not None:
            self._warn(revocation)
        self._warn_of_expiry(self._own.certificate)
        self._warn_of_expiry(_summarize(self._own.authority, "ca"), "Create a new authority, and new certificates")

    def _warn_of_expiry(
        self, certificate: PeerCertificate, hint: str = "Renew it with `rolecall certs request` and `sign`"
    ) -> None:
        if 0 < certificate.until_s - time.time() < min(_WARNING_S, (certificate.until_s - certificate.from_s) / 3):
            self._warn(f"{certificate} expires on {_format_time(certificate.until_s)}, which ends its links. {hint}.")

    def _warn(self, text: str) -> None:
        """Log a warning, at most once a day."""
        if time.time() - self._warned_s.get(text, 0) > _DAY_S:
            self._warned_s[text] = time.time()
            logger.warning("%s: %s", self._node, text)


def _summarize(certificate: x509.Certificate, name: str) -> PeerCertificate:
    validity = certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
    return PeerCertificate(name, certificate.serial_number, *validity)


def _format_time(time_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(time_s))
