"""Sends a fencing token to a service in a header, and checks it there: `Coord-Fencing-Token: name="/jobs/nightly", token=1234`.

A header that does not have exactly this form is refused: a token that is not understood protects nothing. In the name
everything but letters, digits and `/._-~:` is percent-encoded UTF-8. A service trusts the header. Accept it only from callers that
you trust: a token that is far too large would lock out all others.

The middleware refuses requests with a stale token, and writes without a token, before the application sees them.
It remembers a token when its request arrives, so it refuses late requests, and requests that were sent again after
a later holder's. A request that was accepted may still be slow inside the application. If the application writes to a database,
guard those writes as well, in their transaction, with the token that the middleware passes on (`environ["coord.fencing"]`,
`scope["coord.fencing"]`).

Responses: 412 if the token is stale, 400 if the header is invalid or repeated, 428 if a token is required and missing.

The token of a WebSocket is compared when it is opened, if it has the header. `required` does not apply there, because browsers
cannot send the header. The socket can stay open for longer than the lock is held, so the application must guard what it writes for
each message.
"""

import inspect
import json
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any, Protocol
from urllib.parse import quote, unquote

from coord_core.errors import InvalidRequest, StaleToken
from coord_core.fencing.tokens import Fencing, Holding, fencing_of

#: The name of the HTTP header that carries the fencing token.
HEADER = "Coord-Fencing-Token"
#: "The server does not meet one of the preconditions that the requester put on the request header fields" (RFC 9110, 15.5.13).
STALE_STATUS = 412
_HEADER_PATTERN = re.compile(r'name="([A-Za-z0-9/._~:%-]{1,2048})", ?token=([0-9]{1,16})', re.ASCII)
_BODY_BYTES_MAX = 64 * 1024
#: The methods that only read (RFC 9110, 9.2.1).
_SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})


def fencing_header(holding: Holding, *, name: str | None = None) -> dict[str, str]:
    """Return the header that sends the caller's fencing token to a service.

        with client.lock("/reports") as grant:
            headers = {"Accept": "text/plain", **fencing_header(grant)}

    Args:
        holding: A grant, a leadership, or a number with its `name`.
        name: Compare the token under this name instead of the path of the lock.

    Raises:
        InvalidRequest: A number without a name, or not a token.
        LockLost, LeadershipLost: The handle holds nothing.
    """
    fencing = fencing_of(holding, name)
    return {HEADER: f'name="{quote(fencing.name, safe="/:")}", token={fencing.token}'}


def parse_header(value: str) -> Fencing:
    """Return the token in a header's value. Raises `InvalidRequest` if it is not valid."""
    match = _HEADER_PATTERN.fullmatch(value.strip())
    if match is None:
        raise InvalidRequest(f'the header {HEADER} must have the form name="/path", token=123', field=HEADER)
    try:
        name = unquote(match[1], errors="strict")
    except UnicodeError:
        raise InvalidRequest(f"the name in the header {HEADER} is not UTF-8", field=HEADER) from None
    return fencing_of(int(match[2]), name)


def refusal(error: StaleToken) -> bytes:
    """Return the response body for a request with a stale fencing token."""
    said = {"error": "StaleToken", "message": error.message, "name": error.name, "token": error.token, "newest": error.newest}
    return json.dumps(said).encode()


def raise_if_stale(status: int, body: bytes | str) -> None:
    """Raise `StaleToken` if a service has refused the request because of its token.

        raise_if_stale(response.status_code, response.content)

    Args:
        status: The status of the response.
        body: The body of the response.
    """
    if status != STALE_STATUS or len(body) > _BODY_BYTES_MAX:
        return
    try:
        said: Any = json.loads(body)
    except ValueError:
        return
    if isinstance(said, Mapping) and said.get("error") == "StaleToken":
        facts = {key: said[key] for key in ("name", "token", "newest") if key in said}
        raise StaleToken(str(said.get("message", "the service has seen a later holder")), **facts)


#: Key under which the application finds the `Fencing` of its request, if there is one.
KEY = "coord.fencing"

type Scope = MutableMapping[str, Any]
type Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
type Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
type AsgiApp = Callable[[Scope, Receive, Send], Awaitable[None]]
type StartResponse = Callable[..., Any]
type WsgiApp = Callable[[dict[str, Any], StartResponse], Iterable[bytes]]


class Store(Protocol):
    """Remembers tokens: `MemoryFences`, `RedisFences`, `AsyncRedisFences` (ASGI only), `SqlFences(...).store(engine)`."""

    def check(self, holding: Holding, *, name: str | None = None) -> Awaitable[None] | None:
        """Remember the token, or raise `StaleToken`."""
        ...


class _RequestRejected(Exception):
    """The error response to a request that is not passed to the application."""

    def __init__(self, status: int, body: bytes) -> None:
        super().__init__(status)
        self.status = status
        self.body = body


