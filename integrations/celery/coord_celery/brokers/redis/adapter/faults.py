"""Lets a worker acknowledge and requeue its messages although Redis restarts, stalls, fails over or is full."""

import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from celery.exceptions import Reject
from kombu.exceptions import OperationalError
from kombu.transport import virtual

from coord_celery.brokers.redis.adapter.full import is_full, refuses_writes, was_full_recently
from coord_celery.brokers.redis.adapter.unacked import is_redis

logger = logging.getLogger("coord.celery")

#: How often an acknowledgement or a requeue is tried if its connection fails.
_ATTEMPTS_MAX = 3


def restore_only_when_open(channel: Any) -> None:
    """Let the channel give its messages back only if its connection was not closed before."""
    restore_unacked = channel.qos.restore_unacked

    def restore(*args: Any, **options: Any) -> Any:
        if channel.connection.client is None:
            return None
        return restore_unacked(*args, **options)  # with `ack_emulation=False`, it has no arguments, and returns its errors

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


def retry_on_new_connections(channel: Any) -> None:
    """Repeat an acknowledgement or a rejection whose connection fails.  Celery would only log the error, or end the worker."""
    qos = channel.qos
    qos.ack = partial(_settle, channel, qos.ack)
    qos.reject = partial(_settle, channel, qos.reject)


def acknowledge_tag(channel: Any, delivery_tag: str) -> None:
    """Acknowledge a message that any worker may have received.  Does nothing unless the channel is one of Redis."""
    if is_redis(channel):
        _retry(channel, delivery_tag, lambda: channel.qos._remove_from_indices(delivery_tag).execute())


def _settle(channel: Any, ack_or_reject: Callable[..., None], delivery_tag: str, *args: Any, **options: Any) -> None:
    import redis

    try:
        _retry(channel, delivery_tag, partial(ack_or_reject, delivery_tag, *args, **options))
    except redis.TimeoutError:
        _abandon(channel.qos, delivery_tag)
        raise


def _retry(channel: Any, delivery_tag: str, command: Callable[[], None]) -> None:
    """Run the command, and repeat it on a new connection if the old one was dropped, is silent, or leads to a former primary."""
    import redis

    for attempt in range(1, _ATTEMPTS_MAX + 1):
        try:
            command()
            return
        except redis.RedisError as error:
            if _is_read_only(error):
                _record_failover(channel)
            elif not isinstance(error, redis.ConnectionError | redis.TimeoutError):
                raise
            if attempt == _ATTEMPTS_MAX:
                raise
            if delivery_tag:  # not for the probe of `_has_seen_failover`
                logger.warning("the acknowledgement or requeue of the message %r has failed, trying again: %s", delivery_tag, error)
            channel.pool.disconnect(inuse_connections=False)


def _is_read_only(error: object) -> bool:
    """Return whether a replica has refused a write.  The error's class differs for scripts in Redis 6."""
    return type(error).__module__ in ("redis.exceptions", "kombu.exceptions") and "against a read only" in str(error)


def _record_failover(channel: Any) -> None:
    """Mark the messages that the worker has now.  Later ones are not marked, so that no task is requeued again and again."""
    for message in list(channel.qos._delivered.values()):
        message.coord_has_seen_failover = True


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
    error = _unwrapped(error)
    if isinstance(error, OperationalError) or is_full(error) or _is_read_only(error):
        return True
    redis = sys.modules.get("redis")  # a result backend raises its errors; with another broker, it may not be installed
    return redis is not None and isinstance(error, redis.ConnectionError | redis.TimeoutError)


def has_redis_failed_task(message: Any, error: BaseException) -> bool:
    """Return whether the message's own Redis has made its task fail, because it is full, was unreachable or has failed over.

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
        if _is_read_only(_unwrapped(error)):
            return _has_seen_failover(message)
        return refuses_writes(channel)
    except channel.connection_errors:
        return True


def _unwrapped(error: object) -> object:
    """`retry` raises `Reject` if it cannot publish."""
    return error.reason if isinstance(error, Reject) else error


def _has_seen_failover(message: Any) -> bool:
    """Return whether the message's Redis has become a replica since the worker took the message."""
    with suppress(message.channel.ResponseError):
        acknowledge_tag(message.channel, "")  # changes nothing, but a replica refuses it
    return hasattr(message, "coord_has_seen_failover")
