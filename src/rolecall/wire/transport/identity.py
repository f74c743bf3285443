"""Node identities and their proofs: names and incarnations, the secret of a run, and TLS certificates."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import hashlib
import hmac
import os
import socket
import ssl
import sys
import urllib.parse
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from rolecall.core.errors import ConfigError, RolecallError
from rolecall.wire.transport.sockets import is_loopback

_NAME = r"\A[A-Za-z0-9_][A-Za-z0-9_.\-]{0,99}\Z"
_WORD = r"\A[!-~]{0,300}\Z"
_CAPABILITIES = 64


class NodeIdentity(msgspec.Struct, frozen=True):
    """One life of a node: its name, and a random number that a restart changes.

    `address` is where it listens, or None; `capabilities` are words for what it can do.
    """

    name: Annotated[str, Meta(pattern=_NAME)]
    incarnation: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    address: Annotated[str, Meta(pattern=_WORD)] | None = None
    capabilities: Annotated[tuple[Annotated[str, Meta(pattern=_WORD)], ...], Meta(max_length=_CAPABILITIES)] = ()

    @property
    def life(self) -> tuple[str, int]:
        """Name and incarnation, which tell lives apart and order them."""
        return self.name, self.incarnation

    def __str__(self) -> str:
        return self.name


def printable(text: str) -> str:
    """Return a text from elsewhere as it may stand in a log: on one line."""
    return "".join(char if char.isprintable() else "?" for char in text)


class LinkRefused(RolecallError):
    """Raised when a node does not want a link, or is not the node that it should be.

    `code` says which: "protocol", "secret", "certificate", "name", "fenced", "limit", "closing", "forgotten",
    "restarted", "linked", "malformed", or "tls": it hung up right after the TLS handshake.
    """

    def __init__(self, address: str, code: str, reason: str) -> None:
        super().__init__(f"{address}: {reason.rstrip('.')}.")
        self.address, self.code, self.reason = address, code, reason


class RefusedByPeer(LinkRefused):
    """Raised when it is the other node that does not want the link."""


class Unreachable(RolecallError):
    """Raised when nobody could be reached at an address, after several attempts.

    `is_refused` says whether a machine has answered there that nobody listens, `is_busy` whether somebody has taken the
    connection, and said nothing in time, `is_unknown` whether the host name could not be resolved.
    """

    def __init__(
        self,
        address: str,
        attempts: int,
        reason: str,
        *,
        is_refused: bool = False,
        is_busy: bool = False,
        is_unknown: bool = False,
    ) -> None:
        times = "once" if attempts == 1 else f"{attempts} times"
        hint = "Check its spelling and the name server." if is_unknown else "Is it running, and does it listen there?"
        super().__init__(f"{address}: no node could be reached, tried {times} ({reason.rstrip('.')}). {hint}")
        self.address, self.attempts, self.is_refused, self.is_busy = address, attempts, is_refused, is_busy


FINAL_CODES: Final = frozenset({"protocol", "secret", "certificate", "name", "fenced", "forgotten", "restarted"})
"""Refusals that trying again cannot change."""


# ------------------------------------------------------------------------------------------------------- process state


def _namespace() -> str:
    """Return what tells the PID namespace of this boot of this machine from all others, "" where there is no /proc."""
    try:
        boot, pids = Path("/proc/sys/kernel/random/boot_id").read_bytes(), os.stat("/proc/self/ns/pid").st_ino
    except OSError:
        return ""
    return hashlib.blake2b(b"%s %d" % (boot, pids), digest_size=8).hexdigest()


NAMESPACE: Final = _namespace()
"""Within it, a process id and a time of birth mean one process."""
_STATE: Final = 0
_THREADS: Final = 17
_BIRTH: Final = 19


def process_name() -> str:
    """Return the name of this process for its peers, "" on a system that cannot say more about it."""
    return f"{NAMESPACE}:{os.getpid()}" if NAMESPACE else ""


def local_pid(name: str) -> int | None:
    """Return the process id behind a name, None for a process elsewhere."""
    namespace, _, pid = name.partition(":")
    is_here = namespace == NAMESPACE != "" and pid.isascii() and pid.isdigit() and len(pid) < 10
    return int(pid) if is_here else None


def has_ended(pid: int) -> bool:
    """Return whether a process has ended, even if its parent has not asked for its exit code yet."""
    if sys.platform == "win32":
        return _has_ended_on_windows(pid)
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    except OSError, OverflowError:  # it belongs to another user, or the number is none
        pass
    status = _status(pid)
    return bool(status) and status[_STATE] in "ZX" and int(status[_THREADS]) <= 1  # threads may outlive the first


if sys.platform == "win32":
    import _winapi

    def _has_ended_on_windows(pid: int) -> bool:
        """Ask for the state of a process; `os.kill(pid, 0)` would send it Ctrl-C there."""
        try:
            handle = _winapi.OpenProcess(_winapi.SYNCHRONIZE, False, pid)
        except OSError as error:
            return not isinstance(error, PermissionError)
        try:
            return _winapi.WaitForSingleObject(handle, 0) == _winapi.WAIT_OBJECT_0
        finally:
            _winapi.CloseHandle(handle)


def _status(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the name of the process, none where the system does not say."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except OSError:
        return []


def birth(pid: int) -> str:
    """Return when a process began, "" where the system does not say."""
    status = _status(pid)
    return status[_BIRTH] if status else ""


def is_alive(pid: int, born: str) -> bool:
    """Return whether a process of this namespace lives, and is not a later one with the same id."""
    return not has_ended(pid) and birth(pid) == born


def is_stopped(pid: int) -> bool:
    """Return whether a process is stopped, as by Ctrl-Z or SIGSTOP."""
    return _status(pid)[:1] == ["T"]


_LINGER_S: Final = 0.5  # with unread data, closing at once would take the alert back
_alerts: contextvars.ContextVar[list[bytes]] = contextvars.ContextVar("alerts")
"""The alerts of a handshake; an empty one says that the other side has sent something."""

_TEXTS: Final = {
    "UNKNOWN_CA": "it was issued by an unknown authority",
    "CERTIFICATE_EXPIRED": "it is not valid now",
    "CERTIFICATE_REVOKED": "it has been revoked",
    "CERTIFICATE_REQUIRED": "there is none",
    "BAD_CERTIFICATE": "it is damaged, or not for this use",
    "CERTIFICATE_UNKNOWN": "it is not acceptable",
    "UNSUPPORTED_CERTIFICATE": "its type is not supported",
    "DECRYPT_ERROR": "it does not match its key",
}


class _Handshake(ssl.SSLObject):
    """One side of a connection, that keeps the alert with which its handshake has failed."""

    incoming: ssl.MemoryBIO
    outgoing: ssl.MemoryBIO
    alerts: list[bytes]

    def do_handshake(self) -> None:
        """See `ssl`."""
        if self.incoming.pending and not self.alerts:
            self.alerts.append(b"")
        try:
            super().do_handshake()
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise
        except ssl.SSLError:
            if self.alerts:
                self.alerts.append(self.outgoing.read())
            raise


class AlertingContext(ssl.SSLContext):
    """The TLS settings of a side that can tell why it refuses the other."""

    sslobject_class = _Handshake

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *args: Any, **options: Any) -> ssl.SSLObject:
        """See `ssl`."""
        made = super().wrap_bio(incoming, outgoing, *args, **options)
        assert isinstance(made, _Handshake)
        made.incoming, made.outgoing, made.alerts = incoming, outgoing, _alerts.get([])
        return made


class NothingSent(OSError):
    """Raised when a connection ends before its first byte, as that of a TCP probe does."""


async def telling(connection: socket.socket, handshake: Callable[[], Awaitable[object]]) -> None:
    """Await the handshake on an accepted connection; where it fails, send the alert, and raise what it raised."""
    alerts: list[bytes] = []
    _alerts.set(alerts)
    with connection.dup() as copy:
        try:
            await handshake()
        except OSError as error:
            if not alerts:
                raise NothingSent(str(error)) from error
            if isinstance(error, ssl.SSLError):
                with contextlib.suppress(OSError):
                    await _tell(copy, b"".join(alerts))
            raise


async def _tell(connection: socket.socket, alert: bytes) -> None:
    """Send the alert, and wait shortly for the other side to hang up."""
    loop = asyncio.get_running_loop()
    connection.setblocking(False)
    async with asyncio.timeout(_LINGER_S):
        await loop.sock_sendall(connection, alert)
        connection.shutdown(socket.SHUT_WR)
        while await loop.sock_recv(connection, 65_536):
            pass


def alert_text(error: BaseException | None) -> str | None:
    """Return what the other side's alert says of this side's certificate, None if it said nothing."""
    reason = (error.reason or "") if isinstance(error, ssl.SSLError) else ""
    _, _, name = reason.partition("_ALERT_")
    return _TEXTS.get(name)


# ------------------------------------------------------------------------------------------------------------ security

NODE_URI: Final = "rolecall:node:"
"""How a certificate names its node: this, and the name, as a URI among the subject's alternative names."""
ADMINISTRATORS: Final = ("conductor", "manager")
"""The names whose certificates control every node of an authority."""
SECRET_BYTES_MIN: Final = 16
_NONCE_BYTES: Final = 32


class TlsFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The files for mutual TLS, in PEM form: the authority all nodes trust, and this node's certificate and key."""

    authority: Path
    certificate: Path
    key: Path
    revocations: Path | None = None
    """The authority's revocation list, which need not exist yet; by default `ca.crl` beside `ca.pem`."""

    @property
    def revocation_file(self) -> Path:
        """The path of the revocation list."""
        return self.revocations or self.authority.with_suffix(".crl")

    @classmethod
    def in_directory(cls, directory: str | Path, node: str) -> TlsFiles:
        """Return the files that `rolecall certs` writes for `node` into `directory`."""
        folder = Path(directory)
        return cls(authority=folder / "ca.pem", certificate=folder / f"{node}.pem", key=folder / f"{node}.key")


# ----------------------------------------------------------------------------------------------------- secrets


def new_secret() -> bytes:
    """Return a secret for one run."""
    return os.urandom(32)


def new_nonce() -> bytes:
    """Return random bytes that a proof is made for."""
    return os.urandom(_NONCE_BYTES)


def check_secret(secret: bytes | None) -> None:
    """Raise `ConfigError` for a secret that can be guessed."""
    if secret is not None and len(secret) < SECRET_BYTES_MIN:
        raise ConfigError(
            "secret",
            f"it has {len(secret)} bytes, and {SECRET_BYTES_MIN} are needed",
            hint="Take rolecall.wire.transport.identity.new_secret()",
        )


