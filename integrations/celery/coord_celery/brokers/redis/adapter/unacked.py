"""Kombu's Redis channel: where it keeps queued and unacknowledged messages, and clients for scripts that use these keys."""

import copy
import re
import sys
from collections.abc import Iterable
from typing import Any

#: Matches the class and the text of an error that ends without a change to Redis's settings.  redis-py removes some of the codes.
_TEMPORARY = re.compile(
    r"^(ClusterDown|MasterDown|OutOfMemory|ReadOnly|TryAgain)Error|against a read only|command not allowed (when used|under OOM)"
    r"|\b(BUSY|CLUSTERDOWN|LOADING|MASTERDOWN|MISCONF|NOREPLICAS|TRYAGAIN|UNBLOCKED)\b"
)


def is_redis(channel: Any) -> bool:
    """Return whether the channel keeps unacknowledged messages in kombu's tables.  It does not with `ack_emulation=False`."""
    transport = sys.modules.get("kombu.transport.redis")  # with another broker, redis-py may not be installed
    return transport is not None and isinstance(getattr(channel, "qos", None), transport.QoS)


def unprefixed_client(channel: Any) -> Any:
    """Return a client for scripts.  Kombu's own client adds `global_keyprefix`, but only to the first key of a script."""
    import redis  # only workers with this broker have the package

    return redis.Redis(connection_pool=channel.pool)


def separate_client(channel: Any, timeout_s: float) -> Any:
    """Return such a client with a connection of its own, which it opens at its first command, and with at most this timeout."""
    import redis

    twin = copy.copy(channel)
    twin.socket_timeout = twin.socket_connect_timeout = timeout_s
    if sentinels := getattr(channel, "sentinel_kwargs", None):
        names = "socket_timeout", "socket_connect_timeout"
        twin.sentinel_kwargs = sentinels | {name: min(timeout_s, sentinels.get(name) or timeout_s) for name in names}
    return redis.Redis(connection_pool=type(channel)._get_pool(twin))


def is_temporary(error: Exception) -> bool:
    """Return whether Redis has refused a command only for now.  Otherwise it forbids the command or its keys, or lacks it."""
    return _TEMPORARY.search(f"{type(error).__name__} {error}") is not None


def key_prefix(channel: Any) -> str:
    """Return the channel's `global_keyprefix`.  For kombu, None means no prefix."""
    return channel.global_keyprefix or ""


def keys_of_tables(channel: Any) -> list[str]:
    """Return the keys of the hash with the messages, and of the sorted set with the times of their deliveries."""
    prefix = key_prefix(channel)
    return [prefix + channel.unacked_key, prefix + channel.unacked_index_key]


def keys_of_lists(channel: Any, queues: Iterable[str]) -> list[str]:
    """Return the keys of all lists of these queues, in the order in which kombu takes from them: by priority, then by queue."""
    prefix = key_prefix(channel)
    return [prefix + channel._q_for_pri(queue, priority) for priority in channel.priority_steps for queue in queues]


def keys_of_queues(channel: Any, queues: Iterable[str], payload: dict[str, Any]) -> list[str]:
    """Return the keys of the lists in which these queues keep a message with this priority."""
    prefix = key_prefix(channel)
    priority = channel._get_message_priority(payload)
    return [prefix + channel._q_for_pri(queue, priority) for queue in queues if queue]


def key_beside(channel: Any, queue: str, name: str) -> str:
    """Return a key of the plugin that is named like the queue's lists.  So it has their hash slot, and matches the same ACLs."""
    return f"{key_prefix(channel)}{queue}{channel.sep}coord-{name}"


def mark_redelivered(payload: dict[str, Any]) -> None:
    payload["headers"] = {**(payload.get("headers") or {}), "redelivered": True}
    payload["properties"]["delivery_info"]["redelivered"] = True
