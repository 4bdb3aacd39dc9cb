"""The bootsteps of the lease."""

from typing import Any

from celery import bootsteps

from coord_celery.adapter.pools import pool_of
from coord_celery.adapter.steps import HEART_STEP, insert_first
from coord_celery.brokers.connections import TIMEOUT_S, close_spare_socket
from coord_celery.brokers.redis.adapter.leases import Coverage, Lease, LeaseStore, app_id
from coord_celery.brokers.redis.redelivery.renewing import Renewer
from coord_celery.brokers.redis.support import RedisSupportStep
from coord_celery.messages.stamps import WORKFLOW_STAMP


class RenewerStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Stops the worker's renewer at the very end of a shutdown."""

    label = "Coord renewer"

    def include(self, consumer: Any) -> bool:
        """Insert this step first, so that it shuts down after the connection: kombu can take minutes to give all messages back."""
        insert_first(consumer, self)
        return True

    def shutdown(self, consumer: Any) -> None:
        renewer, consumer.app.coord_renewer = consumer.app.coord_renewer, None
        if renewer is not None:
            renewer.stop()


class LeaseStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Creates the worker's renewer, and reports each new connection to it, and its loss."""

    label = "Coord lease"
    requires = (RedisSupportStep, HEART_STEP)

    def start(self, consumer: Any) -> None:
        if not consumer.coord_redis.has_lease:
            return
        app, channel = consumer.app, consumer.task_consumer.channel
        if app.coord_renewer is None:
            app.coord_renewer = _new_renewer(consumer, channel)
        if consumer.event_dispatcher is not None:  # this makes up for the thread's connection
            close_spare_socket(consumer.event_dispatcher.connection)
        # The app's timeouts do not apply to the thread, because a request that hangs for so long could outlast the lease.
        app.coord_renewer.on_connected(LeaseStore(channel), LeaseStore(channel, own_timeout_s=TIMEOUT_S))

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


def _new_renewer(consumer: Any, channel: Any) -> Renewer:
    app = consumer.app
    settings = app.coord_link.settings
    coverage = None
    if not settings.leases_plain_tasks:
        guarded = tuple(name for name, task in app.tasks.items() if hasattr(type(task), "coord_options"))
        coverage = Coverage(guarded, WORKFLOW_STAMP)
    lease = Lease.new(consumer.hostname, settings.redeliver_after_s, app_id(app.main, channel))
    return Renewer(lease, app.coord_link.renewals(), pool_of(consumer.controller), coverage)
