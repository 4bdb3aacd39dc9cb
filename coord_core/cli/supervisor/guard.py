"""A small separate process that ends a command before its lease ends.

The lease holder, the process that renews the lease, cannot do this itself: it may be stopped (SIGSTOP, a debugger), starved or
killed just when the lease runs out.  The command would then continue although it no longer holds the lock.  So the guard is forked
before anything else is loaded.  It watches a deadline in shared memory, which the holder extends with each renewal, and signals the
command's processes (`command_processes`), also those in other process groups and Unix sessions:

    lease at risk   deadline - grace      SIGTERM
    lease ends      deadline              SIGKILL
    holder exits    its pipe is closed    SIGKILL, then the session is ended, so that its lock is free at once

The deadline is earlier than the end of the lease, by a margin that the holder chooses.  It is stored for two clocks:
`coord_core.client.clock`, which counts suspended time, and the wall clock, which may be the only one that shows a pause of a
virtual machine.  The deadline has passed if it has passed on either clock.

The guard cannot help against:

- processes of another user, and those that a service starts for the command (a container runtime, systemd, sshd).  But if it finds
  one of them after the holder was killed, it does not end the session before its lease ends;
- a pause of the guard together with the command (a frozen cgroup, a paused virtual machine, a suspended laptop): it kills the
  command up to `POLL_INTERVAL_S` after the pause;
- a process in an uninterruptible system call;
- requests that the command has already sent.

So the systems that the command writes to should check the fencing token.
"""

import abc
import contextlib
import enum
import math
import mmap
import os
import select
import signal
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NoReturn

from coord_core.cli.processes import FORWARDED, ForkedProcess, close_inherited
from coord_core.cli.supervisor.command_processes import MARK, CommandProcesses, name_this_process_as_guard
from coord_core.system.clocks import clock, moved_forward_ns, on_wall_clock_ns, read_together

if TYPE_CHECKING:
    from coord_core.client.view import SessionView

#: How long to wait for the end of a killed command.
END_SECONDS_MAX: Final = 5.0

#: The longest sleep of the guard.  poll(2) does not count suspended time, so this limits the delay after a resume.
POLL_INTERVAL_S: Final = 0.1

_RECHECK_DEADLINE = b"a"  # tells the watchdog process that the deadline was moved to an earlier time
_EXIT_MESSAGE = b"s"
_IGNORED_SIGNALS = (*FORWARDED, signal.SIGTTIN, signal.SIGTTOU)


class Act(enum.IntEnum):
    """What the guard has done so far."""

    NOTHING = 0
    TERMINATED = 1
    KILLED = 2


class _SharedState:
    """The shared memory of the lease holder and the guard: doubles, each written by only one of the two.

    An item of a memoryview is stored in one piece, so a reader sees each double as written.  `struct.pack_into` fills it with
    zeros first, and the guard would take that for a deadline in the past.
    """

    _DEADLINE, _GRACE, _ACT, _ON_WALL, _SESSION = range(5)

    def __init__(self, file: int = -1) -> None:
        """`file`: has the memory, for a guard that is not forked."""
        self._words = memoryview(mmap.mmap(file, mmap.PAGESIZE)).cast("d")
        self.deadline = math.inf

    def _get_field(self, at: int) -> float:
        return self._words[at]

    def _set_field(self, at: int, value: float) -> None:
        self._words[at] = value

    #: The time at which the command's process group is killed; infinity before the lease is held.  Written by the lease holder.
    deadline = property(lambda self: self._get_field(self._DEADLINE), lambda self, value: self._set_field(self._DEADLINE, value))
    #: How many seconds before the deadline the command's process group gets SIGTERM.  The lease holder writes this field before it
    #: first writes `deadline`.
    grace = property(lambda self: self._get_field(self._GRACE), lambda self, value: self._set_field(self._GRACE, value))
    #: The deadline as a wall clock time.  The lease holder writes this field before it writes `deadline`.
    on_wall = property(lambda self: self._get_field(self._ON_WALL), lambda self, value: self._set_field(self._ON_WALL, value))
    #: The id of the lease holder's session; 0: none.  Written by the lease holder.
    session = property(lambda self: self._get_field(self._SESSION), lambda self, value: self._set_field(self._SESSION, value))
    #: Whether the guard has sent SIGTERM or SIGKILL, as an `Act`.  Written by the guard.
    act = property(lambda self: self._get_field(self._ACT), lambda self, value: self._set_field(self._ACT, value))

    def end(self) -> float:
        """Return the deadline.  It is earlier if the wall clock shows a pause that the other clock has not counted."""
        deadline, on_wall = read_together(lambda: (self._get_field(self._DEADLINE), self._get_field(self._ON_WALL)))
        if math.isinf(deadline):
            return deadline
        return moved_forward_ns(_to_nanoseconds(deadline), _to_nanoseconds(on_wall)) / 1e9


def _to_nanoseconds(seconds: float) -> int:
    return int(seconds * 1e9)


