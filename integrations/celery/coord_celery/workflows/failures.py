"""Ends the call of a workflow whose last task will never run.

The call has the result of the last task.  The caller of a plain chain also checks the results of the tasks before it, but the
caller of a workflow does not know them.  Celery passes a step's error on to the last task, except:

- if the step is revoked, unknown, or ignores its result;
- from a chord's member into a body that is a group or another chord.
"""

import contextlib
import logging
from collections.abc import Iterator
from typing import Any

from celery import signature, states
from celery.app.task import Context

from coord_celery.messages.stamps import last_of
from coord_celery.running.results import is_readable

logger = logging.getLogger("coord.celery")


@contextlib.contextmanager
def logged(task_id: str) -> Iterator[None]:
    """Log an error of the serializer or the result backend, and continue: the lock must be released in any case."""
    try:
        yield
    except Exception as error:  # noqa: BLE001
        logger.warning("the tasks after the step %s get no result: %s", task_id, error)


def after_unstarted(backend: Any, task_id: str, chain: Any, error: Exception, state: str) -> None:
    """Give the tasks after a revoked or unknown step its error, as Celery does after a failure."""
    if chain:
        backend.mark_as_failure(task_id, error, request=Context(chain=chain), state=state)
        after_failure(backend, chain, error, state)


def after_unknown(backend: Any, request: Context, error: Exception) -> None:
    """Pass on the error of an unknown step: Celery has stored it, but has notified neither its chord nor its chain."""
    if request.chord:
        backend.on_chord_part_return(request, states.FAILURE, error)
        after_member(backend, request.chord)
    after_unstarted(backend, request.id, request.chain, error, states.FAILURE)


def after_polling(app: Any, body: Any, error: Exception) -> None:
    """Fail the body of a chord, as `celery.chord_unlock` does if a member has failed.  Call it while `error` is being handled."""
    app.backend.chord_error_from_stack(signature(body, app=app), error)


def after_failure(backend: Any, chain: Any, error: BaseException, state: str = states.FAILURE) -> None:
    """Store the error for the call, if its last task is in `chain`.  Of tasks that have not run, only that one is STARTED."""
    for each in chain if chain and is_readable(backend) else ():
        task_id = ((last_of(each) or {}).get("options") or {}).get("task_id")
        if task_id and backend.get_state(task_id) == states.STARTED:
            backend.store_result(task_id, error, state)
        after_member(backend, each["options"].get("chord"))


def after_member(backend: Any, body: Any) -> None:
    """A member of the chord with this body has ended.  If the chord has failed by now, pass that on."""
    options = body["options"] if body else {}
    if options.get("task_id") and (options.get("chain") or body.get("subtask_type")):
        found = backend.get_task_meta(options["task_id"])
        if found["status"] == states.FAILURE:
            after_failure(backend, [body, *(options.get("chain") or ())], found["result"])
