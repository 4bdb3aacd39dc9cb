"""Every accepted call is served, or reports that it was not: no call is dropped for a task that will not run.

The tasks run in the test's process, from the messages that their publishes have left with a broker in memory.
"""

import functools
import pickle
import random
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import pytest
from celery import Task, states
from celery.worker.control import Panel
from coord_celery import CoordUnavailable, limited_task, singleton_task
from coord_celery.adapter.revoking import wrap_received_commands
from coord_celery.cluster import revoked
from coord_celery.messages.copies import run_record_path
from coord_celery.reservations.reservation import reserve

from coord_core import errors
from coord_core.client.jobs import Jobs
from tests.coord_celery.publishing.queue_length import waiting
from tests.coord_celery.queued import (
    NOT_KEPT,
    discard,
    dispatch,
    lock_of,
    parked,
    pending_of,
    run,
    run_next,
    send,
    take,
    take_due,
)
from tests.support.waiting import until

# --- revoked and expired tasks ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("on_duplicate", ["return", "raise", "ignore"])
def test_new_call_is_sent_after_the_queued_task_is_revoked(declare, ran, on_duplicate):
    sync = declare(on_duplicate=on_duplicate)
    first = sync.delay(7, "revoked")
    first.revoke()
    second = sync.delay(7, "second")
    discard(sync, take(sync))
    assert (run_next(sync), ran) == (second.id, ["second"])


@pytest.mark.parametrize("terminate", [False, True])
def test_revoked_running_task_blocks_duplicates_unless_it_is_terminated(app, declare, terminate):
    sync = declare()
    with lock_of(sync, 7, label="running"):
        app.control.revoke("running", terminate=terminate)
        assert (sync.delay(7).id != "running") is terminate


def test_worker_records_revoke_commands_of_other_programs_in_the_cluster(app, declare):
    declare()
    wrap_received_commands(revoked.record_received)
    Panel.data["revoke"](SimpleNamespace(app=app), task_id=["one", "two"])
    until(lambda: all(revoked.is_revoked(app.coord_link.client(), each) for each in ("one", "two")), "they are recorded")
    assert not revoked.is_revoked(app.coord_link.client(), "three")


def test_list_of_revoked_tasks_keeps_only_the_newest_ids(app, monkeypatch):
    monkeypatch.setattr(revoked, "_BUCKETS", 1)
    client, ids = app.coord_link.client(), [str(number) for number in range(150)]
    revoked.record(client, ids[:120], terminate=False)
    revoked.record(client, ids[120:], terminate=False)
    assert [revoked.is_revoked(client, each) for each in ("49", "50", "149")] == [False, True, True]


@pytest.mark.parametrize("times", [{"expires": -1}, {"expires": 20, "countdown": 30}], ids=str)
def test_call_is_no_duplicate_of_a_task_that_expires_before_its_eta(declare, times):
    sync = declare()
    assert sync.apply_async((7,), **times).id != sync.delay(7).id


@pytest.mark.parametrize("max_waiting", [None, 1])
@pytest.mark.parametrize("fate", ["revoked", "expired"])
def test_new_task_runs_if_the_duplicate_that_waits_before_it_is_revoked_or_expired(app, declare, ran, max_waiting, fate):
    sync = declare(max_waiting=max_waiting)
    with lock_of(sync, 7):
        second = send(sync, "second", expires=0.01 if fate == "expired" else None)
        if fate == "revoked":
            second.revoke()
        else:
            dispatch(app)
            discard(sync, take(sync))
        third = send(sync, "third")
        assert third.state == "WAITING"
    if fate == "revoked":
        dispatch(app)
        discard(sync, take(sync))
    dispatch(app)
    run_next(sync)
    assert (ran, third.result) == (["third"], "third")


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize("is_revoked", [False, True])
def test_skipped_call_runs_as_a_backup_only_if_the_waiting_task_is_revoked(app, declare, ran, is_revoked, protocol):
    app.conf.task_protocol = protocol
    sync = declare(ignore_result=True)
    with lock_of(sync, 7):
        send(sync, "second")
        for text in ("third", "fourth"):
            send(sync, text)
        assert parked(app) == 2
    dispatch(app)
    if is_revoked:
        discard(sync, take(sync))
        dispatch(app)
    run_next(sync)
    assert (ran, parked(app), waiting(app)) == (["fourth" if is_revoked else "second"], 0, 0)


