"""Makes what mutual TLS needs: an authority for the machines of one installation, and a certificate for each node.

Keys are elliptic (P-256), readable by their owner only and not encrypted. The authority's key is needed only to issue
certificates: keep it off the nodes.
"""

from __future__ import annotations

import datetime
import hashlib
import os
import urllib.parse
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from rolecall.core.errors import ConfigError, nearest
from rolecall.core.files import write_whole
from rolecall.core.ids import RoleId
from rolecall.wire.transport.identity import ADMINISTRATORS, NODE_URI, TlsFiles
from rolecall.wire.transport.revocations import RevocationList

_AUTHORITY_DAYS: Final = 3650
_NODE_DAYS: Final = 397
_ISSUED: Final = "ca.issued"  # all certificates, so that revoking a name covers those from before a renewal
_REQUEST_BYTES: Final = 16 << 10
_BACKDATED: Final = datetime.timedelta(hours=1)  # for clocks that are a little slow


class CertificateFacts(msgspec.Struct, frozen=True):
    """What a certificate says: the node it names (None for an authority), and when it is valid (UTC)."""

    node: str | None
    valid_from: datetime.datetime
    valid_until: datetime.datetime


# ------------------------------------------------------------------------------------------------------ making


def create_authority(
    directory: str | Path, *, name: str = "rolecall", days: int = _AUTHORITY_DAYS, now: datetime.datetime | None = None
) -> tuple[Path, Path]:
    """Write `ca.pem` and `ca.key` into `directory`, and return their paths.

    Raises `ConfigError` if either exists, since a new authority would invalidate all certificates of the old one.
    """
    folder = Path(directory)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(str(folder), f"the directory cannot be created ({error.strerror})") from None
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"{name} authority")])
    builder = _builder(subject, subject, key.public_key(), days, now)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_key_usage(authority=True), critical=True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    return _write(folder, "ca", builder.sign(key, hashes.SHA256()), key)


def issue(
    directory: str | Path, node: str, *, days: int = _NODE_DAYS, now: datetime.datetime | None = None
) -> TlsFiles:
    """Write `NODE.pem` and `NODE.key` into the directory that has the authority's files; return the paths.

    Raises `ConfigError` for an invalid node name, if a certificate of that name already exists, and if the
    authority is missing, damaged or expired.
    """
    folder = Path(directory)
    _check_name(node)
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = _certify(folder, node, key.public_key(), days, now)
    _write(folder, node, certificate, key)
    _record(folder, certificate)
    return TlsFiles.in_directory(folder, node)


def _certify(
    folder: Path, node: str, key: ec.EllipticCurvePublicKey, days: int, now: datetime.datetime | None
) -> x509.Certificate:
    authority, authority_key = _load_authority(folder)
    _check_valid(authority, folder / "ca.pem", now)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, node[:64])])
    builder = _builder(subject, authority.subject, key, days, now)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_key_usage(authority=False), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage(_BOTH_SIDES), critical=False)
    builder = builder.add_extension(_alternative_name(node), critical=False)
    builder = builder.add_extension(
        x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key()), critical=False
    )
    return builder.sign(authority_key, hashes.SHA256())


def _alternative_name(node: str) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName([x509.UniformResourceIdentifier(NODE_URI + urllib.parse.quote(node, safe=""))])


_BOTH_SIDES = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]  # either side may dial


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public_key: ec.EllipticCurvePublicKey,
    days: int,
    now: datetime.datetime | None,
) -> x509.CertificateBuilder:
    start = now or datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start - _BACKDATED)
        .not_valid_after(start + datetime.timedelta(days=days))
    )


def _key_usage(*, authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=authority,
        crl_sign=authority,
        encipher_only=False,
        decipher_only=False,
    )


def _check_name(node: str, where: str = "certs issue") -> None:
    try:
        RoleId.of(node, "node")
    except ValueError as error:
        raise ConfigError(where, str(error)) from None
    if node == "ca":
        raise ConfigError(where, "'ca' is the name of the authority's files", hint="Choose another name")


# ------------------------------------------------------------------------------------- requests and revocation


class SigningRequest(msgspec.Struct, frozen=True):
    """All that the authority takes from a request: a name and a public key."""

    path: Path
    node: str
    key: ec.EllipticCurvePublicKey

    @property
    def fingerprint(self) -> str:
        """The first half of the key's SHA-256, for the site and the authority to compare."""
        encoded = self.key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
        return hashlib.sha256(encoded).digest()[:16].hex("-", 2)


