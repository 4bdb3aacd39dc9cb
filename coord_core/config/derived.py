"""The authority and the access tokens that are derived from a cluster's secret (docs/adr/0083-one-secret.md).

Rule: a secret gives the same key, names and tokens in every release, because URLs and other nodes have them.
"""

import base64
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from coord_core.config.issuing import CURVE, NEVER, SigningKey, authority_certificate, host_name, issue, new_key, pem_of
from coord_core.config.secret import program_token_of, server_name

#: The order of the curve P-256 (NIST SP 800-186, 3.2.1.3).
_CURVE_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_AUTHORITY_VALID_FROM: Final = datetime(2000, 1, 1, tzinfo=UTC)
#: Certificates are valid from this long before they are made, so that clients can use a leader whose clock is ahead.  With the
#: longest lifetime, it stays below the 825 days that Apple's systems allow.
_BACKDATED: Final = timedelta(days=365)


class Derived:
    """The authority and the tokens of one secret."""

    def __init__(self, secret: str) -> None:
        def derive(purpose: str, length: int) -> bytes:
            return HKDF(hashes.SHA256(), length, salt=None, info=f"coord {purpose}".encode()).derive(secret.encode())

        # FIPS 186-5, A.2.1: with 64 bits more than the order has, the remainder is as good as uniform.
        self._key = ec.derive_private_key(int.from_bytes(derive("authority", 40)) % (_CURVE_ORDER - 1) + 1, CURVE)
        #: The authority's public key, as it appears in a URL.
        self.trust = _encode_base32(
            self._key.public_key().public_bytes(serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint)
        )
        #: The cluster's access token with all rights, in COORD_ADMIN_URL.
        self.token = _encode_base32(derive("client token", 20))
        #: The access token with the role `use`, in COORD_URL.
        self.program_token = program_token_of(self.token)
        #: The access token that only nodes have.
        self.node_token = _encode_base32(derive("node token", 20))
        self._build_authority_certificate = _build_authority_certificate(self.trust, self._key)

    @property
    def authority(self) -> str:
        """The authority's certificate, as PEM."""
        return pem_of(self._build_authority_certificate).decode()

    def issue(self, kind: str, name: str, hosts: Iterable[str], lifetime: timedelta) -> tuple[bytes, bytes]:
        """Return a certificate and its key for a process of this machine.  Hosts that no certificate can have are left out."""
        usable = [server_name(self.trust)]
        for host in (*hosts, socket.gethostname(), "localhost", "127.0.0.1", "::1"):
            with suppress(ValueError):
                host_name(host)
                usable.append(host)
        return issue(self._build_authority_certificate, self._key, kind, name, usable, datetime.now(UTC) + lifetime, _BACKDATED)


def authority_of(trust: str) -> str:
    """Return a certificate, as PEM, with which to verify nodes.  Raises `ValueError` if `trust` is no key.

    A trust anchor is a name and a key, and its own signature is not checked (RFC 5280, 6.1.1).  So any key can sign it.
    """
    return pem_of(_build_authority_certificate(trust, new_key())).decode()


def _build_authority_certificate(trust: str, signer: SigningKey) -> x509.Certificate:
    key = ec.EllipticCurvePublicKey.from_encoded_point(CURVE, base64.b32decode(trust.upper() + "==="))
    return authority_certificate(f"coord {trust}", key, signer, _AUTHORITY_VALID_FROM, NEVER)


def _encode_base32(data: bytes) -> str:
    return base64.b32encode(data).decode().rstrip("=").lower()


class Renewed[T]:
    """Holds a value with a short-lived certificate, and recreates it on access once a third of the lifetime is over.

    There is no timer.  So the certificate is right, too, after the machine has slept or its clock was corrected.  If the clock goes
    back by up to half a year, the certificate stays: the clock may be wrong now, and a new one would have expired for others.
    """

    def __init__(self, make: Callable[[], T], lifetime: timedelta) -> None:
        self._make = make
        self._renew_after = lifetime / 3
        self._made = datetime.now(UTC), make()

    def get(self) -> T:
        """Return the value, renewed if that is due.  Any thread may call this."""
        now = datetime.now(UTC)
        if not self._made[0] - _BACKDATED / 2 <= now < self._made[0] + self._renew_after:
            with suppress(OSError):  # if too many files are open, keep the old value; the next call tries again
                self._made = now, self._make()
        return self._made[1]
