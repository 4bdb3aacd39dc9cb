"""Valid and invalid certificates, as a company's own certificate authority would issue them.

All pass the strict checks of Python (RFC 5280), unless a test asks for a defect.
"""

import datetime
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from coord_core.config import TlsConfig


class Authority:
    """A certificate authority, which issues certificates for 127.0.0.1 by default.  Its own certificate is in `file`."""

    def __init__(self, folder: Path, *, issuer: Authority | None = None, key_usage: bool = True) -> None:
        """`issuer`: None for a self-signed root.  `key_usage`: without this extension, clients refuse the certificate."""
        folder.mkdir()
        self._folder = folder
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _x509_name(f"authority of {folder.name}")
        self._issuer = issuer or self
        builder = _certificate_builder(self._name, self._key, self._issuer, hours=24).add_extension(
            x509.BasicConstraints(ca=True, path_length=None), critical=True
        )
        if key_usage:
            builder = builder.add_extension(_key_usage(signs=True), critical=True)
        self.certificate = builder.sign(self._issuer._key, hashes.SHA256())
        self.file = folder / "ca.pem"
        self.file.write_bytes(_pem(self.certificate))

    def self_signed(self) -> TlsConfig:
        """Return this authority's own certificate with its key."""
        key_file = self._folder / "ca.key"
        key_file.write_bytes(_pem_of_key(self._key))
        return TlsConfig(self.file, key_file)

    def issue(
        self,
        name: str,
        address: str = "127.0.0.1",
        *,
        for_servers_only: bool = False,
        begins_in_hours: float = -1,
        hours: float = 1,
        password: bytes = b"",
        uri: str = "",
    ) -> TlsConfig:
        """Issue a certificate that is valid for `hours`.  The file also has an intermediate authority's own certificate.

        `uri`: names a node or a client.  Without it, the certificate is like those of release 0.1.0.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, *([] if for_servers_only else [ExtendedKeyUsageOID.CLIENT_AUTH])]
        certificate = (
            _certificate_builder(_x509_name(name), key, self, begins_in_hours=begins_in_hours, hours=hours)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(
                x509.SubjectAlternativeName([_host_name(address), *([x509.UniformResourceIdentifier(uri)] if uri else [])]),
                critical=False,
            )
            .sign(self._key, hashes.SHA256())
        )
        cert_file, key_file = self._folder / f"{name}.pem", self._folder / f"{name}.key"
        cert_file.write_bytes(_pem(certificate) + (b"" if self._issuer is self else _pem(self.certificate)))
        key_file.write_bytes(_pem_of_key(key, password))
        return TlsConfig(cert_file, key_file, self.file)


def _certificate_builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, issuer: Authority, *, begins_in_hours: float = -1, hours: float
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer._name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now + datetime.timedelta(hours=min(begins_in_hours, hours - 1)))
        .not_valid_after(now + datetime.timedelta(hours=hours))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer._key.public_key()), critical=False)
    )


def _key_usage(*, signs: bool) -> x509.KeyUsage:
    others = ("content_commitment", "key_encipherment", "data_encipherment", "key_agreement", "encipher_only", "decipher_only")
    return x509.KeyUsage(digital_signature=not signs, key_cert_sign=signs, crl_sign=signs, **dict.fromkeys(others, False))


def _x509_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _pem_of_key(key: ec.EllipticCurvePrivateKey, password: bytes = b"") -> bytes:
    hidden = serialization.BestAvailableEncryption(password) if password else serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, hidden)
