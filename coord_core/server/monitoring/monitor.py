"""The HTTP server for monitoring a node: `Monitor`.

    GET /                 the web page (`page`)
    GET /livez            200 if the node's loop answers
    GET /readyz           200 if the node is ready, otherwise 503; one line per check (`report`)
    GET /leader           200 if the node leads and takes commands, otherwise 503
    GET /metrics          metrics for Prometheus
    GET /metrics/topics   metrics of each topic

If the cluster has a token, all paths except the three for probes need one: as `Authorization: Bearer TOKEN`, or as the password of
any user, as a browser sends it.  Tokens of every role will do, but with the role `monitor`, the page shows no names.  The page
and the metrics of topics have names of all namespaces, so a token with namespaces cannot see these.  If there is no token, and the
address is on loopback, the Host header of these paths must be loopback, too.

Rule: a client cannot harm other clients or the node.  The number of connections is limited, and each has a time limit and one
request.  If an address shows wrong tokens again and again, its answers come later.
"""

import asyncio
import base64
import logging
import threading
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from http import HTTPStatus
from urllib.parse import urlsplit

import h11

from coord_core.access import Rights, Role
from coord_core.access.entries import hash_of
from coord_core.config import format_address, parse_address
from coord_core.config.values import is_loopback
from coord_core.errors import AuthenticationFailed, CoordError, NodeError, Unavailable
from coord_core.protocol.messages import MAGIC, Refused
from coord_core.server.auth.audit import Audit, AuditRecord
from coord_core.server.auth.credentials import Credentials
from coord_core.server.auth.wrong_tokens import WrongTokens
from coord_core.server.monitoring.metrics import node_metrics, topic_metrics
from coord_core.server.monitoring.page import SECURITY, page
from coord_core.server.monitoring.report import MonitoredNode, readiness, summary
from coord_core.server.monitoring.view import PageView, parse_view
from coord_core.server.ports import cannot_listen
from coord_core.system.event_loop import loop_factory
from coord_core.wire.codec import encode_messages
from coord_core.wire.connection_limiter import ConnectionLimiter, source_of
from coord_core.wire.tls_handshake import HandshakeQueue, TlsHandshake

logger = logging.getLogger("coord.server")

#: Maximum number of connections.  Above this limit, the client address with the most connections loses the connection that has been
#: idle longest.  Connections with a wrong access token and unfinished TLS handshakes are counted separately, and each kind has the
#: same limit.
CONNECTIONS_MAX = 64
#: Maximum time for a request and its answer.
REQUEST_TIMEOUT_S = 10.0
#: Timeout for the monitoring thread's calls into the node's event loop.  After it, the node counts as dead.
ANSWER_S = 5.0
_REQUEST_BYTES_MAX = 16 * 1024
#: The refusal for a coord client that connects to the HTTP port by mistake.
_WRONG_PORT = Refused(
    "ProtocolError",
    "this port is for health and metrics (`http` in the node's configuration); clients use the port of `listen`, by default 7400",
)
_TEXT_CONTENT_TYPE = "text/plain; charset=utf-8"
#: Headers of every response.  The page and the metrics are secret if the cluster has an access token, so they must not be cached.
_COMMON_HEADERS = (("Connection", "close"), ("Cache-Control", "no-store"), ("X-Content-Type-Options", "nosniff"))
_PROBE_PATHS = ("/livez", "/readyz", "/leader")
#: The paths that show the names of locks and topics in all namespaces.
_PATHS_WITH_RESOURCE_NAMES = ("/", "/metrics/topics")
_PAGES = ("/", *_PROBE_PATHS, "/metrics", "/metrics/topics")


@dataclass(frozen=True, slots=True)
class _HttpResponse:
    status: HTTPStatus
    body: bytes
    content_type: str = _TEXT_CONTENT_TYPE
    headers: tuple[tuple[str, str], ...] = ()


class _HttpConnection:
    """One accepted HTTP connection."""

    def __init__(self, who: tuple[str, int] | None, task: asyncio.Task[None]) -> None:
        """`who`: host and port of the client; None if it has disconnected already."""
        host, port = (who or ("", 0))[:2]
        self.who = f"{host}:{port}"
        #: The client's source address, from `source_of`.
        self.source = source_of(host)
        self._task = task

    def refuse(self, error: CoordError) -> None:
        self._task.cancel()


