"""The bootsteps of `coord_redeliver_after`."""

import logging
from typing import Any

from celery import bootsteps

from coord_celery import connections
from coord_celery.adapter.pools import pool_of
from coord_celery.adapter.redis_leases import LeaseStore
from coord_celery.adapter.redis_unacked import keeps_unacknowledged
from coord_celery.adapter.releases import OF_REDELIVERY, require
from coord_celery.adapter.steps import TASKS_STEP, insert_first
from coord_celery.redelivery.renewing import Renewer
from coord_celery.setting_names import misconfigured, real_name

logger = logging.getLogger("coord.celery")


class RenewerStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Creates the worker's renewer, and stops it at the very end of a shutdown."""

    label = "Coord renewer"
    _has_started = False

    def include(self, consumer: Any) -> bool:
        """Insert this step first, so that it shuts down after the connection: kombu can take minutes to give all messages back."""
        insert_first(consumer, self)
        return True

    def start(self, consumer: Any) -> None:
        if self._has_started:  # the worker reconnects
            return
        self._has_started = True

        app = consumer.app
        period_s = app.coord_link.settings.redeliver_after_s
        if period_s is None:
            return
        if connections.driver_of(consumer.conninfo) != "redis":
            logger.warning("%s has no effect, because the broker is not Redis", real_name(app.conf, "coord_redeliver_after"))
            return

        require(app, OF_REDELIVERY)
        app.coord_renewer = Renewer(consumer.hostname, period_s, app.coord_link.renewals(), pool_of(consumer.controller))

    def shutdown(self, consumer: Any) -> None:
        renewer, consumer.app.coord_renewer = consumer.app.coord_renewer, None
        if renewer is not None:
            renewer.stop()


class LeaseStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Reports each new connection to the renewer, and its loss."""

    label = "Coord lease"
    requires = (TASKS_STEP,)

    def start(self, consumer: Any) -> None:
        renewer = consumer.app.coord_renewer
        if renewer is None:
            return
        channel = consumer.task_consumer.channel
        if not keeps_unacknowledged(channel):
            raise misconfigured("coord_redeliver_after does not work with ack_emulation=False; remove one", consumer.app.conf)

        with connections.to_same_redis(consumer.connection) as connection:
            thread_store = LeaseStore(connection.default_channel)
        store = LeaseStore(channel)
        try:
            renewer.on_connected(store, thread_store)
        except store.ResponseError as error:
            problem = f"coord_redeliver_after needs Redis 5 or newer, and a user who may run its scripts: {error}"
            raise misconfigured(problem, consumer.app.conf) from None

    def stop(self, consumer: Any) -> None:
        has_lost_connection = consumer.blueprint.state == bootsteps.RUN
        if has_lost_connection:  # also without a lease, and with any broker, the worker's messages may be delivered again now
            consumer.app.coord_link.renewals().record_lapse()

        renewer = consumer.app.coord_renewer
        if renewer is None:
            return
        if has_lost_connection:
            renewer.on_connection_lost()
        else:
            renewer.on_shutdown()
