"""The round trips to the cluster that a guarded task needs: those for its lock, and one read after a wait.

The task runs in the test's process, from the message that its publish has left with a broker in memory.
"""

from itertools import pairwise

import msgspec
import pytest
from celery.exceptions import Ignore
from coord_celery import limited_task, singleton_task
from coord_celery.adapter.request import UNREPORTED_END
from coord_celery.publishing.many import BATCH_CALLS
from coord_celery.reservations.read_first import Reads
from coord_celery.running import admission
from coord_celery.waiting.parking import decode_message, parking_path

import coord_core
from coord_core.client.jobs import Jobs
from coord_core.client.runtime.driver import Driver
from tests.coord_celery.queued import dispatch, lock_of, request_of, run, run_next, take, tracer_of


@pytest.fixture
def task(app, monkeypatch):
    monkeypatch.setattr("coord_celery.reservations.read_first._taken_keys", {})

    # shared=False, or every later app of this process would have the task
    @singleton_task(app, name="task", ignore_result=True, shared=False)
    def task():
        """A task without work."""

    return task


@pytest.fixture
def client(app):
    """A client that is not the app's."""
    with coord_core.connect(app.conf.coord_url) as client:
        yield client


@pytest.fixture
def is_of_app(app):
    """Return a function that tells the app's driver from those of other clients, such as the ones that earlier tests have left.

    It must not call `driver()`: on another client's thread, that would bind the app's client to that thread's event loop.
    """
    core = app.coord_link.client()._inner._core
    return lambda driver: driver is core._driver


@pytest.fixture
def sent_requests(is_of_app, monkeypatch):
    """The requests that the app sends to the cluster, in order."""
    sent_requests = []
    for name in ("submit", "ask"):
        send_request = getattr(Driver, name)

        def listen(self, what, *args, send_request=send_request, **options):
            if is_of_app(self):
                sent_requests.append(type(what).__name__)
            return send_request(self, what, *args, **options)

        monkeypatch.setattr(Driver, name, listen)
    return sent_requests


def test_singleton_costs_one_round_trip_to_publish_one_to_start_and_one_to_end(task, sent_requests, client):
    client.value("/of/another/client").get()
    task.delay()
    assert sent_requests == ["ValueSet"]
    run_next(task)
    assert sent_requests == ["ValueSet", "AcquireAll", "LockRelease"]


def test_call_with_an_eta_costs_one_read_more(task, sent_requests):
    """The read is for a revocation that the worker may have forgotten."""
    task.apply_async(countdown=1)
    run_next(task)
    assert sent_requests == ["ValueSet", "ValueGet", "AcquireAll", "LockRelease"]


@pytest.fixture
def trips(sent_requests, is_of_app, monkeypatch):
    """Return a function that returns the app's requests since its last call, in a list for each round trip."""
    ends, flush = [0], Driver.flush

    def record_call(driver):
        if is_of_app(driver) and len(sent_requests) > ends[-1] and driver._futures:
            ends.append(len(sent_requests))
        flush(driver)

    def trips():
        found = [sent_requests[start:end] for start, end in pairwise(ends)]
        del ends[:-1]
        return found

    monkeypatch.setattr(Driver, "flush", record_call)
    return trips


@pytest.mark.parametrize("state", ["queued", "running"])
def test_further_duplicates_cost_one_round_trip_and_write_nothing(task, trips, state):
    holder = task.delay().id if state == "queued" else lock_of(task, label="running").acquire() and "running"
    task.delay()
    trips()
    assert [task.delay().id for _ in range(2)] == [holder] * 2
    assert trips() == [["ValueGet", "ValueGet", *["LockInfo"] * (state == "running")]] * 2


