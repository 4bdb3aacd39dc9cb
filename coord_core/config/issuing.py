"""Makes X.509 certificates, for `coord tls` and for the processes that make their own.

The certificates have the key identifiers and key usages that the strict checks of Python and OpenSSL require
(RFC 5280, sections 4.2.1.1 to 4.2.1.12).
"""

import ipaddress
import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

SigningKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

#: Browsers accept no Ed25519 in certificates.
CURVE: Final = ec.SECP256R1()
#: Certificates are valid from this long before now, because clocks differ.
CLOCK_SKEW: Final = timedelta(hours=1)
#: The expiry date of a certificate that does not expire (RFC 5280, 4.1.2.5).
NEVER: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
#: Matches a host name, but not one with a port or a space, and not a URL.  Other mistakes in a host name are noticed only when a
#: client connects.
_HOST_PATTERN = re.compile(r"[A-Za-z0-9*_][A-Za-z0-9_.-]{0,252}")


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(CURVE)


def authority_certificate(
    name: str, key: ec.EllipticCurvePublicKey, signer: SigningKey, begins: datetime, ends: datetime
) -> x509.Certificate:
    """Return the certificate of an authority with this name and key."""
    return (
        _certificate_builder(name, _common_name(name), key, begins, ends)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .sign(signer, hashes.SHA256())
    )


def issue(
    authority: x509.Certificate,
    signer: SigningKey,
    kind: str,
    name: str,
    hosts: Iterable[str],
    ends: datetime,
    backdated: timedelta = CLOCK_SKEW,
) -> tuple[bytes, bytes]:
    """Return a new certificate and its key, as PEM, for incoming and outgoing connections.

    `kind`: `NODE_URI` or `CLIENT_URI`.  Raises `ValueError` if a host is invalid.
    """
    key, names = new_key(), [x509.UniformResourceIdentifier(kind + name), *map(host_name, dict.fromkeys(hosts))]
    certificate = (
        _certificate_builder(name, authority.subject, key.public_key(), datetime.now(UTC) - backdated, ends)
        .add_extension(_authority_key_identifier(authority), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .sign(signer, hashes.SHA256())
    )
    return pem_of(certificate), pem_of_key(key)


def unknown_pair(name: str) -> tuple[bytes, bytes]:
    """Return a certificate that no authority knows, and its key: for a process that others know by its fingerprint."""
    key = new_key()
    begun = _certificate_builder(name, _common_name(name), key.public_key(), datetime.now(UTC) - CLOCK_SKEW, NEVER)
    return pem_of(begun.sign(key, hashes.SHA256())), pem_of_key(key)


def host_name(host: str) -> x509.GeneralName:
    """Raises `ValueError` if a certificate cannot be for this host."""
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        # A name that ends with a number is a mistyped address: there is no such top-level domain (RFC 3696, section 2).
        if not _HOST_PATTERN.fullmatch(host) or host.rpartition(".")[2].isdigit():
            raise ValueError(f"{host!r} is neither an address nor a host name; write it without a port") from None
        return x509.DNSName(host)


def pem_of(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def pem_of_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _certificate_builder(
    subject: str, issuer: x509.Name, key: ec.EllipticCurvePublicKey, begins: datetime, ends: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(_common_name(subject))
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(ends)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _authority_key_identifier(authority: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    """Return the authority's key identifier for its certificates.  It must be the one in the authority's own certificate."""
    try:
        own = authority.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())  # type: ignore[arg-type]
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
