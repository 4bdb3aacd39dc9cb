"""Detects objects that were made before a fork.

A forked child has copies of its parent's objects, but not its threads, and shares its sockets. One byte written there, or one
descriptor removed from the shared epoll set, would harm the parent. So a child must leave them untouched: whatever has a
session or a thread remembers the process generation in which it was made, and refuses to work in another. The child makes a
successor of it instead (ADR 96). Running event loops are kept referenced forever, so that no destructor runs in the child.

Python calls `os.register_at_fork` hooks only if the fork was made by Python. uWSGI forks its workers by itself, and runs no hooks
unless it is started with `--py-call-uwsgi-fork-hooks`. So every use also checks a byte that the kernel sets to 0 in a child
(MADV_WIPEONFORK of madvise(2)). That takes 50 ns; `getpid` is a system call, which can take 2 us.
"""

import logging
import mmap
import os
from _thread import RLock  # gevent and eventlet do not patch this RLock
from collections.abc import Callable
from typing import Any

from coord_core.errors import UsedAfterFork

_MADV_WIPEONFORK = 18


def _create_fork_marker() -> mmap.mmap | bytearray:
    """Return memory whose first byte is 1, and 0 in a forked child. Where the kernel cannot do that, only Python's hooks help."""
    try:
        mark = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        mark.madvise(_MADV_WIPEONFORK)
    except AttributeError, OSError:
        return bytearray(b"\1")
    mark[0] = 1
    return mark


_fork_generation = 0
_fork_marker = _create_fork_marker()
_child_hooks: list[Callable[[], object]] = []
#: The thread that detects a fork holds this lock, so that the others wait. It is reentrant, because the hooks may call
#: `generation`.
_fork_lock = RLock()
_is_handling_fork = False
#: References to the event loops, transports and threads in use. A forked child keeps them for ever, so that no destructor runs.
_kept_alive: dict[int, Any] = {}


def generation() -> int:
    """Return a number that differs between a process and its forked child."""
    if not _fork_marker[0]:
        _handle_fork()
    return _fork_generation


def in_child(act: Callable[[], object]) -> None:
    """Call `act` in every forked child: after the fork, or at the latest when `generation` is called there.

    `generation` returns the child's number by then. So clients that `act` drops leave their parent's sockets alone.
    """
    _child_hooks.append(act)


def check(born: int) -> None:
    """Raise `UsedAfterFork` if `born` is not this process's generation."""
    if not _fork_marker[0]:
        _handle_fork()
    if born != _fork_generation:
        raise UsedAfterFork(
            "this belongs to the parent process: after a fork, a child cannot use what its parent held or waited for, nor a client "
            "that is closed, or whose session is shared or detached.  Make a new handle or client in the child"
        )


def lock() -> RLock:
    """Return the lock under which a child replaces what it has inherited.  No thread of the parent holds it."""
    return _fork_lock


def keep(thing: Any) -> None:
    """Keep a reference, in this process until `let_go`, in a child for ever."""
    _kept_alive[id(thing)] = thing


def let_go(thing: Any, born: int) -> None:
    if born == generation():
        _kept_alive.pop(id(thing), None)


def _handle_fork() -> None:
    global _fork_generation, _is_handling_fork
    with _fork_lock:
        if _fork_marker[0] or _is_handling_fork:
            return
        _is_handling_fork = True
        _fork_generation += 1
        for act in _child_hooks:
            try:
                act()
            except Exception:
                logging.getLogger("coord.client").exception("a forked process keeps something of its parent")
        _fork_marker[0] = 1
        _is_handling_fork = False


def _after_fork_in_child() -> None:
    global _fork_lock, _is_handling_fork
    # Another thread of the parent may have held the lock.
    _fork_lock, _is_handling_fork, _fork_marker[0] = RLock(), False, 0
    _handle_fork()


os.register_at_fork(after_in_child=_after_fork_in_child)
