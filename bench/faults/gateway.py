"""One address in front of a server, as a hosted service, a load balancer or a NAT gateway provides it."""

import selectors
import socket
import socketserver
import threading
from contextlib import suppress
from typing import Any, Self

_HOST = "127.0.0.1"
_BUFFER_BYTES = 1 << 16


class Gateway(socketserver.ThreadingTCPServer):
    """Relays each new connection to `target_port`.  An open connection stays with its server.

    If a connection is idle for `idle_s_max`, the gateway drops it.  The client notices that only at its next request.
    """

    daemon_threads = True
    request_queue_size = socket.SOMAXCONN

    def __init__(self, target_port: int, *, idle_s_max: float | None = None) -> None:
        super().__init__((_HOST, 0), socketserver.BaseRequestHandler)
        self.port: int = self.server_address[1]
        self.target_port = target_port
        #: New connections wait while another thread holds this lock.
        self.admission = threading.Lock()
        self._idle_s_max = idle_s_max

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def finish_request(self, request: Any, client_address: Any) -> None:
        with self.admission:
            port = self.target_port
        with suppress(OSError):
            with socket.create_connection((_HOST, port)) as server:
                was_idle = self._relay(request, server)
            if was_idle:
                request.recv(_BUFFER_BYTES)

    def _relay(self, client: socket.socket, server: socket.socket) -> bool:
        """Copy bytes in both directions.  Returns True if the connection became idle, and False if one side has closed it."""
        with selectors.DefaultSelector() as selector:
            for source, sink in ((client, server), (server, client)):
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(source, selectors.EVENT_READ, (source, sink))
            while events := selector.select(self._idle_s_max):
                for key, _ in events:
                    source, sink = key.data
                    data = source.recv(_BUFFER_BYTES)
                    if not data:
                        return False
                    sink.sendall(data)
        return True
