"""The guard and the child it watches, without a cluster: deadlines are given by hand."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.processes import exit_code_of
from coord_core.cli.supervisor.child import Child
from coord_core.cli.supervisor.guard import POLL_INTERVAL_S, Act, CommandGuard, _SharedState
from coord_core.system.parent_death import die_with_parent
from tests.support.dev_cluster import is_running
from tests.support.waiting import until

SLEEP = ["sleep", "600"]
#: A time that no test waits for.
HOUR_S = 3600
#: A script that records that it is up and that it got SIGTERM, and keeps running.
IGNORES_SIGTERM = "trap 'echo asked >> $0' TERM; echo up >> $0; while :; do sleep 0.05; done"


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@contextmanager
def guarded(words: list[str]) -> Iterator[tuple[Child, CommandGuard]]:
    child = Child(words)
    guard = CommandGuard(child.pid)
    try:
        yield child, guard
    finally:
        child.end()
        guard.shut_down()


def test_command_gets_its_environment_and_its_exit_code_is_returned() -> None:
    with guarded(["sh", "-c", 'test "$COORD_FENCING_TOKEN" = 7 && exit 5']) as (child, _guard):
        child.start({"COORD_FENCING_TOKEN": "7"})
        assert exit_code_of(child.reap()) == 5


def test_command_killed_by_a_signal_exits_with_128_plus_its_number() -> None:
    with guarded(SLEEP) as (child, _guard):
        child.start({"A": "b"})
        child.send(signal.SIGTERM)
        assert exit_code_of(child.reap()) == 128 + signal.SIGTERM


def test_missing_command_exits_with_127_and_unexecutable_command_with_126(tmp_path: Path) -> None:
    with guarded(["no-such-command-here"]) as (child, _guard), pytest.raises(CommandFailed) as missing:
        child.start({"A": "b"})
    assert missing.value.code == Exit.COMMAND_NOT_FOUND
    (tmp_path / "data").write_text("not a program")
    with guarded([str(tmp_path / "data")]) as (child, _guard), pytest.raises(CommandFailed) as forbidden:
        child.start({"A": "b"})
    assert forbidden.value.code == Exit.CANNOT_EXECUTE


def test_forked_command_never_runs_if_it_is_ended_before_it_is_started(tmp_path: Path) -> None:
    """Without the lock not one instruction of the command may run."""
    with guarded(["touch", str(tmp_path / "ran")]) as (child, _guard):
        child.end()
    assert not (tmp_path / "ran").exists()


def test_processes_left_in_the_commands_group_are_killed_with_it() -> None:
    """The lock is released after `end`, so no process of the command may keep running."""
    read, write = os.pipe()
    os.set_inheritable(write, True)
    with guarded(["sh", "-c", "sleep 600 & exit 0"]) as (child, _guard):
        child.start({"A": "b"})
        os.close(write)
        assert child.reap() == 0
        child.end()
        with open(read, "rb") as pipe:
            assert pipe.read() == b""  # end of file: the last process that had the pipe has exited


def test_guard_sends_sigterm_before_the_deadline_and_sigkill_at_it(tmp_path: Path) -> None:
    said = tmp_path / "said"
    with guarded(["sh", "-c", IGNORES_SIGTERM, str(said)]) as (child, guard):
        child.start({"A": "b"})
        until(lambda: said.exists() and said.read_text(), what="the command up")
        guard.hold_until(now() + HOUR_S, grace=HOUR_S)
        until(lambda: "asked" in said.read_text(), what="the guard's request")
        assert not child.poll()
        deadline = now() + 0.3
        guard.hold_until(deadline, grace=HOUR_S)
        until(child.poll)
        assert now() >= deadline
        assert exit_code_of(child.reap()) == 128 + signal.SIGKILL
        assert guard.act == Act.KILLED


def test_guard_lets_the_command_run_while_the_deadline_is_extended() -> None:
    def is_extended_in_time() -> bool:
        """Check the guard, unless this process has stalled until the first deadline."""
        with guarded(SLEEP) as (child, guard):
            child.start({"A": "b"})
            first = now() + 0.5
            guard.hold_until(first, grace=0.1)
            guard.hold_until(first + HOUR_S, grace=0.1)
            if now() >= first - 0.2:
                return False
            until(lambda: now() > first + 2 * POLL_INTERVAL_S)
            assert guard.act == Act.NOTHING
            assert not child.poll()
            return True

    until(is_extended_in_time)


def test_guard_acts_at_once_when_the_lease_is_lost_early() -> None:
    """A deadline that moves towards now wakes the guard: it does not sleep until the old one."""
    with guarded(SLEEP) as (child, guard):
        guard.hold_until(now() + HOUR_S, grace=1)
        child.start({"A": "b"})
        guard.hold_until(0.0, grace=1)
        until(child.poll, timeout_s=45)
        assert exit_code_of(child.reap()) == 128 + signal.SIGKILL


def test_command_is_killed_if_only_the_wall_clock_shows_lease_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    """The deadline was written an hour ago by the wall clock, and just now by the other clock."""
    with guarded(SLEEP) as (child, guard):
        child.start({"A": "b"})
        guard.hold_until(now() + HOUR_S, grace=1)
        time_ns = time.time_ns
        with monkeypatch.context() as patch:
            patch.setattr(time, "time_ns", lambda: time_ns() - (HOUR_S + 1) * 10**9)
            guard.hold_until(now() + HOUR_S, grace=1)
        until(child.poll, timeout_s=45)
        assert guard.act == Act.KILLED


def test_guard_never_reads_a_partly_written_deadline() -> None:
    """A deadline of which only a part is written would be one in the past, and the guard would kill a healthy command."""
    shared = _SharedState()
    shared.deadline = first = 1e9
    test = os.getpid()
    holder = os.fork()
    if holder == 0:
        die_with_parent(test)
        while True:
            shared.deadline = first if shared.deadline > first else first + 1
    try:
        last, changes = first, 0
        while changes < 500:
            seen = shared.deadline
            assert seen in (first, first + 1)
            changes += seen != last
            last = seen
    finally:
        os.kill(holder, signal.SIGKILL)
        os.waitpid(holder, 0)


def test_guard_starts_quickly_even_if_the_open_file_limit_is_a_billion(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in a container with such a limit, whose seccomp profile refuses to close a range of files at once."""

    def close_one_by_one(low: int, high: int) -> None:
        for fd in range(low, high):
            with suppress(OSError):
                os.close(fd)

    monkeypatch.setattr(os, "closerange", close_one_by_one)
    monkeypatch.setattr(os, "sysconf", lambda _name: 10**9)
    read, write = os.pipe()
    with guarded(SLEEP) as (child, guard):
        os.close(write)
        child.start({"A": "b"})  # the command closes its copy of the pipe when it starts
        with open(read, "rb") as pipe:
            assert pipe.read() == b""  # the watchdog process closes its copy of the pipe, too
        guard.hold_until(now(), grace=0.1)
        until(child.poll, timeout_s=45)


