"""What happens to a turn if the broker reports an error, if its task is a plain task now, and with access control."""

from contextlib import closing
from unittest.mock import Mock

import pytest
import redis
from amqp.exceptions import AccessRefused, MessageNacked, NotFound, PreconditionFailed
from celery import Celery
from coord_celery import callbacks
from coord_celery.messages.headers import PARKED_HEADER
from coord_celery.messages.task_message import TaskMessage
from coord_celery.waiting import lost_turns
from coord_celery.waiting.lost_turns import LostTurns
from coord_celery.waiting.parking import TaskRefused, parking_path
from coord_celery.waiting.sender import BrokerDown, QueueDown, Sender
from coord_celery.workflows import pending

from tests.coord_celery.queued import dispatch, lock_of, parked, run_next, take, tracer_of, worker_request
from tests.support.access_cluster import Cluster
from tests.support.waiting import until


def aws_error(code, status):
    """Return what botocore raises."""
    error = Exception(code)
    error.response = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}
    return error


OUTAGES = [redis.ConnectionError(), TimeoutError(), redis.exceptions.ReadOnlyError(), aws_error("ServiceUnavailable", 503)]
OF_QUEUE = [RuntimeError(), MessageNacked(), AccessRefused(), NotFound(), redis.exceptions.NoPermissionError()]
OF_QUEUE += [redis.ResponseError("WRONGTYPE key"), aws_error("QueueDoesNotExist", 400), aws_error("AccessDenied", 403)]
OF_QUEUE += [aws_error("RequestThrottled", 400), aws_error("ExpiredToken", 403)]
PERMANENT = [PreconditionFailed(), KeyError(), ValueError(), aws_error("InvalidParameterValue", 400)]
VERDICTS = {BrokerDown: OUTAGES, QueueDown: OF_QUEUE, TaskRefused: PERMANENT}


@pytest.mark.parametrize(("error", "verdict"), [(error, kind) for kind in VERDICTS for error in VERDICTS[kind]], ids=repr)
def test_sender_tells_whether_the_broker_the_queue_or_the_message_is_at_fault(redis_socket, monkeypatch, error, verdict):
    monkeypatch.setattr(TaskMessage, "publish", Mock(side_effect=error))
    app = Celery(broker=f"redis+socket://{redis_socket}", set_as_current=False)
    with closing(Sender(app)) as sender, pytest.raises(verdict):
        sender.send(TaskMessage(b"", {}, {}), goes_first=False)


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
