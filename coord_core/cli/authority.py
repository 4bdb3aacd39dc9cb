"""A certificate authority in a directory.

Rules: no file is overwritten that may still be in use.  A private key is never readable by others, not even for a moment.  Problems
of a certificate are reported here, not later by the nodes that refuse it.
"""

import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from coord_core.access.identity import CLIENT_URI, NODE_URI, CertificateNames, named_in
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.files import write
from coord_core.config.issuing import CLOCK_SKEW, SigningKey, authority_certificate, issue, new_key, pem_of, pem_of_key
from coord_core.config.text_files import Unreadable, read_text

AUTHORITY_DAYS = 3650
#: The validity of a node's certificate: the longest that all TLS clients accept.
NODE_DAYS = 825
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


@dataclass(frozen=True, slots=True)
class Certificate:
    file: Path
    hosts: Sequence[str]
    ends: datetime
    #: Whether the certificate's validity was shortened, because its authority expires earlier.
    ends_with_authority: bool


class Authority:
    """A certificate authority in a directory.  Every method raises `CommandFailed` if files are missing, or exist already."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._certificate_file = directory / "ca.pem"
        self._key_file = directory / "ca.key"

    def found(self) -> list[Path]:
        """Create the authority's files and an access token, and return their paths."""
        token = self._directory / "token"
        files = [self._certificate_file, self._key_file, token]
        for file in files:
            if file.exists():
                raise CommandFailed(Exit.CONFLICT, f"{file} already exists, and a cluster may use it; choose another --dir")
        self._directory.mkdir(parents=True, exist_ok=True)
        key, now = new_key(), datetime.now(UTC)
        ends = now + timedelta(days=AUTHORITY_DAYS)
        certificate = authority_certificate("coord authority", key.public_key(), key, now - CLOCK_SKEW, ends)
        written = pem_of(certificate), pem_of_key(key), secrets.token_hex(32).encode() + b"\n"
        write(dict(zip(files, written, strict=True)), secret=[self._key_file, token])
        return files

    def issue(self, name: str, hosts: Sequence[str], *, renew: bool = False, for_client: bool = False) -> Certificate:
        """Make a certificate for a node, or for a client.  Both can use it for incoming and outgoing connections."""
        if not _NAME.fullmatch(name) or name == "ca":
            raise CommandFailed(
                Exit.USAGE, f"{name!r} cannot be used as a file name: use letters, digits, '.', '_' and '-', and not 'ca'"
            )
        authority, signing = self._load_certificate_and_key()
        file, key_file = self._directory / f"{name}.pem", self._directory / f"{name}.key"
        if not renew and (taken := next((each for each in (file, key_file) if each.exists()), None)):
            raise CommandFailed(Exit.CONFLICT, f"{taken} already exists; to replace it, use --renew")
        old_hosts, old_names = _read_certificate_names(file) if renew else ([], CertificateNames())
        if old_names.nodes if for_client else old_names.clients:
            is_for, other = ("node", "client") if for_client else ("client", "node")
            raise CommandFailed(
                Exit.CONFLICT, f"{file} is the certificate of a {is_for}: use `coord tls {is_for}`, or another name for the {other}"
            )
        if not (hosts := hosts or old_hosts) and not for_client:
            raise CommandFailed(
                Exit.USAGE, "--host is missing: give the host names or IP addresses to which clients and nodes connect"
            )
        ends = min(datetime.now(UTC) + timedelta(days=NODE_DAYS), authority.not_valid_after_utc)
        try:
            certificate, key = issue(authority, signing, CLIENT_URI if for_client else NODE_URI, name, hosts, ends)
        except ValueError as error:
            raise CommandFailed(Exit.USAGE, str(error)) from None
        write({key_file: key, file: certificate}, secret=[key_file])
        return Certificate(file, hosts, ends, ends_with_authority=ends == authority.not_valid_after_utc)

    def _load_certificate_and_key(self) -> tuple[x509.Certificate, SigningKey]:
        try:
            certificate = x509.load_pem_x509_certificate(_read_pem(self._certificate_file))
            key = serialization.load_pem_private_key(_read_pem(self._key_file), None)
        except (ValueError, TypeError) as error:
            raise CommandFailed(Exit.FAILED, f"the authority in {self._directory} cannot be read: {error}") from error
        if not isinstance(key, SigningKey):
            raise CommandFailed(
                Exit.USAGE, f"{self._key_file} is neither an RSA key nor an elliptic curve key, which this command needs"
            )
        if key.public_key() != certificate.public_key():
            raise CommandFailed(Exit.CONFLICT, f"{self._key_file} is not the key of {self._certificate_file}")
        if certificate.not_valid_after_utc <= datetime.now(UTC):
            raise CommandFailed(
                Exit.CONFLICT,
                f"{self._certificate_file} has expired, so nobody accepts new certificates from it: make another authority with "
                "`coord tls init --dir`, and copy its ca.pem to all nodes and clients",
            )
        return certificate, key


def _read_pem(file: Path) -> bytes:
    """Return a file of the authority.  Raises `CommandFailed`."""
    try:
        return read_text(file).encode()
    except Unreadable as error:
        if isinstance(error.__cause__, FileNotFoundError):
            advice = "make a certificate authority with `coord tls init`, or give its --dir"
            raise CommandFailed(Exit.NOT_FOUND, f"{file} is missing: {advice}") from error
        raise CommandFailed(Exit.FAILED, f"{file} cannot be read: {error}") from error


def _read_certificate_names(file: Path) -> tuple[list[str], CertificateNames]:
    """Return the hosts of a certificate, and the node or client that it names; nothing if the file does not exist."""
    try:
        old = x509.load_pem_x509_certificate(file.read_bytes())
        names = old.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except FileNotFoundError, ValueError, x509.ExtensionNotFound:
        return [], CertificateNames()
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    hosts = [*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))]
    return hosts, named_in({"subjectAltName": [("URI", uri) for uri in uris]})
