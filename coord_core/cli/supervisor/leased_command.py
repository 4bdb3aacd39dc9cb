"""Runs a command under a lease, for `coord lock`, `coord elect` and `coord group join`.

It forwards signals, extends the guard's deadline (`guard`) while the lease is renewed, and returns the exit code: the command's, or
76 if the lease was lost.  It is never 0 if `coord` has ended a part of the command's work.
"""

import asyncio
import contextlib
import os
import signal
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from coord_core.cli.client import client_and_target, run
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.processes import ENDING, FORWARDED, exit_code_of, not_ignored, signal_group
from coord_core.cli.settings import Settings
from coord_core.cli.supervisor.background import LINGER_SECONDS, Background
from coord_core.cli.supervisor.child import Child
from coord_core.cli.supervisor.guard import Act, CommandGuard
from coord_core.cli.supervisor.lease_times import EndTimes, OutageNotes
from coord_core.system.clocks import clock
from coord_core.system.parent_death import adopt_orphans

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient

#: How many times per TTL the deadline for killing the command is extended.  The interval between two extensions also has a minimum
#: and a maximum.
RENEWALS_A_TTL = 30

#: Two delays in `guard_of_many`: from SIGTERM to SIGKILL, and before SIGTERM if this process exits because of a signal or an error.
STOP_SECONDS = 1.0


def _end_session(settings: Settings, pid: int, session: int) -> None:
    """Release what the killed process `pid` has held: its session would only end after its TTL."""
    client, target = client_and_target(settings)

    async def end() -> None:
        # Check first that the session belongs to the killed process.  The cluster may have been recreated, and another session may
        # have the same id now.
        for row in (await client.list_sessions(limit=1, after=session - 1)).rows:
            owner = None if row.owner is None else (row.owner.host, row.owner.pid)
            if row.session == session and owner == (target.url.machine or socket.gethostname(), pid):
                await client.end_session(session, force=True)  # force is safe, because the session's command has exited

    run(client, end())


@contextlib.contextmanager
def command_and_guard(settings: Settings, words: Sequence[str]) -> Iterator[tuple[Child, CommandGuard]]:
    """Fork the command, which waits to be started, and its guard.  Both end with the context.

    Enter the context while this process has only one thread.
    """
    child = Child(words)
    # This process must learn of the command's end, even if it has inherited SIGCHLD as ignored or blocked.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
    adopter = os.getpid() if adopt_orphans() else None
    guard = CommandGuard(child.pid, partial(_end_session, settings, os.getpid()), adopter=adopter)
    try:
        yield child, guard
    finally:
        child.end()
        guard.shut_down()


