"""Which node or client a certificate names.

The name is a URI in the certificate's SAN (subjectAltName): `urn:coord:node:n1` or `urn:coord:client:shop-worker`.  Stored
certificates that release 0.1.0 made have neither.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

NODE_URI: Final = "urn:coord:node:"
CLIENT_URI: Final = "urn:coord:client:"


@dataclass(frozen=True, slots=True)
class CertificateNames:
    """The names in one certificate."""

    nodes: tuple[str, ...] = ()
    clients: tuple[str, ...] = ()

    def can_be_nodes(self, *, must_name: bool) -> bool:
        """Whether the certificate can belong to a node."""
        return not self.clients and (bool(self.nodes) or not must_name)

    def mismatch_for(self, node: str, *, must_name: bool) -> str:
        """Return why the certificate is not one for this node, and what to do; empty if it is.

        `must_name`: it must name the node.  Otherwise only those of clients are refused.  A stored certificate may have another
        name than the node's, because `coord tls node NAME` of release 0.1.0 used NAME only for the file.
        """
        if self.clients:
            return f"it is for the client {self.clients[0]!r}, not for a node: make one with `coord tls node {node}`"
        if not must_name or node in self.nodes:
            return ""
        if self.nodes:
            return f"it is for the node {self.nodes[0]!r}, not for {node!r}: make one with `coord tls node {node}`"
        return f"it does not name the node ({NODE_URI}{node} in its SAN): run `coord tls node {node} --renew`"


def named_in(certificate: Mapping[str, Any]) -> CertificateNames:
    """Return the names in a certificate, which is in the form of `ssl.SSLObject.getpeercert`."""
    uris = [text for kind, text in certificate.get("subjectAltName", ()) if kind == "URI"]
    return CertificateNames(_names_with_prefix(NODE_URI, uris), _names_with_prefix(CLIENT_URI, uris))


def _names_with_prefix(prefix: str, uris: list[str]) -> tuple[str, ...]:
    return tuple(uri.removeprefix(prefix) for uri in uris if uri.startswith(prefix))
