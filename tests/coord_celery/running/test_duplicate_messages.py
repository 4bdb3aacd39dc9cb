"""One message, one run, however often and however late the broker delivers it.

The tasks run in the test's process, from the messages that their publish has left with a broker in memory.
"""

import random
import uuid
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from celery import Celery, group
from celery.app.trace import build_tracer
from celery.exceptions import Reject
from coord_celery import LimitedOptions, limited_task, singleton_task
from coord_celery.config.settings import VISIBILITY_TIMEOUT_S
from coord_celery.messages.copies import REMEMBERED_S, acknowledge_former, remembered_s, run_record_path
from coord_celery.messages.headers import MESSAGE_ID_HEADER
from coord_celery.waiting.parking import parking_path

from tests.coord_celery.queued import dispatch, request_of, run, take

#: A time for which a worker keeps a message until its ETA, far beyond the visibility timeout.
LONG = 10 * VISIBILITY_TIMEOUT_S


@pytest.fixture
def runs():
    """The arguments of each run, in order."""
    return []


KINDS = {
    "singleton": lambda app, **options: singleton_task(app, **options),
    "singleton until its start": lambda app, **options: singleton_task(app, until="start", **options),
    "singleton in the queue": lambda app, **options: singleton_task(app, scope="queued", **options),
    "limited": lambda app, **options: limited_task(app, limit=2, **options),
    "limited by rate": lambda app, **options: limited_task(app, rate_limit=1000, **options),
}


@pytest.fixture(params=KINDS)
def declare(request, app, runs):
    """Declare a task of each kind."""

    def declare(work=lambda task: None, **options):
        @KINDS[request.param](app, name="task", shared=False, bind=True, **options)
        def task(self):
            runs.append(self.request.retries)
            return work(self)

        return task

    return declare


@pytest.mark.quick(3)
@pytest.mark.parametrize("acks_late", [False, True])
def test_copy_that_arrives_after_the_run_is_dropped(app, declare, runs, acks_late):
    """Each worker has kept its copy until the ETA, and then until a process was free."""
    task = declare(acks_late=acks_late)
    task.apply_async(countdown=LONG)
    message = take(task)
    run(task, message, held=LONG)
    run(task, message, held=LONG / 2, redelivered=True)
    run(task, message, redelivered=True)
    assert len(runs) == 1


@pytest.mark.quick(3)
@pytest.mark.parametrize("acks_late", [False, True])
def test_copy_that_arrives_during_the_run_is_dropped(app, declare, runs, acks_late):
    """Two workers have kept the message until its ETA, and start it at the same time."""

    def meet_copy(task):
        if len(runs) == 1:
            with ThreadPoolExecutor(1) as worker:
                worker.submit(run, task, message, held=LONG / 2, redelivered=True).result(60)

    task = declare(meet_copy, acks_late=acks_late)
    may_overlap = task.coord_options.rules.is_over_at_start and acks_late
    task.apply_async(countdown=LONG)
    message = take(task)
    run(task, message, held=LONG)
    if isinstance(task.coord_options, LimitedOptions) and task.coord_options.limit:
        run(task, take(task))  # the copy was sent back to the broker
    assert len(runs) == (2 if may_overlap else 1)
    lot = app.coord_link.client().parking(parking_path(app)).info()
    assert not (lot and lot.pieces), "nothing is left that would run later"


def test_first_delivery_is_dropped_if_a_later_one_has_run(app, declare, runs):
    """Its worker was busy for longer than the others."""
    task = declare()
    task.delay()
    message = take(task)
    run(task, message, redelivered=True)
    run(task, message, held=LONG)
    assert len(runs) == 1


@pytest.fixture
def worker(app, monkeypatch):
    """Return a function that lets this process act as a worker with a broker and a pool."""

    def act_as(broker, pool):
        monkeypatch.setattr("coord_celery.config.settings._uses_rabbitmq", lambda _: broker == "rabbitmq")
        app.coord_link.has_solo_pool = pool == "solo"

    return act_as


@pytest.mark.parametrize(("is_copy_first", "is_in_group"), [(False, False), (True, False), (True, True)])
@pytest.mark.parametrize(("pool", "acks_late", "held"), [("solo", False, 0), ("solo", True, 0), ("prefork", True, 10)])
def test_message_runs_once_if_rabbitmq_has_dropped_the_connection_unnoticed(
    app, declare, runs, worker, pool, acks_late, held, is_copy_first, is_in_group
):
    """Nothing marks the first delivery.  Another worker can run the copy before it.  A member of a group reserves no key."""
    worker("rabbitmq", pool)
    task = declare(acks_late=acks_late)
    (group(task.s()) if is_in_group else task).delay()
    message = take(task)
    deliveries = [{"held": held}, {"redelivered": True}]
    for delivery in reversed(deliveries) if is_copy_first else deliveries:
        run(task, message, **delivery)
    assert len(runs) == 1


