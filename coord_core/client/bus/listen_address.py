"""Decides where an endpoint listens, at which address others reach it, and which certificate it shows.

The rule is that of the servers: an address that other machines can reach needs TLS, unless the application says that the
network is trusted. Callers compare the certificate with the fingerprint in the registry, which they get from the cluster. So
any certificate will do: if the URL names none, the endpoint makes one.
"""

import asyncio
import hashlib
import hmac
import logging
import ssl
from dataclasses import dataclass

from coord_core.client.runtime.tls import unusable
from coord_core.client.url import ClientUrl, split_address
from coord_core.config.pem import load_from_memory, load_pair
from coord_core.config.values import format_address, is_loopback, parse_address
from coord_core.errors import InvalidRequest, ProtocolError
from coord_core.protocol.bus import Station

logger = logging.getLogger("coord.client")

_WILDCARD_HOSTS = ("0.0.0.0", "::", "")
_PEM_BEGIN, _PEM_END = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"


@dataclass(frozen=True, slots=True)
class ListenAddress:
    host: str
    #: The port to listen on; 0: any free port.
    port: int
    #: HOST:PORT that others connect to; empty: the address at which it listens.
    advertise: str = ""
    tls: ssl.SSLContext | None = None
    fingerprint: bytes = b""

    def endpoint(self, port: int) -> str:
        """Return the address that others connect to if it listens at this port."""
        return self.advertise or format_address(self.host, port)


def choose_listen_address(listen: str, advertise: str, own_host: str, url: ClientUrl, *, insecure: bool) -> ListenAddress:
    """Return where to listen; `own_host`: this machine's address as the cluster's nodes see it.

    Raises `InvalidRequest` if other machines could reach it without TLS, or an address is invalid; `InvalidConfig` for the TLS
    files.
    """
    host, port = _parse_host_port("listen", listen) if listen else (own_host, 0)
    if advertise:
        _, advertised = _parse_host_port("advertise", advertise)
        if not advertised:
            raise InvalidRequest(f"advertise={advertise!r} has no port: write HOST:PORT", field="advertise")
    elif host in _WILDCARD_HOSTS:
        raise InvalidRequest(
            f"listen={listen!r} means every address: name the one that other processes connect to with advertise=HOST:PORT",
            field="advertise",
        )
    if not listen and not advertise:
        _warn_if_unreachable(host, url)
    needs_tls = not is_loopback(host) and not insecure
    if needs_tls and not url.tls:
        raise InvalidRequest(
            f"other machines can reach {host}, so the bus needs TLS: use a cluster with TLS (coords://). "
            "Or open the bus with listen='127.0.0.1:0' for this machine only, or with insecure=True in a network that you trust",
            field="listen",
        )
    if not needs_tls and not url.cert:
        return ListenAddress(host, port, advertise)
    tls, fingerprint = _load_certificate(url)
    return ListenAddress(host, port, advertise, tls, fingerprint)


def check_certificate(transport: asyncio.BaseTransport, station: Station) -> None:
    """Raise `ProtocolError` if the peer's certificate differs from the one in the registry."""
    if not station.fingerprint:
        return
    shown: ssl.SSLObject = transport.get_extra_info("ssl_object")
    if not hmac.compare_digest(hashlib.sha256(shown.getpeercert(binary_form=True) or b"").digest(), station.fingerprint):
        raise ProtocolError(f"{station.endpoint} shows another certificate than the bus's registry has")


def _warn_if_unreachable(host: str, url: ClientUrl) -> None:
    if url.embedded or not is_loopback(host):
        return
    others = [address for address in url.addresses if not _is_local(address)]
    if others:
        logger.warning(
            "the bus registers %s, which other machines cannot reach, although the URL names %s: this process reaches the cluster "
            "over loopback. Before the first consumer, call bus.open('ADDRESS:0') with this machine's network address, or with "
            "127.0.0.1 if all senders run here (coord bus serve: --listen)",
            *(host, others[0]),
        )


def _is_local(address: str) -> bool:
    """Return whether an address means "this machine" on every machine."""
    host = split_address(address)[0].lower().removesuffix(".")
    return is_loopback(host) or host.endswith(".localhost") or host in _WILDCARD_HOSTS


def _parse_host_port(field: str, address: str) -> tuple[str, int]:
    try:
        return parse_address(address)
    except ValueError as error:
        raise InvalidRequest(f"{field} {address!r}: {error}", field=field) from None


def _load_certificate(url: ClientUrl) -> tuple[ssl.SSLContext, bytes]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        if url.cert:
            load_pair(context, url.cert, url.key)
            with open(url.cert, encoding="ascii", errors="replace") as file:
                text = file.read()
        else:
            from coord_core.config.issuing import unknown_pair

            certificate, key = unknown_pair("coord bus")
            load_from_memory(context, certificate, key)
            text = certificate.decode()
        first = text[text.index(_PEM_BEGIN) : text.index(_PEM_END) + len(_PEM_END)]
        return context, hashlib.sha256(ssl.PEM_cert_to_DER_cert(first)).digest()
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        raise unusable(url, error) from error
