"""Signals a process, and checks for its end, even if its pid has been reused.

A process is identified by its pid and its start time.  The code opens a pidfd, compares the start time, and then uses only the
pidfd.  macOS has no pidfds, so there it only checks whether a process with this pid exists: that is good enough for development.
"""

import os
import select
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from coord_celery.pool.shared_state import process_started
from coord_core.system import pidfds


class ProcessId(NamedTuple):
    pid: int
    #: What `process_started` returns for it.
    started: int

    def send_signal(self, signum: int) -> bool:
        """Return False if the process no longer exists.  Raises `PermissionError` if it belongs to another user."""
        try:
            if sys.platform == "linux":
                with self._pidfd() as pidfd:
                    pidfds.send_signal(pidfd, signum)
            elif process_started(self.pid) == self.started:
                os.kill(self.pid, signum)
            else:
                return False
        except ProcessLookupError:
            return False
        return True

    def has_ended(self) -> bool:
        """Linux: whether all threads of the process have ended, even if its parent has not reaped it yet."""
        try:
            with self._pidfd() as pidfd:
                poll = select.poll()
                poll.register(pidfd, select.POLLIN)
                return bool(poll.poll(0))
        except ProcessLookupError:
            return True

    def open_pidfd(self) -> int:
        """Linux: raises `ProcessLookupError` if the process no longer exists."""
        pidfd = pidfds.open_pidfd(self.pid)
        if process_started(self.pid) != self.started:
            os.close(pidfd)
            raise ProcessLookupError(self.pid)
        return pidfd

    @contextmanager
    def _pidfd(self) -> Iterator[int]:
        pidfd = self.open_pidfd()
        try:
            yield pidfd
        finally:
            os.close(pidfd)