def test_stopped_command_is_killed_too() -> None:
    with guarded(SLEEP) as (child, guard):
        guard.hold_until(now() + HOUR_S, grace=1)
        child.start({"A": "b"})
        child.send(signal.SIGSTOP)
        guard.hold_until(now() + 0.1, grace=0.05)
        until(child.poll, timeout_s=45)


#: A program that holds the lease until the test has checked the group, renews it once more, and is killed or stopped.
LEASE_HOLDER = """
import os, sys, time
from coord_core.cli.supervisor.child import Child
from coord_core.cli.supervisor.guard import CommandGuard
child = Child(["sh", "-c", "sleep 601 & echo $$ $!; trap '' TERM; wait; sleep 602"])
guard = CommandGuard(child.pid)
guard.hold_until(time.clock_gettime(time.CLOCK_BOOTTIME) + 3600, grace=0.1)
child.start({"A": "b"})
sys.stdin.readline()
guard.hold_until(time.clock_gettime(time.CLOCK_BOOTTIME) + float(sys.argv[1]), grace=0.1)
os.kill(os.getpid(), int(sys.argv[2]))
"""


@pytest.mark.more
@pytest.mark.parametrize(("end_of_holder", "lease"), [(signal.SIGKILL, HOUR_S), (signal.SIGSTOP, 0.5)])
def test_process_group_is_killed_if_its_lease_holder_dies_or_freezes(end_of_holder: int, lease: float) -> None:
    """No process is left to renew the lease, so none may keep running under it, including the command's grandchildren."""
    words = [sys.executable, "-c", LEASE_HOLDER, str(lease), str(int(end_of_holder))]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdin is not None
        assert holder.stdout is not None
        try:
            group = [int(word) for word in holder.stdout.readline().split()]
            assert len(group) == 2
            assert all(map(is_running, group))
            print(file=holder.stdin, flush=True)
            until(lambda: not any(map(is_running, group)), timeout_s=45)
        finally:
            holder.kill()


#: A program that holds a lease and is killed while its command runs.  The program's watchdog process records which session it ends,
#: and whether the command is still running at that moment.
ORPHAN = """
import os, sys, time
from types import SimpleNamespace
from coord_core.cli.supervisor.child import Child
from coord_core.cli.supervisor.guard import CommandGuard

def end_session(session):
    with open(sys.argv[1] + ".pid") as file:
        pid = file.read().strip()
    with open(sys.argv[1], "w") as file:
        print(session, os.path.exists(f"/proc/{pid}/exe"), file=file)  # not of a zombie

child = Child(["sh", "-c", sys.argv[3], sys.argv[1]])
guard = CommandGuard(child.pid, end_session)
guard.follow(SimpleNamespace(session_id=4711, on_state_change=lambda changed: None))
guard.hold_until(time.clock_gettime(time.CLOCK_BOOTTIME) + 3600, grace=0.1)
child.start(guard.mark)
sys.stdin.readline()
if sys.argv[2] == "killed":
    os.kill(os.getpid(), 9)
child.end()
guard.shut_down()
"""


#: Scripts that record the pid of the process that the test checks.
IGNORES_SIGTERM_SCRIPT = "trap '' TERM; echo $$ > $0.pid; echo up; while :; do sleep 0.05; done"
#: A script whose background process leaves the Unix session with `setsid`.
SCATTERED_SCRIPT = """
setsid sleep 600 &
echo $! > $0.pid; echo up; wait
"""


@pytest.mark.more
@pytest.mark.parametrize(
    ("end_of_holder", "script"),
    [("killed", IGNORES_SIGTERM_SCRIPT), ("killed", SCATTERED_SCRIPT), ("stood down", IGNORES_SIGTERM_SCRIPT)],
    ids=["killed", "killed, with a part in another session", "stood down"],
)
def test_watchdog_ends_a_killed_holders_session_after_its_command_exits(end_of_holder: str, script: str, tmp_path: Path) -> None:
    """It ends no other session: a holder that exits normally closes its session itself."""
    ended = tmp_path / "ended"
    words = [sys.executable, "-c", ORPHAN, str(ended), end_of_holder, script]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "up\n"
        holder.communicate("\n")
    if end_of_holder == "killed":
        until(lambda: ended.exists() and ended.read_text(), what="the end of the session")
        assert ended.read_text() == "4711 False\n"
    else:
        assert not ended.exists()
