"""The shared state of main process, pool children and watchdog."""

import errno
import fcntl
import gc
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest
from celery.exceptions import ImproperlyConfigured
from coord_celery.bootsteps import _new_shared_state
from coord_celery.pool.shared_state import SLOTS_MAX, LossPolicy, SharedState, boottime_ns, process_started
from coord_celery.pool.watchdog import enforce, next_stop_ns, open_process
from coord_celery.worker.exits import PolledExits

from tests.coord_celery.processes import is_running, with_our_path
from tests.support.waiting import until

S = 1_000_000_000


@pytest.fixture
def shared_state(tmp_path, request):
    """A shared state with a margin of 2 s, or the test's parameter."""
    return SharedState.create(tmp_path, margin_ns=getattr(request, "param", 2) * S)


@pytest.fixture
def sleeper():
    process = subprocess.Popen(["sleep", "3600"])
    yield process
    process.kill()
    process.wait()


def take_slot(shared_state, pid, *, session=5, attachment=6, loss_policy=LossPolicy.ABORT):
    """Write the slot that `pid` would have written."""
    slot = shared_state.claim()
    slot.occupy(pid)
    slot.attach(session, attachment)
    slot.set_loss_policy(loss_policy)
    return slot


def test_state_written_by_one_process_is_read_by_another(shared_state):
    shared_state.publish_lease(5, 7 * S)
    other = SharedState(shared_state.path)
    assert (other.lease().session, other.lease().end_ns, other.lease().stop_at_ns) == (5, 7 * S, 5 * S)


def test_new_slot_has_the_pid_of_its_process_and_no_lock(shared_state):
    slot = shared_state.claim()
    (seen,) = SharedState(shared_state.path).occupied()
    assert (seen.pid, seen.started, seen.attachment, seen.loss_policy) == (
        os.getpid(),
        process_started(os.getpid()),
        0,
        LossPolicy.NONE,
    )
    assert slot.index == seen.index


def test_freed_slot_is_reused(shared_state):
    first = shared_state.claim()
    second = shared_state.claim()
    first.attach(5, 6)
    first.free()
    assert shared_state.claim().index == first.index != second.index
    assert next(shared_state.occupied()).attachment == 0


@pytest.mark.more
def test_claiming_more_slots_than_the_maximum_raises_an_error(shared_state):
    for _ in range(SLOTS_MAX):
        shared_state.claim()
    with pytest.raises(RuntimeError, match=str(SLOTS_MAX)):
        shared_state.claim()


def claim_and_hold(path, ready, leave):
    shared_state = SharedState(Path(path))
    slot = shared_state.claim()
    slot.attach(1, os.getpid())
    ready.release()
    leave.wait()


def test_processes_that_claim_at_once_get_different_slots(shared_state):
    context = multiprocessing.get_context("fork")
    ready, leave = context.Semaphore(0), context.Event()
    children = [context.Process(target=claim_and_hold, args=(str(shared_state.path), ready, leave), daemon=True) for _ in range(12)]
    gc.disable()  # a child must not finalize the garbage of other tests, which can wait for their connections
    for child in children:
        child.start()
    gc.enable()
    for _ in children:
        assert ready.acquire(timeout=60)
    assert sorted(slot.pid for slot in shared_state.occupied()) == sorted(child.pid or 0 for child in children)
    assert all(slot.attachment == slot.pid for slot in shared_state.occupied())
    leave.set()
    for child in children:
        child.join()


def test_systemd_tmpfiles_does_not_delete_the_files(shared_state):
    """tmpfiles.d(5) skips directories that it cannot lock."""
    directory = os.open(shared_state.path.parent, os.O_RDONLY)
    with pytest.raises(BlockingIOError):
        fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(directory)


def test_a_file_of_another_kind_is_refused(tmp_path):
    path = tmp_path / "state"
    path.write_bytes(bytes(4096))
    with pytest.raises(ValueError, match="not a shared state"):
        SharedState(path)


def test_child_is_killed_a_safety_margin_before_the_lease_ends(shared_state, sleeper):
    shared_state.publish_lease(5, 10 * S)
    take_slot(shared_state, sleeper.pid)
    assert enforce(shared_state, 8 * S - 1) == []
    assert next_stop_ns(shared_state, 5 * S, 60 * S) == 3 * S
    assert sleeper.poll() is None
    assert [slot.pid for slot in enforce(shared_state, 8 * S)] == [sleeper.pid]
    assert sleeper.wait(60) == -signal.SIGKILL


def test_child_of_an_ended_session_is_fenced_at_once(shared_state, sleeper):
    """The current lease does not protect locks that were granted to another session."""
    take_slot(shared_state, sleeper.pid, session=5)
    shared_state.publish_lease(6, 1000 * S)
    enforce(shared_state, 1)
    assert sleeper.wait(60) == -signal.SIGKILL


def test_machine_suspension_shortens_the_lease_for_every_process(shared_state, sleeper, monkeypatch):
    """The child is stopped: main process, watchdog and children read the same end of the lease."""
    take_slot(shared_state, sleeper.pid)
    end_ns, time_ns = boottime_ns() + 60 * S, time.time_ns
    shared_state.publish_lease(5, end_ns)
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + 59 * S)
    assert abs(SharedState(shared_state.path).lease().end_ns - (end_ns - 59 * S)) < S
    assert [slot.pid for slot in enforce(shared_state, boottime_ns())] == [sleeper.pid]


