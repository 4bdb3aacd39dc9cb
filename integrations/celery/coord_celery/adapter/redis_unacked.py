"""The messages that kombu's Redis channel has delivered, and that are not acknowledged yet."""

from collections.abc import Iterable
from typing import Any


def is_redis(channel: Any) -> bool:
    return hasattr(getattr(channel, "qos", None), "restore_by_tag")  # only kombu's QoS class for Redis has this method


def keeps_unacknowledged(channel: Any) -> bool:
    """Return whether kombu stores the unacknowledged messages of this channel in Redis."""
    return bool(channel.ack_emulation)


def unprefixed_client(channel: Any) -> Any:
    """Return a client for scripts.  Kombu's own client adds `global_keyprefix`, but only to the first key of a script."""
    import redis  # only workers with this broker have the package

    return redis.Redis(connection_pool=channel.pool)


def key_prefix(channel: Any) -> str:
    """Return the channel's `global_keyprefix`.  For kombu, None means no prefix."""
    return channel.global_keyprefix or ""


def keys_of_tables(channel: Any) -> list[str]:
    """Return the keys of the hash with the messages, and of the sorted set with the times of their deliveries."""
    prefix = key_prefix(channel)
    return [prefix + channel.unacked_key, prefix + channel.unacked_index_key]


def keys_of_queues(channel: Any, queues: Iterable[str], payload: dict[str, Any]) -> list[str]:
    """Return the keys of the lists in which these queues keep a message with this priority."""
    prefix = key_prefix(channel)
    priority = channel._get_message_priority(payload)
    return [prefix + channel._q_for_pri(queue, priority) for queue in queues if queue]


def mark_redelivered(payload: dict[str, Any]) -> None:
    payload["headers"] = {**(payload.get("headers") or {}), "redelivered": True}
    payload["properties"]["delivery_info"]["redelivered"] = True
