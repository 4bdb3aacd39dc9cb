"""Examines every address of a cluster, all at the same time: its name, its port, and the node behind it."""

import asyncio
import os
import socket
import ssl
import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from coord_core.client.operators.status import NOTICE_S, ask_node, contradicted_leader, without_aliases, without_duplicates
from coord_core.client.runtime.tls import NodeTls
from coord_core.client.token import Token
from coord_core.client.url import shown_address, split_address
from coord_core.config.certificates import lenient
from coord_core.errors import AuthenticationFailed, CoordError, Unavailable
from coord_core.health.report import ClusterReport, NodeReport
from coord_core.protocol.messages import (
    CLIENT,
    CLIENT_FRAME_BYTES_MAX,
    make_hello,
)
from coord_core.wire.codec import decode_server
from coord_core.wire.frames import FrameParser
from coord_core.wire.greeting import first_bytes

#: Results of a connection attempt to a port.  Any other result is the operating system's error text.
OPEN: Final = "open"
REFUSED: Final = "refused"
SILENT: Final = "silent"
_RESULT_TEXTS = {REFUSED: "Connection refused", SILENT: "the machine is down, or a firewall drops the packets", OPEN: "it hangs"}

#: After this time without a response, also probe what listens on the port, while still waiting for the node.
SUSPICIOUS_S: Final = 0.5
#: The timeout for each response while probing a port.
ANSWER_S: Final = 1.0

_HELLO_BYTES = first_bytes(make_hello(CLIENT))
_HTTP_REQUEST = b"GET /livez HTTP/1.0\r\n\r\n"


@dataclass(frozen=True, slots=True)
class ListeningProgram:
    """`speaks`: "coord", "http", "other", or "nothing" if no answer came."""

    speaks: str
    uses_tls: bool = False


@dataclass(slots=True)
class ExaminedAddress:
    """An address (host:port), and what was found there so far."""

    address: str
    #: Whether this port is only for other nodes.  Then the only check is whether it accepts connections.
    for_nodes: bool = False
    #: Why the host name does not resolve.  Empty if it does; None if it was not looked up.
    name_error: str | None = None
    #: The result of the connection attempt to each IP address of the host.
    connections: dict[str, str] = field(default_factory=dict)
    #: The node's response, or why there is none.  None if no connection was possible.
    report: NodeReport | None = None
    #: By how many seconds the node's clock is ahead of this machine's, at least.  None: unknown.
    clock_ahead_s: float | None = None
    #: The program that listens on the port, if it is not a responding node.
    listener: ListeningProgram | None = None
    #: The server's TLS certificate, if it failed verification.
    certificate: Mapping[str, Any] | None = None
    is_examined: bool = False

    @property
    def host(self) -> str:
        return split_address(self.address)[0]

    @property
    def shown(self) -> str:
        """The address in a form that is safe to print: an access token may be in place of the host."""
        return shown_address(self.address)

    @property
    def shown_host(self) -> str:
        return self.host if self.shown == self.address else self.shown

    @property
    def is_open(self) -> bool:
        return OPEN in self.connections.values()

    def silence(self) -> NodeReport:
        """Return why no node was asked there."""
        results = {_RESULT_TEXTS.get(result, result) for result in self.connections.values()}
        why = self.name_error or ", ".join(sorted(results)) or "no answer in time"
        return NodeReport(self.address, None, Unavailable(f"{self.address}: {why}", unconnected=not self.is_open))


