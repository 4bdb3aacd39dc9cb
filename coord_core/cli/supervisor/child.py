"""The command that `coord lock` runs, in its own process group.

It is forked while this process has only one thread and has loaded almost nothing.  Then it waits on a pipe for its environment,
and calls exec when the lock is held.  If this process is killed, the kernel kills the command (PR_SET_PDEATHSIG) and the guard
kills its other processes.

Job control: the group starts in the background of its terminal.  When it uses the terminal (SIGTTIN, SIGTTOU) and this process is
in the foreground, the group becomes the foreground group.  When the command is suspended there (Ctrl-Z), this process takes the
terminal back and suspends itself, as the shell expects; `fg` continues both.  The lease is not renewed meanwhile: when it ends,
the command is killed.
"""

import contextlib
import json
import os
import signal
from collections.abc import Mapping, Sequence
from typing import NoReturn

from coord_core.cli.exits import Exit
from coord_core.cli.processes import ForkedProcess, forward, signal_group
from coord_core.cli.supervisor.starting import command_environment, command_line, not_started
from coord_core.system.parent_death import die_with_parent

#: Signals that CPython ignores.  Their default action is restored for the command.
_RESTORED_SIGNALS = (signal.SIGPIPE, signal.SIGXFSZ)


class Child:
    """A command, from its fork to its end."""

    def __init__(self, words: Sequence[str]) -> None:
        """Fork.  Call this while the process has only one thread."""
        self.words = list(words)
        go_read, self._start_pipe = os.pipe()
        self._error_pipe, trouble_write = os.pipe()
        parent = os.getpid()
        self.pid = os.fork()
        if self.pid == 0:
            os.close(self._start_pipe)
            os.close(self._error_pipe)
            _exec_command(self.words, parent, go_read, trouble_write)
        os.close(go_read)
        os.close(trouble_write)
        with contextlib.suppress(PermissionError, ProcessLookupError):  # the child has already set its process group
            os.setpgid(self.pid, self.pid)
        #: Whether the forked child is still waiting for `start` before it executes the command.
        self._is_waiting = True
        #: The terminal's descriptor, once the command has been in its foreground.
        self._terminal: int | None = None
        self._process = ForkedProcess(self.pid)
        self._has_ended = False

    def start(self, environment: Mapping[str, str]) -> None:
        """Start the command, with `environment` added to that of this process.

        Raises:
            CommandFailed: with exit code 127 (no such command) or 126 (it cannot be executed).
        """
        with contextlib.suppress(BrokenPipeError), open(self._start_pipe, "wb") as go:  # the watchdog may have killed the child
            self._is_waiting = False
            go.write(json.dumps(dict(environment)).encode())
        with open(self._error_pipe, "rb") as error_pipe:
            number = error_pipe.read()
        if number:
            self.end()
            raise not_started(self.words[0], int(number))

    def end(self) -> None:
        """End the command and its group, in whatever state they are.  Idempotent."""
        if self._is_waiting:
            self._is_waiting = False
            os.close(self._start_pipe)
            os.close(self._error_pipe)
        if not self._has_ended:
            self._has_ended = True
            if not self._is_number_reused():
                signal_group(self.pid, signal.SIGKILL)
            self.reap()

    def send(self, signum: int) -> None:
        """Pass a signal on.  A command that is continued gets the terminal's foreground again, if it had it."""
        if self._has_ended or self._is_number_reused():
            return
        if self._process.wait_status is not None:
            forward(signum, self.pid, None)
            if signum == signal.SIGTSTP:  # no command is left whose stop would suspend this process
                os.kill(os.getpid(), signal.SIGSTOP)
            return
        if signum == signal.SIGCONT and self._terminal is not None:
            self._lend_terminal()
        forward(signum, self.pid, self.pid)

    def poll(self) -> bool:
        """Return whether the command has ended.  It is not reaped, so that its group's number is not reused before `reap`."""
        while (signum := self._process.stopped_by()) is not None:
            self._on_command_stopped(signum)
        return self._process.has_ended()

    def reap(self) -> int:
        """Wait for the end of the command, and return its wait status.  The rest of its group runs until `end`."""
        status = self._process.reap()
        self._take_terminal_back()  # Ctrl-C has to reach this process while it waits for the rest
        return status

    def _is_number_reused(self) -> bool:
        """Return whether another process has got the command's pid.  That can happen only when its group is empty."""
        if self._process.wait_status is None:
            return False
        try:
            os.getpgid(self.pid)
        except ProcessLookupError:
            return False
        return True

    # --- terminal job control -----------------------------------------------------------------------------------------------------

    def _on_command_stopped(self, signum: int) -> None:
        wants_terminal = signum in (signal.SIGTTIN, signal.SIGTTOU)
        if wants_terminal and self._lend_terminal():
            signal_group(self.pid, signal.SIGCONT)
        elif wants_terminal or signum == signal.SIGTSTP:
            self._take_terminal_back()
            os.kill(os.getpid(), signal.SIGSTOP)  # the shell takes over until `fg` or `bg`
        # Do nothing if the command got SIGSTOP: an operator wants to pause the command and keep the lease.

    def _lend_terminal(self) -> bool:
        """If this process's group is in the terminal's foreground, put the command there instead; return whether it was."""
        if self._terminal is None:
            try:
                self._terminal = os.open("/dev/tty", os.O_RDWR | os.O_CLOEXEC)
            except OSError:
                return False
        if os.tcgetpgrp(self._terminal) != os.getpgrp():
            return False
        self._set_foreground(self._terminal, self.pid)
        return True

    def _take_terminal_back(self) -> None:
        if self._terminal is None:
            return
        with contextlib.suppress(OSError):  # the terminal is closed
            if os.tcgetpgrp(self._terminal) == self.pid:
                self._set_foreground(self._terminal, os.getpgrp())

    def _set_foreground(self, terminal: int, group: int) -> None:
        """A background process gets SIGTTOU for this call.  While the signal is blocked, the call succeeds (tcsetpgrp(3))."""
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        try:
            os.tcsetpgrp(terminal, group)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _exec_command(words: list[str], parent: int, go: int, error_pipe: int) -> NoReturn:
    """In the child: wait for the environment, then become the command.  Ends with exec or `os._exit`."""
    try:
        os.setpgid(0, 0)
        die_with_parent(parent)
        with open(go, "rb") as pipe:
            environment = pipe.read()
        if not environment:  # `start` was never called, because the lock was not acquired
            os._exit(0)
        for signum in _RESTORED_SIGNALS:
            signal.signal(signum, signal.SIG_DFL)
        words = command_line(words)
        os.execvpe(words[0], words, command_environment(json.loads(environment)))
    except OSError as error:
        os.write(error_pipe, str(error.errno).encode())
    finally:
        os._exit(Exit.COMMAND_NOT_FOUND)
