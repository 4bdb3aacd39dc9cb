"""Runs tests with short random stalls, as on a busy machine.

    python -m tests.support.stalls --seed 3 -n 4 tests/cli

The other arguments are those of pytest.  A test that fails here, and passes otherwise, depends on the speed of the machine, or has
found a race in the product.

Each test is stopped at a random moment soon after it starts, because most take milliseconds, and then about once a second.  A stall
stops the test and all processes that it has started, or some of them, or some of their threads.  With the same seed, a test has the
same stalls.

A stall uses `ptrace` and not SIGSTOP: parents do not notice it, and a process that a test has stopped itself stays stopped.  This
needs Linux.
"""

import argparse
import contextlib
import ctypes
import math
import os
import queue
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

#: The environment variable with the address of the socket that is notified when a test starts.
ADDRESS = "TEST_STALLS"

FIRST_AFTER_S = 0.0005, 2.0
NEXT_AFTER_S = 0.3, 2.0
LENGTH_S = 0.05, 0.6

SEIZE, INTERRUPT, DETACH = 0x4206, 0x4207, 17  # These request numbers come from <sys/ptrace.h>.
EVENT_STOP = 128
ALL_THREADS = 0x40000000  # __WALL: `waitpid` waits for threads, too.

_libc = ctypes.CDLL(None, use_errno=True)
_libc.ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
_libc.ptrace.restype = ctypes.c_long


# --- in the processes that run the tests -----------------------------------------------------------------------------------------


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Report that a test starts."""
    if address := os.environ.get(ADDRESS):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
            listener.sendto(f"{os.getpid()} {item.nodeid}".encode(), address)


# --- in the process that stops them ----------------------------------------------------------------------------------------------


class Stall:
    """A set of threads that stay stopped until `end`, which the same thread must call."""

    def __init__(self) -> None:
        self._signals: dict[int, int] = {}
        """The threads, each with the signal that it was about to get, or 0."""

    def stop(self, thread: int) -> None:
        if _libc.ptrace(SEIZE, thread, None, None):
            return  # The thread has just exited.
        _libc.ptrace(INTERRUPT, thread, None, None)
        _, status = os.waitpid(thread, ALL_THREADS)
        if os.WIFSTOPPED(status):
            self._signals[thread] = 0 if status >> 16 == EVENT_STOP else os.WSTOPSIG(status)

    def end(self) -> None:
        # Go in reverse order, so that the main thread comes last: it was stopped first, and in a killed process it ends last.
        for thread, signum in reversed(self._signals.items()):
            if _libc.ptrace(DETACH, thread, None, signum):
                os.waitpid(thread, ALL_THREADS)  # Detaching failed because the thread was killed, so reap the thread.


def threads_of(root: int, rng: random.Random) -> Iterator[int]:
    """Return threads of the process and of those that it has started: all, or some."""
    share_of_processes, share_of_threads = rng.choice([(1.0, 1.0), (0.5, 1.0), (0.5, 0.5)])
    processes, children = [root], children_by_parent()
    for process in processes:
        with contextlib.suppress(OSError):  # The process has just exited.
            threads = os.listdir(f"/proc/{process}/task")
            if rng.random() < share_of_processes:
                yield from (int(thread) for thread in threads if rng.random() < share_of_threads)
        processes += children.get(process, [])


def children_by_parent() -> dict[int, list[int]]:
    """Return the children of all processes.  It reads `stat`, because some kernels have no /proc/PID/task/TID/children."""
    children: dict[int, list[int]] = {}
    for process in sorted(int(name) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(OSError):  # The process has just exited.
            # The state and the parent follow the name, which is in parentheses and may contain any byte.
            state, parent, *_ = Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()
            if state != b"Z":
                children.setdefault(int(parent), []).append(process)
    return children


def stall_tests(process: int, started_tests: queue.Queue[str], seed: int) -> None:
    """Stop the tests of one process while it runs."""
    rng, wait_s = random.Random(), 1.0
    while os.path.exists(f"/proc/{process}"):
        try:
            rng.seed(f"{seed} {started_tests.get(timeout=wait_s)}")
            wait_s = math.exp(rng.uniform(*map(math.log, FIRST_AFTER_S)))
            continue
        except queue.Empty:
            wait_s = rng.uniform(*NEXT_AFTER_S)
        stall = Stall()
        try:
            for thread in threads_of(process, rng):
                stall.stop(thread)
            time.sleep(rng.uniform(*LENGTH_S))
        finally:
            stall.end()


def receive_test_starts(listener: socket.socket, seed: int) -> None:
    """Start a thread for each process that runs tests, and notify that thread when a test starts."""
    processes: dict[int, queue.Queue[str]] = {}
    while True:
        process, _, test = listener.recv(65_536).decode().partition(" ")
        if int(process) not in processes:
            started_tests = processes[int(process)] = queue.Queue()
            threading.Thread(target=stall_tests, args=(int(process), started_tests, seed), daemon=True).start()
        processes[int(process)].put(test)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.support.stalls", description="Run tests with stalls.  Other arguments are pytest's."
    )
    parser.add_argument("--seed", type=int, default=1, help="of the stalls [1]")
    options, arguments = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        address = f"{directory}/begun"
        listener.bind(address)
        threading.Thread(target=receive_test_starts, args=(listener, options.seed), daemon=True).start()
        # Run pytest through a shell, because a stall of a direct child would look like its exit (wait(2)).
        through_shell = ["sh", "-c", 'trap : INT; "$@"; exit $?', "sh"]
        command = [*through_shell, sys.executable, "-m", "pytest", "-p", "tests.support.stalls", *arguments]
        signal.signal(signal.SIGINT, lambda *_: None)  # Ignore Ctrl-C in this process, so that pytest can still print its failures.
        sys.exit(subprocess.run(command, env={**os.environ, ADDRESS: address}, check=False).returncode)


if __name__ == "__main__":
    main()