@contextlib.contextmanager
def guard_of_many(command: str) -> Iterator[CommandGuard]:
    """Fork a guard with its own process group.  Start commands in this group (`process_group=guard.pid`).

    The guard and the commands end with the context, and with this process.  Enter the context while this process has only one
    thread.  If background processes have to be terminated after a success, it raises `CommandFailed`.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if SIGCHLD was inherited as ignored, children could not be waited for
    guard = CommandGuard()
    background = Background(guard.processes, command, STOP_SECONDS)
    linger = STOP_SECONDS
    try:
        yield guard
        linger = LINGER_SECONDS
    finally:
        try:
            guard.leave_group()
            for pause in background.end(linger):
                time.sleep(pause)
        finally:
            signal_group(guard.pid, signal.SIGKILL)
            guard.shut_down()
    if background.was_terminated:
        raise CommandFailed(128 + signal.SIGTERM)


class Signals:
    """Routes signals: they end this process while it waits, then go to the command, and are ignored at the end.

    They are caught all the time, so that none ends this process after it has acquired the lock and before it has released it.
    A signal that this process has inherited as ignored never ends it.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._receiver: Callable[[int], None] = _ignore_signal
        #: The latest signal that has asked the command to end.
        self.ending: int | None = None
        self._ending = not_ignored(ENDING)
        for signum in self._ending:
            self._loop.add_signal_handler(signum, self._on_signal, signum)

    @contextlib.contextmanager
    def ending_this_task(self) -> Iterator[None]:
        """Within this context, a signal cancels the task.  The exit code is 128 + its number."""
        task = asyncio.current_task()
        assert task is not None
        came: list[int] = []

        def end(signum: int) -> None:
            came.append(signum)
            task.cancel()

        try:
            with self._set_receiver(end):
                yield
        except asyncio.CancelledError:
            if not came:
                raise
        if came:  # fail even if the signal arrived too late to cancel the task
            task.uncancel()
            raise CommandFailed(128 + came[0])

    @contextlib.contextmanager
    def forwarding_to(self, receiver: Callable[[int], None], signals: Iterable[int] = FORWARDED) -> Iterator[None]:
        """Within this context, `receiver` gets the signals.  A process that is started in it does not inherit them as ignored."""
        for signum in signals:
            self._loop.add_signal_handler(signum, self._on_signal, signum)
        with self._set_receiver(receiver):
            yield

    @contextlib.contextmanager
    def _set_receiver(self, receiver: Callable[[int], None]) -> Iterator[None]:
        self._receiver = receiver
        try:
            yield
        finally:
            self._receiver = _ignore_signal

    def _on_signal(self, signum: int) -> None:
        if signum in self._ending:
            self.ending = signum
        self._receiver(signum)


def _ignore_signal(signum: int) -> None:
    pass


async def run_under_lease(lease: CommandLease, child: Child, environment: dict[str, str], signals: Signals, linger: float) -> int:
    """Run the command, and return its exit code when its background processes have ended.

    `linger`: seconds for which they may outlive the command.  Raises `CommandFailed`: 76 if the lease was lost, and 128 + the
    number of a signal if the command has succeeded, but that signal has ended its background processes.
    """
    guard = lease.guard
    stopped_by: int | None = None

    def forward(signum: int) -> None:
        nonlocal stopped_by
        # A command that gets the signal says with its exit code whether its work is complete.  One that has ended cannot.
        if signum == signals.ending and child.poll() and guard.processes.running(daemons=False):
            stopped_by = signum
        child.send(signum)

    def is_stopping() -> bool:
        return signals.ending is not None or guard.act is not Act.NOTHING

    background = Background(guard.processes, child.words[0], lease.kill_after, is_stopping=is_stopping, note=lease.notes.note)
    lease.move_deadline()
    with signals.forwarding_to(forward), _watch_command_exit(child, guard) as ended:
        child.start(environment | guard.mark)
        while not ended.is_set():
            lease.move_deadline()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(lease.interval):
                    await ended.wait()
        code = exit_code_of(child.reap())
        for pause in background.end(linger):
            lease.move_deadline()
            await asyncio.sleep(min(pause, lease.interval))
        child.end()
    lease.check()
    if not guard.is_alive():
        stopped_by = signal.SIGKILL
    if stopped_by is None and background.was_terminated:
        stopped_by = signal.SIGTERM
    if code == 0 and stopped_by is not None:
        why = f"{child.words[0]} has succeeded, but {signal.Signals(stopped_by).name} has stopped its background processes"
        raise CommandFailed(128 + stopped_by, why)
    return code


