"""Finds out whether a worker's transport and its Redis support the lease and safe fetching.

Each function returns None, or the reason why not, for the user.  Those that ask Redis try the real commands with the real keys.
"""

import inspect
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import kombu
from celery import Celery
from celery.worker.state import maybe_shutdown

from coord_celery.adapter.releases import OF_REDELIVERY, TESTED, missing
from coord_celery.brokers.redis.adapter import fetching
from coord_celery.brokers.redis.adapter.full import tolerate_full
from coord_celery.brokers.redis.adapter.leases import LeaseStore
from coord_celery.brokers.redis.adapter.scripts import exit_key, try_taking
from coord_celery.brokers.redis.adapter.unacked import is_temporary, unprefixed_client

#: A subclass of kombu's channel may replace these methods, for example to get its password elsewhere.
_METHODS_OF_CONNECTING = frozenset({"__init__", "_connparams", "_get_pool", "_process_credential_provider"})
_RETRY_S = 0.25


def why_not_channel(app: Celery, channel: Any) -> str | None:
    """Return why the plugin cannot change how this channel handles messages."""
    if _is_foreign(channel):
        transport = type(channel.connection)
        return f"the transport {transport.__module__}.{transport.__qualname__} is not kombu's own for Redis"
    if not channel.ack_emulation:
        return "the transport option ack_emulation is False"

    absent = missing(app, OF_REDELIVERY)
    absent += [name for name in fetching.REQUIRED_ATTRIBUTES if not hasattr(channel, name)]
    absent += [name for name in fetching.REQUIRED_OF_POLLER if not hasattr(channel.connection.cycle, name)]
    if absent:
        return f"kombu {kombu.__version__} has no {', '.join(absent)}; use kombu {TESTED}"
    return None


def why_no_lease(channel: Any, queues: Sequence[str]) -> str | None:
    return _refusal(channel, partial(LeaseStore(channel).try_commands, queues))


def why_no_safe_fetching(channel: Any, queues: Sequence[str]) -> str | None:
    return _refusal(channel, partial(_try_fetching, channel, queues))


def _is_foreign(channel: Any) -> bool:
    if not any(base.__module__ == "kombu.transport.redis" for base in type(channel).__mro__):
        return True
    from kombu.transport import redis

    if type(channel).QoS is not redis.QoS or type(channel.connection.cycle) is not redis.MultiChannelPoller:
        return True
    own = redis.SentinelChannel if isinstance(channel, redis.SentinelChannel) else redis.Channel
    for name, method in inspect.getmembers(own, inspect.isfunction):
        if name not in _METHODS_OF_CONNECTING and getattr(type(channel), name) is not method:
            return True
    return False


def _try_fetching(channel: Any, queues: Sequence[str]) -> None:
    try_taking(channel, queues)
    for queue in queues[:1]:
        key = exit_key(channel, queue)
        with tolerate_full():
            unprefixed_client(channel).blmove(key, key, fetching.WAIT_S_MIN, "RIGHT", "RIGHT")


def _refusal(channel: Any, try_commands: Callable[[], None]) -> str | None:
    """Repeat the commands while Redis is busy or read-only, because the worker could do nothing else meanwhile.

    Raises the errors of the connection, and `SystemExit` if the worker is asked to stop.
    """
    while True:
        try:
            try_commands()
        except channel.ResponseError as error:
            if not is_temporary(error):
                return fetching.describe_refusal(error)
        else:
            return None
        channel.pool.disconnect(inuse_connections=False)  # after a failover, only a new connection reaches the primary
        maybe_shutdown()
        time.sleep(_RETRY_S)
