"""What a worker does with a copy of a step's message, which a broker delivers if the first one is not acknowledged in time.

While the step runs, the copy waits in the cluster for the step's lock: the broker has no other message if the step is killed.
After the step has ended, the copy is dropped.  It stores no state and publishes no task.
"""

import logging
from typing import Any, NoReturn

from celery import Task
from celery.exceptions import Ignore

from coord_celery.errors import SingletonConflict
from coord_celery.pool import arrival_order
from coord_celery.running import finish
from coord_celery.running.decide import Action, Outcome, requeue
from coord_celery.running.run_state import Run
from coord_celery.running.unstarted import abandon
from coord_celery.workflows import pending
from coord_celery.workflows.holding import Holding
from coord_core import errors

logger = logging.getLogger("coord.celery")

#: How long a message waits for the step's lock before it is parked, in seconds, unless the broker has marked it as redelivered.  A
#: step that was parked or sent back can arrive before its earlier delivery has released the lock.
RELEASE_S = 3.0


def wait_s(request: dict[str, Any]) -> float:
    """Return how long this delivery waits for the step's lock."""
    return 0 if (request.get("delivery_info") or {}).get("redelivered") else RELEASE_S


def wait(holding: Holding, task: Task) -> NoReturn:
    """Park the copy of a step that is running, or else send it back to the broker."""
    link, request, execution = task.app.coord_link, task.request, holding.execution
    arrival_order.finish(request)
    try:
        # If the step's worker is dead, the step's lock is only free when that worker's session has expired.
        pending.keep_lock(link.client(), execution, link.settings.cluster.ttl_ms / 1000)
        outcome = Outcome(Action.WAIT_FOR_LOCK, path=pending.lock_path(execution, holding.step_id), other=holding.task_id)
    except errors.CoordError:
        outcome = requeue(task.coord_options, SingletonConflict(execution.path, holding.task_id, "it is running"))
    logger.info("Task %s[%s] waits: the broker has delivered it twice, and the other delivery is running", task.name, request.id)
    finish.pass_on(Run(task, holding.task_id, ((), {})), outcome)


def drop(fields: dict[str, Any], task: Task) -> NoReturn:
    """Drop the copy of a step that has ended.  `fields`: those of its request."""
    abandon(task.app, fields)
    logger.info("Task %s[%s] does not run: this step of the workflow has ended", task.name, task.request.id)
    raise Ignore(f"task {task.request.id} has ended, and this is a late copy of its message")