def create_request(folder: Path, node: str) -> SigningRequest:
    """Write `NODE.csr`, and `NODE.key` unless it exists; a renewal keeps the key."""
    _check_name(node, "certs request")
    folder.mkdir(parents=True, exist_ok=True)
    key_file, path = folder / f"{node}.key", folder / f"{node}.csr"
    if not key_file.exists():
        _create_key(key_file, ec.generate_private_key(ec.SECP256R1()))
    key = _load_key(key_file)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, node[:64])])
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject)
    signed = builder.add_extension(_alternative_name(node), critical=False).sign(key, hashes.SHA256())
    write_whole(path, [signed.public_bytes(serialization.Encoding.PEM)])
    return SigningRequest(path, node, key.public_key())


def _read_request(path: Path) -> SigningRequest:
    where, hint = str(path), "The site creates one with `rolecall certs request NAME`"
    try:
        with path.open("rb") as file:
            request = x509.load_pem_x509_csr(file.read(_REQUEST_BYTES))
        node, key, is_signed = _named(request), request.public_key(), request.is_signature_valid
    except OSError as error:
        raise ConfigError(where, f"it cannot be read ({error.strerror})", hint=hint) from None
    except (
        ValueError,
        UnsupportedAlgorithm,
        x509.InvalidVersion,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ):
        raise ConfigError(where, "this is not a certificate request", hint=hint) from None
    if not is_signed:
        raise ConfigError(where, "its signature is wrong, so it was changed after it was made", hint=hint)
    if node is None or not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ConfigError(where, f"a request needs a P-256 key and exactly one URI {NODE_URI}NAME", hint=hint)
    _check_name(node, where)
    if node != path.stem:
        problem = f"it asks for the name {node!r}, which is not the name of the file"
        raise ConfigError(where, problem, hint=f"If its sender should be {node!r}, rename it to {node}.csr")
    return SigningRequest(path, node, key)


def sign_requests(
    folder: Path, paths: Sequence[Path], *, days: int = _NODE_DAYS, admin: bool = False, replace: bool = False
) -> list[SigningRequest]:
    """Write `NODE.pem` for each request into the authority's directory; raise `ConfigError` before writing any.

    `admin` allows the names of administrators, and `replace` a new key for a name that has had a certificate.
    """
    authority, _ = _load_authority(folder)
    revoked = RevocationList.load(folder / "ca.crl", authority).revoked
    requests, issued = [_read_request(path) for path in paths], _list_issued(folder, authority)
    for request in requests:
        where, node = str(request.path), request.node
        # Some file systems ignore case, so that Manager.pem would replace manager.pem.
        if node.lower() == "ca":
            raise ConfigError(where, f"{node!r} is the name of the authority's files", hint="Choose another name")
        if node.lower() in ADMINISTRATORS and not admin:
            problem = f"it asks for the name {node!r}, whose certificate controls every node"
            raise ConfigError(where, problem, hint="If its sender should have that right, add --admin")
        if any(other.node.lower() == node.lower() and other.key != request.key for other in requests):
            raise ConfigError(where, f"another of these requests asks for {node!r} too", hint="Sign only one of them")
        if any(old.serial_number in revoked and old.public_key() == request.key for old in issued):
            hint = f"The site must move {node}.key away, and request again"
            raise ConfigError(where, "its key is that of a revoked certificate", hint=hint)
        keys = [old.public_key() for old in issued if str(_named(old)).lower() == node.lower()]
        if keys and request.key != keys[-1] and not replace:
            hint = f"If the site confirms the fingerprint {request.fingerprint}, add --replace"
            raise ConfigError(where, f"{node!r} already has a certificate with another key", hint=hint)
    for request in requests:
        certificate = _certify(folder, request.node, request.key, days, None)
        _record(folder, *[old for old in issued if _named(old) == request.node][-1:], certificate)
        write_whole(folder / f"{request.node}.pem", [certificate.public_bytes(serialization.Encoding.PEM)], mode=0o644)
    return requests


def revoke(folder: Path, targets: Sequence[str]) -> dict[int, CertificateFacts]:
    """Add all certificates of some names, or single `.pem` files, to `ca.crl`; return them by serial number."""
    authority, key = _load_authority(folder)
    issued, found = _list_issued(folder, authority), list[x509.Certificate]()
    for target in targets:
        if named := [certificate for certificate in issued if _named(certificate) == target]:
            found += named
        elif not target.endswith(".pem"):
            names = sorted({str(_named(certificate)) for certificate in issued})
            problem = f"there is no certificate of {target!r}.{nearest(target, names)}"
            raise ConfigError(str(folder), problem, hint="Give a node's name, or the path of its .pem file")
        elif _is_issued_by(certificate := load_certificate(Path(target)), authority):
            found.append(certificate)
        else:
            raise ConfigError(target, f"this is not a node's certificate from the authority of {folder / 'ca.pem'}")
    facts = {certificate.serial_number: _facts(certificate) for certificate in found}
    lock = folder / "ca.lock"  # of two commands at once, one would undo the other
    try:
        _create(lock, b"", 0o600)
    except FileExistsError:
        raise ConfigError(str(lock), "another `certs revoke` is running", hint="If not, delete this file") from None
    try:
        _record(folder, *found)
        RevocationList.load(folder / "ca.crl", authority).extend(facts, authority, key).save(folder / "ca.crl")
    finally:
        lock.unlink()
    return facts


