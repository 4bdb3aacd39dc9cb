"""A lost message swallows no later call, and a late one causes no second run.  Taking a message without running it loses it."""

import os

import pytest
from celery import Celery, states
from coord_celery import DuplicateTask, init_app, singleton_task
from coord_celery.pending import duplicate, probes
from coord_celery.pending.dispatcher import Outbox
from coord_celery.pending.stored import pending_calls
from coord_celery.waiting.sender import Sender

from coord_core import errors
from coord_core.client.pending import PendingCalls
from tests.coord_celery.queued import lock_of, parked, pending_of, run, run_all, run_next, take, take_all
from tests.support.waiting import until


@pytest.mark.parametrize("on_duplicate", ["return", "raise", "ignore"])
@pytest.mark.parametrize("scope", ["both", "queued"])
def test_run_follows_the_duplicate_of_a_lost_task(app, declare, ran, probe, on_duplicate, scope):
    sync = declare(on_duplicate=on_duplicate, scope=scope)
    first = sync.delay(7, "lost")
    take(sync)
    try:
        sync.delay(7, "duplicate")
    except DuplicateTask:
        assert on_duplicate == "raise"
    assert (take_all(sync), pending_of(app)) == ([], ["duplicate"])

    probe()
    run_next(sync)
    assert (ran, first.result, pending_of(app)) == (["duplicate"], "duplicate", [])
    assert sync.coord_status(7) is None


def test_lost_task_without_a_duplicate_is_not_sent_again(declare, probe):
    sync = declare()
    sync.delay(7)
    take(sync)
    probe()
    assert take_all(sync) == []


def test_start_of_the_queued_task_deletes_the_pending_call(app, declare, ran, probe):
    sync = declare()
    sync.delay(7, "first")
    sync.delay(7, "duplicate")
    run_next(sync)
    probe()
    assert (ran, take_all(sync), pending_of(app)) == (["first"], [], [])


def test_later_duplicates_write_nothing(declare, monkeypatch):
    sync = declare()
    first = sync.delay(7)
    sync.delay(7)
    duplicate._known.clear()  # as in another process
    monkeypatch.setattr(PendingCalls, "keep_duplicate", None)
    assert sync.delay(7).id == first.id


@pytest.mark.parametrize("order", [(0, 1, 2), (1, 0, 2), (2, 1, 0)])
def test_late_task_and_its_copies_run_once(declare, ran, probe, order):
    sync = declare()
    sync.delay(7, "first")
    sync.delay(7, "duplicate")
    probe()
    probe()
    messages = take_all(sync)
    for index in order:
        run(sync, messages[index])
    assert ran == ["first" if order[0] == 0 else "duplicate"]


@pytest.mark.parametrize("is_lost", [False, True])
def test_copy_does_not_take_the_place_of_a_late_task_with_callbacks(app, declare, ran, probe, is_lost):
    sync = declare()
    first = sync.apply_async((7, "first"), link_error=app.signature("alarm"))
    sync.delay(7, "duplicate")
    probe()
    original, copy = take_all(sync)
    for message in (copy,) if is_lost else (original, copy):
        run(sync, message)
    assert ran == [first.result] == ["duplicate" if is_lost else "first"]


def test_interrupted_copy_of_a_task_with_callbacks_runs_again(app, declare, ran, probe):
    sync = declare(acks_late=True)
    first = sync.apply_async((7, "lost"), link_error=app.signature("alarm"))
    sync.delay(7, "duplicate")
    probe()
    _, copy = take_all(sync)
    sync.app.coord_link.client().value("/celery/singleton/sync/account=7/queued").delete()  # as the grant of a killed run has
    run(sync, copy, redelivered=True)
    assert ran == [first.result] == ["duplicate"]


def test_no_copy_is_sent_before_the_queued_task_is_due_or_while_it_is_parked(app, declare, probe):
    sync = declare(rerun_if_dirty=True)
    for _ in range(2):
        sync.apply_async((7,), countdown=3600)
    take(sync)
    with lock_of(sync, 8):
        for _ in range(2):
            sync.delay(8)
        run_next(sync)
        assert parked(app) == 1
        probe()
        assert take_all(sync) == []


def test_backlog_gets_one_copy_and_a_purge_gets_all(app, declare, ran, probe):
    sync = declare()
    for account in (1, 2, 3, 1, 2, 3):
        sync.delay(account, str(account))
    take_all(sync)
    probe()
    (copy,) = take_all(sync)
    run(sync, copy)
    until(lambda: pending_calls(app.coord_link.client()).routes().routes[0].sent_ms is None, "the other calls are due")
    probe()
    for message in take_all(sync):
        run(sync, message)
    assert ran == ["1", "2", "3"]


def test_pause_between_probes_grows_until_the_queue_is_empty(app, declare, monkeypatch):
    now_s = 1000.0
    monkeypatch.setattr(probes, "time", type("Clock", (), {"monotonic": staticmethod(lambda: now_s)}))
    sync, decider, times = declare(), probes.Probes(app), []
    sync.delay(7)
    for second in range(0, 1000, 10):
        now_s = 1000.0 + second
        if second == 900:
            take(sync)
        if decider.take_turn("route", app.conf.task_default_queue):
            times.append(second)
    assert times == [0, 60, 180, 420, 720, 900, 930, 960, 990]


