"""Reports to systemd (sd_notify(3)): when a node is ready, what it is doing, that it is alive, and that it stops.

In a rolling restart, the next node is restarted when this one is ready.  So a node is ready

- when it has caught up: it leads, or has applied everything that its leader has committed;
- when it waits for nodes that are down: the operator may wait for this node before starting them.

As long as a start makes progress, it may take any time.  If a node neither becomes ready nor makes progress, for example because
others refuse its certificate, the start fails after `TimeoutStartSec`.  This also stops a rolling restart.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # avoid the import at run time, because `coord airflow-agent` also uses this module
    from coord_core.server.progress import Progress

#: Interval between two reports while a node starts, and afterwards.
STARTING_BEAT_S = 0.1
BEAT_S = 1.0
#: While a starting node makes progress, each report to systemd extends the start timeout by this time.
MORE_TIME_S = 30


def notify_systemd(*lines: str) -> bool:
    """Send lines such as READY=1 in one message.  Returns whether systemd got them, or does not want any."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return True
    # A line may contain text from other nodes: remove its line breaks.
    state = "\n".join(" ".join(line.split()) for line in lines)
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.setblocking(False)
            channel.sendto(state.encode(), f"\0{address[1:]}" if address.startswith("@") else address)
    except OSError:
        return False
    return True


class Reporter:
    """Within this context, reports to systemd from the node's event loop.  If the loop hangs, the reports stop."""

    def __init__(self, get_progress: Callable[[], Progress]) -> None:
        self._get_progress = get_progress
        self._reported_line = ""
        self._is_ready = False
        # The commit index at the previous report.  A follower that has applied this index counts as ready, because it lags by less
        # than one report interval.
        self._goal = 0
        self._watchdog_s = _watchdog_s()
        self._task: asyncio.Task[None] | None = None

    def __enter__(self) -> None:
        if os.environ.get("NOTIFY_SOCKET"):
            self._task = asyncio.get_running_loop().create_task(self._run(), name="systemd")

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._task is not None:
            self._task.cancel()
            # `systemctl status` shows this line after a failure.
            notify_systemd("STOPPING=1", *([] if error is None else [f"STATUS=ended by {type(error).__name__}: {error}"]))

    async def _run(self) -> None:
        while True:
            self._send_report(self._get_progress())
            pause_s = BEAT_S if self._is_ready else STARTING_BEAT_S
            await asyncio.sleep(min(pause_s, self._watchdog_s / 2) if self._watchdog_s else pause_s)

    def _send_report(self, progress: Progress) -> None:
        """Send changes.  If systemd did not get them, they are sent again next time."""
        lines = ["WATCHDOG=1"] if self._watchdog_s else []
        is_ready = self._is_ready or self._has_become_ready(progress)
        if is_ready and not self._is_ready:
            lines.append("READY=1")
        elif not is_ready and progress.advances:
            lines.append(f"EXTEND_TIMEOUT_USEC={MORE_TIME_S * 1_000_000}")
        if progress.line != self._reported_line:
            lines.append(f"STATUS={progress.line}")
        if not lines or notify_systemd(*lines):
            self._is_ready, self._reported_line = is_ready, progress.line

    def _has_become_ready(self, progress: Progress) -> bool:
        goal, self._goal = self._goal, progress.committed_index
        return progress.awaits_nodes or progress.leads or progress.stands_by or 0 < goal <= progress.applied_index


def _watchdog_s() -> float:
    """Return the interval of systemd's watchdog; 0: there is none."""
    if os.environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return 0.0
    return int(os.environ.get("WATCHDOG_USEC", "0")) / 1_000_000
