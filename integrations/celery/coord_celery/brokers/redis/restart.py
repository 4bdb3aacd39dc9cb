"""Keeps a worker running if Redis restarts, stalls or drops a connection.  This needs no setting and no scripts.

- Celery 5.7 closes a lost connection twice.  The second time, kombu 5.7 still tries to give the worker's messages back to Redis,
  and the error would end the worker.
- A task that outlasts the connection uses the closed channel.  Its acknowledgement would end the worker, and its requeue would
  delete the message if that has a named exchange.
- An acknowledgement or a requeue would be lost if it times out, if a gateway has dropped its idle connection, or if that leads to a
  former primary.  The message would also use up a part of the prefetch limit.
"""

from typing import Any

from celery import bootsteps

from coord_celery.adapter.connecting import has_redis_transport
from coord_celery.adapter.steps import TASKS_STEP
from coord_celery.brokers.redis.adapter.faults import keep_usable_when_closed, restore_only_when_open, retry_on_new_connections


class RedisRestartStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Changes the channel from which the worker takes tasks.  Runs again for each new connection."""

    label = "Coord Redis restart"
    requires = (TASKS_STEP,)

    def start(self, consumer: Any) -> None:
        if not has_redis_transport(consumer.connection):
            return
        channel = consumer.task_consumer.channel
        restore_only_when_open(channel)
        keep_usable_when_closed(channel)
        retry_on_new_connections(channel)

    def stop(self, consumer: Any) -> None:
        """Does nothing: the channel ends with its connection."""
