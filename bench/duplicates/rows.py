"""The rows of the table: each causes one event, and returns the text of the outcome.

A task that must be caught while it runs waits at a closed gate.  The function that classifies the outcome opens it.
"""

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from celery import chain, chord, states

from bench.duplicates.outcomes import (
    OVERLAP_TIMEOUT_S,
    PURGE_TIMEOUT_S,
    canvas,
    how_they_ran,
    lock_after,
    second_run,
    side_by_side,
    was_handled,
)
from bench.duplicates.stage import Stage


def success(stage: Stage) -> str:
    return _lock_after_finish(stage, "work")


def failure(stage: Stage) -> str:
    return _lock_after_finish(stage, "broken")


def _lock_after_finish(stage: Stage, name: str) -> str:
    result = _start_task(stage, name)
    stage.open_gate()
    stage.expect(result.ready, "the task ends")
    return lock_after(stage, stage.task(name))


def pool_process_killed(stage: Stage) -> str:
    _start_task(stage, "work")
    _kill_pool_process(stage)
    return lock_after(stage, stage.task("work"))


def worker_killed(stage: Stage) -> str:
    _start_task(stage, "work")
    stage.start_worker()  # the worker that survives
    stage.kill_first_worker()
    return lock_after(stage, stage.task("work"))


def terminated(stage: Stage) -> str:
    result = _start_task(stage, "work")
    result.revoke(terminate=True)
    _wait_until_revoked(stage, result)
    return lock_after(stage, stage.task("work"))


def time_limit(stage: Stage) -> str:
    result = _start_task(stage, "work", time_limit=1)
    stage.expect(result.failed, "the time is over")
    return lock_after(stage, stage.task("work"))


def revoked(stage: Stage) -> str:
    result = stage.task("work").apply_async((1,), countdown=3)
    result.revoke(wait=True, timeout=3)
    _wait_until_revoked(stage, result)
    return lock_after(stage, stage.task("work"))


def expired(stage: Stage) -> str:
    _wait_until_revoked(stage, stage.task("work").apply_async((1,), countdown=1, expires=0.5))
    return lock_after(stage, stage.task("work"))


def purged(stage: Stage) -> str:
    task = stage.task("work")
    task.apply_async((1,), queue="purged")  # a queue without a worker
    stage.redis.delete("purged")
    return lock_after(stage, task, PURGE_TIMEOUT_S)


def newest(stage: Stage) -> str:
    results = []
    for _ in range(3):
        with suppress(stage.refused):
            results.append(stage.task("replaced").apply_async((1,), countdown=2))
    stage.open_gate()
    stage.expect(stage.runs, "one of them runs")
    stage.wait_for(lambda: len(stage.runs()) > 1, OVERLAP_TIMEOUT_S)
    ran = [run.task_id for run in stage.runs()]
    if len(ran) > 1:
        return f"{len(ran)} run"
    return "the first one runs" if ran == [results[0].id] else "the last one runs"


def redelivered_when_lost(stage: Stage) -> str:
    result = _start_task(stage, "acknowledged_late")
    _kill_pool_process(stage)
    return second_run(stage, stage.task("acknowledged_late"), result)


def retried_when_lost(stage: Stage) -> str:
    result = _start_task(stage, "retried_when_lost")
    _kill_pool_process(stage)
    return second_run(stage, stage.task("retried_when_lost"), result)


def retry(stage: Stage) -> str:
    return second_run(stage, stage.task("retried"), _start_task(stage, "retried"))


def autoretry(stage: Stage) -> str:
    return second_run(stage, stage.task("retried_by_celery"), _start_task(stage, "retried_by_celery"))


def spelling(stage: Stage) -> str:
    return side_by_side(stage, [_start_task(stage, "work"), *_publish(stage, a=1)])


def send_task(stage: Stage) -> str:
    return _send_twice(stage, "work")


def own_call(stage: Stage) -> str:
    return _send_twice(stage, "with_call")


def _send_twice(stage: Stage, task: str) -> str:
    name = stage.task(task).name
    first = stage.app.send_task(name, (1,))
    stage.expect(stage.runs, "the task runs")
    return side_by_side(stage, [first, stage.app.send_task(name, (1,))])


