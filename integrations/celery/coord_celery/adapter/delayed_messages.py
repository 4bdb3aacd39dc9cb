"""The messages that a worker keeps until their ETA: how to start one early, and how to free its place in the prefetch limit.

Celery raises the prefetch limit for each such message.  But RabbitMQ applies that to a running consumer only with global QoS, which
is off with quorum queues, and with RabbitMQ 4.  There, the limit counts for each consumer.  A cancelled consumer's messages stay
unacknowledged in its channel, so a new consumer has all its places free, and no message is at risk.
"""

from typing import Any

from celery.worker import state as worker_state


def start_now(consumer: Any, request: Any) -> bool:
    """Do now what the timer would do at the request's ETA, which must not have come.  Return False if it has no timer yet."""
    timer = request._eta_timer_entry
    if timer is None:
        return False
    consumer.timer.cancel(timer)
    entry = getattr(timer, "entry", timer)  # with gevent and eventlet, the timer is a greenlet
    entry()
    return True


def has_fixed_prefetch_limit(consumer: Any) -> bool:
    """Return whether each message that the worker keeps until its ETA uses up a place of its prefetch limit."""
    if consumer.connection.transport.driver_name != "py-amqp":
        return False
    return bool(consumer.initial_prefetch_count) and not consumer.qos_global


def wants_messages(consumer: Any) -> bool:
    """Return whether the worker has fewer tasks to run than its prefetch limit, and `worker_eta_task_limit` is not reached."""
    qos = consumer.qos
    if qos.max_prefetch is not None and qos.value >= qos.max_prefetch:
        return False
    return bool(len(worker_state.reserved_requests) < consumer.initial_prefetch_count)


def consumer_tag_of(request: Any) -> str:
    return str(request.message.delivery_info["consumer_tag"])


def replace_consumer(consumer: Any, tag: str) -> None:
    """Replace the consumer with this tag by a new one, unless it is cancelled.  Call it in the worker's loop."""
    tasks = consumer.task_consumer
    queue = next((queue for queue in tasks.queues if tasks._active_tags.get(queue.name) == tag), None)
    if queue is None:
        return
    if (queue.queue_arguments or {}).get("x-single-active-consumer"):  # another worker would start while this one runs tasks
        return

    tasks.qos(prefetch_count=consumer.initial_prefetch_count, apply_global=False)  # not the limit that Celery has raised
    del tasks._active_tags[queue.name]
    # Start the new one first, or RabbitMQ would delete a queue that has `auto_delete`.
    tasks._basic_consume(queue, no_ack=tasks.no_ack, nowait=False)
    tasks.channel.basic_cancel(tag)