def test_child_of_a_session_that_opens_during_the_check_is_not_killed(shared_state, sleeper, monkeypatch):
    """The watchdog can be descheduled at any moment."""

    def open_session_and_start_task():
        shared_state.publish_lease(5, boottime_ns() + 100 * S)
        slot = shared_state.claim()
        slot.occupy(sleeper.pid)
        slot.attach(5, 6)
        slot.set_loss_policy(LossPolicy.ABORT)
        return [slot]

    monkeypatch.setattr(type(shared_state), "occupied", lambda _: open_session_and_start_task())
    assert enforce(shared_state, boottime_ns()) == []


def test_child_that_holds_no_lock_is_not_killed(shared_state, sleeper):
    take_slot(shared_state, sleeper.pid, loss_policy=LossPolicy.NONE)
    assert enforce(shared_state, 1000 * S) == []
    assert sleeper.poll() is None


def test_sigusr2_is_sent_if_on_lost_is_set_to_raise(shared_state, sleeper):
    take_slot(shared_state, sleeper.pid, loss_policy=LossPolicy.RAISE)
    enforce(shared_state, 1000 * S)
    assert sleeper.wait(60) == -signal.SIGUSR2  # this process has no handler for the signal


def test_another_process_with_the_same_pid_is_not_killed(shared_state, sleeper):
    """A pid can be reused; its start time differs."""
    slot = take_slot(shared_state, sleeper.pid)
    slot._words[1] -= 1  # as if the slot belonged to an earlier process with the same pid
    assert enforce(shared_state, 1000 * S) == []
    assert open_process(sleeper.pid, slot.started) is None
    assert sleeper.poll() is None


MAIN_WITH_CHILD = """
import os, signal, subprocess, sys
from pathlib import Path
from coord_celery.pool import watchdog
from coord_celery.pool.shared_state import SharedState, LossPolicy, boottime_ns
shared_state = SharedState(Path(sys.argv[1]))
dog = watchdog.start(shared_state)
child = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
shared_state.publish_lease(5, boottime_ns() + int(float(sys.argv[2]) * 1e9))  # first, as in a worker
slot = shared_state.claim(); slot.occupy(child.pid); slot.attach(5, 6); slot.set_loss_policy(LossPolicy.ABORT)
print(dog, child.pid, flush=True)
signal.pause()
"""


@pytest.fixture
def main_with_child(shared_state):
    started = []

    def start(lease_s, *, first=""):
        process = subprocess.Popen(
            [sys.executable, "-c", first + MAIN_WITH_CHILD, str(shared_state.path), str(lease_s)],
            stdout=subprocess.PIPE,
            text=True,
            env=with_our_path(),
        )
        started.append(process)
        assert process.stdout is not None
        dog, child = map(int, process.stdout.readline().split())
        return process, dog, child

    yield start
    for process in started:
        process.kill()
        process.wait()


@pytest.mark.more
@pytest.mark.parametrize("shared_state", [60], indirect=True)
def test_watchdog_kills_the_child_of_a_stopped_main_process_before_the_lease_ends(shared_state, main_with_child):
    """A stopped main process can neither renew the lease nor stop its child, which must be dead before others get the lock."""
    main, _, child = main_with_child(1000)
    os.kill(main.pid, signal.SIGSTOP)
    started = process_started(child)
    assert open_process(child, started) is not None
    shared_state.publish_lease(5, boottime_ns() + 61 * S)
    until(lambda: not is_running(child, started), "the watchdog kills the child")
    assert shared_state.lease().stop_at_ns <= boottime_ns() < shared_state.lease().end_ns
    os.kill(main.pid, signal.SIGCONT)


@pytest.mark.more
def test_watchdog_ends_with_the_main_process_and_deletes_the_shared_state(shared_state, main_with_child):
    """It also kills the remaining children, because no process renews their session."""
    main, dog, child = main_with_child(1000)
    dog_started, child_started = process_started(dog), process_started(child)
    main.kill()
    until(lambda: not is_running(dog, dog_started), "the watchdog ends")
    until(lambda: not is_running(child, child_started), "the child is killed")
    assert not shared_state.path.exists()


SIGNALLED_BEFORE_ITS_FIRST_STEP = """
import os, signal
def before_the_first_step():
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        os.kill(os.getpid(), signum)
os.setsid = before_the_first_step
"""


@pytest.mark.more
@pytest.mark.parametrize("when", ["before its first step", "later"])
@pytest.mark.parametrize("shared_state", [60], indirect=True)
def test_watchdog_keeps_running_during_a_warm_shutdown(shared_state, main_with_child, when):
    """The shutdown signal may reach the watchdog too.  Tasks keep running, so the watchdog must as well."""
    main, dog, child = main_with_child(1000, first=SIGNALLED_BEFORE_ITS_FIRST_STEP if when != "later" else "")
    child_started = process_started(child)
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        os.kill(dog, signum)
    os.kill(main.pid, signal.SIGSTOP)
    assert is_running(child, child_started)
    shared_state.publish_lease(5, boottime_ns() + 61 * S)
    until(lambda: not is_running(child, child_started), "the watchdog kills the child")
    assert is_running(dog, process_started(dog))


def test_a_worker_names_the_system_call_that_its_container_refuses(monkeypatch):
    """Old seccomp profiles refuse it."""

    def refuse(_pid):
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "pidfd_open", refuse, raising=False)
    with pytest.raises(ImproperlyConfigured, match=r"pidfd_open .*seccomp"):
        _new_shared_state(1)


def test_polling_reports_the_exit_of_a_pool_process_once(shared_state, sleeper):
    """Systems without pidfds use this."""
    take_slot(shared_state, sleeper.pid)
    (slot,) = shared_state.occupied()
    with closing(PolledExits()) as exits:
        assert exits.add(slot)
        assert exits.wait(0) == []
        sleeper.kill()
        sleeper.wait()
        assert [exits.wait(0), exits.wait(0)] == [[slot], []]
        assert not exits.add(slot)
