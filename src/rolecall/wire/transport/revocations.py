"""The revocation list of an authority: a standard X.509 CRL, which anybody may pass on because it is signed."""

from __future__ import annotations

import datetime
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from rolecall.core.errors import ConfigError
from rolecall.core.files import write_whole

MAX_BYTES: Final = 64 << 10
"""About 1,600 certificates. The 15 connection frames of one chunk must fit its header."""
_DAMAGE: Final = (ValueError, TypeError, x509.InvalidVersion, x509.DuplicateExtension, UnsupportedAlgorithm)


class RevocationList(NamedTuple):
    """A verified list, by default an empty one. A later list has a higher `number`; `revoked` is by serial number."""

    number: int = -1
    revoked: Mapping[int, datetime.datetime] = {}
    der: bytes = b""

    @classmethod
    def parse(cls, content: bytes, authority: x509.Certificate, where: str) -> RevocationList:
        """Read PEM or DER; raise `ConfigError` unless it is a list that the authority has signed."""
        hint = "Replace it with the ca.crl of this authority, or delete it if there is none"
        try:
            crl = (x509.load_der_x509_crl if content.startswith(b"\x30") else x509.load_pem_x509_crl)(content)
            if not crl.is_signature_valid(cast(Any, authority.public_key())):
                raise ConfigError(where, "this revocation list was not signed by the authority of ca.pem", hint=hint)
            number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        except (*_DAMAGE, x509.ExtensionNotFound):
            raise ConfigError(where, "this is not a numbered revocation list", hint=hint) from None
        der = crl.public_bytes(serialization.Encoding.DER)
        if len(der) > MAX_BYTES:
            problem = f"a list of {len(crl):,} revoked certificates exceeds the limit of {MAX_BYTES:,} bytes"
            raise ConfigError(where, problem, hint="Create a new authority")
        return cls(number, {entry.serial_number: entry.revocation_date_utc for entry in crl}, der)

    @classmethod
    def load(cls, path: Path, authority: x509.Certificate) -> RevocationList:
        """Read a file as `parse` does; a missing file is an empty list."""
        try:
            with path.open("rb") as file:
                return cls.parse(file.read(4 * MAX_BYTES), authority, str(path))
        except FileNotFoundError:
            return cls()
        except OSError as error:
            raise ConfigError(str(path), f"the revocation list cannot be read ({error.strerror})") from None

    def save(self, path: Path) -> None:
        """Replace a file with this list, atomically."""
        write_whole(path, [x509.load_der_x509_crl(self.der).public_bytes(serialization.Encoding.PEM)], mode=0o644)

    def extend(
        self, serials: Iterable[int], authority: x509.Certificate, key: ec.EllipticCurvePrivateKey
    ) -> RevocationList:
        """Return the next list, which revokes these serial numbers too."""
        now = datetime.datetime.now(datetime.UTC)
        number = max(self.number + 1, int(now.timestamp()))  # still the newest if the authority has lost its file
        builder = x509.CertificateRevocationListBuilder().issuer_name(authority.subject).last_update(now)
        builder = builder.next_update(max(now, authority.not_valid_after_utc))
        builder = builder.add_extension(x509.CRLNumber(number), critical=False)
        for serial, date in {**dict.fromkeys(serials, now), **self.revoked}.items():
            entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(date)
            builder = builder.add_revoked_certificate(entry.build())
        signed = builder.sign(key, hashes.SHA256())
        return self.parse(signed.public_bytes(serialization.Encoding.DER), authority, "certs revoke")
