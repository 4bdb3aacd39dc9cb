"""Acknowledges guarded tasks without `acks_late` when their body starts.

Celery acknowledges such a task when a pool process has received it.  But a guarded task first has to get its lock, and may wait for
a cluster that does not answer.  If the worker were killed in that time, a task that never started would be lost.  So this module
defers the acknowledgement until the body is called, or until the task has ended, is parked or is sent back to the broker.

    main process   gives each delivery a name, and suppresses Celery's early acknowledgement (`adapter/request.py`)
    pool child     writes the name to a pipe when the message may be acknowledged
    main process   reads the pipe on its event loop, and acknowledges

If the cluster does not answer, a pool process may be stopped while it still waits for the lock, because its lease ends.  Then the
message goes back to the broker.  To detect this for tasks with `acks_late` too, the main process gets their names in the same way.

In the threads pool the run asks the event loop to acknowledge.  In the other pools it calls Celery itself.
"""

import contextlib
import os
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

from coord_celery.adapter.request import DELIVERY, DELIVERY_CHARACTERS, start

_PIPE = "acks"
#: Length of a line in the pipe: the id of the message to acknowledge, and the newline.
_LINE_BYTES = DELIVERY_CHARACTERS + 1
#: How often a timer reads the pipe, in seconds.  While the pool is shut down, the event loop only runs timers.
_POLL_INTERVAL_S = 1.0


class AckPipe:
    """Main process: the pipe from which it reads the names of deliveries that pool children have started."""

    def __init__(self, directory: Path, has_lost_lease: Callable[[], bool]) -> None:
        """`has_lost_lease` returns whether pool processes that hold or request locks are stopped at the moment."""
        self._has_lost_lease = has_lost_lease
        path = directory / _PIPE
        os.mkfifo(path, 0o600)
        # Open it for writing too.  Otherwise reads would return end-of-file whenever no child has it open.
        self._pipe = os.open(path, os.O_RDWR | os.O_NONBLOCK)
        _open_pipe_for_writing(directory)

    def has_lost_lease(self) -> bool:
        return self._has_lost_lease()

    def listen(self, hub: Any) -> None:
        """Acknowledge on this event loop.  Call it again for each new connection to the broker."""
        hub.add_reader(self._pipe, self.read)
        hub.call_repeatedly(_POLL_INTERVAL_S, self.read)
        hub.on_close.add(self.read)

    def close(self) -> None:
        pipe, self._pipe = self._pipe, -1
        os.close(pipe)

    def read(self, *_: Any) -> None:
        """Acknowledge what the pool children have allowed."""
        with contextlib.suppress(OSError):  # the pipe is empty or closed
            while True:
                for line in os.read(self._pipe, _LINE_BYTES * 1000).splitlines():
                    start(line.decode())


def is_unacknowledged(task: Any) -> bool:
    """In a run: whether the broker still has the task's message."""
    return bool(task.acks_late or task.request.get(DELIVERY))


def send_ack(directory: Path, name: str) -> None:
    """Pool child: tell the main process to acknowledge this delivery.  Such short writes to a pipe are atomic."""
    with contextlib.suppress(OSError):  # the worker has ended
        os.write(_open_pipe_for_writing(directory), f"{name}\n".encode())


@cache
def _open_pipe_for_writing(directory: Path) -> int:
    """Open the pipe, once.  Forked children inherit it from the main process, because the file may have been deleted by then."""
    # With O_NONBLOCK, opening a pipe that has no reader fails instead of blocking.
    pipe = os.open(directory / _PIPE, os.O_WRONLY | os.O_NONBLOCK)
    os.set_blocking(pipe, True)
    return pipe
