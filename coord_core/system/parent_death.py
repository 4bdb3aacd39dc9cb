"""Lets a child process end when its parent ends, even if the parent is killed.  Lets a process adopt orphans."""

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36

if sys.platform == "linux":
    # Loaded on import, because a forked child of a process with threads should do as little as possible before exec.
    _libc = ctypes.CDLL(None, use_errno=True)


def die_with_parent(parent: int, signum: int = signal.SIGKILL) -> None:
    """Let the kernel send `signum` to this process when its parent ends (prctl(2), PR_SET_PDEATHSIG).

    Call this in the child; `parent` is the parent's pid.  The setting survives exec.  On other systems than Linux it does nothing.
    """
    if sys.platform == "linux":
        _libc.prctl(_PR_SET_PDEATHSIG, signum, 0, 0, 0)
        if os.getppid() != parent:  # the parent died before the prctl call, so the kernel sends no signal
            os.kill(os.getpid(), signum)


def adopt_orphans() -> bool:
    """Become the parent of each descendant whose parent ends (prctl(2), PR_SET_CHILD_SUBREAPER).  The caller has to reap them.

    Returns False if the system cannot do that.
    """
    is_set = False
    if sys.platform == "linux":
        is_set = not _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    return is_set
