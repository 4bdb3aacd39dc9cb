"""Reads the published and unacknowledged messages in the broker, and runs a task from its message."""

import json
import pickle
import time
from collections import defaultdict
from contextlib import closing
from datetime import datetime

from celery.app.trace import build_tracer
from celery.worker import state as worker_state
from celery.worker.request import Request
from celery.worker.strategy import hybrid_to_proto2
from coord_celery import callbacks
from coord_celery.adapter.tracer import wrap_tracer
from coord_celery.beat.due_times import milliseconds
from coord_celery.messages.headers import RECEIVED
from coord_celery.messages.task_message import receive
from coord_celery.pending.dispatcher import Outbox
from coord_celery.pending.stored import pending_calls
from coord_celery.waiting.parking import decode_message, parking_path
from coord_celery.waiting.sender import Sender

from tests.support.waiting import until

#: With these options, the cluster does not keep the message of a replaceable call, so its publisher sends it at once.
NOT_KEPT = {"stamped_headers": ["batch"], "batch": "b1"}


def published(shop, name="tick"):
    """Return for each due time of an entry, in order, the ids of its messages: there is no worker in the tests of beats."""
    ids = defaultdict(list)
    with shop.app.connection() as connection:
        messages = connection.default_channel.client.lrange(shop.environment["SHOP_QUEUE"], 0, -1)
    for message in reversed(messages):
        headers = json.loads(message)["headers"]
        if headers["coord_entry"] == name:
            ids[milliseconds(datetime.fromisoformat(headers["coord_due"]))].append(headers["id"])
    return dict(sorted(ids.items()))


def waiting_at_the_broker(shop):
    """Return the ids of the tasks whose messages the broker still has, delivered or not."""
    with shop.app.connection_for_read() as connection:
        redis = connection.default_channel.client
        queue = shop.app.conf.task_default_queue
        bodies = [json.loads(each) for each in redis.lrange(queue, 0, -1)]
        bodies += [json.loads(each)[0] for each in redis.hvals("unacked")]
        return {body["headers"]["id"] for body in bodies if body["properties"]["delivery_info"]["routing_key"] == queue}


def take(task):
    """Take the next message from the queue of the task's app."""
    with task.app.connection_for_read() as connection:
        message = connection.SimpleQueue(task.app.amqp.queues[task.app.conf.task_default_queue]).get(timeout=60)
        message.ack()
        return message


def worker_request(task, message):
    """Return the request that a worker's main process makes of a message."""
    converted = {}
    if "task" not in message.headers:  # task_protocol = 1
        converted = dict(zip(("body", "headers", "decoded"), hybrid_to_proto2(message, message.payload), strict=False))
    return Request(message, app=task.app, task=task, **converted)


def request_of(task, message, *, held=0.0, redelivered=False):
    """Return the request of a task as a pool process gets it, `held` seconds after its worker has received the message."""
    message.delivery_info = {**message.delivery_info, "redelivered": redelivered}
    request = worker_request(task, message)
    receive(request)
    return pickle.loads(pickle.dumps(request.request_dict)) | {RECEIVED: time.time() - held}


def tracer_of(task):
    """Return the function with which a worker handles the task's messages."""
    task = task.app.tasks[task.name]  # not a proxy
    task.__trace__ = build_tracer(task.name, task, app=task.app)
    wrap_tracer(task, callbacks.trace)
    return task.__trace__


def run(task, message, **delivery):
    """Run the task from its message, in this process, and return its task id.  `delivery`: see `request_of`."""
    request = request_of(task, message, **delivery)
    if "task" in message.headers:
        request |= message.payload[2]  # callbacks and the rest of a chain
    tracer_of(task)(request["id"], request["args"], request["kwargs"], request)
    return request["id"]


def run_next(task):
    """Run the task from the next message of its queue, in this process, and return its task id."""
    return run(task, take(task))


def dispatch(app):
    """Send the next waiting task to the broker, as a worker's dispatcher does when it is its turn.  Return its message."""
    lot = app.coord_link.client().parking(parking_path(app))
    until(lambda: (status := lot.info(0)) and status.uncommitted, "it is a task's turn")
    with lot.consume() as pieces, app.producer_pool.acquire() as producer:
        piece = next(pieces)
        message = decode_message(piece.message)
        message.with_turn(expired=piece.expired).as_dispatched().publish(app, producer)
        pieces.worked_off()
    return message


def take_all(task):
    """Take all messages from the queue of the task's app."""
    with task.app.connection_for_read() as connection:
        count = connection.SimpleQueue(task.app.amqp.queues[task.app.conf.task_default_queue]).qsize()
    return [take(task) for _ in range(count)]


def send_pending(app, within_s=5):
    """Do the work of a worker's dispatcher of pending calls, until nothing is due within so many seconds.

    So a debounce of a few milliseconds is over afterwards, and one of an hour is not.
    """
    client = app.coord_link.client()
    with closing(Sender(app)) as sender:
        outbox = Outbox(app, client, sender)
        while True:
            outbox.serve()
            state = pending_calls(client).routes()
            times_ms = [each for route in state.routes for each in (route.due_ms, route.ended_ms) if each is not None]
            if not times_ms or min(times_ms) > state.now_ms + 1000 * within_s:
                return
            time.sleep(max(0, min(times_ms) - state.now_ms) / 1000)


def take_due(task):
    """Like `take`, but first send the pending calls that are due."""
    send_pending(task.app)
    return take(task)


def run_all(task):
    """Send the pending calls that are due and run all messages, until there are none.  Return the number of messages."""
    count = 0
    while True:
        messages = take_all(task)
        if not messages:
            send_pending(task.app)
            messages = take_all(task)
        if not messages:
            return count
        for message in messages:
            run(task, message)
        count += len(messages)


def pending_of(app):
    """Return the states of the app's pending calls, by key and age."""
    return [call.state for key in pending_calls(app.coord_link.client()).keys("/celery") for call in key.calls]


def parked(app):
    """Return how many tasks wait in the cluster, or have the turn."""
    status = app.coord_link.client().parking(parking_path(app)).info()
    return sum(key.waiting + key.called for key in status.keys) if status else 0


def lock_of(task, *args, label="another"):
    """Return the lock of a call, as another task that blocks the call would hold it."""
    return task.app.coord_link.client().lock(task.coord_options.rules.gate_path(task.name, task.coord_key(args, {})), label=label)


def discard(task, message):
    """Let the main process of a worker drop a revoked or expired message."""
    request = worker_request(task, message)
    worker_state.revoked.add(request.id)
    assert request.revoked()
    worker_state.revoked.discard(request.id)


def send(task, text, **options):
    """Send a call without checking for duplicates, and let a worker get it."""
    result = task.app.send_task(task.name, (7, text), **options)
    run_next(task)
    return result
