"""A small client of etcd's JSON gateway, which every member offers at the address for clients (etcd 3.4 or newer).

It has what `storage` needs: transactions, reads and the status.  The packages for etcd on PyPI would bring gRPC, or a second HTTP
client, and hide what matters here: which responses leave the outcome of a request unknown, and when a new connection starts.

What it relies on, from etcd's source (`etcdserver/v3_server.go`):

- A read is linearizable if it does not say `serializable`.  So is a transaction that only reads, but only if it has at least one
  read.  One that has comparisons alone is answered by any member, also by one that is cut off from the others.
- A transaction has at most 128 operations, and a request 1.5 MiB.
- No key may be written twice in a transaction, also not by a deletion that covers it.
"""

import ssl
import threading
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, RemoteDisconnected
from socket import IPPROTO_TCP, SHUT_RDWR, SOCK_STREAM, TCP_NODELAY, create_connection, getaddrinfo, socket
from typing import Any

import msgspec

from coord_core.errors import Unavailable
from coord_core.storage.engine.etcd.url import EtcdOptions
from coord_core.storage.engine.password_source import PasswordSource

#: A comparison or an operation of a request, in its JSON form.
type Part = dict[str, Any]

#: gRPC status codes.
INVALID_ARGUMENT, PERMISSION_DENIED, RESOURCE_EXHAUSTED, FAILED_PRECONDITION, OUT_OF_RANGE, UNAUTHENTICATED = 3, 7, 8, 9, 11, 16
#: With these codes, every member would refuse the request.  With any other code, the outcome may be unknown.
_REFUSAL_CODES = (INVALID_ARGUMENT, PERMISSION_DENIED, FAILED_PRECONDITION, OUT_OF_RANGE, UNAUTHENTICATED)
#: The error text of a learner (a member that does not vote yet).  Another member would accept the request.
_LEARNER_ERROR_TEXT = "not supported for learner"
_NO_SPACE_ERROR_TEXT = "database space exceeded"
#: Error texts that require a new login: the auth token has expired, the members were restarted, the permissions have changed, or
#: authentication was enabled.
_STALE_LOGIN_ERRORS = ("invalid auth token", "auth store is old", "user name is empty")


class EtcdHeader(msgspec.Struct):
    cluster_id: int = 0
    #: The etcd's revision, which rises with each change of any key.
    revision: int = 0


class KeyValue(msgspec.Struct):
    key: bytes
    value: bytes = b""
    mod_revision: int = 0


class FoundKeys(msgspec.Struct):
    """The keys that a read has found."""

    header: EtcdHeader = msgspec.field(default_factory=EtcdHeader)
    kvs: list[KeyValue] = []
    more: bool = False


class Response(msgspec.Struct):
    response_range: FoundKeys | None = None


class TxnResponse(msgspec.Struct):
    header: EtcdHeader
    succeeded: bool = False
    responses: list[Response] = []

    def found(self, number: int) -> list[KeyValue]:
        """Return what a read of the transaction has found."""
        read = self.responses[number].response_range
        return [] if read is None else read.kvs


class StatusResponse(msgspec.Struct, rename="camel"):
    """The status of one member."""

    header: EtcdHeader
    version: str = ""
    #: The size of etcd's database file, in bytes.
    db_size: int = 0
    #: The size of etcd's database file without its free pages, in bytes.
    db_size_in_use: int = 0
    raft_index: int = 0
    #: The member's errors, including active alarms.
    errors: list[str] = []


class _Login(msgspec.Struct):
    token: str = ""


class _Error(msgspec.Struct):
    code: int = 0
    message: str = ""


