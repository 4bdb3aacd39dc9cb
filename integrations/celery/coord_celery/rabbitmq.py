"""The bootsteps that only RabbitMQ needs: a warning about debounced calls, and a spare queue for remote control."""

import logging
from typing import Any

from celery import Task, bootsteps

from coord_celery.adapter.quorum_queues import configured_queue, has_fixed_prefetch_limit, uses_quorum_queues
from coord_celery.adapter.rabbitmq_mailbox import allow_spare_queue
from coord_celery.adapter.steps import TASKS_STEP, control_step
from coord_celery.connections import driver_of
from coord_celery.setting_names import real_name

logger = logging.getLogger("coord.celery")

#: The settings under which RabbitMQ delays messages itself.
_CURE = {
    "task_default_queue_type": "quorum",
    "task_default_exchange_type": "topic",
    "task_create_missing_queue_type": "quorum",
    "task_create_missing_queue_exchange_type": "topic",
}
#: How many tasks the warning names.
_NAMES_MAX = 3


class SpareMailboxStep(bootsteps.Step):  # type: ignore[misc]
    """See `adapter/rabbitmq_mailbox.py`."""

    label = "Coord spare mailbox"

    def include(self, consumer: Any) -> bool:
        if driver_of(consumer.conninfo) == "amqp":
            allow_spare_queue(control_step(consumer), consumer)
        return False  # there is nothing to start


class DebounceWarningStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Warns once if the messages of debounced calls can stop the worker.

    Each debounced call is a message with an ETA.  Unless RabbitMQ delays it, the worker keeps it.  If that uses up the worker's
    prefetch limit, a few calls are enough to stop an idle worker until they are due.
    """

    label = "Coord debounce warning"
    requires = (TASKS_STEP,)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        self._has_checked = False

    def start(self, consumer: Any) -> None:
        if self._has_checked:
            return
        self._has_checked = True
        names = _tasks_that_can_stop(consumer)
        if not names:
            return
        shown = ", ".join(names[:_NAMES_MAX])
        if len(names) > _NAMES_MAX:
            shown += f" and {len(names) - _NAMES_MAX} more"
        logger.warning(
            "debounced calls of %s can stop this worker: each uses up one of its %d prefetch places until it is due.  Let RabbitMQ"
            " delay them, with quorum queues and topic exchanges: %s.  Existing queues need new names for that: see"
            ' "Move to quorum queues" in integrations/celery/brokers.md',
            shown,
            consumer.initial_prefetch_count,
            ", ".join(f"{real_name(consumer.app.conf, name)}={value!r}" for name, value in _CURE.items()),
        )

    def stop(self, consumer: Any) -> None:
        """Does nothing."""


def _tasks_that_can_stop(consumer: Any) -> list[str]:
    """Return the names of the debounced tasks whose messages would use up the worker's prefetch limit."""
    if not has_fixed_prefetch_limit(consumer):
        return []
    queues = _queues_without_delays(consumer)
    if not queues:
        return []
    names = []
    for task in filter(_is_debounced, consumer.app.tasks.values()):
        queue = configured_queue(task)
        if queue is None or queue in queues:
            names.append(task.name)
    return sorted(names)


def _queues_without_delays(consumer: Any) -> set[str]:
    """Return the worker's queues whose messages it gets before their ETA."""
    queues = consumer.task_consumer.queues
    if uses_quorum_queues(consumer.app, "amqp"):
        queues = [queue for queue in queues if queue.exchange and queue.exchange.type == "direct"]
    return {queue.name for queue in queues}


def _is_debounced(task: Task) -> bool:
    options = getattr(task, "coord_options", None)
    return bool(getattr(options, "debounce", None))
