"""Lets a worker acknowledge and requeue its messages although Redis restarts, stalls or is full."""

import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from celery.exceptions import Reject
from kombu.exceptions import OperationalError
from kombu.transport import virtual

from coord_celery.adapter.redis_full import is_full, refuses_writes, was_full_recently
from coord_celery.adapter.redis_unacked import is_redis

logger = logging.getLogger("coord.celery")

#: How often an acknowledgement or a requeue is tried if it times out.
_ATTEMPTS_MAX = 3


def has_timeout(channel: Any) -> bool:
    """Return whether the channel ever stops waiting for a Redis or a Sentinel that has gone silent."""
    options = [channel.pool.connection_kwargs]
    if getattr(channel, "sentinel_kwargs", None) is not None:
        options.append(channel.sentinel_kwargs)
    return all(each.get("socket_timeout") for each in options)


def restore_only_when_open(channel: Any) -> None:
    """Let the channel give its messages back only if its connection was not closed before."""
    restore_unacked = channel.qos.restore_unacked

    def restore(client: Any = None) -> None:
        if channel.connection.client is not None:
            restore_unacked(client)

    channel.qos.restore_unacked = restore


def keep_usable_when_closed(channel: Any) -> None:
    """Let the channel acknowledge and requeue after it is closed: it keeps its pool, and the types of its exchanges."""
    pool = channel.pool  # it connects again when it is used
    new_pool = channel._get_pool
    exchanges = channel.state.exchanges
    exchange_types = channel.exchange_types

    def get_pool(asynchronous: bool = False) -> Any:
        return new_pool(asynchronous=True) if asynchronous else pool

    def typeof(exchange: str, default: str = "direct") -> Any:
        return exchange_types[exchanges.get(exchange, {}).get("type", default)]

    channel._get_pool = get_pool
    channel.typeof = typeof


def retry_after_timeouts(channel: Any) -> None:
    """Repeat an acknowledgement or a rejection that times out.  Celery would only log it."""
    qos = channel.qos
    qos.ack = partial(_settle, qos, qos.ack)
    qos.reject = partial(_settle, qos, qos.reject)


def _settle(qos: Any, ack_or_reject: Callable[..., None], delivery_tag: str, *args: Any, **options: Any) -> None:
    import redis

    for attempt in range(1, _ATTEMPTS_MAX + 1):
        try:
            ack_or_reject(delivery_tag, *args, **options)
            return
        except redis.TimeoutError:
            if attempt == _ATTEMPTS_MAX:
                _abandon(qos, delivery_tag)
                raise
            logger.warning("the acknowledgement or requeue of the message %s has timed out, trying again", delivery_tag)


def _abandon(qos: Any, delivery_tag: str) -> None:
    """Leave a message to its visibility timeout.  It no longer counts towards the prefetch limit."""
    with suppress(KeyError):  # kombu has restored it
        qos.get(delivery_tag).coord_is_abandoned = True
    virtual.QoS.ack(qos, delivery_tag)  # type: ignore[no-untyped-call]


def is_abandoned(message: Any) -> bool:
    """Return whether the worker has given up acknowledging or requeuing this message."""
    return hasattr(message, "coord_is_abandoned")


def may_be_error_of_broker(error: object) -> bool:
    """Return whether a task that fails with this error may have been unable to write to the broker."""
    if isinstance(error, Reject):  # `retry` raises it if it cannot publish
        error = error.reason
    if isinstance(error, OperationalError) or is_full(error):
        return True
    redis = sys.modules.get("redis")  # a result backend raises its errors; with another broker, it may not be installed
    return redis is not None and isinstance(error, redis.ConnectionError | redis.TimeoutError)


def has_redis_failed_task(message: Any, error: BaseException) -> bool:
    """Return whether the message's own Redis has made its task fail, because it is full or was unreachable.

    Without the plugin, the acknowledgement fails then, too.  So the task runs again, and its retry or its next step is not lost.
    """
    if not may_be_error_of_broker(error):
        return False
    channel = message.channel
    if not is_redis(channel):
        return False
    if channel.closed or was_full_recently():
        return True
    try:
        return refuses_writes(channel)
    except channel.connection_errors:
        return True
