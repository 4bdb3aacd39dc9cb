"""Connects a node to another one, and explains failures in terms of the node's settings."""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec

from coord_core.access.identity import CertificateNames
from coord_core.config import parse_address
from coord_core.errors import AuthenticationFailed, CoordError, Unavailable
from coord_core.protocol.messages import Hello, Welcome
from coord_core.server.auth.credentials import Credentials, Login
from coord_core.text import error_text
from coord_core.wire.certificates import explain_verify_error, has_other_authority
from coord_core.wire.greeting import NoWelcome, OutgoingConnection, greet
from coord_core.wire.happy_eyeballs import connect_socket
from coord_core.wire.keepalive import set_socket_keepalive

#: A connection is closed if the other kernel has not acknowledged data for this time.  Otherwise, after a minute without a
#: network, TCP would wait for up to another minute before it sends again.
NODE_SILENCE_S_MAX = 3
#: How long a node waits for the address and the TCP connection.  The other kernel accepts it, however busy its node is.
CONNECT_TIMEOUT_S = 2.0
#: How long a node waits for Welcome.  Its connection may wait in the other kernel's backlog behind those of a thousand clients, and
#: a new attempt would only start at the end of that queue (ADR 102).
HANDSHAKE_TIMEOUT_S = 20.0


async def connect_to_node(
    address: str,
    hello: Hello,
    credentials: Credentials,
    *,
    timeout_s: float = HANDSHAKE_TIMEOUT_S,
    frame_bytes_max: int,
    on_payload: Callable[[bytes], None],
    check_names: Callable[[CertificateNames], str],
) -> tuple[OutgoingConnection, Welcome]:
    """Connect, do the handshake, and return the connection.

    While the cluster's token or secret is changed, the other node may not know this node's first one yet, or its second one any
    more.  So the node tries all of them, one after the other, until one is accepted.

    Raises `Unavailable` if the other side does not answer in time.  If the reason is TLS, which somebody must fix, `details` has
    `tls`. Also raises the error with which the other side has refused.
    """

    def make(token: str) -> OutgoingConnection:
        complete = msgspec.structs.replace(hello, token=token, access_file=credentials.access_hash)
        return OutgoingConnection(complete, frame_bytes_max, on_payload, check_names)

    refused: CoordError | None = None
    for login in credentials.logins():
        try:
            return await _connect(address, partial(make, login.token), login, timeout_s)
        except AuthenticationFailed as error:
            refused = refused if isinstance(refused, AuthenticationFailed) else error
        except Unavailable as error:
            if not error.details.get("other_secret"):
                raise
            refused = refused or error
    assert refused is not None
    raise refused


async def _connect(
    address: str, make: Callable[[], OutgoingConnection], login: Login, timeout_s: float
) -> tuple[OutgoingConnection, Welcome]:
    try:
        host, port = parse_address(address)
    except ValueError as error:
        raise Unavailable(f"{address!r} is not an address: {error}") from error
    began_s = asyncio.get_running_loop().time()
    limit_s = min(CONNECT_TIMEOUT_S, timeout_s)
    try:
        async with asyncio.timeout_at(began_s + limit_s) as timeout:
            connected = await connect_socket(host, port)
            with suppress(OSError):  # macOS refuses this if the other side has closed the connection already
                set_socket_keepalive(connected, NODE_SILENCE_S_MAX)
            limit_s = timeout_s
            timeout.reschedule(began_s + limit_s)
            return await greet(make, connected, login.tls, server_name=login.server_name or host)
    except TimeoutError as error:
        raise no_answer_error(address, limit_s) from error
    except CoordError:
        raise  # pass on the other node's refusal; an `InvalidRequest` would otherwise be caught below as a `ValueError`
    except NoWelcome as error:
        raise _handshake_closed_error(error, has_tls=login.tls is not None) from error
    except ssl.SSLCertVerificationError as error:
        if login.server_name and has_other_authority(error):
            problem = f"the node at {address} has another secret than this one, or none: give all nodes the same secret"
            raise Unavailable(problem, tls=True, other_secret=True) from error
        problem = explain_verify_error(error, "it must come from this cluster's authority (tls.ca)")
        raise Unavailable(f"the certificate of the node at {address} is not valid: {problem}", tls=True) from error
    except ssl.SSLError as error:
        failed = f"{address} cannot be reached over TLS ({error.reason or error})"
        raise Unavailable(
            f"{failed}; if that node does not use TLS, set tls.cert, tls.key and tls.ca there, or the secret", tls=True
        ) from error
    except (OSError, ValueError) as error:  # ValueError means that the host name is invalid for `getaddrinfo` or TLS
        raise Unavailable(f"{address} cannot be reached: {error_text(error)}") from error


def no_answer_error(address: str, seconds: float) -> Unavailable:
    return Unavailable(f"{address} did not answer within {seconds:g} s")


def _handshake_closed_error(error: NoWelcome, *, has_tls: bool) -> Unavailable:
    if isinstance(error.reason, TimeoutError):
        return Unavailable("the other machine stopped answering during the handshake")
    what = f"the other side closed the connection during the handshake: {error}"
    if isinstance(error.reason, ssl.SSLError):
        return Unavailable(f"{what}; it may need a certificate from this cluster's authority (tls.cert, tls.ca)", tls=True)
    if not has_tls:
        return Unavailable(f"{what}; it may need TLS (tls.cert, tls.key and tls.ca), or the cluster's secret", tls=True)
    return Unavailable(f"{what}; if it refuses this node's certificate, its log says why")
