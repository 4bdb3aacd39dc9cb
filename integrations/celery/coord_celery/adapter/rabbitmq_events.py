"""A worker sends Celery's events to RabbitMQ without waiting for confirmations, even if the app has `confirm_publish`.

The worker's loop also reads the connection for events.  With gevent or eventlet, it can take the confirmation for which another
greenlet waits, and that greenlet then keeps the lock of all events for ever.  During an alarm of RabbitMQ no confirmation comes, so
any worker would stop at its next event, and could not empty its queues.  Events are not durable, so they need no confirmation.
"""

from collections.abc import Mapping
from typing import Any


def is_dispatcher_of_worker(options: Mapping[str, Any]) -> bool:
    """Return whether Celery's bootstep `Events` has passed these options.  Only its connection is used for nothing but events."""
    return "on_send_buffered" in options


def turn_off_confirmations(connection: Any) -> None:
    """Call this before the connection has a channel."""
    if connection.transport.driver_name != "py-amqp":
        return
    connection.transport_options = {**connection.transport_options, "confirm_publish": False}  # the app shares the old mapping
    if connection.connected:
        connection.connection.confirm_publish = False
