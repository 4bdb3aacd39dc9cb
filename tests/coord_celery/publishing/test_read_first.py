"""A call whose key was taken last time reads before it writes.  This cached hint never changes the outcome of the call."""

import time

import pytest
from celery import states
from coord_celery import CoordUnavailable
from coord_celery.cluster.revoked import record
from coord_celery.reservations import read_first

from coord_core import errors
from coord_core.client.runtime.driver import Driver
from tests.coord_celery.queued import lock_of, run_next


@pytest.fixture(autouse=True)
def _clear_key_cache(monkeypatch):
    monkeypatch.setattr(read_first, "_taken_keys", {})


def queued_and_remembered(task, **options):
    first = task.apply_async((7,), **options)
    assert task.delay(7).id == first.id
    return first


def test_call_is_sent_if_the_cached_holder_of_its_key_has_run(declare):
    sync = declare()
    queued_and_remembered(sync)
    run_next(sync)
    assert sync.delay(7).id == run_next(sync)
    assert not read_first._taken_keys


def test_call_is_a_duplicate_if_the_cached_holder_of_its_key_has_started(declare, background):
    duplicates = []
    sync = declare(before_start=lambda task, *_: duplicates.extend(background(task.delay, 7).result().id for _ in range(2)))
    first = queued_and_remembered(sync)
    run_next(sync)
    assert duplicates == [first.id] * 2


def test_call_is_sent_if_the_cached_holder_of_its_key_is_revoked(app, declare):
    sync = declare()
    first = queued_and_remembered(sync)
    record(app.coord_link.client(), [first.id], terminate=False)
    assert sync.delay(7).id != first.id


def test_call_is_sent_if_the_cached_holder_of_its_key_has_expired(declare, monkeypatch):
    sync = declare()
    first, now = queued_and_remembered(sync, expires=600), time.time
    monkeypatch.setattr(
        "coord_celery.reservations.reservation.QueuedTask.has_ended", lambda queued: 0 < queued.expires < now() + 601
    )
    assert sync.delay(7).id != first.id


@pytest.mark.parametrize("end", ["terminated", "result"])
def test_call_is_sent_if_the_cached_lock_holder_has_ended(app, declare, monkeypatch, end):
    monkeypatch.setattr("coord_celery.publishing.publish.RELEASE_S", 0)
    sync = declare()
    lock_of(sync, 7, label="remembered").acquire()
    record(app.coord_link.client(), ["remembered"], terminate=False)  # without `terminate`, revoking does not stop a running task
    assert [sync.delay(7).id for _ in range(2)] == ["remembered"] * 2
    if end == "terminated":
        record(app.coord_link.client(), ["remembered"], terminate=True)
    else:
        sync.backend.store_result("remembered", None, states.SUCCESS)
    assert sync.delay(7).id != "remembered"


@pytest.mark.parametrize("is_revoked", [False, True])
def test_revocation_is_checked_for_the_actual_holder_if_the_cache_is_stale(app, declare, is_revoked):
    sync = declare()
    queued_and_remembered(sync)
    remembered = dict(read_first._taken_keys)
    run_next(sync)
    second = sync.delay(7)
    read_first._taken_keys.update(remembered)  # as if another process had made that call
    record(app.coord_link.client(), [second.id] * is_revoked, terminate=False)
    assert (sync.delay(7).id == second.id) != is_revoked


def test_call_fails_if_the_reads_are_not_answered(declare, monkeypatch):
    def fail(*_):
        raise errors.Unavailable("no leader")

    sync = declare(on_unavailable=("raise", "retry"))
    queued_and_remembered(sync)
    monkeypatch.setattr(Driver, "ask", fail)
    with pytest.raises(CoordUnavailable, match="no leader"):
        sync.delay(7)


def test_cache_of_taken_keys_is_bounded(declare, monkeypatch):
    monkeypatch.setattr(read_first, "KEYS_MAX", 3)
    sync = declare()
    for account in range(8):
        assert sync.delay(account).id == sync.delay(account).id
        assert 0 < len(read_first._taken_keys) <= 3
