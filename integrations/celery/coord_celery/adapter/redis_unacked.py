"""The messages that kombu's Redis channel has delivered, and that are not acknowledged yet."""

from collections.abc import Iterable
from typing import Any

from kombu.transport import virtual


def keeps_unacknowledged(channel: Any) -> bool:
    """Return whether kombu stores the unacknowledged messages of this channel in Redis."""
    return bool(channel.ack_emulation)


def has_timeout(channel: Any) -> bool:
    """Return whether the channel ever stops waiting for a Redis that has gone silent."""
    return bool(channel.pool.connection_kwargs.get("socket_timeout"))


def unprefixed_client(channel: Any) -> Any:
    """Return a client for scripts.  Kombu's own client adds `global_keyprefix`, but only to the first key of a script."""
    import redis  # only workers with this broker have the package

    return redis.Redis(connection_pool=channel.pool)


def keys_of_tables(channel: Any) -> list[str]:
    """Return the keys of the hash with the messages, and of the sorted set with the times of their deliveries."""
    prefix = channel.global_keyprefix or ""
    return [prefix + channel.unacked_key, prefix + channel.unacked_index_key]


def keys_of_queues(channel: Any, queues: Iterable[str], payload: dict[str, Any]) -> list[str]:
    """Return the keys of the lists in which these queues keep a message with this priority."""
    prefix = channel.global_keyprefix or ""
    priority = channel._get_message_priority(payload)
    return [prefix + channel._q_for_pri(queue, priority) for queue in queues if queue]


def mark_redelivered(payload: dict[str, Any]) -> None:
    payload["headers"] = {**(payload.get("headers") or {}), "redelivered": True}
    payload["properties"]["delivery_info"]["redelivered"] = True


def acknowledge_tag(channel: Any, delivery_tag: str) -> None:
    """Acknowledge a message that any worker may have received.  Does nothing unless the channel is one of Redis."""
    qos: Any = getattr(channel, "qos", None)
    if hasattr(qos, "restore_by_tag"):  # only kombu's QoS class for Redis has this method
        qos._remove_from_indices(delivery_tag).execute()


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


def free_slot_if_ack_fails(channel: Any) -> None:
    """Let a message stop counting towards the prefetch limit even if its acknowledgement fails.  Celery never tries again."""
    qos = channel.qos
    acknowledge = qos.ack

    def ack(delivery_tag: str) -> None:
        try:
            acknowledge(delivery_tag)
        except Exception:
            virtual.QoS.ack(qos, delivery_tag)  # type: ignore[no-untyped-call]
            raise

    qos.ack = ack