@pytest.mark.parametrize("options", [{"debounce": 0.001}, {"on_duplicate": "replace"}])
@pytest.mark.parametrize("is_lost", [False, True])
def test_newest_call_is_sent_again_and_runs_once(declare, ran, probe, options, is_lost):
    sync = declare(**options)
    with lock_of(sync, 7):
        result = sync.delay(7, "newest")
    probe()
    probe()
    for message in take_all(sync)[is_lost:]:
        run(sync, message)
    assert ran == [result.result] == ["newest"]


@pytest.mark.more
@pytest.mark.parametrize(("queued_ttl", "expires", "state"), [(3600, 3, states.REVOKED), (3, 3600, states.PENDING)])
def test_duplicate_of_an_expired_task_runs_as_a_call_of_its_own(app, declare, ran, queued_ttl, expires, state):
    """RabbitMQ drops an expired message, so no worker ends its result.  A task that has only outlasted its key may still run."""
    sync = declare(queued_ttl=queued_ttl)
    first = sync.apply_async((7, "expired"), expires=expires)
    if sync.delay(7, "duplicate").id != first.id:
        pytest.skip("the machine has stalled")
    take(sync)
    outbox = Outbox(app, app.coord_link.client(), Sender(app))
    (message,) = until(lambda: outbox.serve() is not None and take_all(sync), "the duplicate is sent")
    assert (message.headers["expires"], message.headers["id"] == first.id) == (None, False)
    run(sync, message)
    assert (ran, first.state) == (["duplicate"], state)


def test_revoking_the_queued_task_deletes_the_pending_call(app, declare, probe):
    sync = declare()
    first = sync.delay(7)
    sync.delay(7)
    take(sync)
    first.revoke()
    probe()
    assert (pending_of(app), take_all(sync)) == ([], [])


@pytest.mark.parametrize("reason", ["large", "old cluster"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_duplicate_that_the_cluster_cannot_keep_is_sent_once_as_a_copy(declare, ran, monkeypatch, reason, is_lost):
    def refuse(*_, **__):
        raise errors.UnsupportedVersion("it needs version 7")

    sync, text = declare(), "duplicate"
    if reason == "large":
        text += os.urandom(300_000).hex()
    else:
        monkeypatch.setattr(PendingCalls, "key", refuse)
        monkeypatch.setattr(PendingCalls, "keep_duplicate", refuse)
    first = sync.delay(7, "first")
    for _ in range(2):
        duplicate._known.clear()
        sync.delay(7, text)
    original, copy = take_all(sync)
    for message in (copy,) if is_lost else (original, copy):
        run(sync, message)
    assert [each[:9] for each in ran] == ["duplicate" if is_lost else "first"]
    assert first.state == states.SUCCESS


def test_duplicate_is_kept_after_a_large_one_was_lost_with_the_queued_task(declare, ran, probe):
    sync = declare()
    sync.delay(7, "first")
    sync.delay(7, os.urandom(300_000).hex())
    assert len(take_all(sync)) == 2
    sync.delay(7, "small")
    probe()
    run_next(sync)
    assert ran == ["small"]


def test_probe_that_waits_for_its_own_lock_does_not_delay_other_keys(app, declare, ran, probe):
    sync = declare(rerun_if_dirty=True)
    for account in (1, 2, 1, 2):
        sync.delay(account, str(account))
    take_all(sync)
    probe()
    with lock_of(sync, 1):
        run_next(sync)
        until(lambda: pending_calls(app.coord_link.client()).routes().routes[0].due_ms, "the other call is due")
        run_all(sync)
        assert ran == ["2"]


def test_copy_stores_its_result_if_the_queued_task_has_asked_for_it(declare, probe):
    sync = declare(ignore_result=True)
    results = [sync.apply_async((7, "text"), ignore_result=ignores) for ignores in (False, True)]
    take(sync)
    probe()
    assert take(sync).headers["ignore_result"] is False
    assert results[0].id == results[1].id


@pytest.mark.parametrize("options", [{}, {"debounce": 0.001}])
@pytest.mark.parametrize("order", [1, -1])
def test_late_task_runs_once_if_its_publisher_has_another_name_for_the_app(app, declare, ran, probe, options, order):
    sync = declare(**options)
    web = init_app(Celery("web", broker=app.conf.broker_url, backend="cache+memory://", set_as_current=False))
    web.conf.update(coord_url=app.conf.coord_url, task_default_queue=app.conf.task_default_queue)

    @singleton_task(web, name="sync", shared=False, unique_on=("account",), **options)
    def of_web(account, text=""): ...

    try:
        for _ in range(2):
            of_web.delay(7, "once")
    finally:
        web.coord_link.close()
    probe()
    probe()
    messages = take_all(sync)
    for message in messages[::order]:
        run(sync, message)
    assert (len(messages) > 1, ran) == (True, ["once"])
