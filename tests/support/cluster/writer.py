"""A client that writes continuously, and checks afterwards that no acknowledged write was lost."""

import threading
from types import TracebackType

import coord_core
from coord_core.errors import CoordError
from tests.support.cluster.nodes import TIMEOUT_S
from tests.support.waiting import until

KEYS = 20


class Writer:
    """Context manager: writes increasing numbers to a few keys, in a background thread."""

    def __init__(self, client: coord_core.Client, size: int = 100) -> None:
        """`size`: bytes of each value."""
        self._client = client
        self._size = size
        self._last = 0
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._write_loop, daemon=True)
        #: `_acknowledged` maps each key to its last acknowledged value, and `_tried` to the last value that was sent.
        self._acknowledged: dict[str, int] = {}
        self._tried: dict[str, int] = {}
        self.acknowledged = 0

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._stopping.set()
        self._thread.join(TIMEOUT_S)

    def wait_more(self, count: int = 20) -> None:
        """Wait until `count` more writes are acknowledged."""
        enough = self.acknowledged + count
        until(lambda: self.acknowledged >= enough, f"{count} more acknowledged writes")

    def check(self) -> None:
        """Check that every key has its last acknowledged value, or a later one whose outcome is unknown."""
        for key, number in self._acknowledged.items():
            found = self._client.value(key).get()
            assert found is not None, f"{key}: {number} was acknowledged, and there is nothing"
            assert number <= int(found.value) <= self._tried[key], f"{key}: {number} was acknowledged, {int(found.value)} is there"

    def _write_loop(self) -> None:
        while not self._stopping.is_set():
            self._last += 1
            key = f"/written/{self._last % KEYS}"
            self._tried[key] = self._last
            try:
                self._client.value(key).set(str(self._last).encode().rjust(self._size))
            except CoordError:
                continue
            self._acknowledged[key] = self._last
            self.acknowledged += 1
