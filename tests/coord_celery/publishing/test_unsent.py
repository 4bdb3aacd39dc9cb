"""With `on_duplicate="replace"`, a call that is never sent costs no other task its run."""

import random
import uuid
from datetime import UTC, datetime

import pytest
from coord_celery import CoordUnavailable, Limit, singleton_task
from coord_celery.cluster.cleanup import cleanup
from kombu import Producer

from coord_core import errors
from coord_core.client.pending import PendingCalls
from tests.coord_celery.interleavings import Play, Process, end_step, end_steps_at_requests
from tests.coord_celery.publishing.queue_length import waiting
from tests.coord_celery.queued import NOT_KEPT, run, run_all, run_next, take


@pytest.fixture
def failing(app, monkeypatch):
    """Return a function that makes a call whose publish fails, after `meanwhile` was called.  The cluster does not keep it."""
    publish, hooks = Producer.publish, {}

    def send(producer, body, *more, **options):
        meanwhile = hooks.pop(options.get("correlation_id"), None)
        if meanwhile is None:
            return publish(producer, body, *more, **options)
        meanwhile()
        raise OSError("the broker is down")

    def failing(task, meanwhile=lambda: None):
        task_id = str(uuid.uuid4())
        hooks[task_id] = meanwhile
        with pytest.raises(OSError, match="the broker is down"):
            task.apply_async((7, "unsent"), task_id=task_id, **NOT_KEPT)

    monkeypatch.setattr(Producer, "publish", send)
    return failing


@pytest.fixture
def retrying(app, ran):
    """A replaceable task whose first call has run, and has left its retry in the queue."""

    @singleton_task(app, shared=False, bind=True, unique_on="account", on_duplicate="replace")
    def sync(self, account, text):
        if not self.request.retries:
            raise self.retry(countdown=0)
        ran.append(text)

    sync.delay(7, "retry")
    run_next(sync)
    return sync


@pytest.mark.parametrize("arrives", ["during the publish", "after the failure"])
def test_retry_runs_if_the_newer_call_is_not_sent(retrying, failing, ran, arrives):
    failing(retrying, lambda: arrives == "during the publish" and run_next(retrying))
    run_all(retrying)
    assert (ran, retrying.coord_status(7, "")) == (["retry"], None)


def test_retry_runs_if_the_cluster_has_not_answered_the_newer_call(retrying, ran, monkeypatch):
    put = PendingCalls.put

    def lose_the_response(*args, **options):
        put(*args, **options)
        raise errors.OutcomeUnknown("no answer")

    monkeypatch.setattr(cleanup, "put", lambda _, act: act())
    monkeypatch.setattr(PendingCalls, "put", lose_the_response)
    with pytest.raises(CoordUnavailable):
        retrying.delay(7, "unsent")
    run_all(retrying)
    assert ran == ["retry"]


def test_retry_runs_if_the_newer_call_has_expired(retrying, ran):
    """RabbitMQ drops an expired message, and no worker sees it."""
    retry = take(retrying)
    retrying.apply_async((7, "new"), expires=datetime.now(UTC), **NOT_KEPT)
    take(retrying)
    run(retrying, retry)
    run_all(retrying)
    assert ran == ["retry"]


def test_older_call_is_still_replaceable_after_a_failed_publish(declare, failing, ran):
    sync = declare(on_duplicate="replace")
    sync.delay(7, "old")
    failing(sync)
    sync.delay(7, "new")
    run_all(sync)
    assert ran == ["new"]


def test_queued_task_runs_however_many_publishes_hang_at_once(declare, failing, ran):
    sync = declare(on_duplicate="replace")
    sync.delay(7, "sent")

    def hang(calls):
        failing(sync, lambda: hang(calls - 1)) if calls else run_next(sync)

    hang(8)
    assert ran == ["sent"]


def test_replaced_task_runs_if_its_successor_is_revoked_and_the_next_call_is_not_sent(declare, failing, ran):
    sync = declare(on_duplicate="replace")
    sync.delay(7, "older")
    sync.delay(7, "revoked").revoke()
    failing(sync, lambda: run_next(sync))
    assert ran == ["older"]


class RandomOrder:
    def __init__(self, seed):
        self.choose = random.Random(seed).randrange


@pytest.mark.quick(3, more=6)
@pytest.mark.parametrize("seed", range(150))
def test_task_and_its_retries_run_whenever_other_calls_fail(app, failing, ran, monkeypatch, seed):
    """A worker and publishers take turns at each request."""
    options = [{}, {"scope": "queued"}, {"limits": [Limit("crm", limit=5)]}][seed % 3]

    @singleton_task(app, shared=False, bind=True, unique_on="account", on_duplicate="replace", **options)
    def sync(self, account, text):
        end_step("run")
        ran.append(self.request.retries)
        if self.request.retries < 2:
            raise self.retry(countdown=0)

    def work():
        while waiting(app):
            run(sync, take(sync))

    def call(draw):
        for _ in range(draw.randrange(25)):
            end_step("pause")
        failing(sync, lambda: [end_step("hang") for _ in range(draw.randrange(12))])

    sync.delay(7, "sent")
    draw = random.Random(seed)
    end_steps_at_requests(monkeypatch)
    played = Play(RandomOrder(seed), switches=1_000)
    played.add(Process("worker", work))
    for number in range(2):
        played.add(Process(f"publisher {number}", lambda: call(draw)))
    played.run(lambda _: None)
    assert ran == [0, 1, 2], str(played)
