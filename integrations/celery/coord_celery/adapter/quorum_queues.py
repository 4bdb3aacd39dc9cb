"""With quorum queues, RabbitMQ itself keeps a message until its ETA (kombu's `native_delayed_delivery`).

Celery sends the message to `DELAY_ENTRY_EXCHANGE`, and prefixes the routing key with the delay in seconds, as 28 binary digits.
After the delay, `DELAY_EXIT_EXCHANGE` passes the message on to the exchange of the task's queue.
"""

import re
from typing import Any

from celery import Celery, Task
from celery.app.routes import MapRoute
from celery.utils.quorum_queues import detect_quorum_queues
from kombu.transport import native_delayed_delivery as delays

DELAY_ENTRY_EXCHANGE, DELAY_EXIT_EXCHANGE = delays.level_name(delays.MAX_LEVEL), delays.CELERY_DELAYED_DELIVERY_EXCHANGE
_DELAY_PREFIX = re.compile(r"^(?:[01]\.){28}")


def uses_quorum_queues(app: Celery, driver_type: str) -> bool:
    return bool(detect_quorum_queues(app, driver_type)[0])


def with_delay(routing_key: str, seconds: int) -> str:
    return str(delays.calculate_routing_key(seconds, routing_key))


def without_delay(routing_key: str) -> str:
    return _DELAY_PREFIX.sub("", routing_key)


def has_fixed_prefetch_limit(consumer: Any) -> bool:
    """Return whether each message that the worker keeps until its ETA uses up a place of its prefetch limit.

    Celery raises the limit for each such message.  But RabbitMQ applies that to a running consumer only with global QoS, which is
    off with quorum queues, and with RabbitMQ 4.
    """
    connection = consumer.connection
    if connection.transport.driver_type != "amqp":
        return False
    if not consumer.initial_prefetch_count:  # no limit
        return False
    if connection.qos_semantics_matches_spec:
        return True
    return bool(consumer.app.conf.worker_detect_quorum_queues) and uses_quorum_queues(consumer.app, "amqp")


def configured_queue(task: Task) -> str | None:
    """Return the name of the task's queue; None if a routing function, or an exchange, decides.  Calls no code of the program."""
    queue = getattr(task, "queue", None)
    if queue:
        return str(getattr(queue, "name", queue))
    for router in task.app.amqp.routes:
        if not isinstance(router, MapRoute):
            return None
        if route := router(task.name):
            queue = route.get("queue")
            return str(getattr(queue, "name", queue)) if queue else None
    return str(task.app.conf.task_default_queue)
