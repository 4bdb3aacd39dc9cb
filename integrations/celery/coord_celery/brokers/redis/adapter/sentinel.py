"""Moves a connection that publishes to the master that Sentinel names now.

redis-py asks Sentinel only when it connects.  After `SENTINEL FAILOVER`, the old master accepts writes for about 10 s more, and
then drops them.  The dispatcher and the beat would record these messages as sent.

A task that goes back to the broker needs no check: the old master also drops the acknowledgement of its former message.
"""

import logging
import math
import time
from typing import Any

logger = logging.getLogger("coord.celery")

#: The shortest time between two checks, in seconds.
INTERVAL_S = 0.25

#: How long a check waits for each Sentinel, in seconds.  With the connection's own timeouts, a beat could lose its leadership.
TIMEOUT_S = 0.5

#: After a check without an answer, the next one waits this many times as long as that one took.
BACKOFF_FACTOR = 10


class MasterCheck:
    """Asks the Sentinels of one app, over connections of its own.  For one thread."""

    def __init__(self) -> None:
        self._sentinels: Any = None
        self._next_check_s = -math.inf

    def follow_master(self, channel: Any) -> None:
        """Let a Redis channel reconnect at its next command if Sentinel names another master.  Does nothing without Sentinel."""
        if getattr(channel, "master_name", None) is None:
            return
        if time.monotonic() < self._next_check_s:
            return

        master = self._find_master(channel.pool)
        if master is not None and master != channel.pool.master_address:
            channel.pool.disconnect()

    def _find_master(self, pool: Any) -> tuple[str, int] | None:
        """Return the master's address, or None if no Sentinel names it.  Set the time of the next check."""
        from redis import RedisError

        if self._sentinels is None:
            self._sentinels = _with_short_timeouts(pool.sentinel_manager)

        started_s = time.monotonic()
        master: tuple[str, int] | None = None
        pause_s = INTERVAL_S
        try:
            master = self._sentinels.discover_master(pool.service_name)  # it first asks the one that has answered last
        except RedisError as error:
            logger.debug("no Sentinel names the master, so messages go to the last known one: %s", type(error).__name__)
            pause_s += BACKOFF_FACTOR * (time.monotonic() - started_s)
        self._next_check_s = time.monotonic() + pause_s
        return master


def _with_short_timeouts(sentinels: Any) -> Any:
    """Return a copy of a `redis.Sentinel` that does not retry, with the same passwords and TLS options."""
    from redis import Sentinel
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    servers = [client.get_connection_kwargs() for client in sentinels.sentinels]
    limits = {"socket_timeout": TIMEOUT_S, "socket_connect_timeout": TIMEOUT_S, "retry": Retry(NoBackoff(), retries=0)}
    return Sentinel(
        [(server["host"], server["port"]) for server in servers],
        min_other_sentinels=sentinels.min_other_sentinels,
        sentinel_kwargs={**sentinels.sentinel_kwargs, **limits},
    )
