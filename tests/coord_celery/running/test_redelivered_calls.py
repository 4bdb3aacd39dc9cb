"""A call that was replaced or revoked does not run when the broker delivers it again, for example after a deploy.

The tasks run in the test's process.  `worker/test_replaced_worker.py` has real workers.
"""

import random
import time
from unittest import mock

import pytest
from coord_celery import Limit, singleton_task
from coord_celery.commands.queue import keys_of
from coord_celery.messages.headers import own_headers
from coord_celery.waiting.parking import end_waits

from coord_core import DistributedValue, errors
from coord_core.client.jobs import Jobs
from tests.coord_celery.queued import NOT_KEPT, dispatch, lock_of, parked, pending_of, run, run_all, run_next, take, take_due
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("_no_pauses")

DAY_S = 86400


def message_of(task, text, **options):
    task.apply_async((7, text), **options)
    return take_due(task)


def interrupt(task, message, monkeypatch):
    """Start the message's run, and end it as a cold shutdown does."""
    with monkeypatch.context() as patch:
        patch.setattr("coord_celery.running.interruptions.call_body", fail_with(SystemExit))
        with pytest.raises(SystemExit):
            run(task, message)


def fail_with(error):
    def fail(*_, **__):
        raise error

    return fail


@pytest.fixture
def record_ttls(monkeypatch):
    """The TTLs with which records of revoked calls were written, in days."""
    ttls, write = [], DistributedValue.compare_and_set

    def listen(value, *args, **options):
        if "/celery/revoked/" in value.path:
            ttls.append(round(options["ttl"] / DAY_S))
        return write(value, *args, **options)

    monkeypatch.setattr(DistributedValue, "compare_and_set", listen)
    return ttls


# --- replaced calls --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options", [{}, {"acks_late": True}, {"scope": "queued"}, {"until": "start"}, {"limits": [Limit("crm", limit=5)]}], ids=str
)
def test_replaced_calls_do_not_run_when_they_are_redelivered(app, declare, ran, options):
    sync = declare(on_duplicate="replace", **options)
    older = [message_of(sync, "first"), message_of(sync, "old", countdown=600, **NOT_KEPT)]
    older.append(message_of(sync, "late retry", retries=1, headers=own_headers(older[0].headers)))
    older.append(message_of(sync, "prefetched"))
    run(sync, message_of(sync, "new"))
    run(sync, message_of(sync, "replaces nothing"))
    assert (keys_of(app), sync.coord_status(7)) == ([], None)

    results = [sync.AsyncResult(run(sync, message, redelivered=True)) for message in older]
    assert ran == ["new", "replaces nothing"]
    assert [(result.state, result.result) for result in results] == [("SUCCESS", None)] * 4


def test_replaced_call_does_not_run_after_a_requeue(declare, ran, monkeypatch):
    sync = declare(on_duplicate="replace")
    old = message_of(sync, "old")
    with monkeypatch.context() as outage:
        outage.setattr(Jobs, "acquire", fail_with(errors.Unavailable("no leader")))
        run(sync, old)
    requeued = take(sync)
    run(sync, message_of(sync, "new"))
    run(sync, requeued)
    assert ran == ["new"]


@pytest.fixture
def flaky(app, ran):
    """A replaceable task that retries once, unless its text is "later".  With the text "schedules", it makes that call first."""

    @singleton_task(app, name="flaky", shared=False, bind=True, unique_on=("account",), on_duplicate="replace")
    def flaky(self, account, text):
        if text == "later" or self.request.retries:
            return ran.append(text)
        if text == "schedules":
            self.apply_async((account, "later"), countdown=600)
        raise self.retry(countdown=0)

    return flaky


def test_retry_is_replaced_by_a_newer_call_that_is_due_later(flaky, ran):
    run(flaky, message_of(flaky, "schedules"))
    run_all(flaky)
    assert (ran, pending_of(flaky.app)) == ([], ["delayed"])


def test_retry_of_a_step_and_a_call_that_is_due_later_both_run(app, flaky, ran):
    later = message_of(flaky, "later", countdown=600, **NOT_KEPT)
    (flaky.si(7, "step") | app.signature("next")).delay()
    run_next(flaky), run_next(flaky), run(flaky, later)
    assert ran == ["step", "later"]


@pytest.mark.parametrize("has_replaced", [False, True])
@pytest.mark.parametrize("has_to_wait", [False, True])
def test_interrupted_call_runs_again_if_it_is_the_newest(app, declare, ran, monkeypatch, has_replaced, has_to_wait):
    sync = declare(on_duplicate="replace", acks_late=True)
    if has_replaced:
        message_of(sync, "old")
    new = message_of(sync, "new")
    interrupt(sync, new, monkeypatch)
    if has_to_wait:
        with lock_of(sync, 7, label=new.headers["id"]):  # the session of the dead worker has not expired yet
            run(sync, new, redelivered=True)
        dispatch(app)
        run_next(sync)
    else:
        run(sync, new, redelivered=True)
    assert ran == ["new"]


