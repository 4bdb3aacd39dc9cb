"""Celery's bootsteps, and the changes to their order that `requires` cannot express."""

from typing import Any

POOL_STEP = "celery.worker.components:Pool"
#: Celery's bootsteps that fork.  A bootstep that starts threads must require these, or Celery could start the threads before the
#: fork.
FORKING_STEPS = (POOL_STEP, "celery.worker.components:Beat")

#: Bootsteps of the consumer, which start again for each new connection to the broker.
EVENTS_STEP, TASKS_STEP = "celery.worker.consumer.events:Events", "celery.worker.consumer.tasks:Tasks"
#: It sends the first event, which opens the connection for events.
HEART_STEP = "celery.worker.consumer.heart:Heart"
_CONTROL_STEP = "celery.worker.consumer.control:Control"


def insert_first(worker: Any, step: Any) -> None:
    worker.steps.insert(0, step)


def insert_before_pool(worker: Any, step: Any) -> None:
    worker.steps.insert(worker.steps.index(_step_of(worker, POOL_STEP)), step)


def enable_events(consumer: Any) -> None:
    """Make the consumer create an event dispatcher."""
    _step_of(consumer, EVENTS_STEP).enabled = True


def control_step(consumer: Any) -> Any:
    """Return the step that receives the commands of remote control."""
    return _step_of(consumer, _CONTROL_STEP)


def _step_of(parent: Any, name: str) -> Any:
    return parent.blueprint[name.replace(":", ".")]


def sends_task_events(worker: Any) -> bool:
    """Return whether the worker sends task events to the broker: because of `-E`, or because a monitor has switched them on."""
    dispatcher = getattr(worker.consumer, "event_dispatcher", None)
    if dispatcher is None:  # the consumer has not connected yet
        return bool(worker.task_events)
    return not dispatcher.groups or "task" in dispatcher.groups
