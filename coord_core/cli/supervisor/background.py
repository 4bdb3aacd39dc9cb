"""Waits for the processes that a command has left behind, such as the filter of `exec > >(gzip > log)`.

They end by themselves, under the lease, or get SIGTERM and SIGKILL after `--linger`; then a message says so.  A daemon has left the
Unix session (setsid), and is left alone, unless the command is being stopped.
"""

import time
from collections.abc import Callable, Iterator

import click

from coord_core.cli.durations import DURATION, show_duration
from coord_core.cli.settings import print_to_stderr
from coord_core.cli.supervisor.command_processes import CommandProcesses

LINGER_SECONDS = 10.0
#: After this time, a line says which processes are waited for.
_SILENT_SECONDS = 1.0
#: Maximum time to wait for the effect of SIGKILL.  It has none on a process of another user.
_KILLED_SECONDS_MAX = 1.0
_POLL_INTERVAL_SECONDS_MAX = 0.5
_LISTED_PROCESSES_MAX = 5

#: The option of `coord elect` and `coord group join`.  Without a limit, one orphan would lead, or be a member, for ever.
linger_option = click.option(
    "--linger",
    type=DURATION,
    default=LINGER_SECONDS,
    help="When COMMAND has ended, wait this long for its background processes; then terminate them, and fail.  [default: 10s]",
)


class Background:
    """The processes of a command that has ended."""

    def __init__(
        self,
        processes: CommandProcesses,
        command: str,
        kill_after: float,
        *,
        is_stopping: Callable[[], bool] = lambda: False,
        note: Callable[[str], None] = lambda line: None,
    ) -> None:
        """`is_stopping`: whether a signal or a loss has asked the processes to end.  They then have `kill_after` seconds left."""
        self._processes = processes
        self._command = command
        self._kill_after = kill_after
        self._is_stopping = is_stopping
        self._note = note
        #: Whether processes were still running when their time was over.
        self.was_terminated = False

    def end(self, linger: float) -> Iterator[float]:
        """Yield seconds for the caller to sleep, until all processes have ended.  They are terminated after `linger` seconds."""
        start = time.monotonic()
        yield from self._wait_until_stopping(linger)
        if self._is_stopping():
            yield from self._wait(min(self._kill_after, start + linger - time.monotonic()))
        left = self._running()
        if not left:
            return
        self.was_terminated = True
        self._processes.terminate(daemons=self._is_stopping())
        after = f"{show_duration(time.monotonic() - start)} after the end of {self._command}"
        advice = "" if self._is_stopping() else ".  Let the command wait for its background processes, or start daemons with setsid"
        print_to_stderr(f"coord: terminating {_listed(left)}, still running {after}{advice}")
        yield from self._wait(self._kill_after)
        self._processes.kill(daemons=self._is_stopping())
        yield from self._wait(_KILLED_SECONDS_MAX)

    def _running(self) -> list[str]:
        return self._processes.running(daemons=self._is_stopping())

    def _wait_until_stopping(self, seconds: float) -> Iterator[float]:
        note_at: float | None = time.monotonic() + _SILENT_SECONDS
        for pause in self._wait(seconds):
            if self._is_stopping():
                return
            if note_at is not None and time.monotonic() >= note_at and (left := self._running()):
                note_at = None
                self._note(f"coord: waiting for the background processes of {self._command}: {_listed(left)}")
            yield pause

    def _wait(self, seconds: float) -> Iterator[float]:
        start = time.monotonic()
        while (waited := time.monotonic() - start) < seconds and self._running():
            yield min(0.01 + waited / 4, _POLL_INTERVAL_SECONDS_MAX, seconds - waited)


def _listed(names: list[str]) -> str:
    listed = ", ".join(names[:_LISTED_PROCESSES_MAX])
    if len(names) > _LISTED_PROCESSES_MAX:
        return f"{listed} and {len(names) - _LISTED_PROCESSES_MAX} more"
    return listed
