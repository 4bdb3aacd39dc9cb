"""Loads certificates and keys from PEM files, and says what is wrong with files that cannot be used.

OpenSSL's own errors are of little help: for swapped files, an encrypted key and an empty file it says "PEM lib".
"""

import codecs
import os
import ssl
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from coord_core.config.text_files import Unreadable, read_text, why_unreadable

#: The settings for a node's TLS files.  Error messages refer to the files by these names.
OF_NODE = ("tls.cert", "tls.key", "tls.ca")


def load_pair(context: ssl.SSLContext, cert: str | Path, key: str | Path) -> None:
    """Load a certificate and its key.  Raises `OSError` (`ssl.SSLError` is one) or `ValueError`; see `tls_file_errors`."""
    with unmarked(cert) as cert_file, unmarked(key) as key_file:
        # Without a password, OpenSSL would ask for one on the terminal.
        context.load_cert_chain(cert_file, key_file, password=lambda: "")


def load_from_memory(context: ssl.SSLContext, certificate: bytes, key: bytes) -> None:
    """Load a certificate and its key, which the standard library takes only from a file.  Raises `OSError`."""
    with _memory_file(certificate + key) as file:
        context.load_cert_chain(file)


def load_authorities(context: ssl.SSLContext, ca: str | Path) -> None:
    """Load the certificates that the context trusts.  Raises `OSError`; see `tls_file_errors`."""
    with unmarked(ca) as file:
        context.load_verify_locations(file)


@contextmanager
def unmarked(path: str | Path) -> Iterator[str | Path]:
    """Yield the path of the file, or of a copy without byte-order marks: OpenSSL skips a certificate behind one."""
    content = Path(path).read_bytes() if os.path.isfile(path) else b""  # do not read a pipe here, because it can be read only once
    if codecs.BOM_UTF8 not in content:
        yield path
        return
    with _memory_file(content.replace(codecs.BOM_UTF8, b"")) as copy:
        yield copy


@contextmanager
def _memory_file(content: bytes) -> Iterator[str]:
    """Yield the path of a file with this content.  Without `memfd_create`, it is a temporary one that only this user can read."""
    if hasattr(os, "memfd_create"):
        with open(os.memfd_create("pem"), "wb", buffering=0) as file:
            file.write(content)
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        with tempfile.NamedTemporaryFile(buffering=0) as named:
            named.write(content)
            yield named.name


def ignore_invalid_server_names() -> None:
    """Silence errors about invalid server names.  Call it once in a process with an `sni_callback`, or any client can fill its log.

    Python ends a handshake if the name that it asks for is not ASCII, and prints a traceback.
    """
    report = sys.unraisablehook

    def hook(unraisable: sys.UnraisableHookArgs) -> None:
        is_name = isinstance(unraisable.object, bytes) or "servername" in (unraisable.err_msg or "")
        if not (is_name and unraisable.exc_type is UnicodeDecodeError):
            report(unraisable)

    sys.unraisablehook = hook


def tls_file_errors(
    cert: str | Path | None, key: str | Path | None, ca: str | Path | None, names: tuple[str, str, str] = OF_NODE
) -> Iterator[str]:
    """Yield each error of the files; None: there is no such file.  `names`: what the user calls them."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    of_cert, of_key, of_ca = names
    unreadable = [*_read_errors(of_cert, cert), *_read_errors(of_key, key)]
    yield from unreadable
    if cert and key and not unreadable:
        try:
            load_pair(context, cert, key)
        except (OSError, ValueError) as error:
            why = f"{of_cert} {cert} and {of_key} {key}: {_explain_load_error(error, Path(cert), Path(key))}"
            yield from [*_text_errors(of_cert, cert), *_text_errors(of_key, key)] or [why]
    unreadable = [*_read_errors(of_ca, ca)]
    yield from unreadable
    if ca and not unreadable:
        try:
            load_authorities(context, ca)
        except ssl.SSLError as error:
            why = f"{of_ca} {ca} is not a file with certificates (PEM): {error.reason or error}"
            yield from [*_text_errors(of_ca, ca)] or [why]


def _read_errors(name: str, path: str | Path | None) -> Iterator[str]:
    try:
        if path:
            Path(path).read_bytes()
    except OSError as error:
        yield f"{name} {path} cannot be read: {why_unreadable(error)}"


def _text_errors(name: str, path: str | Path) -> Iterator[str]:
    """Only for a file that OpenSSL has refused: it accepts any bytes around the PEM blocks."""
    try:
        read_text(path)
    except Unreadable as error:
        yield f"{name} {path} cannot be read as PEM: {error}"


def _explain_load_error(error: Exception, cert: Path, key: Path) -> str:
    reason = getattr(error, "reason", None)
    in_cert, in_key = cert.read_bytes(), key.read_bytes()
    if reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
        return "the key does not belong to the certificate"
    if b" PRIVATE KEY-----" in in_cert and b"BEGIN CERTIFICATE-----" in in_key and in_cert != in_key:
        return "the first file has the key, and the second the certificate: swap them"
    if b"BEGIN ENCRYPTED " in in_key or b"Proc-Type: 4,ENCRYPTED" in in_key:
        return f"the key has a password; write it without one: openssl pkey -in {key} -out NEW_FILE"
    return f"not a certificate and its key (PEM, without a password): {reason or error}"
