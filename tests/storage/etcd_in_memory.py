"""An etcd of one member in this process, as far as coord uses it: quick, and without a package to install.

`test_etcd` and the parameter "etcd" of other tests use a real one.
"""

import base64
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from operator import eq, gt
from typing import Any

#: HTTP status and JSON.  Status 0 closes the connection instead.
Answer = tuple[int, Any]

#: For each comparison target: the field in the request, and the position in the stored tuple of a key.
_COMPARISON_TARGETS = {"MOD": ("mod_revision", 1), "CREATE": ("create_revision", 2)}
_COMPARISON_OPERATORS = {"EQUAL": eq, "GREATER": gt}


@contextmanager
def gateway(answer: Callable[[str, Any, str], Answer], tls: ssl.SSLContext | None = None, *, poll_s: float = 0.01) -> Iterator[int]:
    """Run a server, and yield its port.  `answer` gets path, request and token.  The shutdown takes up to `poll_s`."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True
        wbufsize = -1

        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status, found = answer(self.path, request, self.headers["Authorization"] or "")
            if not status:
                self.close_connection = True
                return
            data = json.dumps(found).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        def log_message(self, *_: object) -> None:
            """Tests need no log."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(poll_s,))
        thread.start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()
            thread.join()


class EtcdInMemory:
    """A fake etcd.  Pass its `answer` to `gateway`."""

    def __init__(self) -> None:
        #: For each key: its value, and the revisions of its last change and of its creation.
        self._keys: dict[bytes, tuple[bytes, int, int]] = {}
        # Start with a high revision, as if others had used the etcd before.
        self._revision = 1000
        # By how much the index of the Raft log is less than the revision.
        self._lost = 0
        #: The database size that the status reports.
        self.size = 1 << 20
        self._lock = threading.Lock()

    def restore(self) -> None:
        """Behave like an etcd that was restored from a backup a moment ago."""
        self._lost = self._revision - 5

    def delete(self, start: bytes, end: bytes) -> None:
        """Delete keys as another client would."""
        for key in [key for key in self._keys if start <= key < end]:
            del self._keys[key]

    def answer(self, path: str, request: Any, _: str) -> Answer:
        with self._lock:
            work = {"/v3/kv/range": self._range, "/v3/kv/txn": self._txn, "/v3/maintenance/status": lambda _: {}}[path]
            found = work(request)
            header = {"cluster_id": "1", "revision": str(self._revision)}
            status = {"raftIndex": str(self._revision - self._lost), "dbSize": str(self.size), "dbSizeInUse": str(self.size)}
            return 200, {"header": header, **status, **found}

    def _txn(self, request: Any) -> dict[str, Any]:
        succeeded = all(map(self._evaluate_comparison, request["compare"]))
        operations = request["success" if succeeded else "failure"]
        self._revision += any("request_range" not in each for each in operations)
        return {"succeeded": succeeded, "responses": [self._apply_operation(*each.popitem()) for each in operations]}

    def _apply_operation(self, kind: str, operation: Any) -> dict[str, Any]:
        if kind == "request_range":
            return {"response_range": self._range(operation)}
        if kind == "request_put":
            key = _from_base64(operation["key"])
            created = self._keys[key][2] if key in self._keys else self._revision
            self._keys[key] = _from_base64(operation["value"]), self._revision, created
        else:
            for key in self._matching_keys(operation):
                del self._keys[key]
        return {}

    def _evaluate_comparison(self, compare: Any) -> bool:
        name, place = _COMPARISON_TARGETS[compare["target"]]
        revisions = [self._keys[key][place] for key in self._matching_keys(compare)] or [0]
        return all(_COMPARISON_OPERATORS[compare["result"]](revision, compare[name]) for revision in revisions)

    def _range(self, request: Any) -> dict[str, Any]:
        keys = self._matching_keys(request)
        if request.get("sort_order") == "DESCEND":
            keys.reverse()
        limit = request.get("limit") or len(keys)
        kvs = []
        for key in keys[:limit]:
            value, changed, _ = self._keys[key]
            kvs.append(
                {
                    "key": _to_base64(key),
                    "value": "" if request.get("keys_only") else _to_base64(value),
                    "mod_revision": str(changed),
                }
            )
        return {"kvs": kvs, "more": len(keys) > limit}

    def _matching_keys(self, request: Any) -> list[bytes]:
        start, end = _from_base64(request["key"]), _from_base64(request.get("range_end", ""))
        return sorted(key for key in self._keys if key == start or start < key < end)


def _from_base64(text: str) -> bytes:
    return base64.b64decode(text)


def _to_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