def test_interrupted_call_that_waits_does_not_run_after_a_newer_one(app, declare, ran, monkeypatch):
    sync = declare(on_duplicate="replace", acks_late=True)
    old = message_of(sync, "old")
    interrupt(sync, old, monkeypatch)
    with lock_of(sync, 7, label=old.headers["id"]):
        run(sync, old, redelivered=True)
    run(sync, message_of(sync, "new"))
    dispatch(app)
    run_next(sync)
    assert ran == ["new"]


def test_interrupted_call_does_not_run_if_it_comes_back_while_a_newer_one_runs(app, declare, ran, monkeypatch):
    sync = declare(on_duplicate="replace", acks_late=True)
    old = message_of(sync, "old")
    interrupt(sync, old, monkeypatch)
    with lock_of(sync, 7, label=run(sync, message_of(sync, "new"))):
        result = sync.AsyncResult(run(sync, old, redelivered=True))
    assert (ran, result.state, parked(app)) == (["new"], "SUCCESS", 0)


def test_interrupted_call_does_not_run_if_it_comes_back_in_the_cooldown_of_a_newer_one(app, declare, ran, monkeypatch):
    sync = declare(on_duplicate="replace", acks_late=True, cooldown=600)
    old = message_of(sync, "old")
    interrupt(sync, old, monkeypatch)
    run(sync, message_of(sync, "new"))
    result = sync.AsyncResult(run(sync, old, redelivered=True))
    assert (ran, result.state, parked(app)) == (["new"], "SUCCESS", 0)


def test_interrupted_call_runs_again_after_a_holder_that_is_no_newer_call(app, declare, ran, monkeypatch):
    sync = declare(on_duplicate="replace", acks_late=True)
    message = message_of(sync, "interrupted")
    interrupt(sync, message, monkeypatch)
    with lock_of(sync, 7, label="backup"):
        run(sync, message, redelivered=True)
    assert parked(app) == 1
    dispatch(app)
    run_next(sync)
    assert ran == ["interrupted"]


def test_only_the_newest_of_several_interrupted_calls_runs_again(declare, ran, monkeypatch):
    sync = declare(on_duplicate="replace", acks_late=True)
    messages = []
    for text in "abc":
        messages.append(message_of(sync, text))
        interrupt(sync, messages[-1], monkeypatch)
    for message in messages:
        run(sync, message, redelivered=True)
    assert ran == ["c"]


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_interrupted_call_gets_a_result_if_it_is_replaced_while_its_dead_worker_has_the_lock(
    app, declare, ran, monkeypatch, is_overtaken
):
    sync = declare(on_duplicate="replace", acks_late=True)
    old = message_of(sync, "old")
    interrupt(sync, old, monkeypatch)
    new = message_of(sync, "new")
    with lock_of(sync, 7, label=old.headers["id"]):
        result = sync.AsyncResult(run(sync, old, redelivered=True))
    assert parked(app) == 1
    dispatch(app)
    for message in (new, take(sync)) if is_overtaken else (take(sync), new):
        run(sync, message)
    assert (ran, result.state, parked(app)) == (["new"], "SUCCESS", 0)


@pytest.mark.parametrize("is_revoked", [False, True])
def test_replaced_call_that_waits_for_its_dead_worker_runs_only_if_the_newer_one_is_revoked(
    app, declare, ran, monkeypatch, is_revoked
):
    sync = declare(on_duplicate="replace", acks_late=True)
    old = message_of(sync, "old")
    interrupt(sync, old, monkeypatch)
    new = message_of(sync, "new")
    with lock_of(sync, 7, label=old.headers["id"]):
        run(sync, old, redelivered=True)
    if is_revoked:
        app.control.revoke(new.headers["id"])
    run(sync, new, redelivered=True)
    dispatch(app)
    run(sync, take(sync), redelivered=not is_revoked)
    assert ran == ["old" if is_revoked else "new"]


@pytest.mark.parametrize("fate", ["is revoked", "expires", "cannot be sent"])
def test_interrupted_call_runs_again_if_the_newer_one_will_not_run(app, declare, ran, monkeypatch, fate):
    sync = declare(on_duplicate="replace", acks_late=True)
    old = message_of(sync, "old")
    interrupt(sync, old, monkeypatch)
    if fate == "is revoked":
        sync.delay(7, "new").revoke()
    elif fate == "expires":
        message_of(sync, "new", expires=0.01)
        expired = time.time() + 0.01
        until(lambda: time.time() > expired, "it has expired")
    else:
        with mock.patch("kombu.Producer.publish", side_effect=ConnectionError), pytest.raises(ConnectionError):
            sync.delay(7, "new")
    run(sync, old, redelivered=True)
    run_all(sync)
    assert ran == ["old"]