def test_backup_of_a_skipped_call_has_no_callbacks_and_does_not_expire(app, declare):
    sync = declare()
    with lock_of(sync, 7):
        send(sync, "second")
        third = send(
            sync, "third", link_error=sync.si(8), ignore_result=True, expires=600, argsrepr="hidden", headers={"trace": "t1"}
        )
    dispatch(app)
    discard(sync, take(sync))
    dispatch(app)
    spare = take(sync)
    assert spare.payload == [[7, "third"], {}, {"callbacks": None, "errbacks": None, "chain": None, "chord": None}]
    assert [spare.headers[name] for name in ("expires", "argsrepr", "trace")] == [None, "hidden", "t1"]
    assert spare.headers["id"] != third.id


def test_duplicate_of_a_call_whose_publish_fails_reports_the_failure(app, declare, monkeypatch):
    sync, duplicates = declare(), []

    def fail(*_, **__):
        monkeypatch.undo()
        duplicates.append(sync.delay(7))
        raise OSError("the broker is down")

    monkeypatch.setattr(type(app), "send_task", fail)
    with pytest.raises(OSError, match="the broker is down"):
        sync.delay(7)
    assert "was not sent" in str(duplicates[0].get(timeout=60, interval=0.01, propagate=False))
    assert pending_of(app) == []


def test_call_is_sent_although_an_unconfirmed_reservation_is_not_deleted_yet(app, declare, monkeypatch):
    def lose_the_response(*args, **options):
        reserve(*args, **options)
        raise errors.OutcomeUnknown("no answer")

    sync = declare(on_unavailable=("raise", "retry"))
    monkeypatch.setattr("coord_celery.publishing.publish.withdraw_task_later", lambda *_: None)
    with monkeypatch.context() as outage:
        outage.setattr("coord_celery.publishing.publish.reserve", lose_the_response)
        with pytest.raises(CoordUnavailable):
            sync.delay(7)
    assert sync.delay(7).id == run_next(sync)


@pytest.mark.parametrize("is_deleted", ["before the retry", "after the retry", "after the end"])
def test_retry_runs_despite_late_cleanup_of_the_first_attempts_reservation(app, monkeypatch, is_deleted):
    def lose_the_response(*args, **options):
        reserve(*args, **options)
        raise errors.OutcomeUnknown("no answer")

    @singleton_task(app, bind=True, shared=False, scope="queued", on_unavailable=("send", "retry"))
    def sync(self):
        if not self.request.retries:
            raise self.retry(countdown=0)
        return "retried"

    jobs = []
    with monkeypatch.context() as outage:
        outage.setattr("coord_celery.publishing.publish.reserve", lose_the_response)
        outage.setattr("coord_celery.reservations.reservation.cleanup", SimpleNamespace(put=lambda _, act: jobs.append(act)))
        result = sync.delay()
    steps = [lambda: run_next(sync)] * 2
    steps.insert(["before the retry", "after the retry", "after the end"].index(is_deleted), jobs.pop())
    for step in steps:
        step()
    assert result.result == "retried"


# --- calls with one task id ------------------------------------------------------------------------------------------------------


@pytest.mark.quick(1)
@pytest.mark.parametrize("how", ["apply_async", "send_task", "send_task without a number"])
def test_calls_with_one_task_id_all_wait_and_run(app, declare, ran, how):
    sync = declare(scope="running", acks_late=True)
    publish = sync.apply_async if how == "apply_async" else functools.partial(app.send_task, "sync")
    with lock_of(sync, 7, label="same"):
        for text in "abc":
            publish((7, text), task_id="same")
            message = take(sync)
            if how == "send_task without a number":  # RabbitMQ's messages have no `delivery_tag` property
                del message.properties["delivery_tag"]
            run(sync, message)
    for _ in "abc":
        dispatch(app)
        run_next(sync)
    assert (ran, parked(app)) == (["a", "b", "c"], 0)


# --- task classes that change or defer a publish ---------------------------------------------------------------------------------


@pytest.mark.parametrize("sends_with", ["super", "Task", "send_task"])
def test_call_deferred_to_a_commit_is_checked_for_duplicates_when_it_is_sent(app, declare, ran, sends_with):
    at_commit = []

    class AtCommit(Task):
        def apply_async(self, args, kwargs, **options):
            sends = {"Task": functools.partial(Task.apply_async, self), "send_task": functools.partial(app.send_task, self.name)}
            at_commit.append(functools.partial(sends.get(sends_with, super().apply_async), args, kwargs, **options))

    sync = declare(base=AtCommit)
    for text in ("rolled back", "first", "duplicate", "committed after the first run"):
        sync.delay(7, text)
    assert at_commit[1]().id == at_commit[2]().id == run_next(sync)
    assert at_commit[3]().id == run_next(sync)
    assert ran == ["first", "committed after the first run"]


