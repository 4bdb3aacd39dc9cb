"""`Endpoint`: one HTTP method of one route.  The same definition validates requests and describes them to programs (`openapi`).

The options of a request are in its URL, so that `curl` and every language can send them without a body.  Their names, types and
limits are the fields of a struct.  Only bytes to store, such as a value or a message, are in the body, unencoded.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any, NamedTuple, Protocol, runtime_checkable
from urllib.parse import unquote_to_bytes
from weakref import WeakKeyDictionary

import msgspec
from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from coord_core.client.for_plugins import AsyncClient, core_of
from coord_core.console.api.conditions import CONDITION_OPTIONS, Conditions, conditions_of, etag
from coord_core.console.api.leases import HangUp, clock
from coord_core.console.api.problems import (
    BadRequest,
    Changed,
    InternalError,
    TooLarge,
    TooManyWaiting,
    UnknownMethod,
    response_of,
)
from coord_core.errors import AuthenticationFailed, CoordError, OutcomeUnknown
from coord_core.protocol.base import LABEL_BYTES_MAX, VALUE_BYTES_MAX, Owner
from coord_core.text import parse_duration

#: Maximum number of waiting requests per access token.  Each occupies a slot in the request window of the console's client.
WAITING_MAX = 768
KEY_HEADER = "Idempotency-Key"
KEY_LENGTH_MAX = 255
KEY_FORM = re.compile(f"[!-~]{{1,{KEY_LENGTH_MAX}}}")
#: Names of the URL options that are durations.  Handlers get their values in seconds.
DURATIONS = frozenset({"ttl", "wait"})


class Options(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options in the URL of a request."""


@runtime_checkable
class Versioned(Protocol):
    """A response with an ETag."""

    @property
    def version(self) -> int: ...


class Call[OptionsT: Options]:
    """One request."""

    def __init__(
        self,
        request: Request,
        client: AsyncClient,
        name: str,
        options: OptionsT,
        conditions: Conditions,
        body: bytes,
        started_s: float,
    ) -> None:
        self._request = request
        self.client = client
        #: The name of the resource, such as "/jobs/nightly".
        self.name = name
        self.options = options
        self.conditions = conditions
        self.body = body
        #: When the console got the request.
        self.started_s = started_s
        #: The request's `Idempotency-Key` header; empty if it has none.
        self.key = request.headers.get(KEY_HEADER, "")

    @property
    def path(self) -> str:
        """The full path of the resource, including the namespace.  Raises `InvalidRequest`."""
        return core_of(self.client).full_path(self.name)

    def owner(self, label: str = "") -> Owner:
        """Return the calling program as an `Owner`, which listings show as the holder."""
        host = "" if self._request.client is None else self._request.client.host
        agent = label or self._request.headers.get("user-agent", "")
        return Owner(host, 0, agent.encode(errors="replace")[:LABEL_BYTES_MAX].decode(errors="ignore"))

    def hang_up(self, wait_s: float) -> Waiting:
        return Waiting(self._request, self.client, wait_s)


#: The number of waiting requests of each client.
_waiting_counts: WeakKeyDictionary[AsyncClient, int] = WeakKeyDictionary()


class Waiting:
    """A request that may wait.  `async with` returns a future that is done when the program disconnects or the console stops."""

    def __init__(self, request: Request, client: AsyncClient, wait_s: float) -> None:
        self._request = request
        self._client = client
        self._wait_s = wait_s
        self._tasks: list[asyncio.Task[Any]] = []

    async def __aenter__(self) -> HangUp:
        if not self._wait_s:
            self._tasks = [asyncio.create_task(self._wait_for_disconnect())]
            return self._tasks[0]
        count = _waiting_counts.get(self._client, 0)
        if count >= WAITING_MAX:
            raise TooManyWaiting(
                f"{count} requests with this token wait at this console, the maximum, so nothing was taken.  Try again later, or "
                "start another console",
                retry_after=min(self._wait_s, 10.0),
            )
        _waiting_counts[self._client] = count + 1
        self._tasks = [
            asyncio.create_task(self._wait_for_disconnect()),
            asyncio.create_task(self._request.app.state.stopping.wait()),
        ]
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        for task in self._tasks:
            task.add_done_callback(partial(_resolve_future, done))
        return done

    async def __aexit__(self, *_: object) -> None:
        if self._wait_s:
            _waiting_counts[self._client] -= 1
        for task in self._tasks:
            task.cancel()

    async def _wait_for_disconnect(self) -> None:
        while (await self._request.receive())["type"] != "http.disconnect":
            pass


