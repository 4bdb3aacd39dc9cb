"""The bootstep that only RabbitMQ needs: a spare queue for remote control."""

from typing import Any

from celery import bootsteps

from coord_celery.adapter.rabbitmq_mailbox import allow_spare_queue
from coord_celery.adapter.steps import control_step
from coord_celery.connections import driver_of


class SpareMailboxStep(bootsteps.Step):  # type: ignore[misc]
    """See `adapter/rabbitmq_mailbox.py`."""

    label = "Coord spare mailbox"

    def include(self, consumer: Any) -> bool:
        if driver_of(consumer.conninfo) == "amqp":
            allow_spare_queue(control_step(consumer), consumer)
        return False  # there is nothing to start