@pytest.mark.parametrize("kind", ["singleton in the queue", "limited by rate"])
@pytest.mark.parametrize(("pool", "acks_late", "held"), [("solo", False, 0), ("prefork", True, 10)])
def test_task_without_a_lock_takes_none_for_its_record(app, worker, kind, pool, acks_late, held):
    """The manual promises that it has no token, and that `scope="queued"` needs no cluster to start."""
    worker("rabbitmq", pool)
    tokens = []

    @KINDS[kind](app, name="task", shared=False, bind=True, acks_late=acks_late)
    def task(self):
        tokens.append(self.coord.token)

    task.delay()
    run(task, take(task), held=held)
    assert tokens == [None]


def test_run_that_gets_long_is_recorded_for_ten_minutes_on_rabbitmq(app, declare, runs, worker, monkeypatch):
    worker("rabbitmq", "prefork")
    ttls = []

    def take_long(task):
        monkeypatch.setattr("coord_celery.messages.copies.UNNOTICED_LOSS_S", 0)
        ttls.append(remembered_s(task, message.headers[MESSAGE_ID_HEADER]))

    task = declare(take_long, acks_late=True)
    task.delay()
    message = take(task)
    run(task, message)
    run(task, message, redelivered=True)
    assert ttls == [REMEMBERED_S]


@pytest.mark.parametrize(
    ("broker", "pool", "acks_late", "held"),
    [("redis", "solo", True, 60), ("rabbitmq", "prefork", False, 60), ("rabbitmq", "prefork", True, -60)],
)
def test_other_runs_leave_no_record(app, declare, runs, worker, broker, pool, acks_late, held):
    """A negative time keeps a run short even if the machine stalls."""
    worker(broker, pool)
    task = declare(acks_late=acks_late)
    task.delay()
    message = take(task)
    run(task, message, held=held)
    assert len(runs) == 1
    assert app.coord_link.client().value(run_record_path(task, message.headers[MESSAGE_ID_HEADER])).get() is None


def test_retries_in_the_solo_pool_on_rabbitmq_are_no_copies(app, declare, runs, worker):
    def retry_twice(task):
        if task.request.retries < 2:
            raise task.retry(countdown=0)

    worker("rabbitmq", "solo")
    task = declare(retry_twice)
    task.delay()
    for _ in range(3):
        run(task, take(task))
    assert runs == [0, 1, 2]


def test_copy_of_a_task_that_was_skipped_is_dropped(app, runs):
    """Its result says that it did not run."""

    @singleton_task(app, name="task", shared=False, bind=True, scope="running", on_conflict="skip")
    def task(self):
        runs.append(self.request.id)

    task.delay()
    message = take(task)
    with app.coord_link.client().lock(task.coord_options.rules.gate_path(task.name, task.coord_key((), {}))):
        run(task, message, held=LONG)
    run(task, message, redelivered=True)
    assert not runs


def test_copy_of_a_message_from_send_task_is_dropped_too(app, declare, runs):
    """Its message has the broker's number.  The next task with the same id is another one."""
    task = declare()
    for _ in range(2):
        app.send_task("task", task_id="chosen")
        message = take(task)
        for redelivered in (False, True):
            run(task, message, held=LONG, redelivered=redelivered)
    assert len(runs) == 2


def test_task_that_is_published_again_with_its_id_runs_again(app, declare, runs):
    task = declare()
    for _ in range(2):
        task.apply_async(task_id="chosen")
        run(task, take(task), held=LONG, redelivered=True)
    assert len(runs) == 2


@pytest.mark.quick(3)
@pytest.mark.parametrize("second", ["before the run", "during the run", "after the run"])
def test_task_that_two_beats_have_published_runs_once(app, declare, runs, second):
    """The first beat died before it had stored that the broker has the task.  Then the key is free for the next due time."""

    def publish(task_id="due"):
        return task.apply_async(task_id=task_id, headers={MESSAGE_ID_HEADER: task_id})

    def publish_again(task):
        if second == "during the run" and len(runs) == 1:
            publish()
            with ThreadPoolExecutor(1) as worker:
                worker.submit(run, task, take(task)).result(60)

    task = declare(publish_again)
    publish()
    if second == "before the run":
        publish()
    run(task, take(task))
    if second == "after the run":
        publish()
    if second != "during the run" or (isinstance(task.coord_options, LimitedOptions) and task.coord_options.limit):
        run(task, take(task))
    assert len(runs) == 1
    lot = app.coord_link.client().parking(parking_path(app)).info()
    assert not (lot and lot.pieces), "nothing is left that would run later"
    assert publish("next").id == "next"
    run(task, take(task))
    assert len(runs) == 2