def _resolve_future(waited_for: asyncio.Future[None], _: object) -> None:
    if not waited_for.done():
        waited_for.set_result(None)


class Body(NamedTuple):
    """The description and size limit of a request's body."""

    description: str
    bytes_max: int = VALUE_BYTES_MAX


class Endpoint(NamedTuple):
    #: The function name in generated clients, such as "takeLock".
    name: str
    method: str
    #: A one-line summary for the API's description.  `description` has the details.
    summary: str
    handler: Callable[[Any], Awaitable[msgspec.Struct | None]]
    options: type[Options] = Options
    #: The type of the response body.  None: there is no body.
    answer: type[msgspec.Struct] | None = None
    body: Body | None = None
    #: The error statuses that this endpoint has in addition to the common ones.
    problems: Iterable[HTTPStatus] = ()
    #: Whether a repeated request with the same `Idempotency-Key` is applied only once.
    takes_key: bool = False
    description: str = ""
    #: The endpoints that accept the `lease` of this endpoint's response.
    followed_by: Sequence[str] = ()
    #: Whether the endpoint accepts If-Match and If-None-Match.  A write's handler must check them in the same log entry as the
    #: write.
    takes_conditions: bool = False


class Resource:
    """The HTTP methods of one route, as an ASGI application."""

    def __init__(self, *endpoints: Endpoint) -> None:
        self.endpoints: Mapping[str, Endpoint] = {endpoint.method: endpoint for endpoint in endpoints}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        started_s = clock()
        request = Request(scope, receive)
        try:
            response = await self._handle_request(request, started_s)
        except ClientDisconnect:
            return
        except CoordError as error:
            response = response_of(error)
        except asyncio.CancelledError:
            if not request.app.state.stopping.is_set():
                raise
            response = response_of(OutcomeUnknown("the console has stopped, so the request may or may not have been done"))
        except Exception:
            failure = InternalError("the console has failed, so the request may or may not have been done.  Its log says why")
            await response_of(failure)(scope, receive, send)
            raise
        await response(scope, receive, send)

    async def _handle_request(self, request: Request, started_s: float) -> Response:
        # HEAD is handled as GET: the server omits the response body.
        endpoint = self.endpoints.get("GET" if request.method == "HEAD" else request.method)
        if endpoint is None:
            raise UnknownMethod(request.method, [*self.endpoints, *(["HEAD"] if "GET" in self.endpoints else [])])
        reads = endpoint.method == "GET"
        token = bearer_token(request.headers)
        name, options, body = (
            _resource_name(request),
            _parse_options(request, endpoint.options),
            await _read_body(request, endpoint.body),
        )
        if not KEY_FORM.fullmatch(request.headers.get(KEY_HEADER, "-")):
            raise BadRequest(f"{KEY_HEADER} must have 1 to {KEY_LENGTH_MAX} visible ASCII characters; a random UUID will do")
        conditions = conditions_of(request.headers, options.__struct_fields__, has_etag=endpoint.takes_conditions, reads=reads)
        client = await request.app.state.clients.of(token)
        answer = await endpoint.handler(Call(request, client, name, options, conditions, body, started_s))
        if answer is None:
            return Response(status_code=HTTPStatus.NO_CONTENT)
        if not (endpoint.takes_conditions and isinstance(answer, Versioned)):
            return Response(msgspec.json.encode(answer), media_type="application/json")
        headers = {"ETag": etag(answer.version)}
        if reads and not conditions.is_match_true(answer.version):
            raise Changed(f"the value {name} has version {answer.version} now.  To read it, leave out If-Match")
        if reads and not conditions.is_none_match_true(answer.version):
            return Response(status_code=HTTPStatus.NOT_MODIFIED, headers=headers)
        return Response(msgspec.json.encode(answer), headers=headers, media_type="application/json")