@pytest.mark.parametrize("is_revoked_first", [False, True])
def test_replaced_call_stays_replaced_if_a_third_one_is_revoked(declare, ran, is_revoked_first):
    sync = declare(on_duplicate="replace")
    old, new = message_of(sync, "old"), message_of(sync, "new")
    if is_revoked_first:
        sync.delay(7, "third").revoke()
    run(sync, new)
    sync.delay(7, "third").revoke()
    run(sync, old, redelivered=True)
    assert ran == ["new"]


def test_replaced_call_runs_if_the_newer_one_is_revoked_while_it_waits(app, declare, ran):
    sync = declare(on_duplicate="replace")
    old = message_of(sync, "old")
    with lock_of(sync, 7):
        sync.delay(7, "new").revoke()
    run(sync, old, redelivered=True)
    assert ran == ["old"]


@pytest.mark.quick(2, more=20)
@pytest.mark.parametrize("seed", range(60))
def test_calls_run_in_order_and_the_last_one_runs_whichever_are_redelivered(declare, ran, seed):
    draw = random.Random(seed)
    sync = declare(on_duplicate="replace", scope=draw.choice(["both", "queued"]), acks_late=draw.random() < 0.5)
    messages, headers = [], []
    for number in range(12):
        messages.append(message_of(sync, number, **draw.choice([{}, {"countdown": 600, **NOT_KEPT}])))
        headers.append(own_headers(messages[-1].headers))
        if ran and draw.random() < 0.2:
            messages.append(message_of(sync, ran[-1], retries=1, headers=headers[ran[-1]]))
        while messages and (number == 11 or draw.random() < 0.45):
            run(sync, messages.pop(draw.randrange(len(messages))), redelivered=draw.random() < 0.6)
    assert (ran, ran[-1]) == (sorted(ran), 11)


# --- revoked calls ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options", [{}, {"on_duplicate": "replace"}, {"scope": "queued"}, {"scope": "running"}, {"debounce": 0.001}], ids=str
)
@pytest.mark.parametrize("terminate", [False, True])
def test_revoked_call_does_not_run_when_it_is_redelivered(app, declare, ran, options, terminate):
    sync = declare(**options)
    cancelled = message_of(sync, "cancelled")
    app.control.revoke(cancelled.headers["id"], terminate=terminate)
    wanted = message_of(sync, "wanted")
    run(sync, cancelled, redelivered=True)
    run(sync, wanted, redelivered=True)
    assert ran == ["wanted"]


def test_record_of_a_revocation_outlasts_a_countdown_of_a_month(declare, record_ttls):
    declare().apply_async((7, "reminder"), countdown=31 * DAY_S).revoke()
    assert record_ttls == [35]


def test_revoked_call_stays_revoked_if_the_cluster_is_down_when_it_is_redelivered(app, declare, ran, monkeypatch):
    sync = declare()
    cancelled = message_of(sync, "cancelled")
    app.control.revoke(cancelled.headers["id"])
    with monkeypatch.context() as outage:
        outage.setattr(DistributedValue, "get", fail_with(errors.Unavailable("no leader")))
        run(sync, cancelled, redelivered=True)
        run_next(sync)
    run_next(sync)
    assert (ran, keys_of(app)) == ([], [])


def test_revoked_call_gives_up_its_turn_when_it_is_redelivered(app, declare, ran):
    sync = declare(scope="running")
    with lock_of(sync, 7):
        cancelled_id, _ = (run(sync, message_of(sync, text)) for text in ("cancelled", "wanted"))
    app.control.revoke(cancelled_id)
    dispatch(app)
    run(sync, take(sync), redelivered=True)
    dispatch(app)
    run_next(sync)
    assert (ran, parked(app)) == (["wanted"], 0)


def test_call_that_is_revoked_while_it_waits_does_not_run_on_the_next_worker(app, declare, ran):
    sync = declare(scope="running")
    with lock_of(sync, 7):
        cancelled_id = run(sync, message_of(sync, "cancelled"))
        app.control.revoke(cancelled_id)
        end_waits(app, [cancelled_id])  # as the old worker does when it gets the command
        dispatch(app)
    run_next(sync)
    assert (ran, parked(app)) == ([], 0)


def test_revoked_call_and_the_next_one_both_run_if_no_worker_knows_of_the_revocation(app, declare, ran):
    """The first delivery of a call that has no ETA and has not waited does not ask the cluster."""
    sync = declare()
    sync.delay(7, "cancelled").revoke()
    sync.delay(7, "wanted")
    run_next(sync), run_next(sync)
    assert ran == ["cancelled", "wanted"]
