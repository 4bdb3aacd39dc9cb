"""The fencing header, and the WSGI and ASGI middleware."""

import asyncio
import json
from collections.abc import Iterator
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, make_server
from wsgiref.validate import validator

import pytest
import redis
import sqlalchemy as sa

from coord_core.errors import InvalidRequest, StaleToken
from coord_core.fencing import (
    HEADER,
    AsgiFencing,
    AsyncRedisFences,
    Fencing,
    MemoryFences,
    RedisFences,
    SqlFences,
    WsgiFencing,
    fencing_header,
    parse_header,
    raise_if_stale,
)

NAME = "/jobs/nightly"


# --- the header ------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", [NAME, 'a "quoted", name', "ü/日本", "a=b;c%20", " "])
def test_header_round_trips_name_and_token(name: str):
    header = fencing_header(7, name=name)
    assert list(header) == [HEADER]
    assert header[HEADER].isascii()
    assert parse_header(header[HEADER]) == Fencing(name, 7)


def test_header_is_human_readable():
    assert fencing_header(7, name=NAME) == {"Coord-Fencing-Token": 'name="/jobs/nightly", token=7'}


@pytest.mark.parametrize(
    "value",
    [
        "",
        "7",
        "name=/a, token=7",
        'name="/a"',
        'name="/a", token=',
        'name="/a", token=-7',
        'name="/a", token=7.0',
        'name="/a", token=0',
        'name="/a", token=9007199254740992',
        'name="", token=7',
        'name="/a", token=7, token=8',
        'name="%ff", token=7',
        'name="/a", token=٧',
        'name="/a", token=7, name="/a", token=9',
    ],
)
def test_malformed_header_is_refused(value: str):
    """A token that is not understood protects nothing."""
    with pytest.raises(InvalidRequest):
        parse_header(value)


# --- the middleware ---------------------------------------------------------------------------------------------------------------


def wsgi_app(environ: dict[str, Any], start_response: Any) -> list[bytes]:
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [str(environ.get("coord.fencing")).encode()]


async def asgi_app(scope: Any, receive: Any, send: Any) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": str(scope.get("coord.fencing")).encode()})


class MiddlewareClient:
    """The WSGI or the ASGI middleware behind one interface: a request returns status and body."""

    def __init__(self, kind: str, store: Any, method: str = "POST", **options: Any) -> None:
        self._kind = kind
        self._method = method
        self._app: Any = (
            validator(WsgiFencing(wsgi_app, store, **options)) if kind == "wsgi" else AsgiFencing(asgi_app, store, **options)
        )

    def send_request(self, *values: str) -> tuple[int, bytes]:
        return self._call_wsgi(values) if self._kind == "wsgi" else asyncio.run(self._call_asgi(values))

    def _call_wsgi(self, values: tuple[str, ...]) -> tuple[int, bytes]:
        from wsgiref.util import setup_testing_defaults

        environ: dict[str, Any] = {"QUERY_STRING": "", "REQUEST_METHOD": self._method}
        setup_testing_defaults(environ)
        if values:
            environ["HTTP_COORD_FENCING_TOKEN"] = ",".join(values)
        said: list[str] = []
        answer = self._app(environ, lambda status, headers, *more: said.append(status))
        body = b"".join(answer)
        answer.close()
        return int(said[0].split()[0]), body

    async def _call_asgi(self, values: tuple[str, ...]) -> tuple[int, bytes]:
        sent: list[Any] = []

        async def send(message: Any) -> None:
            sent.append(message)

        headers = [(b"coord-fencing-token", value.encode("latin-1")) for value in values]
        await self._app({"type": "http", "method": self._method, "headers": headers}, None, send)
        return sent[0]["status"], sent[1]["body"]


def header_value(token: int) -> str:
    return fencing_header(token, name=NAME)[HEADER]


@pytest.fixture(params=["wsgi", "asgi"])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=["memory", "redis", "sqlite"])
def store(request: pytest.FixtureRequest) -> Any:
    if request.param == "memory":
        return MemoryFences()
    if request.param == "redis":
        return RedisFences(request.getfixturevalue("redis_client"))
    engine = sa.create_engine(request.getfixturevalue("sqlite_url"))
    fences = SqlFences()
    fences.create(engine)
    return fences.store(engine)


def test_a_stale_request_does_not_reach_the_application(kind: str, store: Any):
    """The response is 412 and names the newer token; the caller gets the same error as from a database."""
    door = MiddlewareClient(kind, store)
    for token in (5, 9):
        assert door.send_request(header_value(token)) == (200, str(Fencing(NAME, token)).encode())
    status, body = door.send_request(header_value(8))
    assert (status, json.loads(body)["error"]) == (412, "StaleToken")
    with pytest.raises(StaleToken) as caught:
        raise_if_stale(status, body)
    assert (caught.value.name, caught.value.token, caught.value.newest) == (NAME, 8, 9)


@pytest.mark.filterwarnings("ignore:Unknown REQUEST_METHOD")
@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE", "MOVE"])
def test_a_write_without_a_token_is_refused_unless_the_service_allows_it(kind: str, method: str):
    status, body = MiddlewareClient(kind, MemoryFences(), method).send_request()
    assert (status, json.loads(body)["error"]) == (428, "FencingRequired")
    assert MiddlewareClient(kind, MemoryFences(), method, required=False).send_request() == (200, b"None")