class Survey:
    """Examines addresses as they become known.  `endpoints` has what is found, also if the survey is cancelled."""

    def __init__(self, tokens: Sequence[Token], tls: NodeTls | None, limit_s: float, *, with_node_ports: bool) -> None:
        """`limit_s`: for each step at an address.

        `with_node_ports`: also connect to the ports on which nodes listen for each other.  Only a node's machine must reach them.
        """
        self.endpoints: dict[str, ExaminedAddress] = {}
        self._tokens = tokens
        self._tls = tls
        self._limit_s = limit_s
        self._with_node_ports = with_node_ports

    @property
    def cluster(self) -> ClusterReport:
        reports = [endpoint.report or endpoint.silence() for endpoint in self.endpoints.values() if not endpoint.for_nodes]
        ips = {endpoint.address: endpoint.connections for endpoint in self.endpoints.values()}
        return ClusterReport(without_aliases(without_duplicates(reports), ips))

    async def run(self, addresses: Sequence[str]) -> None:
        """Examine the addresses, and those of all members that the nodes name."""
        async with asyncio.TaskGroup() as tasks:
            for address in addresses:
                self._start_examining_address(tasks, address)
        if (leader := contradicted_leader(self.cluster)) is not None:
            await asyncio.sleep(NOTICE_S)
            await self._request_status(self.endpoints[leader.address])

    def _start_examining_address(self, tasks: asyncio.TaskGroup, address: str, *, for_nodes: bool = False) -> None:
        if address and address not in self.endpoints:
            self.endpoints[address] = endpoint = ExaminedAddress(address, for_nodes)
            tasks.create_task(self._examine_address(endpoint, tasks))

    def interim(self) -> str:
        """Return what is known while some addresses are still examined; empty if none is."""
        waiting = [endpoint.shown for endpoint in self.endpoints.values() if not endpoint.is_examined]
        done = [endpoint for endpoint in self.endpoints.values() if endpoint.is_examined]
        up = [endpoint.shown for endpoint in done if endpoint.report is not None and endpoint.report.status is not None]
        refused = [endpoint.shown for endpoint in done if REFUSED in endpoint.connections.values()]
        if not waiting:
            return ""
        known = (("answering", up), ("down", refused), ("no answer yet", waiting))
        return "; ".join(f"{state}: {', '.join(addresses)}" for state, addresses in known if addresses)

    async def _examine_address(self, endpoint: ExaminedAddress, tasks: asyncio.TaskGroup) -> None:
        found = await self._resolve_host(endpoint)
        async with asyncio.TaskGroup() as connecting:
            for family, where in found:
                connecting.create_task(self._connect(endpoint, family, where))
        if endpoint.is_open and not endpoint.for_nodes:
            async with asyncio.TaskGroup() as asking:
                answer = asking.create_task(self._request_status(endpoint))
                await asyncio.wait([answer], timeout=SUSPICIOUS_S)
                if endpoint.report is None or _has_unexplained_failure(endpoint.report):
                    asking.create_task(self._identify_listener(endpoint))
        endpoint.is_examined = True
        if endpoint.report is not None and endpoint.report.status is not None:
            for member in endpoint.report.status.members:
                self._start_examining_address(tasks, member.client_address)
                if self._with_node_ports:
                    self._start_examining_address(tasks, member.peer_address, for_nodes=True)

    async def _resolve_host(self, endpoint: ExaminedAddress) -> list[tuple[int, Any]]:
        """Return the family and address of each IP address of the host."""
        host, port = split_address(endpoint.address)
        try:
            async with asyncio.timeout(self._limit_s):
                found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except TimeoutError:
            endpoint.name_error = "no name server has answered"
            return []
        except (OSError, UnicodeError) as error:  # an invalid host name raises UnicodeError
            endpoint.name_error = getattr(error, "strerror", None) or str(error)
            return []
        endpoint.name_error = ""
        return [(family, where) for family, _, _, _, where in found]

    async def _connect(self, endpoint: ExaminedAddress, family: int, where: Any) -> None:
        result = endpoint.connections[where[0]] = SILENT
        try:
            with socket.socket(family, socket.SOCK_STREAM) as connection:
                connection.setblocking(False)
                async with asyncio.timeout(self._limit_s):
                    await asyncio.get_running_loop().sock_connect(connection, where)
            result = OPEN
        except ConnectionRefusedError:
            result = REFUSED
        except OSError as error:
            if not isinstance(error, TimeoutError):
                # Look up the system's text for the error number, because asyncio replaces that text with its own.
                result = os.strerror(error.errno) if error.errno else str(error)
        endpoint.connections[where[0]] = result

    async def _request_status(self, endpoint: ExaminedAddress) -> None:
        began = time.time()
        endpoint.report = await ask_node(endpoint.address, self._tokens, self._tls, self._limit_s)
        ended = time.time()
        status = endpoint.report.status
        if status is not None:
            clock = status.clock_ms / 1000
            # The node read its clock at some time between `began` and `ended`.
            endpoint.clock_ahead_s = clock - ended if clock > ended else min(clock - began, 0.0)

    async def _identify_listener(self, endpoint: ExaminedAddress) -> None:
        host = next(ip for ip, result in endpoint.connections.items() if result == OPEN)
        port = split_address(endpoint.address)[1]
        endpoint.listener = await _find_listener(host, port)
        if endpoint.listener.uses_tls:
            with suppress(OSError, ssl.SSLError):
                endpoint.certificate = await _fetch_untrusted_certificate(host, port)


