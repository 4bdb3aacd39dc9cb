"""The bootsteps of `coord_safe_redis`: a killed worker loses no message, and a full Redis ends no worker.

See `adapter/redis_fetching.py`.
"""

import logging
from contextlib import suppress
from typing import Any

from celery import bootsteps
from celery.exceptions import ImproperlyConfigured

from coord_celery import connections
from coord_celery.adapter.redis_fetching import SafeFetcher
from coord_celery.adapter.redis_full import errors_of_full_redis, wait_while_full
from coord_celery.adapter.redis_unacked import keeps_unacknowledged
from coord_celery.adapter.steps import TASKS_STEP, insert_first
from coord_celery.copies import HELD_PART
from coord_celery.setting_names import misconfigured, real_name

logger = logging.getLogger("coord.celery")


class FullRedisStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Waits until Redis has room, because Celery writes while it connects.  Runs again for each new connection."""

    label = "Coord full Redis"

    def include(self, consumer: Any) -> bool:
        if not consumer.app.conf.get("coord_safe_redis") or connections.driver_of(consumer.conninfo) != "redis":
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
    requires = (TASKS_STEP,)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        self.enabled = bool(consumer.app.conf.get("coord_safe_redis", False))

    def start(self, consumer: Any) -> None:
        if consumer.connection.transport.driver_type != "redis":
            return
        channel = consumer.task_consumer.channel
        if not keeps_unacknowledged(channel):
            logger.warning("%s has no effect with ack_emulation=False", real_name(consumer.app.conf, "coord_safe_redis"))
            return

        renewer = consumer.app.coord_renewer
        lease = None if renewer is None else renewer.lease
        try:
            SafeFetcher(channel, HELD_PART, lease).install(consumer.task_consumer.queues)
        except ImproperlyConfigured as error:
            raise misconfigured(str(error)) from None

    def stop(self, consumer: Any) -> None:
        """Does nothing: the channel ends with its connection."""