def test_stand_in_adds_no_round_trip_when_its_holder_has_come_back(task, trips, monkeypatch):
    lock_of(task, label="running").acquire()
    with monkeypatch.context() as silence:
        read = Reads.lock
        silence.setattr(Reads, "lock", lambda *args: msgspec.structs.replace(read(*args), silent=True))
        task.delay()
    task.delay()
    trips()
    assert (task.delay().id, trips()) == ("running", [["ValueGet", "ValueGet", "LockInfo"]])


def test_publisher_reads_before_writing_only_after_a_duplicate(task, trips):
    task.delay()
    task.delay()
    for expected in ([["ValueGet", "ValueGet"], ["ValueSet"]], [["ValueSet"]]):
        run_next(task)
        trips()
        task.delay()
        assert trips() == expected


def test_many_new_calls_cost_one_round_trip_for_each_batch(declare, trips):
    declare().delay_many((account,) for account in range(BATCH_CALLS + 2))
    assert trips() == [["ValueSet"] * BATCH_CALLS, ["ValueSet"] * 2]


def test_lock_release_is_awaited_only_if_an_ack_or_event_follows(task, monkeypatch):
    waited = []
    release = Jobs.release
    monkeypatch.setattr(Jobs, "release", lambda *args, wait, **options: waited.append(wait) or release(*args, **options, wait=wait))
    for unreported in (False, True):
        task.delay()
        message = take(task)
        message.headers[UNREPORTED_END] = unreported  # the worker's main process sets this
        run(task, message)
    assert waited == [True, False]


@pytest.mark.parametrize("waits", [True, False])
def test_pool_process_sends_no_traceback_for_a_task_that_waits(app, waits):
    """Copying the traceback takes longer than all the rest.  The task's own `Ignore` keeps its traceback, as in a plain task."""

    @singleton_task(app, name="ignoring", shared=False)
    def task():
        raise Ignore

    task.delay()
    if waits:
        lock_of(task).acquire()
    request = request_of(task, take(task))
    failure = tracer_of(task)(request["id"], (), {}, request).retval
    assert (failure.type, failure.tb is None, "admission" in failure.traceback) == (Ignore, waits, False)


def test_task_that_has_waited_costs_only_one_read_and_one_request_more(task, sent_requests, client):
    task.delay()
    with client.lock(task.coord_options.rules.gate_path(task.name, task.coord_key((), {}))):
        run_next(task)
    with client.parking(parking_path(task.app)).consume() as pieces, task.app.producer_pool.acquire() as producer:
        decode_message(next(pieces).message).with_turn(expired=False).publish(task.app, producer)
    sent_requests.clear()
    run_next(task)
    assert sent_requests == ["ValueGet", "AcquireAll", "Unpark", "ReleaseFor"]


def test_backlog_is_parked_with_one_request_and_starts_with_a_read_and_another_request(app, sent_requests, monkeypatch):
    monkeypatch.setattr(admission, "BACKLOG_S", 3600)

    @limited_task(app, name="book", limit=1, shared=False)
    def book(): ...

    with app.coord_link.client().semaphore(book.limited.rules.gate_path("book", "*"), 1):
        for _ in range(admission.BACKLOG_MIN + 2):
            book.delay()
            sent_requests.clear()
            run_next(book)
        assert sent_requests == ["AcquireAll"]
    dispatch(app)
    message = take(book)
    sent_requests.clear()
    run(book, message)
    of_the_run = [name for name in sent_requests if not name.startswith(("Parking", "Unsub"))]
    assert of_the_run == ["ValueGet", "AcquireAll", "ReleaseFor"]


def test_retry_that_has_waited_for_its_earlier_attempt_is_not_skipped_for_a_faster_call(app, ran):
    @singleton_task(app, name="task", shared=False, scope="running", on_conflict="skip", unique_on=())
    def task(text):
        ran.append(text)

    sent = task.apply_async(("retry",), retries=1)
    with lock_of(task, "", label=sent.id):
        run_next(task)
    with lock_of(task, ""):
        dispatch(app)
        run_next(task)
    dispatch(app)
    run_next(task)
    assert ran == ["retry"]
