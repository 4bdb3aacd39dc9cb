"""Finds out whether a worker can see its pool processes in /proc.

If /proc is mounted with `hidepid`, Linux hides a process that has changed its user or group, and its forks, even from each other.
The worker would take its pool processes for dead and release their locks, and could not stop them.  So nothing that needs a lock
runs there.  `exec` makes a process visible again, so the mount's option alone proves nothing.
"""

import os
import subprocess
import sys

from celery.exceptions import ImproperlyConfigured

from coord_celery.pool.shared_state import process_started


def is_pool_hidden(forked_pid: int, *, is_pool_forked: bool) -> bool:
    """Return whether this process will be unable to see its pool.  `forked_pid`: a fork of it that it has not reaped."""
    if process_started(forked_pid):
        return False
    if not process_started(os.getpid()):  # without /proc, all start times are 0, and pids alone identify the processes
        return False
    if is_pool_forked:
        return True
    return _is_spawned_child_hidden()


def _is_spawned_child_hidden() -> bool:
    command = [sys.executable, "-S", "-c", "import os; os.write(1, b'.'); os.read(0, 1)"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.read(1)
        return not process_started(child.pid)


def hidden_pool_error(task_name: str) -> Exception:
    error: Exception = ImproperlyConfigured(
        f"coord cannot protect {task_name}, because this worker cannot see its pool processes in /proc, which is probably mounted "
        "with hidepid; start the worker as its user, not with --uid or --gid, or mount /proc without hidepid"
    )
    return error
