"""Makes the TLS contexts of a node, from its files or from a secret.

A certificate is for clients and for other nodes.  With files, clients verify it and the host name, and if there is an authority
(`tls.ca`), nodes verify each other in both directions.  With a secret, nodes always do.
"""

import ssl
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from ssl import SSLContext

from coord_core.access.entries import hash_of
from coord_core.access.identity import NODE_URI
from coord_core.config import ServerConfig, TlsConfig
from coord_core.config.certificates import shown_by
from coord_core.config.pem import load_authorities, load_from_memory, load_pair, tls_file_errors
from coord_core.config.secret import server_name
from coord_core.config.validation import WILDCARDS, host_of
from coord_core.errors import InvalidConfig
from coord_core.wire.tls_handshake import NODE_PROTOCOL


@dataclass(frozen=True, slots=True)
class Contexts:
    """The TLS contexts of a node, by purpose.  A context is None without TLS."""

    for_clients: SSLContext | None = None
    for_nodes: SSLContext | None = None
    for_all: SSLContext | None = None
    to_nodes: SSLContext | None = None
    ends: float | None = None
    #: Why other nodes will refuse this node's certificate; empty if no reason is known.
    problem: str = ""

    def authorities(self) -> set[bytes]:
        return set() if self.for_nodes is None else set(self.for_nodes.get_ca_certs(binary_form=True))


class FromSecret:
    """The tokens and the certificate that a node has from one secret."""

    def __init__(self, secret: str, config: ServerConfig) -> None:
        from coord_core.config.derived import Derived, Renewed  # imported late, so that a node without a secret starts faster

        self.derived = Derived(secret)
        self.server_name = server_name(self.derived.trust)
        self.token_hash, self.node_token_hash = hash_of(self.derived.token), hash_of(self.derived.node_token)
        self.program_token_hash = hash_of(self.derived.program_token)
        addresses = (config.advertise, config.peer_advertise, config.listen, config.peer_listen, config.http)
        hosts = [*config.tls.hosts, *(host for host in map(host_of, addresses) if host and host not in WILDCARDS)]
        lifetime = timedelta(milliseconds=config.tls.lifetime_ms)
        issue = partial(self.derived.issue, NODE_URI, config.name, hosts, lifetime)
        self.contexts = Renewed(lambda: _contexts_for_generated_certificate(*issue(), self.derived.authority), lifetime)


def accepting(config: ServerConfig, *, nodes_only: bool) -> ssl.SSLContext | None:
    """Return the context of an address on which nodes connect; None: no TLS.

    On a port for clients and nodes, a certificate is optional in TLS.  The protocol's handshake then requires it from nodes.  TLS
    refuses a certificate of another authority, also from a client that needs none: it then connects again without it.
    """
    if not config.tls.enabled:
        return None
    context = _context_with_node_certificate(ssl.PROTOCOL_TLS_SERVER, config.tls)
    if config.tls.ca is not None:
        context.verify_mode = ssl.CERT_REQUIRED if nodes_only else ssl.CERT_OPTIONAL
    return context


def accepting_anybody(config: ServerConfig) -> ssl.SSLContext | None:
    """Return the context of an address for clients or monitoring only, which asks for no certificate; None: no TLS."""
    return _context_with_node_certificate(ssl.PROTOCOL_TLS_SERVER, config.tls) if config.tls.enabled else None


def expires(tls: TlsConfig) -> float:
    """Return when the node's own certificate expires, in Unix time.  Raises `InvalidConfig` if it cannot be used."""
    showing = _context_with_node_certificate(ssl.PROTOCOL_TLS_SERVER, tls)
    assert tls.cert is not None
    return ssl.cert_time_to_seconds(str(shown_by(showing, tls.cert)["notAfter"]))


def dialling(config: ServerConfig) -> ssl.SSLContext | None:
    """Return the context for connections to other nodes; None: no TLS."""
    if not config.tls.enabled:
        return None
    context = _context_with_node_certificate(ssl.PROTOCOL_TLS_CLIENT, config.tls)
    if config.tls.ca is None:
        # Verify the other node before sending the access token; without tls.ca, use the system's authorities.
        context.load_default_certs()
    else:
        # Only here: without tls.ca, a proxy may end TLS, and refuse a protocol name that it does not know.
        context.set_alpn_protocols([NODE_PROTOCOL])
    return context


def _contexts_for_generated_certificate(certificate: bytes, key: bytes, authority: str) -> Contexts:
    """Return the contexts for a certificate that the node has made itself."""

    def make(protocol: int, verify_mode: ssl.VerifyMode) -> SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version, context.verify_mode = ssl.TLSVersion.TLSv1_2, verify_mode
        load_from_memory(context, certificate, key)
        context.load_verify_locations(cadata=authority)
        return context

    to_nodes = make(ssl.PROTOCOL_TLS_CLIENT, ssl.CERT_REQUIRED)
    to_nodes.set_alpn_protocols([NODE_PROTOCOL])
    return Contexts(
        for_clients=make(ssl.PROTOCOL_TLS_SERVER, ssl.CERT_NONE),
        for_nodes=make(ssl.PROTOCOL_TLS_SERVER, ssl.CERT_REQUIRED),
        for_all=make(ssl.PROTOCOL_TLS_SERVER, ssl.CERT_OPTIONAL),
        to_nodes=to_nodes,
    )


def _context_with_node_certificate(protocol: int, tls: TlsConfig) -> ssl.SSLContext:
    assert tls.cert is not None
    assert tls.key is not None
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        load_pair(context, tls.cert, tls.key)
        if tls.ca is not None:
            load_authorities(context, tls.ca)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        faults = [*tls_file_errors(tls.cert, tls.key, tls.ca)] or [f"tls: {error}"]
        raise InvalidConfig("\n".join(faults), faults=faults) from error
    return context
