"""Helpers for processes: children and how they end, children that end with their parent, signals to groups, exit codes."""

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Iterable

from coord_core.system.descriptors import open_files
from coord_core.system.parent_death import die_with_parent

#: Signals that ask a process to end.
ENDING = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
#: Signals that are sent to the command's whole process group: termination and terminal signals.  Other signals, such as SIGUSR1, go
#: only to the command, because they would kill the children of a script.
_GROUP_SIGNALS = (*ENDING, signal.SIGTSTP, signal.SIGCONT, signal.SIGWINCH)
#: Signals that cannot be caught, or that the kernel sends because of what this process itself does.
_UNFORWARDED_SIGNAL_NAMES = "KILL STOP CHLD PIPE XFSZ TTIN TTOU SEGV BUS FPE ILL TRAP SYS"
#: Signals that are passed on to a command.
FORWARDED = tuple(sorted(signal.valid_signals() - {signal.Signals[f"SIG{name}"] for name in _UNFORWARDED_SIGNAL_NAMES.split()}))

#: How often a process checks whether its parent is alive, if the kernel does not notify it.
_POLL_INTERVAL_S = 0.2


class ForkedProcess:
    """A child of this process: whether it has stopped or ended, and how.

    Its number belongs to it until `reap`, so signals to its group reach no other process.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        #: The status from waitpid(2); None until the process is reaped.
        self.wait_status: int | None = None

    def stopped_by(self) -> int | None:
        """Return the signal that has stopped it since the last call; None: it was not stopped."""
        if self.wait_status is not None:
            return None
        try:
            seen = os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WNOHANG)
        except ChildProcessError:  # the process has exited
            return None
        return None if seen is None else seen.si_status

    def has_ended(self) -> bool:
        if self.wait_status is not None:
            return True
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

    def reap(self) -> int:
        """Wait until it has ended, and return its wait status."""
        if self.wait_status is None:
            _, self.wait_status = os.waitpid(self.pid, 0)
        return self.wait_status


def end_with_parent(parent: int) -> None:
    """Let this process end soon after its parent, on every system.  For children that call no exec."""
    die_with_parent(parent)
    if sys.platform != "linux":

        def watch_parent() -> None:
            while os.getppid() == parent:
                time.sleep(_POLL_INTERVAL_S)
            os.kill(os.getpid(), signal.SIGKILL)

        threading.Thread(target=watch_parent, name="parent", daemon=True).start()


def close_inherited(*kept: int) -> None:
    """Close all open files of this process but standard input, output, error and `kept`.

    `os.closerange` could take minutes: if the container refuses the system call that closes a range at once (close_range(2), under
    an old seccomp profile), it tries each possible number.
    """
    for fd in open_files():
        if fd > 2 and fd not in kept:
            with contextlib.suppress(OSError):  # the descriptor is already closed
                os.close(fd)


def signal_group(group: int, signum: int) -> bool:
    """Send a signal to a process group.  Returns False if the group has no process."""
    try:
        os.killpg(group, signum)
    except ProcessLookupError:
        return False
    except PermissionError:  # the remaining processes have changed their user
        return False
    return True


def forward(signum: int, group: int, pid: int | None) -> None:
    """Pass a signal on to a command, or to its whole group.  `pid`: None if the command does not run."""
    if signum in _GROUP_SIGNALS:
        signal_group(group, signum)
    elif pid is not None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)


def not_ignored(signals: Iterable[int]) -> list[int]:
    """Return the signals that this process does not ignore: nohup ignores SIGHUP, and `&` in a script SIGINT and SIGQUIT."""
    return [signum for signum in signals if signal.getsignal(signum) is not signal.SIG_IGN]


def exit_code_of(wait_status: int) -> int:
    """Return the exit code as a shell does: that of the process, or 128 + the number of the signal that ended it."""
    code = os.waitstatus_to_exitcode(wait_status)
    return code if code >= 0 else 128 - code
