"""With `on_duplicate="replace"`, a call that is never sent costs no other task its run."""

import random
import uuid

import pytest
from celery import Celery
from coord_celery import CoordUnavailable, Limit, singleton_task
from coord_celery.cluster.cleanup import cleanup
from coord_celery.publishing import publish
from coord_celery.publishing.unsent import is_unsent

from coord_core import errors
from tests.coord_celery.interleavings import Play, Process, end_step, end_steps_at_requests
from tests.coord_celery.publishing.queue_length import waiting
from tests.coord_celery.queued import run, run_next, take


@pytest.fixture
def failing(app, monkeypatch):
    """Return a function that makes a call whose publish fails, after `meanwhile` was called."""
    send_task, hooks = Celery.send_task, {}

    def send(app, name, args=None, *more, **options):
        if args[1] not in hooks:
            return send_task(app, name, args, *more, **options)
        hooks.pop(args[1])()
        raise OSError("the broker is down")

    def failing(task, meanwhile=lambda: None, *, in_batch=False):
        text = f"unsent {uuid.uuid4()}"
        hooks[text] = meanwhile
        with pytest.raises(OSError, match="the broker is down"):
            task.delay_many([(8, text), (7, "never reached")]) if in_batch else task.delay(7, text)

    monkeypatch.setattr(Celery, "send_task", send)
    return failing


@pytest.mark.parametrize("in_batch", [False, True])
@pytest.mark.parametrize("arrives", ["during the publish", "after the failure"])
def test_retry_runs_if_the_newer_call_is_not_sent(declare, failing, ran, arrives, in_batch):
    sync = declare(on_duplicate="replace")

    def retry():
        sync.apply_async((7, "retry"), retries=1)
        if arrives == "during the publish":
            run_next(sync)

    failing(sync, retry, in_batch=in_batch)
    if arrives == "after the failure":
        run_next(sync)
    assert (ran, sync.coord_status(7)) == (["retry"], None)


def test_retry_runs_if_the_cluster_has_not_answered_the_newer_call(declare, ran, monkeypatch):
    sync, reserve = declare(on_duplicate="replace"), publish.reserve

    def lose_the_response(*args, **options):
        monkeypatch.setattr(publish, "reserve", reserve)
        reserve(*args, **options)
        sync.apply_async((7, "retry"), retries=1)
        raise errors.OutcomeUnknown("no answer")

    monkeypatch.setattr(cleanup, "put", lambda _, act: act())
    monkeypatch.setattr(publish, "reserve", lose_the_response)
    with pytest.raises(CoordUnavailable):
        sync.delay(7, "unsent")
    run_next(sync)
    assert ran == ["retry"]


def test_queued_task_runs_however_many_publishes_hang_at_once(declare, failing, ran):
    sync = declare(on_duplicate="replace")
    sync.delay(7, "sent")

    def hang(calls):
        failing(sync, lambda: hang(calls - 1)) if calls else run_next(sync)

    hang(12)
    assert ran == ["sent"]


def test_replaced_task_runs_if_its_successor_is_revoked_and_the_next_call_is_not_sent(declare, failing, ran):
    sync = declare(on_duplicate="replace")
    sync.delay(7, "older")
    sync.delay(7, "revoked").revoke()
    failing(sync, lambda: run_next(sync))
    assert ran == ["older"]


def test_retry_does_not_replace_a_call_by_way_of_an_unsent_one(declare, failing, ran, monkeypatch):
    """The cluster is away when the failed publisher wants to give the reservation back."""
    sync = declare(on_duplicate="replace")
    sync.delay(7, "sent")
    monkeypatch.setattr(publish, "restore", lambda *_: None)
    failing(sync)
    assert is_unsent(sync.coord_status(7).task_id)
    sync.apply_async((7, "retry"), retries=1)
    run_next(sync)
    assert ran == ["sent"]


def test_retry_is_not_dropped_for_a_task_that_has_already_run(declare, failing, ran, monkeypatch):
    sync = declare(on_duplicate="replace")
    sync.delay(7, "first")
    failing(sync, lambda: run_next(sync))
    monkeypatch.setattr(publish, "is_unsent", lambda _: False)  # only the process whose publish has failed knows that
    sync.apply_async((7, "retry"), retries=1)
    run_next(sync)
    assert ran == ["first", "retry"]


class RandomOrder:
    def __init__(self, seed):
        self.choose = random.Random(seed).randrange


@pytest.mark.quick(3, more=6)
@pytest.mark.parametrize("seed", range(150))
def test_task_and_its_retries_run_whenever_other_calls_fail(app, failing, ran, monkeypatch, seed):
    """A worker and publishers take turns at each request.  Every third publisher is killed before it can undo anything."""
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
    restore, draw = publish.restore, random.Random(seed)
    monkeypatch.setattr(publish, "restore", lambda *args: draw.randrange(3) and restore(*args))
    monkeypatch.setattr(publish, "is_unsent", lambda _: False)
    end_steps_at_requests(monkeypatch)
    played = Play(RandomOrder(seed), switches=1_000)
    played.add(Process("worker", work))
    for number in range(2):
        played.add(Process(f"publisher {number}", lambda: call(draw)))
    played.run(lambda _: None)
    assert ran == [0, 1, 2], str(played)
