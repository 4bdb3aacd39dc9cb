"""Finds and signals all processes of a command, wherever they have gone.

A process belongs to the command if one of these holds:

- It is in the command's process group.
- Its parent belongs to the command.
- `coord` has adopted it: on Linux, the command's orphans become children of `coord` (`adopt_orphans`).
- It has the guard's `MARK` in its environment.
- It was found before.  If `coord` is killed, its orphans go to init, so the guard keeps looking for new processes (`follow`).

A *daemon* is such a process in another Unix session.  The guard of a nested `coord` does not count: it has to end its own command.
"""

import contextlib
import os
import signal
import sys
import time

from coord_core.cli.processes import signal_group
from coord_core.cli.supervisor.process_table import Process, list_processes, start_of, with_variable

#: The environment variable with the pid of the command's guard.
MARK = "COORD_GUARD"
#: The name of a guard's process on Linux.
GUARD_NAME = "coord-guard"

#: The Unix session (setsid(2)) of `coord` and its commands.  The guard starts its own.
_UNIX_SESSION = os.getsid(0)
#: How often `kill` looks for processes that were started while it killed the others.
_KILL_ROUNDS_MAX = 100
#: `follow` takes at most this part of the time, however many processes the machine has.
_FOLLOW_SHARE_MAX = 0.02


class CommandProcesses:
    """The processes of one command, as far as this process has found them."""

    def __init__(self, group: int | None, guard: int, adopter: int | None = None, *, mark: str = "") -> None:
        """`group`: the command's process group.  `adopter`: the process that gets its orphans.  `mark`: replaces `MARK=guard`."""
        #: None once the group is empty, because another process may then get its number.
        self._group: int | None = group
        self._guard = guard
        self._adopter = adopter
        self._mark = mark or f"{MARK}={guard}"
        #: The command starts after its guard.  So an older process is neither its orphan, nor has this guard's mark.
        self._since = start_of(guard)
        self._found: dict[int, Process] = {}
        #: The processes that are known not to be the command's.
        self._others: set[int] = set()
        self._follow_at = 0.0

    def follow(self) -> None:
        """Look for new processes, unless that was done a moment ago."""
        if time.monotonic() < self._follow_at:
            return
        is_first, before = not self._others, _processor_seconds()
        self._search(is_thorough=False)
        if not is_first:  # only the first search reads all processes
            self._follow_at = time.monotonic() + (_processor_seconds() - before) / _FOLLOW_SHARE_MAX

    def running(self, *, daemons: bool) -> list[str]:
        """Return the names of the processes that run, such as `sleep (pid 4711)`."""
        # Search again before concluding that there are none: a process may start another one and exit while the list is read.
        for is_thorough in (False, True, True):
            self._search(is_thorough=is_thorough)
            if names := [f"{each.name} (pid {each.pid})" for each in self._select(daemons=daemons)]:
                return names
        self._forget_empty_group()
        if self._group is None or any(each.group == self._group for each in self._found.values()):
            return []
        return [f"process group {self._group}"]  # the system hides its processes

    def terminate(self, *, daemons: bool) -> None:
        """Send SIGTERM, once to each process."""
        self._search(is_thorough=True)
        for signum in (signal.SIGTERM, signal.SIGCONT):  # a stopped process cannot react to SIGTERM
            self._signal_group(signum)
            for process in self._select(daemons=daemons):
                if process.group != self._group:
                    _signal_process(process.pid, signum)

    def kill(self, *, daemons: bool) -> None:
        """Send SIGKILL.  If the caller is in the command's group, it is killed last."""
        if self._group != os.getpgrp():
            self._signal_group(signal.SIGSTOP)  # the search takes time, and needs the parents alive
        killed: set[int] = set()
        try:
            self._search(is_thorough=False)
            for _ in range(_KILL_ROUNDS_MAX):
                # The oldest first, so that a shell cannot go on with its next command.
                for pid in sorted(self._pids(daemons=daemons) - killed, key=lambda pid: (self._found[pid].start, pid)):
                    _signal_process(pid, signal.SIGKILL)
                    killed.add(pid)
                self._search(is_thorough=True)
                if self._pids(daemons=daemons) <= killed:
                    break
        finally:
            self._signal_group(signal.SIGKILL)

    def _pids(self, *, daemons: bool) -> set[int]:
        return {process.pid for process in self._select(daemons=daemons)}

    def _select(self, *, daemons: bool) -> list[Process]:
        guards = {self._guard, *(each.pid for each in self._found.values() if each.name == GUARD_NAME)}
        running = [each for each in self._found.values() if each.is_running and each.pid not in guards]
        if daemons:
            return running
        return [each for each in running if _is_in_own_session(each.pid)]

    def _signal_group(self, signum: int) -> None:
        if self._group is not None:
            signal_group(self._group, signum)

    def _forget_empty_group(self) -> None:
        if self._group is None:
            return
        try:
            os.killpg(self._group, 0)
        except ProcessLookupError:
            self._group = None
        except PermissionError:  # its processes run as another user
            pass

    def _search(self, *, is_thorough: bool) -> None:
        """Update the processes.  A thorough search also reads environments, and trusts nothing that it knows about others."""
        self._forget_empty_group()
        table = list_processes(() if is_thorough else self._others)
        if not table:  # the system has not answered
            return
        unknown = {pid: process for pid, process in table.items() if process is not None}
        roots = {pid for pid, process in unknown.items() if self._is_known_member(process)}
        if is_thorough:
            later = [pid for pid, process in unknown.items() if pid not in roots and process.start >= self._since]
            roots |= with_variable(later, self._mark)
        found: dict[int, Process] = {}
        while roots:
            found |= {pid: unknown.pop(pid) for pid in roots}
            roots = {pid for pid, process in unknown.items() if process.parent in roots}
        self._found = found
        # A process whose parent has exited while the list was read has a new parent by now, so it is read again.
        unsure = {pid for pid, process in unknown.items() if process.parent and process.parent not in table}
        self._others = table.keys() - found.keys() - unsure

    def _is_known_member(self, process: Process) -> bool:
        if process.group == self._group:
            return True
        if process.parent == self._adopter and process.start >= self._since:
            return True
        before = self._found.get(process.pid)
        return before is not None and before.start == process.start


def name_this_process_as_guard() -> None:
    if sys.platform == "linux":
        with contextlib.suppress(OSError), open("/proc/self/comm", "w") as name:
            name.write(GUARD_NAME)


def _processor_seconds() -> float:
    """Return the processor time of this process, and of its calls of ps(1)."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def _is_in_own_session(pid: int) -> bool:
    try:
        return os.getsid(pid) == _UNIX_SESSION
    except OSError:  # the process has exited, or the system tells only about the own session
        return False


def _signal_process(pid: int, signum: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):  # the process has exited, or belongs to another user
        os.kill(pid, signum)