class Monitor:
    """The HTTP server.  Start it on the loop of `node`."""

    def __init__(self, address: str, node: MonitoredNode, *, credentials: Credentials, audit: Audit, console: str = "") -> None:
        """`console`: URL of the console; empty: it is not known."""
        #: The host:port to listen on; after `start`, it has the actual port.
        self.address = address
        self._node = node
        self._credentials = credentials
        self._audit = audit
        self._console = console
        # A connection that has sent a request is not evicted by other connections from its address.
        self._connections = ConnectionLimiter("connections", protected_s=(0.0, REQUEST_TIMEOUT_S))
        # Connections that have sent a wrong access token, and wait for their delayed response.
        self._refused = ConnectionLimiter("wrong tokens", protected_s=(0.0, 0.0))
        self._wrong_tokens = WrongTokens()
        self._handshakes = ConnectionLimiter("TLS handshakes", protected_s=(0.0, 0.0))
        self._handshake_queue = HandshakeQueue()
        self._server: asyncio.Server | None = None
        self._loop = loop_factory()()
        self._thread = threading.Thread(target=self._loop.run_forever, name="coord-monitor", daemon=True)
        self._thread.start()

    async def start(self) -> None:
        """Listen.  Raises `NodeError` if the address cannot be used."""
        self._node_loop = asyncio.get_running_loop()
        host, port = parse_address(self.address)
        listening = self._loop.create_server(self._accept, host or None, port)
        try:
            self._server = await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(listening, self._loop))
        except OSError as error:
            raise cannot_listen(self.address, error) from error
        self.address = format_address(host, self._server.sockets[0].getsockname()[1])

    def stop(self) -> None:
        """Stop at once.  Open requests are not answered."""

        def end() -> None:
            if self._server is not None:
                self._server.close()
            for connection in (*self._handshakes, *self._connections, *self._refused):
                connection.refuse(NodeError("the node stops"))
            self._loop.call_soon(self._loop.stop)

        self._loop.call_soon_threadsafe(end)
        self._thread.join()
        self._loop.close()

    # --- handling a connection, on the monitor's own loop -------------------------------------------------------------------------

    def _accept(self) -> asyncio.BaseProtocol:
        context = self._credentials.for_clients
        if context is None:
            return self._make_protocol()
        limiter, queue = self._handshakes, self._handshake_queue
        return TlsHandshake(
            lambda _: self._make_protocol(), context, REQUEST_TIMEOUT_S, limiter, CONNECTIONS_MAX, queue, _log_refusal
        )

    def _make_protocol(self) -> asyncio.Protocol:
        reader = asyncio.StreamReader(_REQUEST_BYTES_MAX, self._loop)
        return asyncio.StreamReaderProtocol(reader, self._serve_connection, self._loop)

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        connection = _HttpConnection(writer.get_extra_info("peername"), task)
        try:
            self._connections.add(connection, CONNECTIONS_MAX, connection.source)
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                await self._handle_request(reader, writer, connection)
                writer.close()
                await writer.wait_closed()
        except OSError, TimeoutError, asyncio.CancelledError:
            pass  # the client failed or timed out, or this connection was evicted for a new one
        except Exception:
            logger.exception("a monitoring request failed")
        finally:
            self._connections.discard(connection)
            self._refused.discard(connection)
            writer.transport.abort()

    async def _handle_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, connection: _HttpConnection
    ) -> None:
        parser = h11.Connection(h11.SERVER, max_incomplete_event_size=_REQUEST_BYTES_MAX)
        method = b""
        try:
            while (event := parser.next_event()) is h11.NEED_DATA:
                data = await reader.read(_REQUEST_BYTES_MAX)
                if data.startswith(MAGIC):
                    writer.write(encode_messages([_WRONG_PORT]))
                    await writer.drain()
                    return
                parser.receive_data(data)
            if not isinstance(event, h11.Request):
                return
            self._connections.start(connection)
            method = event.method
            answer = await self._build_response(event, connection)
        except Unavailable as error:
            answer = _HttpResponse(HTTPStatus.SERVICE_UNAVAILABLE, f"node: {error.message}\n".encode())
        except h11.RemoteProtocolError as error:
            answer = _HttpResponse(HTTPStatus(error.error_status_hint), f"{error}\n".encode())
        length = str(len(answer.body))
        headers = [("Content-Type", answer.content_type), ("Content-Length", length), *_COMMON_HEADERS, *answer.headers]
        writer.write(parser.send(h11.Response(status_code=answer.status, headers=headers, reason=answer.status.phrase)) or b"")
        if method != b"HEAD":
            writer.write(parser.send(h11.Data(data=answer.body)) or b"")
        await writer.drain()

    async def _build_response(self, request: h11.Request, connection: _HttpConnection) -> _HttpResponse:
        headers = {name: value.decode("latin-1") for name, value in request.headers}
        host, path, query = _split_request_target(request.target.decode("latin-1"), headers.get(b"host", ""))
        if request.method not in (b"GET", b"HEAD"):
            return _HttpResponse(HTTPStatus.METHOD_NOT_ALLOWED, b"use GET\n")
        if path not in _PAGES:
            return _HttpResponse(HTTPStatus.NOT_FOUND, f"not found; the paths are {', '.join(_PAGES)}\n".encode())
        shows_names = True
        if path not in _PROBE_PATHS:
            rights = await self._rights_of(headers.get(b"authorization", ""), connection)
            if rights is None:
                why = b"this needs a valid token: Authorization: Bearer TOKEN\n"
                return _HttpResponse(
                    HTTPStatus.UNAUTHORIZED, why, headers=(("WWW-Authenticate", 'Basic realm="coord: the token as password"'),)
                )
            if rights.namespaces and path in _PATHS_WITH_RESOURCE_NAMES:
                why_not = _forbidden_message(rights, path)
                record = AuditRecord("request refused", rights.name, connection.who, "HTTP", path, why_not)
                self._node_loop.call_soon_threadsafe(self._audit.refuse, record)
                return _HttpResponse(HTTPStatus.FORBIDDEN, f"{why_not}\n".encode())
            shows_names = rights.role >= Role.READ
        if path not in _PROBE_PATHS and not self._is_host_valid(host):
            return _HttpResponse(
                HTTPStatus.MISDIRECTED_REQUEST, b"this page is only available on this machine: use localhost in the URL\n"
            )
        return await self._response_for_path(path, replace(parse_view(query), shows_names=shows_names), headers.get(b"accept", ""))

    async def _response_for_path(self, path: str, view: PageView, accept: str) -> _HttpResponse:
        if path == "/" and (inventory := await self._await_on_node_loop(self._node.inventory(view))) is not None:
            shown = page(inventory, self._console).encode()
            return _HttpResponse(HTTPStatus.OK, shown, "text/html; charset=utf-8", (("Content-Security-Policy", SECURITY),))
        if path == "/metrics/topics":
            return _HttpResponse(HTTPStatus.OK, *topic_metrics(await self._call_on_node_loop(self._node.topic_report), accept))
        report = await self._call_on_node_loop(self._node.report)
        if path == "/livez":
            return _HttpResponse(HTTPStatus.OK, b"ok\n")
        if path == "/leader":
            leads = report.progress.leads
            return (
                _HttpResponse(HTTPStatus.OK, b"leads\n")
                if leads
                else _HttpResponse(HTTPStatus.SERVICE_UNAVAILABLE, b"does not lead\n")
            )
        if path in ("/readyz", "/"):
            is_ready, lines = summary(list(readiness(report)))
            if path == "/" and report.progress.stands_by:
                lines += f"this node {report.progress.line}; see the page of the owner\n"
            return _HttpResponse(HTTPStatus.OK if is_ready else HTTPStatus.SERVICE_UNAVAILABLE, lines.encode())
        return _HttpResponse(HTTPStatus.OK, *node_metrics(report, accept))

    async def _rights_of(self, authorization: str, connection: _HttpConnection) -> Rights | None:
        """Return the rights of the access token; None if it is wrong.  This is delayed if the address has sent many wrong ones."""
        kind, _, shown = authorization.partition(" ")
        if kind.lower() == "basic":
            shown = _basic_auth_password(shown)
        try:
            return await self._call_on_node_loop(lambda: self._authenticate(shown))
        except AuthenticationFailed as error:
            if error.details.get("wrong_token"):
                self._node_loop.call_soon_threadsafe(self._audit.refuse_connection, connection.who, error, "HTTP")
                if delay_s := self._wrong_tokens.delay_s(connection.source):
                    self._connections.discard(connection)
                    self._refused.add(connection, CONNECTIONS_MAX, connection.source)
                    await asyncio.sleep(delay_s)
            return None

    def _authenticate(self, shown: str) -> Rights:
        rights = self._credentials.rights_of(shown)
        self._credentials.record_use(hash_of(shown))
        return rights

    def _is_host_valid(self, host: str) -> bool:
        """Whether the Host header is valid.  This protects against web pages whose host name was redirected to this address."""
        if self._credentials.need_token or not host or not is_loopback(parse_address(self.address)[0]):
            return True
        try:
            return is_loopback(urlsplit(f"//{host}").hostname or "")
        except ValueError:
            return False

    async def _call_on_node_loop[T](self, question: Callable[[], T]) -> T:
        async def answer() -> T:
            return question()

        return await self._await_on_node_loop(answer())

    async def _await_on_node_loop[T](self, answer: Coroutine[object, None, T]) -> T:
        """Run the coroutine on the node's loop, and return its result.  Raises `Unavailable` if the loop hangs."""
        try:
            async with asyncio.timeout(ANSWER_S):
                return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(answer, self._node_loop))
        except TimeoutError:
            raise Unavailable(f"has not answered for {ANSWER_S:g} s") from None


def _log_refusal(who: str, error: CoordError) -> None:
    logger.debug("the HTTP connection from %s was refused: %s", who, error.message)


def _forbidden_message(rights: Rights, path: str) -> str:
    return (
        f"the token {rights.name!r} is for {', '.join(rights.namespaces)}, but {path} shows names of all namespaces: use a token "
        "for all namespaces"
    )


def _split_request_target(target: str, host: str) -> tuple[str, str, str]:
    """Return host, path and query of a request.

    Some proxies and probes send the whole URL as the target.  Its host then counts, not the Host header (RFC 9112, 3.2.2).
    """
    scheme, separator, rest = target.partition("://")
    if separator and scheme.lower() in ("http", "https"):
        host, slash, rest = rest.partition("/")
        target = slash + rest or "/"
    path, _, query = target.partition("?")
    return host, path, query


def _basic_auth_password(credentials: str) -> str:
    """Return the password from `user:password` in base64; empty if this is invalid."""
    try:
        return base64.b64decode(credentials).decode().partition(":")[2]
    except ValueError:
        return ""