@pytest.mark.quick(2)
def test_retry_is_not_treated_as_a_copy(app, declare, runs):
    """It has the same task id, and is delivered again itself."""

    def retry(task):
        if task.request.retries < 2:
            raise task.retry(countdown=LONG)

    task = declare(retry)
    task.delay()
    for _ in range(3):
        message = take(task)
        run(task, message, held=LONG)
        run(task, message, redelivered=True)
    assert runs == [0, 1, 2]


@pytest.mark.quick(2)
def test_message_whose_run_did_not_end_runs_again(app, declare, runs):
    """It has rejected its message, for the broker to deliver it again."""

    def reject(task):
        if len(runs) == 1:
            raise Reject(requeue=True)

    task = declare(reject, acks_late=True)
    task.delay()
    message = take(task)
    for held in (LONG, 0, 0):
        run(task, message, held=held, redelivered=not held)
    assert len(runs) == 2


@pytest.mark.parametrize("first", ["the task that was sent again", "the original"])
def test_task_that_was_sent_back_runs_once_if_its_original_message_is_redelivered(app, runs, first):
    """Its worker was killed after it had sent the task to the broker again, and before it acknowledged the original."""

    @singleton_task(app, name="task", shared=False, scope="running")
    def task(text):
        runs.append(text)

    text = random.Random(0).randbytes(300_000).hex()  # too large for the cluster, also when it is compressed
    task.delay(text)
    original = take(task)
    with app.coord_link.client().lock(task.coord_options.rules.gate_path(task.name, task.coord_key((text,), {}))):
        run(task, original)
    again = take(task)
    assert not runs
    if first == "the original":
        run(task, original, redelivered=True)
        run(task, again)
    else:
        run(task, again)
        run(task, original, redelivered=True)
    assert len(runs) == 1


@pytest.mark.more
def test_rate_limited_task_runs_once_if_its_original_message_is_redelivered(app, runs):
    @limited_task(app, name="task", shared=False, bind=True, rate_limit="30/m")
    def task(self):
        runs.append(self.request.id)

    sent = 0
    while len(runs) == sent:  # repeat until a call is rate-limited; on a slow machine, the second may not be
        task.delay()
        original = take(task)
        run(task, original)
        sent += 1
    dispatch(app)
    run(task, take(task))
    run(task, original, redelivered=True)
    assert len(runs) == sent


@pytest.mark.more
def test_receiving_a_resent_message_acknowledges_its_original_in_redis(redis_socket):
    """Its worker may have died before it did that."""
    app, table = Celery("copies", broker=f"redis+socket://{redis_socket}", set_as_current=False), uuid.uuid4().hex
    app.conf.update(task_default_queue=uuid.uuid4().hex, broker_transport_options={"unacked_key": table})
    app.conf.coord_url = "coord://127.0.0.1:1/?timeout=300ms"  # no node listens there, so the task goes back to the broker

    @singleton_task(app, name="task", shared=False)
    def task():
        """Does not run."""

    with app.connection_for_read() as connection:
        queue = connection.SimpleQueue(app.conf.task_default_queue)
        app.send_task("task")
        earlier = queue.get(timeout=60)
        run(task, earlier)
        later = queue.get(timeout=60)
        assert later.headers["id"] == earlier.headers["id"]
        assert {*later.channel.client.hkeys(table)} == {earlier.delivery_tag.encode(), later.delivery_tag.encode()}
        acknowledge_former(later)
        assert later.channel.client.hkeys(table) == [later.delivery_tag.encode()]
    app.coord_link.close()
    app.close()


@pytest.mark.parametrize(("acks_late", "state"), [(True, "REJECTED"), (False, "FAILURE")])
def test_task_that_cannot_be_sent_back_is_rejected_if_the_broker_still_has_it_and_fails_otherwise(
    app, runs, monkeypatch, acks_late, state
):
    @singleton_task(app, name="task", shared=False, scope="running", acks_late=acks_late)
    def task(text):
        runs.append(text)

    text = random.Random(0).randbytes(300_000).hex()  # too large for the cluster, so the task must wait at the broker
    task.delay(text)
    message = take(task)
    monkeypatch.setattr("coord_celery.running.finish.publish_again", Mock(side_effect=OSError("the broker is down")))
    request = request_of(task, message)
    with app.coord_link.client().lock(task.coord_options.rules.gate_path(task.name, task.coord_key((text,), {}))):
        outcome = build_tracer(task.name, task, app=app)(request["id"], (text,), {}, request)
    assert (outcome.info.state, runs) == (state, [])
    if acks_late:
        assert outcome.info.retval.requeue
        run(task, message, redelivered=True)
        assert runs == [text]
