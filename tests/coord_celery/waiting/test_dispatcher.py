"""What happens to a turn if the broker reports an error, if its task is a plain task now, and with access control."""

from types import SimpleNamespace

import pytest
import redis
from amqp.exceptions import AccessRefused, MessageNacked, NotFound
from celery import Celery
from coord_celery import callbacks
from coord_celery.messages import PARKED_HEADER
from coord_celery.waiting import lost_turns, task_dispatcher
from coord_celery.waiting.lost_turns import LostTurns
from coord_celery.waiting.parking import TaskRefused, parking_path
from coord_celery.waiting.task_dispatcher import REJECTED_S, TaskDispatcher
from coord_celery.workflows import pending

from coord_core import Piece
from tests.coord_celery.queued import dispatch, lock_of, parked, run_next, take, tracer_of, worker_request
from tests.support.access_cluster import Cluster
from tests.support.waiting import until


def aws_error(code, status):
    """Return what botocore raises."""
    error = Exception(code)
    error.response = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}
    return error


OUTAGES = [redis.ConnectionError(), TimeoutError(), redis.exceptions.ReadOnlyError(), aws_error("ServiceUnavailable", 503)]
UNKNOWN = [RuntimeError(), MessageNacked(), AccessRefused(), redis.exceptions.NoPermissionError()]
UNKNOWN += [aws_error("RequestThrottled", 400), aws_error("ExpiredToken", 403), aws_error("AccessDenied", 403)]
PERMANENT = [NotFound(), KeyError(), ValueError(), redis.ResponseError("WRONGTYPE key"), aws_error("InvalidParameterValue", 400)]


@pytest.mark.parametrize("error", OUTAGES + UNKNOWN + PERMANENT, ids=repr)
@pytest.mark.parametrize("lasts_s", [REJECTED_S / 2, REJECTED_S * 3])
def test_error_of_the_broker_is_retried_unless_it_is_permanent_or_blocks_the_others(redis_socket, monkeypatch, error, lasts_s):
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(task_dispatcher, "time", clock)
    monkeypatch.setattr(task_dispatcher, "PAUSE_S", 0)

    def publish(*_, **__):
        clock.now_s += REJECTED_S / 4
        if clock.now_s <= lasts_s:
            raise error

    monkeypatch.setattr(TaskDispatcher, "_publish", publish)
    dispatcher = TaskDispatcher(Celery(broker=f"redis+socket://{redis_socket}", set_as_current=False), None)
    alone = task_dispatcher._Term(SimpleNamespace(waiters=lambda _: [], is_held_locally=lambda: True), pieces=None)
    try:
        dispatcher._retry(lambda: dispatcher._send(Piece(0, "k", "x", b"", False, clock.now_s, 0), None), alone)
    except TaskRefused:
        assert clock.now_s == REJECTED_S / 4 + (0 if error in PERMANENT else REJECTED_S)
        assert error in PERMANENT or (error in UNKNOWN and lasts_s > REJECTED_S)
    else:
        assert error in OUTAGES or (error in UNKNOWN and lasts_s < REJECTED_S)
    finally:
        dispatcher._reset_connection()


def test_only_the_first_of_the_tasks_that_rabbitmq_denies_holds_up_the_others(monkeypatch):
    dispatcher = TaskDispatcher(Celery(broker="amqp://never-opened.invalid", set_as_current=False), None)

    def is_refused(task_id, *, at_s):
        monkeypatch.setattr(task_dispatcher, "time", SimpleNamespace(monotonic=lambda: at_s))
        return dispatcher._is_undeliverable(Piece(0, "k", task_id, b"", False, 0, 0), AccessRefused())

    assert not is_refused("a", at_s=0)
    assert is_refused("a", at_s=REJECTED_S)
    assert is_refused("b", at_s=REJECTED_S + 1)
    assert not is_refused("c", at_s=3 * REJECTED_S)


@pytest.mark.parametrize("traced", [False, True])
def test_task_that_is_plain_after_a_deploy_gives_its_turn_back(app, declare, traced):
    """`traced`: a tool has set the request's field `headers`, from which a retry then takes its headers."""
    guarded = declare(scope="running")
    with lock_of(guarded, "a"):
        for _ in range(2):
            guarded.delay("a")
            run_next(guarded)
    del app.tasks["sync"]

    @app.task(name="sync", shared=False, bind=True)
    def plain(self, account):
        raise self.retry(countdown=0)

    for left in (1, 0):
        dispatch(app)
        request = worker_request(plain, take(plain))
        if traced:
            request.request_dict["headers"] = {"trace": "1"}
        callbacks.on_received(request)
        until(lambda left=left: parked(app) == left, "the turn is given back")
        tracer_of(plain)(request.id, request.args, request.kwargs, request.request_dict)
        retry = take(plain)
        assert retry.headers["retries"] == 1
        assert PARKED_HEADER not in retry.headers


def test_copy_of_a_plain_step_keeps_its_turn(app, monkeypatch):
    """It may wait again under the same key, and a late `unpark` would remove it."""
    monkeypatch.setattr(callbacks, "abandon", pytest.fail)

    @app.task(name="plain", shared=False)
    def plain():
        pass

    plain.apply_async(headers={PARKED_HEADER: f"n ok {pending.ROOT}/run/steps/n/lock"})
    callbacks.on_received(worker_request(plain, take(plain)))


def test_worker_with_the_role_use_frees_a_lost_turn(tmp_path, monkeypatch):
    monkeypatch.setattr(lost_turns, "LOST_S", 0)
    cluster, app = Cluster(tmp_path), Celery("app", broker="memory://", set_as_current=False)
    app.conf.task_default_queue = tmp_path.name
    try:
        client = cluster.client("shop", "/shop")
        lot = client.parking(parking_path(app))
        for id in ("lost", "next"):
            lot.park("key", id, b"", lock="/lock", grace=3600)
        with lot.consume() as pieces:
            next(pieces)
            pieces.worked_off()
        LostTurns(app, client).check()
        assert not lot.waiting("key")
    finally:
        cluster.stop()
