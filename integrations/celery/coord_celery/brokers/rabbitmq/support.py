"""What only RabbitMQ needs: which tasks it has to confirm, and a bootstep for a spare queue for remote control."""

from typing import Any

from celery import Celery, bootsteps

from coord_celery.adapter.app import registered_task
from coord_celery.adapter.steps import control_step
from coord_celery.brokers.connections import driver_of
from coord_celery.brokers.rabbitmq.adapter.mailbox import allow_spare_queue
from coord_celery.brokers.rabbitmq.adapter.publishing import Confirmation, ConfirmingProducer, can_confirm
from coord_celery.messages.stamps import stamp_in

#: The names of all guarded tasks of this process.  An app registers its tasks only when it is finalized, which `send_task` avoids.
declared_names: set[str] = set()


def confirming(app: Celery, producer: Any, name: str, headers: dict[str, Any]) -> Any:
    """Return the producer that publishes a task."""
    confirmation = confirmation_of(app, name, headers)
    if confirmation is not Confirmation.NONE and can_confirm(producer.connection):
        return ConfirmingProducer(producer, confirmation)
    return producer


def confirmation_of(app: Celery, name: str, headers: dict[str, Any]) -> Confirmation:
    """Return what the publish of a task waits for.

    In a worker, an error would end a chain, a workflow or a series of retries, which all outlast an alarm in plain Celery.
    """
    if not _is_guarded_or_step(app, name, headers):
        return Confirmation.NONE
    if app.coord_link.is_in_worker:
        return Confirmation.UNLESS_BLOCKED
    return Confirmation.REQUIRED


def _is_guarded_or_step(app: Celery, name: str, headers: dict[str, Any]) -> bool:
    """If such a message were lost, its key or its workflow's lock would stay taken."""
    if stamp_in(headers):
        return True
    task = registered_task(app, name)
    if task is None:
        return name in declared_names
    return hasattr(task, "coord_options")


class SpareMailboxStep(bootsteps.Step):  # type: ignore[misc]
    """See `adapter/mailbox.py`."""

    label = "Coord spare mailbox"

    def include(self, consumer: Any) -> bool:
        if driver_of(consumer.conninfo) == "amqp":
            allow_spare_queue(control_step(consumer), consumer)
        return False  # there is nothing to start