@pytest.mark.parametrize("first_is", ["over", "running", "overtaken"])
def test_duplicate_gets_the_result_if_publishing_is_deferred_to_a_commit(app, declare, ran, first_is):
    at_commit = []

    class AtCommit(Task):
        def apply_async(self, *args, task_id, **options):
            task_id = str(uuid.uuid4())
            at_commit.append(functools.partial(super().apply_async, *args, task_id=task_id, **options))
            return self.AsyncResult(task_id)

    def meanwhile(*_):
        if first_is == "running":
            with ThreadPoolExecutor(1) as other:
                other.submit(run, sync, second).result()

    sync = declare(base=AtCommit, before_start=meanwhile)
    results = [sync.delay(7, text) for text in ("first", "second")]
    [send() for send in at_commit]
    first, second = take(sync), take(sync)
    if first_is == "overtaken":
        run(sync, second)
    run(sync, first)
    if first_is == "running":
        dispatch(app)
    run(sync, second if first_is == "over" else take(sync))
    assert (ran, [result.get(timeout=60) for result in results]) == (["first"], ["first", "first"])


def test_app_can_be_pickled_and_its_methods_patched(app, declare):
    """A spawned pool process gets the pickled app."""
    sync = declare(scope="running")
    assert pickle.loads(pickle.dumps(app.control_cls)).func is app.control_cls.func
    assert pickle.dumps(app)
    with mock.patch("celery.Celery.send_task") as send, mock.patch("celery.app.control.Control.revoke") as revoke:
        assert (sync.delay(7), app.control.revoke("one")) == (send.return_value, revoke.return_value)


# --- tasks that end early, or call themselves ------------------------------------------------------------------------------------


def test_task_that_has_waited_runs_again_after_a_cold_shutdown(app, ran):
    @singleton_task(app, shared=False, scope="running", acks_late=True, cooldown=600)
    def work():
        ran.append("started")
        if len(ran) == 1:
            raise SystemExit

    with lock_of(work):
        work.delay()
        run_next(work)
    dispatch(app)
    message = take(work)
    with pytest.raises(SystemExit):
        run(work, message)
    run(work, message, redelivered=True)
    assert ran == ["started"] * 2


def test_redelivered_copy_does_not_run_if_the_original_has_just_finished(app, ran, monkeypatch):
    @limited_task(app, shared=False, limit=2)
    def work():
        ran.append("ran")

    def original_ends(*args):
        app.coord_link.client().value(run_record_path(work, message.headers["coord_number"])).set(b"")
        return acquire(*args)

    work.delay()
    message, acquire = take(work), Jobs.acquire
    monkeypatch.setattr(Jobs, "acquire", original_ends)
    run(work, message, redelivered=True)
    assert ran == []


def test_task_that_is_terminated_starts_no_cooldown(app):
    @singleton_task(app, shared=False, cooldown=600)
    def work():
        raise SystemExit

    work.delay()
    with pytest.raises(SystemExit):
        run_next(work)
    assert lock_of(work).closure() is None


def test_bodies_of_two_chords_are_both_sent(app, declare):
    """A body is frozen, so other tasks know its id, even if it has none of the options of other callbacks."""
    sync = declare()
    bodies = [sync.si(7) for _ in range(2)]
    assert [body.freeze().id for body in bodies] == [body.delay().id for body in bodies]


@pytest.mark.parametrize("bind", [False, True])
def test_calls_have_different_keys_behind_a_wrapt_decorator(app, bind):
    wrapt = pytest.importorskip("wrapt")

    @wrapt.decorator
    def with_session(function, instance, args, kwargs):
        return function("session", *args, **kwargs)

    def function(session, account, full=False): ...

    def method(self, session, account, full=False): ...

    body = method if bind else function
    task = singleton_task(app, name="sync", shared=False, bind=bind, unique_on="account")(with_session(body))
    assert [task.coord_key((account, True), {}) for account in (7, 8)] == ["account=7", "account=8"]


def test_call_from_a_hook_is_no_duplicate_of_its_own_run(declare, ran):
    sync = declare(ignore_result=True, on_success=lambda task, text, *_: text == "first" and task.delay(7, "second"))
    sync.delay(7, "first")
    run_next(sync)
    run_next(sync)
    assert ran == ["first", "second"]