def _has_unexplained_failure(report: NodeReport) -> bool:
    return report.status is None and not isinstance(report.error, AuthenticationFailed)


async def _find_listener(host: str, port: int) -> ListeningProgram:
    """Return what listens on a port where no node answers as expected.  Takes up to three times `ANSWER_S`.

    It sends the Hello of a coord client, without an access token.  If there is no response, it sends an HTTP request.  It does both
    with and without TLS, at the same time.
    """
    plain, encrypted = await asyncio.gather(_detect_protocol(host, port, None), _detect_protocol(host, port, _unverified_context()))
    if encrypted is not None:
        return ListeningProgram(encrypted, uses_tls=True)
    return ListeningProgram(plain or "nothing")


async def _detect_protocol(host: str, port: int, tls: ssl.SSLContext | None) -> str | None:
    """Return the protocol that responds; None if no connection can be made, for example because the other side does not use TLS."""
    for request in (_HELLO_BYTES, _HTTP_REQUEST):
        try:
            async with asyncio.timeout(ANSWER_S):
                reader, writer = await asyncio.open_connection(host, port, ssl=tls)
        except OSError, ValueError:
            return None
        with closing(writer), suppress(OSError):
            writer.write(request)
            async with asyncio.timeout(ANSWER_S):
                if answer := await reader.read(4096):
                    return _protocol_of_response(answer)
    return "nothing"


def _protocol_of_response(answer: bytes) -> str:
    if answer.startswith(b"HTTP/"):
        return "http"
    try:
        first, *_ = FrameParser(CLIENT_FRAME_BYTES_MAX).feed(answer)
        decode_server(first)
    except CoordError, ValueError:  # ValueError means that the response has no complete frame
        return "other"
    return "coord"


async def _fetch_untrusted_certificate(host: str, port: int) -> Mapping[str, Any]:
    """Return the certificate that a server shows, valid or not, as `ssl.SSLSocket.getpeercert` does.  Raises `OSError`.

    The standard library can only read a certificate that it trusts.  So the second connection trusts what the first one has seen.
    """
    encoded = await _fetch_peer_certificate(host, port, _unverified_context(), binary=True)
    context = lenient()
    context.load_verify_locations(cadata=encoded)
    readable: Mapping[str, Any] = await _fetch_peer_certificate(host, port, context, binary=False)
    return readable


async def _fetch_peer_certificate(host: str, port: int, context: ssl.SSLContext, *, binary: bool) -> Any:
    async with asyncio.timeout(ANSWER_S):
        _, writer = await asyncio.open_connection(host, port, ssl=context)
    with closing(writer):
        return writer.get_extra_info("ssl_object").getpeercert(binary)


def _unverified_context() -> ssl.SSLContext:
    """Return a TLS context that verifies nothing.  It is only for probing: nothing secret is sent."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
