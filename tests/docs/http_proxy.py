"""A proxy between one program and a console, which can lose, delay and replace responses."""

import contextlib
import http.client
import ssl
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

Response = tuple[int, bytes]


class Request(BaseHTTPRequestHandler):
    server: Proxy

    def forward(self) -> Response:
        connection = http.client.HTTPSConnection(self.server.console, context=self.server.tls, timeout=120)
        with contextlib.closing(connection):
            connection.request(self.command, self.path, headers=dict(self.headers))
            response = connection.getresponse()
            return response.status, response.read()

    def hang(self) -> None:
        """Send nothing until the program closes the connection."""
        with contextlib.suppress(OSError):
            self.rfile.read()

    def serve(self) -> None:
        self.server.methods.append(self.command)
        response = self.server.rules.get(self.command, Request.forward)(self)
        if response is not None:
            status, body = response
            with contextlib.suppress(OSError):
                self.send_response(status)
                self.send_header("Content-Length", str(len(body)))
                if 300 <= status < 400:
                    self.send_header("Location", self.path)
                self.end_headers()
                self.wfile.write(body)

    do_GET = do_POST = do_PUT = do_DELETE = serve

    def log_message(self, *_: object) -> None:
        pass


#: Returns the response to a request.  None: the proxy closes the connection without one.
Rule = Callable[[Request], Response | None]


class Proxy(ThreadingHTTPServer):
    def __init__(self, api: str, ca: str, rules: dict[str, Rule]) -> None:
        """`rules`: by method.  The proxy forwards requests with other methods."""
        super().__init__(("127.0.0.1", 0), Request)
        self.console, self.tls, self.rules = urlsplit(api).netloc, ssl.create_default_context(cafile=ca), rules
        self.api = f"http://127.0.0.1:{self.server_port}/api/v1"
        #: The methods of all requests so far.
        self.methods: list[str] = []


@contextlib.contextmanager
def proxy(api: str, ca: str, rules: dict[str, Rule]) -> Iterator[Proxy]:
    with Proxy(api, ca, rules) as server:
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def first(*rules: Rule) -> Rule:
    """Return a rule that uses each of these for one request, and forwards the later ones."""
    left = iter(rules)
    return lambda request: next(left, Request.forward)(request)


def replying(status: int, body: bytes = b"<html>This is not JSON.</html>") -> Rule:
    return lambda _: (status, body)


def lose_response(request: Request) -> None:
    request.forward()
