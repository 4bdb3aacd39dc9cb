"""Checks whether clients and other nodes will accept a node's certificate.

The standard library verifies certificates only in a handshake.  So this module runs a handshake in memory, between a client and the
node.  The node asks for a certificate, as nodes do among each other.
"""

import contextlib
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coord_core.access.identity import named_in
from coord_core.config.pem import load_authorities, load_pair
from coord_core.config.validation import WILDCARDS, host_of
from coord_core.wire.certificates import explain_verify_error

if TYPE_CHECKING:
    from coord_core.config.model import ServerConfig

#: X509_V_FLAG_NO_CHECK_TIME of OpenSSL.  The standard library has no name for it.
_NO_CHECK_TIME = 0x200000

_UNKNOWN_AUTHORITY_ADVICE = (
    "the authority in tls.ca must have signed it; if an intermediate authority has, add the certificate of that one to the "
    "file tls.cert"
)


def certificate_error(config: ServerConfig) -> str:
    """Return why others will refuse the node's certificate; empty if no reason is known.

    The TLS files must be readable.  Without `tls.ca`, only the dates and the host names are checked, because it is not known which
    authorities the others trust.
    """
    return _verification_error(config, ssl.VERIFY_DEFAULT, "others") or _certificate_names_error(config)


def strict_verification_error(config: ServerConfig) -> str:
    """Return why only clients will refuse a certificate that `certificate_error` has found right.

    `ssl.create_default_context` sets these flags, so certificates must follow RFC 5280.  Nodes do not check this.
    """
    return _verification_error(config, ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN, "clients")


def authority_warning(config: ServerConfig) -> str:
    """Return a warning if a node has its authority from a secret, and also an access token that it does not need."""
    if config.has_secret and not config.tls.enabled and (config.token or config.token_file):
        where = f"token_file {config.token_file}" if config.token_file else "token"
        return f"{where} gives access to everything, also after a change of the secret: a node with a secret does not need it"
    return ""


def _certificate_names_error(config: ServerConfig) -> str:
    """Return why other nodes will refuse the certificate for the names in it."""
    tls = config.tls
    if tls.cert is None or tls.key is None or tls.ca is None:
        return ""
    showing = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_pair(showing, tls.cert, tls.key)
    fault = named_in(shown_by(showing, tls.cert)).mismatch_for(config.name, must_name=config.nodes_need_names)
    return fault and f"tls.cert {tls.cert}: other nodes will refuse it: {fault}"


def shown_by(showing: ssl.SSLContext, cert: Path) -> Mapping[str, Any]:
    """Return the node's own certificate, in the form of `ssl.SSLObject.getpeercert`.  Its file is `cert`.

    The standard library can read only certificates from a successful handshake.  So this does a handshake in memory.
    """
    asking = lenient()
    load_authorities(asking, cert)
    shown = shake_hands(asking, showing).getpeercert()
    assert shown is not None
    return shown


def lenient() -> ssl.SSLContext:
    """Return the context of a client that ignores the dates and names of certificates.  It trusts nobody yet."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
    return context


def _verification_error(config: ServerConfig, flags: ssl.VerifyFlags, others: str) -> str:
    tls = config.tls
    if tls.cert is None or tls.key is None:
        return ""
    asking, showing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    asking.verify_flags |= flags
    load_pair(showing, tls.cert, tls.key)
    if tls.ca is None:
        load_authorities(asking, tls.cert)
        asking.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    else:
        load_pair(asking, tls.cert, tls.key)
        showing.verify_mode = ssl.CERT_REQUIRED
        for side in (asking, showing):
            load_authorities(side, tls.ca)
    for host in _advertised_hosts(config):
        try:
            shake_hands(asking, showing, host)
        except (ssl.SSLError, ValueError) as error:  # ValueError means that the host name is invalid for a certificate
            why = (
                explain_verify_error(error, _UNKNOWN_AUTHORITY_ADVICE) if isinstance(error, ssl.SSLCertVerificationError) else error
            )
            return f"tls.cert {tls.cert}: {others} will refuse it when they connect to {host}: {why}"
    return ""


def shake_hands(asking: ssl.SSLContext, showing: ssl.SSLContext, host: str | None = None) -> ssl.SSLObject:
    """Run a handshake in memory and return the client's side.  Raises `ssl.SSLError` if either side refuses."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = asking.wrap_bio(to_client, to_server, server_hostname=host)
    server = showing.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server, client, server, client):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client


def _advertised_hosts(config: ServerConfig) -> list[str]:
    """Return the hosts to which clients and other nodes connect, without those of invalid addresses."""
    for_clients = config.advertise or config.listen
    for_nodes = config.peer_advertise or (config.advertise if config.shares_port else "") or config.peer_listen or config.listen
    hosts = dict.fromkeys(map(host_of, (for_clients, for_nodes)))
    return [host for host in hosts if host is not None and host not in WILDCARDS]