def test_task_that_waited_for_its_lock_is_republished_without_broker_expiry(app, declare):
    """If the broker dropped the message, no worker would release that turn."""
    sync = declare(scope="running")
    with lock_of(sync, 7):
        send(sync, "waits", expires=600)
    assert round(dispatch(app).options["expiration"]) == 600
    message = take(sync)
    assert (message.properties.get("expiration"), bool(message.headers["expires"])) == (None, True)


# --- on_duplicate="replace" ------------------------------------------------------------------------------------------------------


def test_only_the_newest_call_with_the_same_task_id_runs(declare, ran):
    sync, same = declare(on_duplicate="replace"), str(uuid.uuid4())
    results = [sync.apply_async((7, text), task_id=same, **NOT_KEPT) for text in "abc"]
    states_seen = [run_next(sync) and sync.backend.get_state(same) for _ in results]
    assert (ran, states_seen, results[0].get(timeout=60)) == (["c"], [states.PENDING, states.PENDING, states.SUCCESS], "c")


def test_copy_of_a_running_task_is_not_mistaken_for_a_replaced_one(declare):
    sync = declare(on_duplicate="replace")
    result = sync.delay(7)
    copy = take(sync)
    sync.delay(7, "newer")
    with lock_of(sync, 7, label=result.id):
        run(sync, copy, redelivered=True)
    assert result.state == states.PENDING


@pytest.mark.parametrize("key", ["{account}", lambda account: str(account)], ids=["text", "function"])
def test_eager_and_direct_calls_compute_the_same_key_as_a_worker(app, key):
    app.conf.coord_eager = True

    @singleton_task(app, shared=False, bind=True, key=key)
    def work(self, account):
        return self.coord.key

    result = work.delay((7, "north"))
    run_next(work)
    assert work((7, "north")) == work.apply([(7, "north")]).result == result.result == "[7, 'north']"


def test_replaced_calls_do_not_run_while_the_newest_is_not_due(declare, ran):
    sync = declare(on_duplicate="replace")
    sync.apply_async((7, 0), countdown=600, **NOT_KEPT)
    for number in range(1, 6):
        sync.apply_async((7, number), countdown=600, **NOT_KEPT)
        run_next(sync)
    assert ran == []


@pytest.mark.parametrize("fate", ["revoked", "discarded", "expired", "may expire"])
@pytest.mark.usefixtures("_no_pauses")
def test_replaced_call_runs_if_the_newest_one_is_revoked_or_may_expire(app, declare, ran, fate):
    sync = declare(on_duplicate="replace")
    sync.delay(7, "older")
    older = take(sync)
    newest = sync.apply_async((7, "newest"), expires={"expired": 0.001, "may expire": 600}.get(fate))
    if fate == "revoked":
        newest.revoke()
    if fate == "discarded":
        discard(sync, take_due(sync))
        until(lambda: len(pending_of(app)) == 1, "the worker has deleted the pending call")
    run(sync, older)
    assert ran == ["older"]


@pytest.mark.quick(1, more=5)
@pytest.mark.parametrize("seed", range(12))
@pytest.mark.usefixtures("_no_pauses")
def test_replaced_calls_never_run_after_a_newer_one_and_the_last_one_runs(app, declare, ran, seed):
    """Workers get the messages in any order."""
    sync, draw = declare(on_duplicate="replace"), random.Random(seed)
    messages = []
    for number in range(10):
        sync.delay(7, number)
        messages.append(take_due(sync))
        while messages and draw.random() < (1 if number == 9 else 0.45):
            run(sync, messages.pop(draw.randrange(min(3, len(messages)))))
    assert (ran, ran[-1]) == (sorted(ran), 9)


# --- rpc:// ----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["succeeds", "fails", "is revoked"])
def test_duplicates_of_other_threads_get_the_result_with_rpc(app, end):
    app.conf.update(result_backend="rpc://", broker_transport_options={"polling_interval": 0.01})

    @singleton_task(app, shared=False)
    def divide(number):
        return 1 / number

    number = 0 if end == "fails" else 2
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two:
        results = {thread: thread.submit(divide.delay, number).result() for thread in (one, two)}
        assert (results[one].id, waiting(app)) == (results[two].id, 1)
        discard(divide, take(divide)) if end == "is revoked" else run_next(divide)
        for thread, result in results.items():
            value = thread.submit(result.get, timeout=60, propagate=False).result()
            assert result.state == {"succeeds": states.SUCCESS, "fails": states.FAILURE, "is revoked": states.REVOKED}[end]
            assert value == 0.5 if end == "succeeds" else isinstance(value, Exception)