class CommandLease:
    """Extends the guard's deadline while the session is alive and the lock is held.  Prints when an outage starts and ends."""

    def __init__(
        self,
        client: AsyncClient,
        is_held: Callable[[], bool],
        loss: str,
        guard: CommandGuard,
        notes: OutageNotes,
        kill_after: float | None = None,
        *,
        why_revoked: Callable[[], str] = lambda: "",
    ) -> None:
        """`is_held`: whether the lock (or leadership, or membership) is still held, as far as this process knows.

        `why_revoked`: the error message if an operator has taken it away, so that the command has time to end; otherwise empty.
        `loss`: the error message if it is lost.  `kill_after`: seconds from SIGTERM to SIGKILL; None: a part of the TTL.
        """
        from coord_core.client.session.effects import SessionState

        self.guard = guard
        self.loss = loss
        self._session = client.session
        self._loss_before = self._session.loss
        self._connected = SessionState.CONNECTED
        self._is_held = is_held
        self._why_revoked = why_revoked
        self._revoked = ""
        # When the command is killed, according to the last lease.
        self._kill_at = 0.0
        self.notes = notes
        ttl = self._session.ttl
        self._times = EndTimes.of(ttl, kill_after)
        self.kill_after = self._times.kill_after
        self.interval = min(0.5, max(0.02, ttl / RENEWALS_A_TTL))

    def move_deadline(self) -> None:
        deadline = self._session.lease_deadline
        # Also check that the lock or leadership is still held, because the client may have a new session by now.
        if deadline is None or not self._is_held():
            deadline = 0.0
        kill_at = deadline - self._times.kill_before
        self._revoked = self._revoked or self._why_revoked()
        if deadline:
            self._kill_at = kill_at
        elif self._revoked or self._loss_details.get("by") == "operator":
            # After a revocation, the cluster waits only until the last valid lease ends, so never kill the command later than that.
            self._kill_at = kill_at = min(self._kill_at, clock() + self._times.kill_after)
        self.guard.hold_until(kill_at, self._times.kill_after)
        if deadline:
            self.notes.update(
                clock(),
                is_connected=self._session.state is self._connected,
                asked_at=kill_at - self._times.kill_after,
                has_asked=self.guard.act is not Act.NOTHING,
                refusal=self._session._why_refused(),
            )

    def check(self) -> None:
        """Raises `CommandFailed` with 76 if the guard has ended the command."""
        if self.guard.act is not Act.NOTHING:
            how = "killed" if self.guard.act is Act.KILLED else "terminated"
            raise CommandFailed(Exit.LEASE_LOST, f"{self._why_lost()}: the command was {how}")

    @property
    def _loss_details(self) -> Mapping[str, object]:
        """Return the details of the error that ended the session; empty if the session has not ended."""
        loss = self._session.loss
        return {} if loss is None or loss is self._loss_before else loss.details

    def _why_lost(self) -> str:
        details = self._loss_details
        if details.get("by") == "operator":
            return f"an operator has ended session {details['session']}"
        if "session" in details and "by" not in details:  # the cluster reported the loss before the lease ended
            return f"session {details['session']} was ended, for example by `coord sessions kill --force`"
        return self._revoked or self._session._with_refusal(self.loss)


class RejoiningLease(CommandLease):
    """For `coord group join --rejoin`: the command outlives sessions, and has no deadline until `is_held` is false."""

    def move_deadline(self) -> None:
        if self._kill_at or self._is_held():
            return
        self._kill_at = clock() + self.kill_after
        self.guard.hold_until(self._kill_at, self.kill_after)

    def _why_lost(self) -> str:
        return self.loss


@contextlib.contextmanager
def _watch_command_exit(child: Child, guard: CommandGuard) -> Iterator[asyncio.Event]:
    """Within this context, the event is set as soon as the command has ended."""
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()

    def check_command() -> None:
        if not guard.is_alive() and guard.act is Act.NOTHING:
            guard.processes.kill(daemons=True)  # the command must not run without its watchdog
        if child.poll():
            ended.set()
        _reap_orphans(child, guard)

    loop.add_signal_handler(signal.SIGCHLD, check_command)
    check_command()
    try:
        yield ended
    finally:
        loop.remove_signal_handler(signal.SIGCHLD)


def _reap_orphans(child: Child, guard: CommandGuard) -> None:
    """Reap the processes that this one has adopted.  The command and the guard are left to their own classes."""
    with contextlib.suppress(ChildProcessError):
        while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
            if ended.si_pid in (child.pid, guard.pid):
                return
            os.waitpid(ended.si_pid, 0)
