"""`delay_many`: each call has the outcome of `apply_async`, and a failure leaves no key reserved for a call that was not sent."""

import functools

import pytest
from celery import Task, states
from celery.exceptions import SoftTimeLimitExceeded
from coord_celery import CoordUnavailable, DuplicateTask, Limit, limited_task
from coord_celery.cluster.paths import listed_paths, reservations_prefix, resource_at
from coord_celery.cluster.revoked import record
from coord_celery.publishing import many
from coord_celery.reservations import reservation

from coord_core import errors
from coord_core.client.blocking.bridge import Bridge
from tests.coord_celery.queued import lock_of, run_all, run_next, take
from tests.support.waiting import until


def accounts(*numbers):
    return [(number,) for number in numbers]


def ids(results):
    return [result.id for result in results]


def sent(task):
    """Take all messages from the queue, and return their task ids."""
    with task.app.connection_for_read() as connection:
        count = connection.SimpleQueue(task.app.conf.task_default_queue).qsize()
    return [take(task).headers["id"] for _ in range(count)]


def reserved(app):
    link = app.coord_link
    paths = listed_paths(link.client(), link.settings.namespace, reservations_prefix(None), "value")
    return sorted(int(resource_at(path).key.removeprefix("account=")) for path in paths)


def before_each_send(app, monkeypatch, act):
    send = type(app).send_task
    monkeypatch.setattr(
        type(app), "send_task", lambda app, name, args, *more, **options: act(*args) or send(app, name, args, *more, **options)
    )


def test_calls_are_sent_in_order_and_run(app, declare, ran):
    sync = declare()
    calls = [(1, "tuple"), sync.s(2, text="signature"), sync.s(3, "unchecked").set(reply_to="canvas"), [4, "list"]]
    results = sync.delay_many(iter(calls))
    assert reserved(app) == [1, 2, 4]
    assert [run_next(sync) for _ in calls] == ids(results)
    assert [result.get(timeout=60) for result in results] == ran == ["tuple", "signature", "unchecked", "list"]
    assert (reserved(app), sync.delay_many([])) == ([], [])


@pytest.mark.parametrize("on_duplicate", ["return", "raise", "ignore"])
def test_delay_many_does_not_send_duplicates(declare, on_duplicate):
    sync = declare(on_duplicate=on_duplicate)
    queued = sync.delay(1)
    lock_of(sync, 2, label="running").acquire()
    *duplicates, new, again, last = sync.delay_many(accounts(1, 2, 3, 3, 4))
    assert sent(sync) == ids([queued, new, last])
    for result, holder in zip([*duplicates, again], [queued.id, "running", new.id], strict=True):
        if on_duplicate == "raise":
            assert (type(result), result.holder_task_id) == (DuplicateTask, holder)
        else:
            assert result.id == holder if on_duplicate == "return" else result.state == states.IGNORED


def test_last_call_of_a_key_replaces_the_others(declare, ran):
    sync = declare(on_duplicate="replace")
    sync.delay(1, "before")
    sync.delay_many([(1, "a"), (2, "b"), (1, "newest of 1"), (2, "newest of 2")])
    run_all(sync)
    assert sorted(ran) == ["newest of 1", "newest of 2"]


def test_call_is_not_dropped_for_a_revoked_task(app, declare):
    sync = declare()
    revoked = sync.delay(1)
    record(app.coord_link.client(), [revoked.id], terminate=False)
    results = sync.delay_many(accounts(1))
    assert sent(sync) == ids([revoked, *results])


def test_call_that_expires_before_its_eta_reserves_nothing(app, declare):
    sync = declare()
    results = sync.delay_many([sync.s(1).set(countdown=600, expires=300), (2,)])
    assert (sent(sync), reserved(app)) == (ids(results), [2])


def test_delay_many_reserves_keys_at_most_one_batch_ahead_of_sending(app, declare, monkeypatch):
    monkeypatch.setattr(many, "BATCH_CALLS", 2)
    counts = []
    before_each_send(app, monkeypatch, lambda _: counts.append(len(reserved(app))))
    declare().delay_many(accounts(*range(5)))
    assert counts == [2, 2, 4, 4, 5]


@pytest.mark.parametrize("where", ["subclass", "instance", "Celery's class", "send_task"])
def test_delay_many_passes_each_call_through_a_patched_apply_async(app, declare, monkeypatch, where):
    seen = []

    def wrap(inner):
        @functools.wraps(inner)
        def outer(*args, **options):
            seen.append((result := inner(*args, **options)).id)
            return result

        return outer

    sync = declare(base=type("Own", (Task,), {"apply_async": wrap(Task.apply_async)})) if where == "subclass" else declare()
    sync.delay_many([])  # Celery creates the task at its first use
    if where != "subclass":
        owner = {"instance": app.tasks["sync"], "Celery's class": Task, "send_task": app}[where]
        name = "send_task" if owner is app else "apply_async"
        monkeypatch.setattr(owner, name, wrap(getattr(owner, name)))
    assert ids(sync.delay_many(accounts(1, 1, 2))) == seen
    assert sent(sync) == seen[1:]


def test_limited_task_sends_every_call(app):
    @limited_task(app, name="download", shared=False, limit=1)
    def download(account):
        """A task without work."""

    assert ids(download.delay_many(accounts(1, 1))) == sent(download)


