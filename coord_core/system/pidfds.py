"""Linux's file descriptors for processes: pidfd_open(2) and pidfd_send_signal(2).  They need Linux 5.3.

Python has functions for them only if it was built with the headers of such a kernel, and conda's Python is not.  Then this module
makes the system calls itself.
"""

import ctypes
import os
import signal
from functools import cache

#: The numbers of the system calls.  They are the same on all architectures but Alpha and MIPS.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when the process ends.  Raises `OSError`, such as `ProcessLookupError`."""
    if hasattr(os, "pidfd_open"):
        return int(os.pidfd_open(pid))  # noqa: TID251
    return _call(_PIDFD_OPEN, pid, 0)


def send_signal(pidfd: int, signum: int) -> None:
    """Send a signal to exactly this process, even if its pid was reused.  Raises `ProcessLookupError` if it has ended."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, signum)  # noqa: TID251
    else:
        _call(_PIDFD_SEND_SIGNAL, pidfd, signum, 0, 0)


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _call(*arguments: int) -> int:
    result: int = _libc().syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