class Refusal(Exception):
    """The etcd refuses the request, and would refuse it again."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class NoSpace(Exception):
    """The etcd has used up its quota, and accepts no writes."""


# --- parts of requests -----------------------------------------------------------------------------------------------------------


def is_at(key: bytes, revision: int) -> Part:
    """Return a comparison: the key was last changed in this revision.  Revision 0: the key does not exist."""
    return {"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": revision}


def exists(start: bytes, end: bytes = b"") -> Part:
    """Return a comparison: this key exists, or any key from `start` up to `end` (exclusive)."""
    return {"key": start, "range_end": end, "target": "CREATE", "result": "GREATER", "create_revision": 0}


def is_empty(start: bytes, end: bytes) -> Part:
    """Return a comparison: there is no key from `start` up to `end` (exclusive)."""
    return {"key": start, "range_end": end, "target": "CREATE", "result": "EQUAL", "create_revision": 0}


def put(key: bytes, value: bytes) -> Part:
    return {"request_put": {"key": key, "value": value}}


def delete(start: bytes, end: bytes) -> Part:
    return {"request_delete_range": {"key": start, "range_end": end}}


def read(key: bytes, end: bytes = b"", **options: Any) -> Part:
    return {"request_range": {"key": key, "range_end": end, **options}}


# --- connections -----------------------------------------------------------------------------------------------------------------


class EtcdClient:
    """The state that all connections to one etcd share."""

    def __init__(self, options: EtcdOptions, passwords: PasswordSource | None = None) -> None:
        """Opens no connection.  Raises `InvalidConfig` if a TLS file cannot be used."""
        self.options, self.passwords = options, passwords
        self.tls = options.tls()
        #: etcd's auth token.  None: not logged in.  Empty: authentication is off.
        self.token: str | None = None if options.user else ""


class EtcdLink:
    """A connection to one of the members, for one thread at a time.

    If the member does not answer, the link moves to the next one, also if one host name resolves to all of them.  It sends the same
    request there, so a request must be safe to execute twice, or late.
    """

    def __init__(self, client: EtcdClient, timeout_s: float, opened: Callable[[EtcdLink], object] | None = None) -> None:
        """`opened` is called with each new connection, before its first request."""
        self._client = client
        self._timeout_s = timeout_s
        #: Multiplies the response timeout of new connections.
        self.timeout_factor = 1
        self._opened = opened
        self._lock = threading.Lock()
        #: The number of failed attempts, which selects the next member.
        self._failures = 0
        self._connection: HTTPConnection | None = None
        self._is_closed = False

    def txn(self, compare: Sequence[Part], success: Sequence[Part], failure: Sequence[Part] = ()) -> TxnResponse:
        """Do `success` if all comparisons are true, and `failure` otherwise.  For errors, see `run`."""
        request = {"compare": compare, "success": success, "failure": failure}
        return self.run(lambda _: self.exchange("kv/txn", request, TxnResponse))

    def range(self, start: bytes, end: bytes = b"", **options: Any) -> FoundKeys:
        """Read a key, or all from `start` up to `end` (exclusive).  For errors, see `run`."""
        return self.run(lambda _: self.exchange("kv/range", {"key": start, "range_end": end, **options}, FoundKeys))

    def run[T](self, work: Callable[[EtcdLink], T]) -> T:
        """Call `work`, which uses `exchange`, with a connection.  Call it again if a member does not answer.

        Raises `Unavailable` if no member has answered; then the outcome is unknown.  Raises `Refusal` and `NoSpace`.
        """
        with self._lock:
            reasons: list[str] = []
            # Allow one attempt per member, and one more if a connection is already open.  That connection may have been closed
            # while it was idle, so its failure does not show that the member is down.
            left = len(self._client.options.endpoints) + (self._connection is not None)
            while left > 0 and not self._is_closed:
                left -= 1
                was_open = self._connection is not None
                try:
                    if not was_open:
                        self._open_connection()
                    return work(self)
                except (OSError, HTTPException, _MemberUnavailable, msgspec.MsgspecError) as error:
                    reasons.append(f"{self._current_address()}: {self._explain_error(error)}")
                    self._drop_connection()  # never reuse the connection: a late response to this request may still arrive on it
                    if not was_open or isinstance(error, _MemberUnavailable | TimeoutError):
                        self._failures += 1
                except Refusal, NoSpace:
                    raise
                except BaseException:
                    self._drop_connection()
                    raise
        raise Unavailable(f"the etcd does not answer ({'; '.join(dict.fromkeys(reasons)) or 'the connection is closed'})")

    def exchange[T](self, method: str, request: Part, answer: type[T]) -> T:
        """Send a request on the current connection, and return its response.  Only inside `run`."""
        if self._client.token is None:
            self._log_in()
        token = self._client.token
        try:
            return self._send(method, request, answer)
        except Refusal as refusal:
            if not self._client.options.user or not any(text in refusal.message for text in _STALE_LOGIN_ERRORS):
                raise
        if self._client.token == token:
            self._log_in()
        return self._send(method, request, answer)

    def metrics(self) -> str:
        """Return the member's metrics, as Prometheus reads them.  Empty if it shows none.  Only inside `run`."""
        with suppress(OSError, HTTPException), closing(self._new_connection()) as connection:
            connection.request("GET", "/metrics")
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else ""
        return ""

    def close(self) -> None:
        """Close the connection permanently.  A request in progress fails.  May be called from any thread; idempotent."""
        self._is_closed = True
        connection = self._connection
        if connection is not None and connection.sock is not None:
            with suppress(OSError):
                connection.sock.shutdown(SHUT_RDWR)
        if self._lock.acquire(timeout=0.1):
            try:
                self._drop_connection()
            finally:
                self._lock.release()

    # --- internals ----------------------------------------------------------------------------------------------------------------

    def _explain_error(self, error: Exception) -> str:
        """Return what went wrong on the current connection, and its probable cause."""
        options, hint = self._client.options, ""
        if isinstance(error, RemoteDisconnected) and not options.ca:
            hint = "; if it uses TLS, add ca=FILE to the URL"
        elif isinstance(error, ssl.SSLEOFError) and not options.cert:
            hint = "; if it wants a certificate, add cert=FILE&key=FILE to the URL"
        return f"{str(error) or type(error).__name__}{hint}"

    def _current_endpoint(self) -> tuple[str, int]:
        endpoints = self._client.options.endpoints
        return endpoints[self._failures % len(endpoints)]

    def _current_address(self) -> str:
        host, port = self._current_endpoint()
        return f"{host}:{port}"

    def _open_connection(self) -> None:
        self._connection = self._new_connection()
        if self._opened is not None:
            self._opened(self)

    def _new_connection(self) -> HTTPConnection:
        """Return a new connection to the current member."""
        host, port = self._current_endpoint()
        connection = HTTPConnection(host, port)
        # Disable http.client's automatic reconnect, which would skip the `opened` callback for the new connection.
        connection.auto_open = 0
        connection.sock = self._connect_socket(host, port)
        connection.sock.settimeout(self.timeout_factor * self._timeout_s)
        return connection

    def _connect_socket(self, host: str, port: int) -> socket:
        """Connect to one of the host's addresses: after each failure, the next one comes first."""
        found: list[Any] = getaddrinfo(host, port, type=SOCK_STREAM)
        first = self._failures // len(self._client.options.endpoints) % len(found)
        failure = OSError()
        for *_, address in found[first:] + found[:first]:
            try:
                reached = create_connection(address[:2], self._timeout_s)
            except OSError as error:
                failure = error
                continue
            reached.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
            tls = self._client.tls
            return reached if tls is None else tls.wrap_socket(reached, server_hostname=host)
        raise failure

    def _drop_connection(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _log_in(self) -> None:
        options, self._client.token = self._client.options, None
        password = options.password if self._client.passwords is None else self._client.passwords.password()
        try:
            login = self._send("auth/authenticate", {"name": options.user, "password": password}, _Login)
        except Refusal as refusal:
            if refusal.code != FAILED_PRECONDITION:
                raise
            login = _Login()  # authentication is not enabled
        self._client.token = login.token

    def _send[T](self, method: str, request: Part, answer: type[T]) -> T:
        assert self._connection is not None
        headers = {"Content-Type": "application/json"}
        if self._client.token:
            headers["Authorization"] = self._client.token
        self._connection.request("POST", f"/v3/{method}", msgspec.json.encode(request), headers)
        response = self._connection.getresponse()
        data = response.read()
        if response.status == 200:
            return msgspec.json.decode(data, type=answer, strict=False)
        raise _error_from_response(response.status, data)


class _MemberUnavailable(Exception):
    """The member could not execute the request, or does not know whether it was executed."""


def _error_from_response(status: int, data: bytes) -> Exception:
    """Return the error for a response whose HTTP status is not 200."""
    try:
        error = msgspec.json.decode(data, type=_Error, strict=False)
    except msgspec.MsgspecError:
        error = _Error()
    if error.code == RESOURCE_EXHAUSTED and _NO_SPACE_ERROR_TEXT in error.message:
        return NoSpace(error.message)
    if error.code in _REFUSAL_CODES and _LEARNER_ERROR_TEXT not in error.message:
        return Refusal(error.code, error.message)
    if status == 404:
        return Refusal(0, "there is no JSON gateway of etcd 3.4 or newer; its members may need --enable-grpc-gateway")
    return _MemberUnavailable(error.message or f"HTTP status {status}")