def bearer_token(headers: Headers) -> str:
    """Return the access token from the Authorization header.  Browser cookies are ignored here."""
    given = headers.getlist("authorization")
    if not given:
        return ""
    scheme, _, token = given[0].partition(" ")
    if len(given) > 1 or scheme.lower() != "bearer" or not token.strip():
        raise AuthenticationFailed("the header Authorization has another form than `Bearer TOKEN`")
    return token.strip()


def _resource_name(request: Request) -> str:
    """Return the name of the requested resource.  Some programs send the first slash of a name, too."""
    name: str = request.path_params.get("path", "")
    if "\ufffd" in name and b"%ef%bf%bd" not in request.scope.get("raw_path", b"").lower():
        raise BadRequest("the path in the URL is not UTF-8")
    return name if name.startswith("/") else f"/{name}"


def _parse_options[OptionsT: Options](request: Request, kind: type[OptionsT]) -> OptionsT:
    try:
        unquote_to_bytes(request.scope["query_string"]).decode()
    except UnicodeDecodeError:  # Starlette would replace those bytes, and so change a message's key
        raise BadRequest("an option in the URL is not UTF-8: encode other bytes as text, for example in base64") from None
    given = request.query_params.multi_items()
    options = dict(given)
    if len(options) < len(given):
        raise BadRequest("an option occurs twice in the URL")
    for name in DURATIONS & options.keys():
        with suppress(ValueError):  # text that is not a duration may still be a valid number, such as 1e3
            options[name] = repr(parse_duration(options[name]))
    try:
        converted = msgspec.convert(options, kind, strict=False)
    except msgspec.ValidationError as error:
        raise BadRequest(_describe_invalid_options(options, kind, error)) from None
    # JavaScript and jq write "null" for a missing number.  It must not count as "no condition".
    if null := next((name for name in options if name in CONDITION_OPTIONS and getattr(converted, name) is None), None):
        raise BadRequest(f"the option {null!r} is not valid: it is null.  Give a number, or leave the option out")
    return converted


def _describe_invalid_options(options: Mapping[str, str], kind: type[Options], error: msgspec.ValidationError) -> str:
    fields = msgspec.structs.fields(kind)
    names = [field.encode_name for field in fields]
    if (unknown := next((name for name in options if name not in names), None)) is not None:
        return f"there is no option {unknown!r} in this request; " + (f"use {', '.join(names)}" if names else "it has no options")
    if missing := next((field.encode_name for field in fields if field.required and field.encode_name not in options), None):
        return f"the option {missing!r} is missing in the URL"
    problem, _, name = str(error).partition(" - at `$.")
    name = name.rstrip("`")
    if name in DURATIONS:
        limit = re.search(r"[<>]= \S+", problem)
        problem = f"expected a duration {limit[0]} seconds" if limit else "expected seconds, or a duration such as 500ms or 1h30m"
    elif name == "fence":
        problem = "expected the name of a lock, a colon and its token, such as /jobs/nightly:31"
    return f"the option {name!r} is not valid: {problem[:1].lower()}{problem[1:]}"


async def _read_body(request: Request, body: Body | None) -> bytes:
    content = bytearray()
    async for part in request.stream():
        content += part
        # Refuse an unexpected body. Otherwise `curl -d ttl=600` would silently get a lock with the default TTL.
        if body is None and content:
            raise BadRequest("this request must not have a body: put its options into the URL, after a '?'")
        if body is not None and len(content) > body.bytes_max:
            raise TooLarge(f"the body is larger than {body.bytes_max} bytes, the maximum")
    return bytes(content)
