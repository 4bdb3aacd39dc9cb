"""Writes a log on a thread of its own, so that a reader that stops reading cannot stop the process.

The backlog is bounded.  When it is full, the oldest items are dropped, because the last lines of a log say why a process has ended.
"""

import io
import os
import select
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import TextIO

from coord_core.system import forks

#: Maximum size of the lines that wait for a reader.
BACKLOG_BYTES_MAX = 1024 * 1024
#: How long `drain` waits for the whole backlog, and then again for its last bytes.
DRAIN_S = 1.0
_LAST_BYTES = 8 * 1024


class Spool[T]:
    """A bounded queue, and the thread that empties it."""

    def __init__(self, write: Callable[[list[T], int], None]) -> None:
        """`write` gets a few items, and the number of those that were dropped before them.  It may block, but must not raise."""
        self._write = write
        self._reset()

    def _reset(self) -> None:
        self._born = forks.generation()
        self._changed = threading.Condition()
        self._items: deque[tuple[T, int]] = deque()
        self._bytes = self._dropped = 0
        self._is_writing = self._has_thread = False

    def _is_idle(self) -> bool:
        return not self._items and not self._is_writing

    def put(self, item: T, size: int, wait_s: float = 0.0) -> None:
        """Add an item of `size` bytes.  If there is no backlog, wait up to `wait_s` until it is written."""
        if self._born != forks.generation():
            self._reset()  # the backlog and the thread belong to the parent
        with self._changed:
            was_idle = self._is_idle()
            self._items.append((item, size))
            self._bytes += size
            self._trim(BACKLOG_BYTES_MAX)
            if not self._has_thread:
                self._start_thread()
            self._changed.notify_all()
            if was_idle and wait_s:
                self._changed.wait_for(self._is_idle, wait_s)

    def drain(self) -> bool:
        """Wait until all items are written, for at most twice `DRAIN_S`.  Return whether they are."""
        if self._born != forks.generation():
            return True
        with self._changed:
            if self._changed.wait_for(self._is_idle, DRAIN_S):
                return True
            self._trim(_LAST_BYTES)
            return self._changed.wait_for(self._is_idle, DRAIN_S)

    def _trim(self, bytes_max: int) -> None:
        while self._bytes > bytes_max and len(self._items) > 1:
            self._bytes -= self._items.popleft()[1]
            self._dropped += 1

    def _start_thread(self) -> None:
        # The thread inherits the mask.  It must not take a signal that another thread awaits with `sigwait`.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            threading.Thread(target=self._run, name="coord-log", daemon=True).start()
            self._has_thread = True
        except RuntimeError:
            pass  # no thread can be started now; the next item tries again
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _run(self) -> None:
        while True:
            self._write(*self._take())

    def _take(self) -> tuple[list[T], int]:
        """Wait for items.  Return as many as a pipe takes in one piece, so that the lines of other processes do not split them."""
        with self._changed:
            self._is_writing = False
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._items)
            items: list[T] = []
            room = select.PIPE_BUF
            while self._items and (not items or self._items[0][1] <= room):
                item, size = self._items.popleft()
                items.append(item)
                room -= size
                self._bytes -= size
            dropped, self._dropped = self._dropped, 0
            self._is_writing = True
            return items, dropped


def dropped_text(lines: int) -> str:
    return f"this log was not read in time; lines dropped here: {lines}"


class SpooledStream(io.TextIOBase):
    """Replaces `sys.stderr`.  It passes whole lines through a `Spool` to the same descriptor."""

    def __init__(self, stream: TextIO, wait_s: float, format_notice: Callable[[str], str]) -> None:
        self.stream = stream
        self.spool: Spool[bytes] = Spool(self._write_lines)
        self._fd = stream.fileno()
        self._wait_s = wait_s
        self._format_notice = format_notice
        # The start of a line, because `print` writes the line break separately.
        self._started = threading.local()
        # Lines that the descriptor has refused, for example on a full disk.
        self._refused = 0

    @property
    def encoding(self) -> str:  # type: ignore[override]
        return self.stream.encoding

    def fileno(self) -> int:
        return self._fd

    def isatty(self) -> bool:
        return os.isatty(self._fd)

    def writable(self) -> bool:
        return True

    def write(self, text: str) -> int:
        self._started.text = getattr(self._started, "text", "") + text
        if text.endswith("\n"):
            self.flush()
        return len(text)

    def flush(self) -> None:
        text, self._started.text = getattr(self._started, "text", ""), ""
        if text:
            line = text.encode(self.encoding, "backslashreplace")
            self.spool.put(line, len(line), self._wait_s)

    def _write_lines(self, lines: list[bytes], dropped: int) -> None:
        self._refused += dropped
        try:
            if self._refused:
                self._write_all(f"{self._format_notice(dropped_text(self._refused))}\n".encode())
                self._refused = 0
            self._write_all(b"".join(lines))
        except OSError:
            self._refused += len(lines)

    def _write_all(self, data: bytes) -> None:
        while data:
            try:
                data = data[os.write(self._fd, data) :]
            except BlockingIOError:  # another process has made the descriptor non-blocking
                select.select([], [self._fd], [])


def spool_stderr(*, wait_s: float = 0.0, format_notice: Callable[[str], str] = "coord: {}".format) -> None:
    """From now until `drain_stderr`, no write to `sys.stderr` waits for its reader.  A stream that the program has set stays.

    `wait_s`: as in `Spool.put`; it keeps lines in order with those of stdout and of child processes.  `format_notice`: makes the
    line that reports dropped lines.
    """
    original = sys.__stderr__
    if original is not None and sys.stderr is original:
        sys.stderr = SpooledStream(original, wait_s, format_notice)


def drain_stderr() -> None:
    """Before the process exits: give the reader a moment to take the last lines."""
    if isinstance(sys.stderr, SpooledStream) and sys.stderr.spool.drain():
        _restore_stderr()


def _restore_stderr() -> None:
    if isinstance(sys.stderr, SpooledStream):
        sys.stderr = sys.stderr.stream


# A forked child may end with exec or `os._exit`, which would lose its backlog.
forks.in_child(_restore_stderr)