def _record(folder: Path, *certificates: x509.Certificate) -> None:
    with (folder / _ISSUED).open("ab") as file:
        file.write(b"".join(certificate.public_bytes(serialization.Encoding.PEM) for certificate in certificates))


def _list_issued(folder: Path, authority: x509.Certificate) -> list[x509.Certificate]:
    """Return the known certificates of nodes, the oldest first. Earlier releases left only `NODE.pem`."""
    found: list[x509.Certificate] = []
    for path in (*folder.glob(_ISSUED), *sorted(folder.glob("*.pem"))):
        try:
            found += x509.load_pem_x509_certificates(_read(path))
        except ValueError:
            if path.name == _ISSUED:
                raise ConfigError(str(path), "this record of certificates is damaged", hint="Restore it") from None
    ours = (certificate for certificate in dict.fromkeys(found) if _is_issued_by(certificate, authority))
    return sorted(ours, key=lambda certificate: certificate.not_valid_before_utc)


def _is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature:
        return False
    return _named(certificate) is not None


# ------------------------------------------------------------------------------------------------------- files


def _write(
    folder: Path, stem: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey
) -> tuple[Path, Path]:
    paths = folder / f"{stem}.pem", folder / f"{stem}.key"
    for path in paths:
        if path.exists():
            raise ConfigError(str(path), "the file already exists", hint="To replace it, move it away first")
    _create_key(paths[1], key)
    _create(paths[0], certificate.public_bytes(serialization.Encoding.PEM), 0o644)
    return paths


def _create_key(path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    _create(path, private, 0o600)


def _create(path: Path, content: bytes, mode: int) -> None:
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)


def _load_authority(folder: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    certificate = load_certificate(folder / "ca.pem")
    key = _load_key(folder / "ca.key")
    if key.public_key() != certificate.public_key():
        raise ConfigError(str(folder / "ca.key"), f"it does not belong to {folder / 'ca.pem'}")
    return certificate, key


def _load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(_read(path), password=None)
    except (ValueError, TypeError) as error:
        raise ConfigError(str(path), f"this is not a private key ({error})") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError(str(path), "this is not an elliptic-curve key, as `rolecall certs` creates them")
    return key


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(
            str(path), f"it cannot be read ({error.strerror})", hint="`rolecall certs init` creates an authority"
        ) from None


def load_certificate(path: Path) -> x509.Certificate:
    """Read a certificate file; raise `ConfigError` if it is none."""
    try:
        return x509.load_pem_x509_certificate(_read(path))
    except ValueError as error:
        raise ConfigError(str(path), f"this is not a certificate ({error})") from None


# ----------------------------------------------------------------------------------------------------- reading


def read_certificate(path: str | Path) -> CertificateFacts:
    """Return the fields of a certificate file; raise `ConfigError` if it is not a certificate."""
    return _facts(load_certificate(Path(path)))


def check_own_certificate(files: TlsFiles, node: str, *, now: datetime.datetime | None = None) -> None:
    """Raise `ConfigError` if peers would refuse this node: wrong name, wrong authority, not valid now."""
    certificate, authority = load_certificate(files.certificate), load_certificate(files.authority)
    named = _facts(certificate).node
    if named != node:
        found = f"it names the node {named!r}" if named else "it names no node"
        raise ConfigError(
            str(files.certificate), f"{found}, and this node is {node!r}", hint=f"`rolecall certs issue {node}`"
        )
    if not _is_issued_by(certificate, authority):
        raise ConfigError(str(files.certificate), f"it was not issued by the authority of {files.authority}")
    _check_valid(certificate, files.certificate, now)
    _check_valid(authority, files.authority, now)


def _facts(certificate: x509.Certificate) -> CertificateFacts:
    return CertificateFacts(_named(certificate), certificate.not_valid_before_utc, certificate.not_valid_after_utc)


def _named(certificate: x509.Certificate | x509.CertificateSigningRequest) -> str | None:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    nodes = [urllib.parse.unquote(uri[len(NODE_URI) :]) for uri in uris if uri.startswith(NODE_URI)]
    return nodes[0] if len(nodes) == 1 else None


def _check_valid(certificate: x509.Certificate, path: Path, now: datetime.datetime | None) -> None:
    facts, time = _facts(certificate), now or datetime.datetime.now(datetime.UTC)
    if time > facts.valid_until:
        raise ConfigError(str(path), f"it expired on {facts.valid_until:%Y-%m-%d %H:%M} UTC", hint="Issue a new one")
    if time < facts.valid_from:
        raise ConfigError(
            str(path), f"it is not valid before {facts.valid_from:%Y-%m-%d %H:%M} UTC", hint="Is the clock right?"
        )
