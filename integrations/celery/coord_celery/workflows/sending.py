"""Records each step of a workflow before it is published, and makes the lock last until the step is due.

A step is sent even if the cluster does not answer, or the execution has lost its lock: the worker that gets it decides.
"""

import logging
import time
from datetime import UTC, datetime
from typing import Any

from celery import Celery
from celery.utils.time import maybe_iso8601, maybe_make_aware

from coord_celery.adapter.request import is_reporting_stop
from coord_celery.adapter.sending import Send
from coord_celery.messages.headers import random_id
from coord_celery.messages.stamps import (
    CHORD_UNLOCK,
    RECEIPT_STAMP,
    STEP_STAMP,
    WORKFLOW_STAMP,
    WorkflowExecution,
    stamp_of_call,
    with_stamps,
)
from coord_celery.publishing.outage import limited_wait
from coord_celery.workflows import pending
from coord_celery.workflows.holding import Holding, current
from coord_core import errors

logger = logging.getLogger("coord.celery")


def send_step(app: Celery, send: Send, name: str, args: Any, kwargs: Any, /, *more: Any, **options: Any) -> Any:
    """Publish a call with `send`.  If it is a step, record it first."""
    stamp = stamp_of_call(name, args, kwargs, options)
    if not stamp:
        options.pop(WORKFLOW_STAMP, None)
        return send(name, args, kwargs, *more, **options)
    execution = WorkflowExecution.parse(stamp)
    parent = current.holding if current.holding is not None and current.holding.execution == execution else None
    is_after_loss = app.coord_link.has_pool_processes or is_reporting_stop.get()
    if parent is not None:
        step_id = parent.id_of_successor(name, options.get("task_id"))
    elif is_after_loss and options.get("retries") and STEP_STAMP in options:
        step_id = options[STEP_STAMP]  # the retry of a killed step takes over its record
    else:
        step_id = random_id()
    # `chord_unlock` does not renew the lock: it would poll a chord with a lost member for ever, and so keep the lock for ever.
    receipt = _record_pending_step(app, execution, step_id, _delay_s(app, options), parent, renews=name != CHORD_UNLOCK)
    stamps = {WORKFLOW_STAMP: stamp, STEP_STAMP: step_id, RECEIPT_STAMP: receipt}
    try:
        return send(name, args, kwargs, *more, **with_stamps(options, stamps))
    except Exception:
        if parent is not None:
            parent.now_or_at_end(lambda: pending.remove(app.coord_link.client(), execution, step_id))
        raise


def _record_pending_step(
    app: Celery, execution: WorkflowExecution, step_id: str, delay_s: float, parent: Holding | None, *, renews: bool
) -> str:
    """Return the step's receipt, or `NO_RECEIPT`."""
    link = app.coord_link
    due_s = time.monotonic() + delay_s
    has_lease = parent is not None and parent.stop_at_ns  # a step with a lease keeps the session for `hold` anyway
    extends_lock = renews and (delay_s or not has_lease)

    def record_late() -> None:
        left_s = max(0.0, due_s - time.monotonic())
        pending.add_late(link.client(), execution, step_id, left_s)
        if extends_lock:
            pending.keep_lock(link.client(), execution, left_s)

    if link.must_not_block:
        # The worker's main process is publishing the retry or an errback of a killed task, and must not block.
        pending.in_background(f"a step of the workflow {execution.path}", record_late)
        return pending.NO_RECEIPT
    if parent is not None and parent.deferred:  # do not wait for a timeout for each member of a group
        parent.deferred.append(record_late)
        return pending.NO_RECEIPT
    try:
        with limited_wait(link):
            receipt = pending.add(link.client(), execution, step_id, delay_s)
            if extends_lock:
                pending.keep_lock(link.client(), execution, delay_s)
    except errors.CoordError as error:
        logger.warning("a step of the workflow %s is sent, but its record was not confirmed: %s", execution.path, error)
        if parent is not None:
            parent.deferred.append(record_late)
        return pending.NO_RECEIPT
    return pending.NO_RECEIPT if parent is None else receipt


def _delay_s(app: Celery, options: dict[str, Any]) -> float:
    """Return in how many seconds a call is due."""
    if options.get("countdown") or not options.get("eta"):
        return max(0.0, float(options.get("countdown") or 0))
    eta: datetime = maybe_make_aware(maybe_iso8601(options["eta"]), app.timezone)
    return max(0.0, (eta - datetime.now(UTC)).total_seconds())
