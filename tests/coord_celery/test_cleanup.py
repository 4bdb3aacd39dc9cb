"""The cleanup thread."""

import os
import threading

import pytest
from coord_celery.cluster import cleanup as module
from coord_celery.cluster.cleanup import CleanupThread

from coord_core import errors


def no_pause(_seconds):
    """Replace the pause between two attempts, so that tests don't wait."""


def blocking_job(begun, leave):
    """Return a job that keeps the cleanup thread busy until `leave` is set."""

    def act():
        begun.set()
        leave.wait(60)

    return act


def done(cleanup):
    """Wait until the cleanup thread has worked through its queue."""
    past = threading.Event()
    cleanup.put("the end", past.set)
    assert past.wait(60)


@pytest.mark.parametrize("error", [errors.Unavailable("x"), errors.OutcomeUnknown("x"), errors.Busy("x")])
def test_job_is_retried_until_it_succeeds(error):
    cleanup, tries = CleanupThread(pause=no_pause), []

    def act():
        tries.append(1)
        if len(tries) < 4:
            raise error

    cleanup.put("job", act)
    done(cleanup)
    assert len(tries) == 4


@pytest.mark.parametrize("error", [errors.NotHolder("x"), errors.SessionExpired("x")])
def test_obsolete_job_is_dropped(error):
    cleanup, tries = CleanupThread(pause=no_pause), []

    def act():
        tries.append(1)
        raise error

    cleanup.put("job", act)
    done(cleanup)
    assert len(tries) == 1


@pytest.mark.parametrize("error", [OSError("x"), RuntimeError("x"), ValueError("x")], ids=repr)
def test_unexpected_error_is_logged_and_the_queued_jobs_still_run(error, caplog):
    """No further `put` follows, which would start a new thread."""
    cleanup, queued, ran = CleanupThread(), threading.Event(), threading.Event()

    def act():
        queued.wait(60)
        raise error

    cleanup.put("reservation /x", act)
    cleanup.put("the next job", ran.set)
    queued.set()
    assert ran.wait(60)
    assert f"left to expire: reservation /x ({error!r})" in caplog.text


def test_job_is_given_up_when_it_is_too_old(caplog):
    """The rest expires with its TTL.  A cluster that is down for hours must not fill the memory."""
    now = [0.0]

    def act():
        now[0] += 200
        raise errors.Unavailable("away")

    cleanup = CleanupThread(clock=lambda: now[0], pause=no_pause)
    cleanup.put("reservation /x", act)
    done(cleanup)
    assert "left to expire: reservation /x" in caplog.text
    assert now[0] == 800


def test_full_queue_drops_the_job_and_logs_it(monkeypatch, caplog):
    monkeypatch.setattr(module, "JOBS_MAX", 1)
    cleanup, begun, leave = CleanupThread(), threading.Event(), threading.Event()
    cleanup.put("one", blocking_job(begun, leave))
    assert begun.wait(60)
    cleanup.put("two", lambda: None)
    cleanup.put("three", lambda: None)
    assert "left to expire: three" in caplog.text
    leave.set()


def test_signal_handler_can_put_a_job_while_another_is_being_put():
    """A cold shutdown reports tasks as failed in the signal's handler, which must not wait for what it has interrupted."""
    cleanup, ran = CleanupThread(), threading.Event()

    def put():
        with cleanup._starting:
            cleanup.put("the handler's", ran.set)

    threading.Thread(target=put, daemon=True).start()
    assert ran.wait(60)


def test_forked_child_starts_with_an_empty_queue():
    """The parent finishes its own jobs, so each job is done once."""
    cleanup, begun, leave = CleanupThread(), threading.Event(), threading.Event()
    cleanup.put("held", blocking_job(begun, leave))
    assert begun.wait(60)
    cleanup.put("waiting", lambda: None)
    pid = os.fork()
    if pid == 0:
        try:
            ran = threading.Event()
            cleanup.put("the child's own", ran.set)
            os._exit(0 if ran.wait(60) and cleanup._jobs.empty() else 1)
        finally:  # after any exception, the child must not continue with the tests
            os._exit(2)
    assert os.waitpid(pid, 0)[1] == 0
    leave.set()