class WsgiFencing:
    """WSGI middleware that refuses requests with a stale fencing token, and writes without one.

        app = WsgiFencing(app, MemoryFences())

    Args:
        app: The application.
        store: Remembers the tokens: `MemoryFences`, `RedisFences` or
            `SqlFences(...).store(engine)`.
        required: Which requests need a token. None: all but GET, HEAD, OPTIONS and TRACE.
            True: all. False: none.
    """

    def __init__(self, app: WsgiApp, store: Store, *, required: bool | None = None) -> None:
        self._app = app
        self._store = store
        self._required = required

    def __call__(self, environ: dict[str, Any], start_response: StartResponse) -> Iterable[bytes]:
        try:
            needs_token = _needs_token(environ.get("REQUEST_METHOD", "GET"), self._required)
            # A WSGI server joins repeated headers with commas, so a repeated fencing header fails to parse.
            fencing = _parse_optional_header(environ.get("HTTP_COORD_FENCING_TOKEN"), needs_token)
            if fencing is not None:
                environ[KEY] = fencing
                with _reject_stale_token():
                    answer = self._store.check(fencing)
                if inspect.isawaitable(answer):  # the store is asynchronous, so it has not checked the fencing token
                    raise InvalidRequest("WsgiFencing needs a store that is not asynchronous, such as RedisFences", field="store")
        except _RequestRejected as refused:
            reason = HTTPStatus(refused.status).phrase
            start_response(f"{refused.status} {reason}", _response_headers(refused.body))
            return [refused.body]
        return self._app(environ, start_response)


class AsgiFencing:
    """ASGI middleware that refuses requests with a stale fencing token, and writes without one.

        app = AsgiFencing(app, MemoryFences())

    Args:
        app: The application.
        store: Remembers the tokens: `MemoryFences`, `RedisFences`, `AsyncRedisFences` or
            `SqlFences(...).store(engine)`. A blocking store runs on a thread.
        required: As for `WsgiFencing`. WebSockets may be opened without a token.
    """

    def __init__(self, app: AsgiApp, store: Store, *, required: bool | None = None) -> None:
        self._app = app
        self._store = store
        self._required = required

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] in ("http", "websocket"):
            try:
                await self._check_request(scope)
            except _RequestRejected as refused:
                await self._refuse(scope, send, refused)
                return
        await self._app(scope, receive, send)

    async def _check_request(self, scope: Scope) -> None:
        import asyncio  # imported late: it is slow to import, and only ASGI needs it

        wanted = HEADER.lower().encode()
        values = [value.decode("latin-1") for name, value in scope.get("headers", ()) if name.lower() == wanted]
        needs_token = scope["type"] == "http" and _needs_token(scope.get("method", "GET"), self._required)
        fencing = _parse_optional_header(", ".join(values) if values else None, needs_token)
        if fencing is None:
            return
        scope[KEY] = fencing
        check: Any = self._store.check
        with _reject_stale_token():
            answer = check(fencing) if inspect.iscoroutinefunction(check) else await asyncio.to_thread(check, fencing)
            if inspect.isawaitable(answer):  # a plain function that wraps an async store returns an awaitable, too
                await answer

    async def _refuse(self, scope: Scope, send: Send, refused: _RequestRejected) -> None:
        if scope["type"] == "http":
            answer = "http.response"
        elif "websocket.http.response" in (scope.get("extensions") or {}):
            answer = "websocket.http.response"
        else:
            await send({"type": "websocket.close"})  # the ASGI server then responds with 403
            return
        headers = [(name.lower().encode(), value.encode()) for name, value in _response_headers(refused.body)]
        await send({"type": f"{answer}.start", "status": refused.status, "headers": headers})
        await send({"type": f"{answer}.body", "body": refused.body})


@contextmanager
def _reject_stale_token() -> Iterator[None]:
    """Convert `StaleToken` into a 412 response."""
    try:
        yield
    except StaleToken as error:
        raise _RequestRejected(STALE_STATUS, refusal(error)) from error


def _needs_token(method: str, required: bool | None) -> bool:
    if required is None:
        return method not in _SAFE_METHODS
    return required


def _parse_optional_header(value: str | None, required: bool) -> Fencing | None:
    if value is None:
        if required:
            raise _RequestRejected(428, _error_body("FencingRequired", f"this service requires the header {HEADER}"))
        return None
    try:
        return parse_header(value)
    except InvalidRequest as error:
        raise _RequestRejected(400, _error_body(error.code, error.message)) from error


def _error_body(code: str, message: str) -> bytes:
    return json.dumps({"error": code, "message": message}).encode()


def _response_headers(body: bytes) -> list[tuple[str, str]]:
    return [("Content-Type", "application/json"), ("Content-Length", str(len(body)))]
