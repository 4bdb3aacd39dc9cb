"""The guard (`guard`) for the processes that a piece of Python code starts, such as an Airflow task.

It kills them if the code's process, the *owner*, ends without shutting the guard down.  It differs from that of a command:

- It is a new interpreter.  The owner has threads, and a fork would keep a copy of the owner's memory.
- It is no child of the owner.  So the owner can wait for all of its children, and a kill of the owner's tree spares the guard.
- The processes have no group of their own.  They are the owner's new children, and those that have inherited a mark from it.
"""

import contextlib
import json
import mmap
import os
import select
import signal
import socket
import sys
import tempfile
import threading
from pathlib import Path
from typing import IO, NamedTuple, override

from coord_core.cli.processes import ENDING, close_inherited
from coord_core.cli.supervisor.command_processes import CommandProcesses, name_this_process_as_guard
from coord_core.cli.supervisor.guard import _EXIT_MESSAGE, END_SECONDS_MAX, GuardHandle, _enforce_deadline, _has_ended, _SharedState
from coord_core.cli.supervisor.process_table import Process
from coord_core.system.clocks import clock
from coord_core.system.interpreter import module_environment

#: Each guard of an owner has one variable, with a number.  A node takes an unknown variable `COORD_...` for a mistyped setting.
_MARK_PREFIX = "_COORD_GUARD_"
#: The guard gets only the variables that an interpreter may need.  The others can have secrets.
_INHERITED_PREFIXES = ("PYTHONHOME", "LD_", "DYLD_")

_NEVER_S = 1e12

_choosing_mark = threading.Lock()
#: The owner's ends of the connections to its guards.  A guard learns of the owner's end when its connection is closed.
_connections: set[socket.socket] = set()


class Scope(NamedTuple):
    """Which new processes belong to the code while the owner runs.  Only Linux tells threads apart, by their native ids."""

    #: Only the children of this thread.  None: those of all threads.
    thread: int | None = None
    #: Not the children of these threads.
    other_threads: tuple[int, ...] = ()
    #: Also the new members of this process group.
    group: int | None = None


class StartedProcesses(CommandProcesses):
    """The processes that the owner has started after the guard, and their descendants."""

    def __init__(self, owner: int, guard: int, variable: str, scope: Scope) -> None:
        super().__init__(None, guard, owner, mark=f"{variable}={guard}")
        self._scope = scope
        #: The processes that other threads have started.  They have the mark, too.
        self._spared: set[int] = set()

    def spare_none(self) -> None:
        self._scope, self._spared = Scope(group=self._scope.group), set()

    @override
    def _is_known_member(self, process: Process) -> bool:
        return super()._is_known_member(process) or (process.group == self._scope.group and process.start >= self._since)

    @override
    def _search(self, *, is_thorough: bool) -> None:
        super()._search(is_thorough=is_thorough)
        if not self._found:
            return
        spared = new = (self._spared | self._children_of_other_threads()) & self._found.keys()
        while new := {pid for pid, process in self._found.items() if process.parent in new} - spared:
            spared = spared | new
        self._spared = spared

    @override
    def _select(self, *, daemons: bool) -> list[Process]:
        return [process for process in super()._select(daemons=daemons) if process.pid not in self._spared]

    def _children_of_other_threads(self) -> set[int]:
        children: set[int] = set()
        with contextlib.suppress(OSError):  # the owner has ended, or this is not Linux
            for thread in map(int, os.listdir(f"/proc/{self._adopter}/task")):
                if thread in self._scope.other_threads or self._scope.thread not in (None, thread):
                    with contextlib.suppress(OSError):  # the thread has ended
                        children.update(map(int, Path(f"/proc/{self._adopter}/task/{thread}/children").read_text().split()))
        return children


