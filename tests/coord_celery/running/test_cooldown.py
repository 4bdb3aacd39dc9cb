"""Tasks with a cooldown: when it starts, and how it affects further attempts of the same task.

The tasks run in the test's process, from the messages that their publishes have left with a broker in memory.
"""

import pytest
from celery.exceptions import Reject
from coord_celery import singleton_task
from coord_celery.waiting.parking import parking_path

from tests.coord_celery.queued import run, run_next, take


@pytest.fixture
def ran():
    """How often each run was retried before."""
    return []


@pytest.fixture
def declare(app, ran):
    """Declare a nightly task that calls `work` in its body."""

    def declare(work, **options):
        @singleton_task(app, name="nightly", shared=False, bind=True, cooldown=3600, **options)
        def nightly(self):
            ran.append(self.request.retries)
            return work(self)

        return nightly

    return declare


def fail_once(task):
    if task.request.retries == 0:
        raise OSError("the mail server is restarting")


def retry_once(task):
    if task.request.retries == 0:
        raise task.retry(countdown=0)


@pytest.mark.parametrize("on_conflict", ["wait", "skip", "fail"])
@pytest.mark.parametrize(
    ("work", "options"),
    [(retry_once, {}), (fail_once, {"autoretry_for": (OSError,), "retry_kwargs": {"countdown": 0}})],
    ids=["retry", "autoretry_for"],
)
def test_cooldown_starts_after_the_last_attempt(app, declare, ran, work, options, on_conflict):
    """A retry is the same piece of work."""
    nightly = declare(work, on_conflict=on_conflict, **options)
    nightly.delay()
    run_next(nightly)
    run_next(nightly)
    assert ran == [0, 1]
    assert app.coord_link.client().lock(nightly.coord_options.rules.gate_path(nightly.name, "*")).closure().left_ms > 3_500_000


def test_task_that_is_rejected_with_requeue_runs_again(declare, ran):
    def reject_once(task):
        if len(ran) == 1:
            raise Reject(requeue=True)

    nightly = declare(reject_once, acks_late=True)
    nightly.delay()
    message = take(nightly)
    run(nightly, message)
    run(nightly, message, redelivered=True)
    assert ran == [0, 0]


def test_task_whose_acknowledgement_was_lost_does_not_run_again_after_the_cooldown(app, declare, ran):
    """Its worker was killed after the end of the run, and the broker delivers the message again."""
    nightly = declare(lambda task: None, acks_late=True)
    nightly.delay()
    message = take(nightly)
    run(nightly, message)
    run(nightly, message, redelivered=True)
    lot = app.coord_link.client().parking(parking_path(app)).info()
    assert not (lot and lot.pieces), "nothing is left that would run later"
    assert ran == [0]