def test_eager_calls_run_at_once(app, declare):
    app.conf.task_always_eager = True
    assert [result.get() for result in declare().delay_many([(1, "a"), (1, "b")])] == ["a", "b"]


@pytest.mark.parametrize("wrong", [7, "text", {"account": 7}, "signature"])
def test_nothing_is_sent_if_a_call_is_neither_a_tuple_nor_a_signature_of_the_task(app, declare, wrong):
    sync = declare()
    with pytest.raises(TypeError, match="each call must be a tuple") as raised:
        sync.delay_many([(1,), app.signature("another") if wrong == "signature" else wrong])
    assert (raised.value.coord_results, sent(sync), reserved(app)) == ([], [], [])


def test_calls_before_one_with_wrong_arguments_are_sent(app, declare):
    sync = declare()
    with pytest.raises(TypeError, match="missing 1 required") as raised:
        sync.delay_many([(1,), (), (3,)])
    assert (ids(raised.value.coord_results), reserved(app)) == (sent(sync), [1])


@pytest.mark.parametrize("error", [OSError, SoftTimeLimitExceeded, KeyboardInterrupt])
def test_failed_send_frees_the_later_keys_and_notifies_their_duplicates(app, declare, monkeypatch, error):
    def fail(account):
        if account == 2:
            duplicates.append(sync.delay(4))
            raise error

    sync, duplicates = declare(), []
    other = sync.delay(3)
    before_each_send(app, monkeypatch, fail)
    with pytest.raises(error) as raised:
        sync.delay_many(accounts(1, 2, 3, 4))
    assert (ids([other, *raised.value.coord_results]), reserved(app)) == (sent(sync), [1, 3])
    assert "was not sent" in str(duplicates[0].get(timeout=60, interval=0.01, propagate=False))


def test_interrupt_while_the_reservations_are_in_flight_frees_their_keys(app, declare, monkeypatch):
    def interrupt(client, calls):
        monkeypatch.undo()
        client.gather(calls)
        raise KeyboardInterrupt

    sync = declare()
    other = sync.delay(2)
    monkeypatch.setattr(Bridge, "gather", interrupt)
    with pytest.raises(KeyboardInterrupt) as raised:
        sync.delay_many(accounts(1, 2, 3))
    assert (raised.value.coord_results, sent(sync), reserved(app)) == ([], [other.id], [2])


@pytest.mark.parametrize("at_publish", ["raise", "send"])
@pytest.mark.parametrize("error", [errors.Unavailable, errors.OutcomeUnknown])
def test_on_unavailable_option_applies_if_reserving_one_call_fails(app, declare, monkeypatch, error, at_publish):
    write = reservation.write_value

    async def fail(client, value):
        is_failing = "account=2" in value.path
        version = None if is_failing and error is errors.Unavailable else await write(client, value)
        if is_failing:
            raise error("no answer")
        return version

    sync = declare(on_unavailable=(at_publish, "retry"))
    monkeypatch.setattr(reservation, "write_value", fail)
    if at_publish == "send":
        assert ids(sync.delay_many(accounts(1, 2, 3))) == sent(sync)
    else:
        with pytest.raises(CoordUnavailable) as raised:
            sync.delay_many(accounts(1, 2, 3))
        assert ids(raised.value.coord_results) == sent(sync)
    of_sent_calls = [1, 3] if error is errors.Unavailable else [1, 2, 3]
    until(lambda: reserved(app) == (of_sent_calls if at_publish == "send" else [1]), "the other keys are free")


@pytest.mark.parametrize("error", [SoftTimeLimitExceeded, KeyboardInterrupt])
def test_interrupt_while_a_single_reservation_is_in_flight_frees_its_key(app, declare, monkeypatch, error):
    def interrupt(*args):
        monkeypatch.undo()
        reservation.run(*args)
        duplicates.append(sync.delay(1))
        raise error

    sync, duplicates = declare(), []
    monkeypatch.setattr(reservation, "run", interrupt)
    with pytest.raises(error):
        sync.delay(1)
    if error is KeyboardInterrupt:  # the key must be free at once, because the background thread ends with the process
        assert reserved(app) == []
    until(lambda: reserved(app) == [], "the key is free")
    assert "was not sent" in str(duplicates[0].get(timeout=60, interval=0.01, propagate=False))


def test_delay_many_debounces_the_calls_of_each_key_together(declare):
    first, other, last = declare(debounce=600).delay_many([(1, "first"), (2, "other"), (1, "last")])
    assert first.id == last.id != other.id


def test_calls_with_shared_limits_are_reserved_and_run(declare, ran):
    sync = declare(limits=[Limit("team", limit=1, key="{text}")])
    results = sync.delay_many([(1, "a"), (2, "a"), (1, "a")])
    assert ([run_next(sync) for _ in range(2)], sent(sync), ran) == (ids(results[:2]), [], ["a", "a"])
    assert results[2].id == results[0].id


@pytest.mark.parametrize("options", [{}, {"debounce": 0.001}], ids=["duplicate", "debounced"])
def test_all_calls_of_one_thread_get_the_result_with_rpc(app, declare, options):
    """The worker sends the result once to each thread."""
    app.conf.update(result_backend="rpc://", broker_transport_options={"polling_interval": 0.01})
    sync = declare(**options)
    results = [*sync.delay_many([(1, "a"), (1, "a")]), sync.delay(1, "a")]
    assert run_all(sync) == 1
    assert [result.get(timeout=60) for result in results] == ["a"] * 3
