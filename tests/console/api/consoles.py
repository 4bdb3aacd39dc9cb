"""Consoles that listen on a port, and requests to their API."""

import asyncio
import contextlib
import json
import signal
import socket
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from email.message import Message
from typing import Any
from urllib.parse import urlencode

import uvicorn

from coord_core.console.app import create_app
from tests.support.cluster.die_with_parent import tied_to_parent
from tests.support.dev_cluster import COORD, TIMEOUT_S


@dataclass
class Response:
    status: int
    headers: Message = field(repr=False)
    body: Any

    def __getitem__(self, name: str) -> Any:
        return self.body[name]


class Console:
    """The address of a running console."""

    def __init__(self, url: str) -> None:
        self.url = url

    @property
    def api(self) -> str:
        return f"{self.url}/api/v1"

    def call_api(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: dict[str, str] | None = None,
        *,
        seconds: float = 60,
        **options: Any,
    ) -> Response:
        query = f"?{urlencode(options)}" if options else ""
        request = urllib.request.Request(f"{self.api}/{path}{query}", data=body, method=method, headers=headers or {})
        try:
            with urllib.request.urlopen(request, timeout=seconds) as response:
                return _read_response(response.status, response)
        except urllib.error.HTTPError as error:
            with error:
                return _read_response(error.code, error)


class ConsoleProcess(Console):
    """A running `coord console`."""

    def __init__(self, cluster_url: str, listen: str = "127.0.0.1:0", coord: Sequence[str] = COORD) -> None:
        command = [*coord, "--url", cluster_url, "console", "--listen", listen]
        self.process = subprocess.Popen(tied_to_parent(command), stdout=subprocess.PIPE, text=True)
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, f"coord console ended with {self.process.wait()}"
        super().__init__(line.split()[-1].rstrip("/"))

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> int:
        self.process.send_signal(signal.SIGCONT)
        self.process.terminate()
        return self.process.wait(TIMEOUT_S)


def _read_response(status: int, response: Any) -> Response:
    body = response.read()
    return Response(status, response.headers, json.loads(body) if body else None)


@contextlib.contextmanager
def console(cluster_url: str, listen: str = "127.0.0.1:0", coord: Sequence[str] = COORD) -> Iterator[ConsoleProcess]:
    found = ConsoleProcess(cluster_url, listen, coord)
    try:
        yield found
    finally:
        found.stop()


@contextlib.contextmanager
def console_in_thread(cluster_url: str) -> Iterator[Console]:
    """Serve a console in this process.  It starts at once, but cannot be killed."""
    app = create_app(cluster_url)
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, access_log=False, timeout_graceful_shutdown=1))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = threading.Thread(target=asyncio.run, args=(server.serve([listener]),), daemon=True)
        serving.start()
        try:
            yield Console("http://{}:{}".format(*listener.getsockname()))
        finally:
            server.should_exit = True
            serving.join()
