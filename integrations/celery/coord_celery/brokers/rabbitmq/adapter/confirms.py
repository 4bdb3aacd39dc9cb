"""Celery's events and remote control wait for no confirmation of RabbitMQ, even if the app has `confirm_publish` for its tasks.

These messages are not durable, so they need none.  And waiting for one hangs workers in three ways:

- With gevent or eventlet, the worker's loop can take the confirmation of an event for which another greenlet waits.  That greenlet
  then keeps the lock of all events for ever.
- During an alarm, no confirmation comes.  The worker stops at its next event or reply, and cannot empty its queues.
- RabbitMQ refuses to confirm a command while the node of one worker's queue is down.  Kombu then repeats it without a pause or a
  limit, in each worker that connects, and in each program that revokes a task.
"""

import logging
import socket
import sys
from collections.abc import Mapping
from functools import partial
from typing import Any

from kombu import pools
from kombu.utils.functional import lazy, maybe_evaluate

logger = logging.getLogger("coord.celery")


def is_dispatcher_of_worker(options: Mapping[str, Any]) -> bool:
    """Return whether Celery's bootstep `Events` has passed these options.  Only its connection is used for nothing but events."""
    return "on_send_buffered" in options


def without_confirmations(connection: Any) -> None:
    """Call this before a connection for commands has a channel."""
    if _confirms(connection):
        _set_options(connection, confirm_publish=False)


def events_without_confirmations(connection: Any) -> None:
    """Call this before the worker's connection for events has a channel."""
    if _confirms(connection):
        _set_options(connection, confirm_publish=False, on_blocked=partial(_keep_open, connection))


def _keep_open(connection: Any, reason: str) -> None:
    """During an alarm, unconfirmed events fill the socket.  With py-amqp's settings, Linux would close it a second later.

    Celery would then reconnect its consumer, too, and RabbitMQ would deliver the running tasks again.
    """
    logger.warning("this worker may pause until it can send its events, because RabbitMQ has a memory or disk alarm")
    if sys.platform == "linux":
        connection.connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)


def _set_options(connection: Any, **options: Any) -> None:
    connection.transport_options = {**connection.transport_options, **options}  # the app shares the old mapping
    if connection.connected:
        vars(connection.connection).update(options)


def control_without_confirmations(control: Any) -> None:
    """Give commands and their replies a pool of their own, if the app's pool waits for confirmations.  Reads no setting yet."""
    mailbox = control.mailbox
    mailbox._producer_pool = lazy(_pool_without_confirmations, mailbox._producer_pool)  # type: ignore[no-untyped-call]
    vars(mailbox).pop("producer_pool", None)


def _pool_without_confirmations(lazy_pool: Any) -> Any:
    pool = maybe_evaluate(lazy_pool)  # type: ignore[no-untyped-call]
    if pool is None or not _confirms(pool.connections.connection):
        return pool
    connection = pool.connections.connection.clone()
    _set_options(connection, confirm_publish=False)
    return pools.producers[connection]


def _confirms(connection: Any) -> bool:
    return bool(connection.transport_options.get("confirm_publish")) and connection.transport.driver_name == "py-amqp"
