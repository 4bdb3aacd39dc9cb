"""The bootsteps that change how a worker takes messages from Redis.

A full Redis ends no worker, and with `coord_safe_redis` a killed worker loses no message.  See `adapter/fetching.py`.
"""

from contextlib import suppress
from typing import Any

from celery import bootsteps

from coord_celery.adapter.connecting import has_redis_transport
from coord_celery.adapter.steps import insert_first
from coord_celery.brokers import connections
from coord_celery.brokers.redis.adapter.fetching import Fetcher, Safety
from coord_celery.brokers.redis.adapter.full import errors_of_full_redis, wait_while_full
from coord_celery.messages.copies import HELD_PART


class FullRedisStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Waits until Redis has room, because Celery writes while it connects.  Runs again for each new connection."""

    label = "Coord full Redis"

    def include(self, consumer: Any) -> bool:
        if not has_redis_transport(consumer.conninfo):
            return False
        insert_first(consumer, self)
        # If Redis refuses one of Celery's own commands, such as a reply to `inspect`, the worker reconnects instead of ending.
        consumer.connection_errors += errors_of_full_redis()
        return True

    def start(self, consumer: Any) -> None:
        # If Redis cannot be reached, Celery's own attempt reports that, and retries.
        with suppress(Exception), connections.opened(connections.for_reading(consumer.app)) as connection:
            wait_while_full(connection.default_channel)


class SafeRedisStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Changes how the worker takes tasks, if the broker is Redis.  Runs again for each new connection."""

    label = "Coord safe Redis"
    requires = ("coord_celery.brokers.redis.redelivery.bootsteps:LeaseStep",)

    def start(self, consumer: Any) -> None:
        if not consumer.coord_redis.is_channel_known:
            return
        channel = consumer.task_consumer.channel
        renewer = consumer.app.coord_renewer
        if renewer is None:
            Fetcher(channel, _safety(consumer), HELD_PART).install()
        else:
            Fetcher(channel, _safety(consumer), HELD_PART, renewer.lease, renewer.coverage).install()

    def stop(self, consumer: Any) -> None:
        """Does nothing: the channel ends with its connection."""


def _safety(consumer: Any) -> Safety:
    if not consumer.coord_redis.has_safe_fetching:
        return Safety.NEVER
    if consumer.app.coord_link.settings.safe_redis:
        return Safety.ALWAYS
    return Safety.UNLESS_SLOWER
