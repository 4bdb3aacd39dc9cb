"""A way to a test's broker that can break."""

import select
import socket
import threading
from contextlib import suppress
from urllib.parse import urlsplit


class Relay:
    """Forwards connections from `url` to the broker.  `fault`: "closed" ends each connection, "silent" drops all data."""

    def __init__(self, broker_url):
        self.fault, self.connections = None, 0
        self._listener = socket.create_server(("127.0.0.1", 0))
        port, target = self._listener.getsockname()[1], urlsplit(broker_url)
        if target.scheme == "redis+socket":
            self._family, self._target, self.url = socket.AF_UNIX, target.path, f"redis://127.0.0.1:{port}"
        else:
            self._family, self._target = socket.AF_INET, (target.hostname, target.port)
            self.url = broker_url.replace(f":{target.port}", f":{port}")
        self._is_open = True
        #: The faults of single connections, by their sockets.
        self._faults = {}
        threading.Thread(target=self._accept, daemon=True).start()

    def url_of(self, user):
        """Return the URL with this "name:password"."""
        return self.url.replace("guest:guest@", "").replace("://", f"://{user}@", 1)

    def drop_connections(self, fault):
        """Give this fault only to the connections that are open now, as a gateway does that has forgotten them."""
        self._faults.update(dict.fromkeys(list(self._faults), fault))

    def redirect(self, port):
        """Forward new connections to this port.  Open ones stay where they are."""
        self._target = (self._target[0], port)

    def close(self):
        self._is_open = False
        with self._listener, suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self):
        with suppress(OSError):
            while True:
                threading.Thread(target=self._forward, args=(self._listener.accept()[0],), daemon=True).start()
                self.connections += 1

    def _forward(self, near):
        with near, socket.socket(self._family) as far, suppress(OSError):
            self._faults[near] = None
            far.connect(self._target)
            while self._is_open:
                for source in select.select([near, far], [], [], 0.2)[0]:
                    data = source.recv(65_536)
                    fault = self._faults[near] or self.fault
                    if not data or fault == "closed":
                        return
                    if fault != "silent":
                        (far if source is near else near).sendall(data)
