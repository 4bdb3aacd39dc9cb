"""The console's certificate for HTTPS, which can be replaced without a restart."""

import logging
import ssl
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Final

from coord_core.access.identity import CLIENT_URI
from coord_core.config.derived import Derived, Renewed
from coord_core.config.pem import load_from_memory, load_pair, tls_file_errors
from coord_core.config.stamps import stamp_of
from coord_core.errors import InvalidConfig

logger = logging.getLogger("coord.console")

LIFETIME: Final = timedelta(days=7)


def dynamic_context(present: Callable[[], ssl.SSLContext]) -> ssl.SSLContext:
    """Return a context for a listening socket.  Each handshake continues with the context that `present` returns then."""

    def choose(connection: ssl.SSLObject, *_: object) -> None:
        connection.context = present()

    context = _server_context()
    context.sni_callback = choose  # OpenSSL also calls this if the client sends no server name
    return context


class DerivedCertificate:
    """Makes a certificate that the cluster's authority signs.  It makes a new one when that is due, or when the hosts change."""

    def __init__(self, secret: Derived, get_hosts: Callable[[], tuple[str, ...]]) -> None:
        self._secret = secret
        self._get_hosts = get_hosts
        self._hosts = get_hosts()
        self._renewed = Renewed(partial(self._issue, self._hosts), LIFETIME)

    def __call__(self) -> ssl.SSLContext:
        hosts = self._get_hosts()
        if hosts != self._hosts:
            with suppress(OSError):  # if too many files are open, keep the old certificate; the next call tries again
                self._renewed = Renewed(partial(self._issue, hosts), LIFETIME)
                self._hosts = hosts
        return self._renewed.get()

    def _issue(self, hosts: tuple[str, ...]) -> ssl.SSLContext:
        context = _server_context()
        load_from_memory(context, *self._secret.issue(CLIENT_URI, "console", hosts, LIFETIME))
        return context


class CertificateFiles:
    """Reloads the certificate and key when their files change.  If the new files are unusable, it keeps the previous pair."""

    def __init__(self, cert: Path, key: Path) -> None:
        """Raises `InvalidConfig`."""
        self._files = cert, key
        self._stamps = [*map(stamp_of, self._files)]
        self._context = self._load_files()

    def __call__(self) -> ssl.SSLContext:
        if (stamps := [*map(stamp_of, self._files)]) != self._stamps:
            self._stamps = stamps
            try:
                self._context = self._load_files()
                logger.info("the console has read again: %s, %s", *self._files)
            except InvalidConfig as error:
                logger.warning("%s; the console goes on with what the files had", error.message)
        return self._context

    def _load_files(self) -> ssl.SSLContext:
        cert, key = self._files
        try:
            load_pair(context := _server_context(), cert, key)
        except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
            why = "; ".join(tls_file_errors(cert, key, None, ("--tls-cert", "--tls-key", ""))) or error
            problem = f"the certificate {cert} or its key cannot be used: {why}"
            raise InvalidConfig(problem, faults=[problem]) from error
        return context


def _server_context() -> ssl.SSLContext:
    return ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
