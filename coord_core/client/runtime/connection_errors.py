"""Explains in a few words why a connection could not be made, or has ended."""

import ssl

from coord_core.client.runtime.tls import NodeTls
from coord_core.text import error_text
from coord_core.wire.certificates import explain_verify_error, has_other_authority

CLOSED = "the node closed the connection"
_MAY_NEED_CERTIFICATE = "a proxy in front of it may need a certificate (?cert=FILE&key=FILE), or find no node that leads"
_AUTHORITY_ADVICE = (
    "use the whole URL that `coord url` prints on a node, or name the file with the cluster's present authority with ?ca=FILE in "
    "the URL (or --cacert)"
)
#: OpenSSL's reasons if the other side answers without TLS.
NO_TLS = frozenset({"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"})


def closed_without_response(tls: NodeTls | None) -> str:
    """Return the likely cause if a node closed the connection before it sent anything: it did not understand us, or refused TLS."""
    if tls is None:
        hint = "if it uses TLS, write coords:// in the URL; if not, check that this is the port of a coord node (usually 7400)"
    elif tls.has_certificate:
        hint = "a proxy in front of it may not accept the URL's certificate (?cert=)"
    else:
        hint = _MAY_NEED_CERTIFICATE
    return f"{CLOSED} without an answer; {hint}"


def reason_of(error: BaseException, tls: NodeTls | None = None) -> str:
    """Return a short reason why a connection could not be made."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if tls is not None and tls.server_name and has_other_authority(error):
            return "TLS: the URL is for another secret than the node has: `coord url` on a node shows the right `trust`"
        fault = explain_verify_error(error, _AUTHORITY_ADVICE)
        return f"TLS: the node's certificate is not valid: {fault}"
    if isinstance(error, ssl.SSLError) and error.reason in NO_TLS:
        return "the node does not use TLS: write coord:// in the URL, or set tls.cert and tls.key on the node"
    if isinstance(error, ssl.SSLError):
        return f"TLS: {error.reason or error}"
    if isinstance(error, ConnectionResetError) and not str(error):
        return f"{CLOSED} during the TLS handshake; if it does not use TLS, write coord:// in the URL; {_MAY_NEED_CERTIFICATE}"
    return error_text(error)