class ProgramGuard(GuardHandle):
    """The owner's handle on the guard.  Until `shut_down`, the owner's environment has the mark.  Any thread may make one."""

    def __init__(self, scope: Scope) -> None:
        """Return when the guard runs.  Raises `OSError` if it cannot start."""
        self._connection, theirs = socket.socketpair()
        _connections.add(self._connection)
        with _choosing_mark:
            self._variable = next(name for n in range(sys.maxsize) if not os.environ.get(name := f"{_MARK_PREFIX}{n}"))
            os.environ[self._variable] = "starting"
        try:
            with theirs, _nameless_file() as memory, _nameless_file() as note:
                note.truncate(0)
                self._shared = _SharedState(memory.fileno())
                self.pid, self._note = _start(theirs, [os.getpid(), self._variable, scope], memory, note)
        except BaseException:
            self._disconnect()
            raise
        os.environ.update(self.mark)
        self.processes = StartedProcesses(os.getpid(), self.pid, self._variable, scope)

    @property
    def mark(self) -> dict[str, str]:
        """The variables that mark the processes.  Add them to an environment that replaces the owner's."""
        return {self._variable: str(self.pid)}

    @property
    def note(self) -> Path | None:
        """An empty file for the processes of the same user, which only the guard keeps.  No kill leaves it behind.  Linux only."""
        path = Path(f"/proc/{self.pid}/fd/{self._note}")
        return path if os.path.exists(path) else None

    @override
    def _on_wall_clock(self, deadline: float) -> float:
        """Never: the owner's tests may have replaced its wall clock.  The owner moves the deadline after a pause."""
        return _NEVER_S

    def kill(self) -> None:
        """Kill the processes, wait for their end, and end the guard.  Leave their exit statuses to the owner's code."""
        self.hold_until(clock(), 0)  # the guard may know of processes that this process cannot find
        self.processes.kill(daemons=True)
        if self._connection in _connections:
            poll = select.poll()
            poll.register(self._connection, select.POLLIN)
            poll.poll(1000 * END_SECONDS_MAX)
        _has_ended(self.processes)
        self.shut_down()

    def shut_down(self) -> None:
        """End the guard, and let the processes continue.  A further call does nothing, nor does one in a forked child."""
        if self._connection in _connections:
            self._send_to_guard(_EXIT_MESSAGE)
            self._disconnect()

    @override
    def _send_to_guard(self, word: bytes) -> None:
        with contextlib.suppress(OSError):  # the guard has ended, or was shut down
            self._connection.send(word)

    def _disconnect(self) -> None:
        _connections.discard(self._connection)
        self._connection.close()
        os.environ[self._variable] = ""  # A thread that copies the environment would fail if a variable disappeared meanwhile.


def _nameless_file() -> IO[bytes]:
    """Return a file with one page of zeros.  It is in memory if possible, because the disk can be full or read-only."""

    def create(folder: str | None) -> IO[bytes]:
        with contextlib.ExitStack() as on_error:
            file = on_error.enter_context(tempfile.TemporaryFile(buffering=0, dir=folder))
            file.write(bytes(mmap.PAGESIZE))
            on_error.pop_all()
        return file

    try:
        return create("/dev/shm")
    except OSError:
        return create(None)


def _start(connection: socket.socket, arguments: list[object], memory: IO[bytes], note: IO[bytes]) -> tuple[int, int]:
    """Start a guard.  Return its pid, and its descriptor of `note`.  This avoids `subprocess`, which users' tests often mock."""
    environment = {name: value for name, value in os.environ.items() if name.startswith(_INHERITED_PREFIXES)}
    environment["PYTHONPATH"] = os.pathsep.join([module_environment()["PYTHONPATH"], str(Path(__file__).parents[3])])
    read_end, write_end = os.pipe()
    with open(read_end, "rb") as report:
        try:
            free = max(memory.fileno(), note.fileno(), connection.fileno(), write_end) + 1
            files = {free: memory.fileno(), free + 1: note.fileno(), 0: connection.fileno(), 1: write_end, 2: write_end}
            # The path of a virtual environment often has the application's name, by which `pkill -f` would find the guard.
            command = [os.path.realpath(sys.executable), "-S", "-P", "-m", __name__, json.dumps([free, free + 1, *arguments])]
            actions = [(os.POSIX_SPAWN_DUP2, ours, theirs) for theirs, ours in files.items()]
            starter = os.posix_spawn(command[0], command, environment, file_actions=actions)
        finally:
            os.close(write_end)
        # Do not wait for the end of the pipe: a process that another thread has just forked may keep it open.
        output = b""
        while (line := report.readline()) and not line.strip().isdigit():
            output += line
    with contextlib.suppress(ChildProcessError):  # the owner ignores SIGCHLD, or has reaped it
        os.waitpid(starter, 0)
    if not line:
        why = output.decode(errors="replace").strip()[-500:] or "no output"
        raise OSError(f"cannot start the process that ends this code's commands if it is killed: {why}")
    return int(line), free + 1


def _forget_guards() -> None:
    """In a forked child, which must not keep its parent's guards waiting."""
    global _choosing_mark
    _choosing_mark = threading.Lock()
    while _connections:
        _connections.pop().close()


os.register_at_fork(after_in_child=_forget_guards)


def _main() -> None:
    memory, note, owner, variable, scope = json.loads(sys.argv[1])
    name_this_process_as_guard()
    for signum in ENDING:
        signal.signal(signum, signal.SIG_IGN)
    if os.fork():
        os._exit(0)
    os.setsid()
    os.chdir("/")
    close_inherited(note, memory)
    shared = _SharedState(memory)
    processes = StartedProcesses(owner, os.getpid(), variable, Scope(*scope))
    print(os.getpid(), flush=True)
    null = os.open(os.devnull, os.O_WRONLY)
    for stream in (1, 2):
        os.dup2(null, stream)
    if _enforce_deadline(shared, processes, 0):
        # The owner has ended.  No other code needs its processes any more, and the other threads may have worked for this code.
        processes.spare_none()
        processes.kill(daemons=True)
    os._exit(0)


if __name__ == "__main__":
    _main()