def apply(stage: Stage) -> str:
    first = _start_task(stage, "work")
    stage.task("work").apply((1,))
    return side_by_side(stage, [first, *_publish(stage, 1)])


def _outlast_visibility_timeout(stage: Stage, task_id: str) -> None:
    """Wait until the broker delivers the task again.  With coord it does not, because the worker's lease restarts the timeout."""
    stage.wait_for(lambda: stage.deliveries(task_id) > 1, 20)


def redelivery(stage: Stage) -> str:
    first = _start_task(stage, "acknowledged_late")
    _outlast_visibility_timeout(stage, first.id)
    return side_by_side(stage, [first])


def late_copy(stage: Stage) -> str:
    """The other pool process has a task, too, so the copy waits until the gate is open."""
    first = _start_task(stage, "acknowledged_late")
    stage.task("work").delay(2)
    stage.expect(lambda: len(stage.runs()) > 1, "both processes are busy")
    _outlast_visibility_timeout(stage, first.id)
    stage.open_gate()
    stage.expect(first.ready, "the first run ends")
    runs = lambda: [run for run in stage.runs() if run.task_id == first.id]  # noqa: E731
    stage.wait_for(lambda: len(runs()) > 1, OVERLAP_TIMEOUT_S)
    return how_they_ran(runs())


def chain_step(stage: Stage) -> str:
    _start_task(stage, "work")
    step, work = stage.task("step"), stage.task("work")
    last = chain(step.si(), work.si(1), step.si())()
    stage.wait_for(lambda: was_handled(last.parent), OVERLAP_TIMEOUT_S)
    return canvas(stage, last)


def chord_header(stage: Stage) -> str:
    step, work = stage.task("step"), stage.task("work")
    try:
        last = chord([work.si(1), work.si(1), work.si(2)])(step.si())
    except stage.refused:
        return "the publish raises"
    stage.wait_for(lambda: any(was_handled(member) for member in last.parent), OVERLAP_TIMEOUT_S)
    return canvas(stage, last)


def _start_task(stage: Stage, name: str, **options: Any) -> Any:
    """Publish a task, wait until it runs, and return its result."""
    result = stage.task(name).apply_async((1,), **options)
    stage.expect(stage.runs, "the task runs")
    return result


def _publish(stage: Stage, *args: Any, **kwargs: Any) -> list[Any]:
    """Publish a task, and return its result unless it was refused."""
    try:
        return [stage.task("work").delay(*args, **kwargs)]
    except stage.refused:
        return []


def _kill_pool_process(stage: Stage) -> None:
    os.kill(stage.runs()[0].pid, signal.SIGKILL)


def _wait_until_revoked(stage: Stage, result: Any) -> None:
    stage.expect(lambda: result.state == states.REVOKED, "the worker throws it away")


#: The rows by their titles, in the table's order.
ROWS: dict[str, Callable[[Stage], str]] = {
    "the task succeeds": success,
    "the task fails": failure,
    "SIGKILL to its pool process": pool_process_killed,
    "SIGKILL to its worker": worker_killed,
    "`revoke(terminate=True)` while it runs": terminated,
    "hard time limit": time_limit,
    "`revoke()` before it runs": revoked,
    "`expires` before it runs": expired,
    "its queue is purged": purged,
    "`reject_on_worker_lost`, SIGKILL to its pool process": redelivered_when_lost,
    "`retry_on_worker_lost`, SIGKILL to its pool process": retried_when_lost,
    "`retry()`": retry,
    "`autoretry_for`, with the option that duplicates raise an error": autoretry,
    'published three times with a countdown, in coord with `on_duplicate="replace"`': newest,
    "`f(a=1)` is published while `f(1)` runs": spelling,
    "`send_task` twice": send_task,
    "the same, with a `__call__` that calls `self.run`": own_call,
    "`apply()` while it runs, then it is published again": apply,
    "delivered again after the visibility timeout, while it runs": redelivery,
    "the same, but the copy starts after the first run": late_copy,
    "a step of a chain is a duplicate": chain_step,
    "two in the header of a chord are duplicates": chord_header,
}