def proof_of(secret: bytes, label: str, *parts: bytes | memoryview) -> bytes:
    """Return what shows knowledge of `secret` to whoever knows it as well, and tells nothing about it to others.

    It is HMAC-SHA256 over the label and the parts, each with its length before it.
    """
    proof = hmac.new(secret, digestmod=hashlib.sha256)
    for part in (label.encode(), *parts):
        proof.update(len(part).to_bytes(8, "big"))
        proof.update(part)
    return proof.digest()


def proves(proof: bytes | memoryview, secret: bytes, label: str, *parts: bytes | memoryview) -> bool:
    """Return whether `proof` was made with the same secret, label and parts."""
    return hmac.compare_digest(bytes(proof), proof_of(secret, label, *parts))


# --------------------------------------------------------------------------------------------------- addresses


def check_listening(host: str, tls: TlsFiles | None, secret: bytes | None) -> None:
    """Raise `ConfigError` where a node may not listen: plain text off this machine, or open to all its users."""
    if tls is not None:
        return
    if not is_loopback(host):
        raise ConfigError(
            f"listen on {host}",
            "other machines can reach this address, and without TLS anyone there could read the traffic or join",
            hint="Listen on 127.0.0.1, or create certificates with `rolecall certs init` and `rolecall certs issue`",
        )
    if secret is None:
        raise ConfigError(
            f"listen on {host}",
            "without a secret every user of this machine could join",
            hint="Give the nodes of the run a common secret, or certificates",
        )


# ---------------------------------------------------------------------------------------------------------- TLS


def tls_context(files: TlsFiles, *, listens: bool = False) -> ssl.SSLContext:
    """Return the TLS settings of a node that dials, or `listens`; raise `ConfigError` for files that cannot be used."""
    context = AlertingContext(ssl.PROTOCOL_TLS_SERVER if listens else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # certificates name nodes, which may change their address; see `certified_name`
    context.verify_mode = ssl.CERT_REQUIRED
    context.set_alpn_protocols(["h2"])
    for path in (files.authority, files.certificate, files.key):
        _check_readable(path)
    try:
        context.load_verify_locations(cafile=files.authority)
    except (ssl.SSLError, OSError) as error:
        raise ConfigError(str(files.authority), f"this is not a CA certificate ({_reason(error)})") from None
    try:
        context.load_cert_chain(files.certificate, files.key, password=str)  # rather than asking on the terminal
    except (ssl.SSLError, OSError) as error:
        raise ConfigError(
            str(files.certificate), f"it cannot be used with the key {files.key} ({_reason(error)})"
        ) from None
    return context


def _check_readable(path: Path) -> None:
    try:
        with path.open("rb"):
            pass
    except OSError as error:
        raise ConfigError(
            str(path),
            f"it cannot be read ({error.strerror})",
            hint="`rolecall certs issue NAME` writes it, as do `request` and `sign`",
        ) from None


def _reason(error: OSError) -> str:
    return error.reason if isinstance(error, ssl.SSLError) and error.reason else str(error)


class PeerCertificate(msgspec.Struct, frozen=True):
    """What decides whether a certificate is still valid; times are seconds since 1970."""

    node: str | None
    serial: int
    from_s: float
    until_s: float

    @classmethod
    def of(cls, certificate: Mapping[str, Any]) -> PeerCertificate:
        """Convert the result of `getpeercert`."""
        from_s, until_s = (ssl.cert_time_to_seconds(certificate[key]) for key in ("notBefore", "notAfter"))
        return cls(certified_name(certificate), int(certificate["serialNumber"], 16), from_s, until_s)

    def __str__(self) -> str:
        return f"the certificate of {self.node!r}"


def certified_name(certificate: Mapping[str, Any]) -> str | None:
    """Return the node that a certificate names, which `getpeercert` has read, or None if it names none, or several."""
    names = [
        urllib.parse.unquote(value[len(NODE_URI) :])
        for kind, value in certificate.get("subjectAltName", ())
        if kind == "URI" and value.startswith(NODE_URI)
    ]
    return names[0] if len(names) == 1 else None