@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS"])
def test_a_read_without_a_token_passes_unless_one_is_required(kind: str, method: str):
    """Health checks and browsers hold no lock."""
    assert MiddlewareClient(kind, MemoryFences(), method).send_request() == (200, b"None")
    assert MiddlewareClient(kind, MemoryFences(), method, required=True).send_request()[0] == 428


@pytest.mark.parametrize("values", [("token=7",), (header_value(7), header_value(9))], ids=["malformed", "two of them"])
def test_request_with_an_invalid_or_repeated_header_is_refused(kind: str, values: tuple[str, ...]):
    """With two headers, it is unclear which one is meant."""
    status, body = MiddlewareClient(kind, MemoryFences()).send_request(*values)
    assert (status, json.loads(body)["error"]) == (400, "InvalidRequest")


async def test_asgi_middleware_supports_an_async_store(redis_socket: str, redis_client: redis.Redis):
    client = redis.asyncio.Redis(unix_socket_path=redis_socket)
    door = MiddlewareClient("asgi", AsyncRedisFences(client))
    assert [(await door._call_asgi((header_value(token),)))[0] for token in (9, 8)] == [200, 412]
    await client.aclose()


class WrappingStore:
    """A user's store that wraps an asynchronous one."""

    def __init__(self, store: AsyncRedisFences) -> None:
        self._store = store

    def check(self, holding: Any) -> Any:
        return self._store.check(holding)


async def test_asgi_middleware_awaits_any_awaitable_from_the_store(redis_socket: str, redis_client: redis.Redis):
    client = redis.asyncio.Redis(unix_socket_path=redis_socket)
    door = MiddlewareClient("asgi", WrappingStore(AsyncRedisFences(client)))
    assert [(await door._call_asgi((header_value(token),)))[0] for token in (9, 8)] == [200, 412]
    await client.aclose()


@pytest.mark.filterwarnings("ignore:coroutine:RuntimeWarning")
def test_wsgi_middleware_refuses_every_request_if_its_store_is_async(redis_client: redis.Redis):
    """It cannot await the check, so otherwise it would accept every request."""
    with pytest.raises(InvalidRequest, match="asynchronous"):
        MiddlewareClient("wsgi", AsyncRedisFences(redis_client)).send_request(header_value(9))  # type: ignore[arg-type]


async def test_asgi_middleware_passes_websockets_and_lifespan_through():
    """Also if a token is required: a browser cannot send one with a WebSocket."""
    seen = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        seen.append(scope["type"])

    door = AsgiFencing(app, MemoryFences(), required=True)
    for scope in ({"type": "lifespan"}, {"type": "websocket", "headers": []}, {"type": "websocket"}):
        await door(scope, None, None)  # type: ignore[arg-type]
    assert seen == ["lifespan", "websocket", "websocket"]


@pytest.mark.parametrize(
    ("extensions", "answers"),
    [
        (None, [("websocket.close", None)]),
        ({"websocket.http.response": {}}, [("websocket.http.response.start", 412), ("websocket.http.response.body", None)]),
    ],
    ids=["plain", "denial response"],
)
async def test_websocket_with_a_stale_token_is_not_opened(extensions: Any, answers: list[Any]):
    fences, sent, opened = MemoryFences(), [], []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        opened.append(scope["coord.fencing"].token)

    async def send(message: Any) -> None:
        sent.append((message["type"], message.get("status")))

    for token in (9, 8):
        headers = [(HEADER.lower().encode(), header_value(token).encode())]
        await AsgiFencing(app, fences)({"type": "websocket", "headers": headers, "extensions": extensions}, None, send)  # type: ignore[arg-type]
    assert (opened, sent) == ([9], answers)


@pytest.mark.parametrize(("status", "body"), [(200, b"{}"), (412, b"not json"), (412, b"[]"), (412, b'{"error": "Other"}')])
def test_raise_if_stale_ignores_other_responses(status: int, body: bytes):
    """A 412 may come from elsewhere."""
    raise_if_stale(status, body)


# --- over a socket ---------------------------------------------------------------------------------------------------------------


class _QuietHandler(WSGIRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.fixture
def address() -> Iterator[tuple[str, int]]:
    import threading

    server = make_server("127.0.0.1", 0, WsgiFencing(wsgi_app, MemoryFences()), handler_class=_QuietHandler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    yield "127.0.0.1", server.server_port
    server.shutdown()
    thread.join()
    server.server_close()


def test_header_travels_over_a_real_connection(address: tuple[str, int]):
    import http.client

    answers = []
    for token in (9, 8):
        connection = http.client.HTTPConnection(*address, timeout=60)
        connection.request("POST", "/", b"", fencing_header(token, name=NAME))
        answer = connection.getresponse()
        answers.append((answer.status, answer.read()))
        connection.close()
    assert [status for status, _ in answers] == [200, 412]
    with pytest.raises(StaleToken):
        raise_if_stale(*answers[1])