class GuardHandle(abc.ABC):
    """Sets the deadline of a guard, and tells what it has done."""

    _shared: _SharedState

    @property
    def act(self) -> Act:
        return Act(int(self._shared.act))

    def hold_until(self, deadline: float, grace: float) -> None:
        """Kill the group at `deadline` (seconds of `clock`), and send SIGTERM `grace` seconds before."""
        earlier = deadline < self._shared.deadline
        self._shared.grace = grace
        self._shared.on_wall = self._on_wall_clock(deadline)
        self._shared.deadline = deadline
        if earlier:
            self._send_to_guard(_RECHECK_DEADLINE)

    def _on_wall_clock(self, deadline: float) -> float:
        return on_wall_clock_ns(_to_nanoseconds(deadline)) / 1e9

    @abc.abstractmethod
    def _send_to_guard(self, word: bytes) -> None: ...


class CommandGuard(GuardHandle):
    """The lease holder's handle on the guard: sets the deadline, and ends the guard after the command."""

    def __init__(
        self, group: int | None = None, end_session: Callable[[int], None] | None = None, *, adopter: int | None = None
    ) -> None:
        """Fork the guard of process group `group`.  Call this while the process has only one thread.

        None: the guard makes its own group, with its `pid` as the number, for commands that are started there one after the other.

        `end_session`: called in the guard with the lease holder's session, if the holder was killed and the command has ended.
        `adopter`: the process that gets the command's orphans.
        """
        self._shared = _SharedState()
        read_end, self._pipe = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            _run_guard(self._shared, group or os.getpid(), adopter, read_end, end_session)
        self._process = ForkedProcess(self.pid)
        if group is None:
            with contextlib.suppress(PermissionError, ProcessLookupError):  # the watchdog has already set its process group
                os.setpgid(self.pid, self.pid)
        os.close(read_end)
        self.processes = CommandProcesses(group or self.pid, self.pid, adopter)

    @property
    def mark(self) -> dict[str, str]:
        """Return the variables to add to the command's environment, which mark its processes."""
        return {MARK: str(self.pid)}

    def follow(self, session: SessionView) -> None:
        """Let the guard end this session if this process is killed."""

        def changed(*_: object) -> None:
            self._shared.session = session.session_id or 0

        session.on_state_change(changed)
        changed()

    def clear_deadline(self) -> None:
        """Remove the deadline, because no command in the group needs the lease.  The group still ends with this process."""
        self._shared.deadline = math.inf

    def leave_group(self) -> None:
        """Move the guard out of its own group, so that this can become empty.  It still guards the group."""
        with contextlib.suppress(OSError):  # the watchdog has already killed the process group and itself
            os.setpgid(self.pid, os.getpgrp())

    def is_alive(self) -> bool:
        return not self._process.has_ended()

    def shut_down(self) -> None:
        """End the guard, after the command has ended or if it was not started.  Returns when the guard has ended."""
        self._send_to_guard(_EXIT_MESSAGE)
        os.close(self._pipe)
        self._process.reap()

    def _send_to_guard(self, word: bytes) -> None:
        with contextlib.suppress(BrokenPipeError):  # the watchdog has killed the process group and exited; `act` reports that
            os.write(self._pipe, word)


def _run_guard(
    shared: _SharedState, group: int, adopter: int | None, pipe: int, end_session: Callable[[int], None] | None
) -> NoReturn:
    """Run the guard process.  It ends with `os._exit`, so that no exit handler of the lease holder runs here."""
    try:
        _detach_from_parent(pipe, leads_group=group == os.getpid())
        processes = CommandProcesses(group, os.getpid(), adopter)
        is_orphaned = _enforce_deadline(shared, processes, pipe)
        if is_orphaned and end_session is not None:
            is_session_unused = shared.session and _has_ended(processes)
            if is_session_unused:
                end_session(int(shared.session))
    finally:
        os._exit(0)


def _detach_from_parent(pipe: int, *, leads_group: bool) -> None:
    """Ignore signals that are meant for the command, and close all inherited files: others may wait until they are closed."""
    name_this_process_as_guard()
    if leads_group:
        os.setpgid(0, 0)
    else:
        os.setsid()  # start a new Unix session, so that the watchdog of an enclosing `coord lock` does not kill this watchdog
    for signum in _IGNORED_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    null = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1, 2):
        os.dup2(null, stream)
    close_inherited(pipe)


def _has_ended(processes: CommandProcesses) -> bool:
    """Wait until no process of the command is left.  Return False if some remain, such as those of another user."""
    end = clock() + END_SECONDS_MAX
    while clock() < end:
        if not processes.running(daemons=True):
            return True
        time.sleep(0.05)
    return False


def _enforce_deadline(shared: _SharedState, processes: CommandProcesses, pipe: int) -> bool:
    """Return when the command was killed or the guard is not needed any more.  True: the lease holder has exited."""
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    while True:
        if shared.act == Act.NOTHING:
            processes.follow()
        now = clock()
        deadline = shared.end()
        if now >= deadline:
            shared.act = Act.KILLED
            processes.kill(daemons=True)
            return False
        if now >= deadline - shared.grace and shared.act == Act.NOTHING:
            shared.act = Act.TERMINATED
            processes.terminate(daemons=True)
        next_look = deadline if shared.act else deadline - shared.grace
        if poll.poll(1000 * min(POLL_INTERVAL_S, max(0.0, next_look - clock()))):
            word = os.read(pipe, 1)
            if word == b"":
                shared.act = Act.KILLED
                processes.kill(daemons=True)
                return True
            if word == _EXIT_MESSAGE:
                if shared.act:  # this process may know of daemons that the lease holder cannot find
                    processes.kill(daemons=True)
                return False
