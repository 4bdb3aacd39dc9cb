"""Classifies outcomes by what the worker runs and by the tasks' results, in the same way for every package.

No test can show that something never happens.  So each wait has a timeout, which the table states.
"""

import itertools
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from celery import states

from bench.duplicates.stage import Run, Stage

#: How long to wait for an expected event: well above a session's TTL (15 s) and Celery's timeout for a lost process (10 s).
TIMEOUT_S = 30
#: The timeout after a purge.  coord counts a message as lost after 30 s.
PURGE_TIMEOUT_S = 90
#: How long to wait for a second run that overlaps with the first.
OVERLAP_TIMEOUT_S = 5
#: The bands for the time until a lock is released.  The first band counts as "at once".
BANDS_S = (5, 20, TIMEOUT_S)


def lock_after(stage: Stage, task: Any, timeout_s: float = TIMEOUT_S) -> str:
    """Publish the same task repeatedly until it runs, which shows that the previous task's lock is free.

    `timeout_s`: how long to wait, unless a key in Redis shows that the lock is stuck.
    """
    stage.open_gate()
    since, before = time.monotonic(), {run.task_id for run in stage.runs()}

    def runs_again() -> bool:
        with suppress(stage.refused):
            task.delay(1)
        return any(run.task_id not in before for run in stage.runs())

    if not stage.wait_for(runs_again, TIMEOUT_S) and (
        _remaining_ttl(stage) or not stage.wait_for(runs_again, timeout_s - TIMEOUT_S)
    ):
        return f"stuck{_remaining_ttl(stage)}"
    took_s = time.monotonic() - since
    if took_s > TIMEOUT_S:
        return f"released within {math.ceil(took_s / 60)} min"
    return "released" if took_s < BANDS_S[0] else f"released within {next(band for band in BANDS_S if took_s <= band)} s"


def _remaining_ttl(stage: Stage) -> str:
    """Return when the remaining keys in Redis would expire.  Celery's own keys are recognized by their names."""
    left_s = [stage.redis.ttl(key) for key in stage.redis.scan_iter(_type="string") if not key.startswith(b"celery-")]
    if not left_s:
        return ""
    return " for ever" if -1 in left_s else f" for {max(left_s) / 3600:.1g} h"


def second_run(stage: Stage, task: Any, result: Any) -> str:
    """Describe whether a task that should run twice did so, and what happened to its lock if that was not released."""
    stage.open_gate()
    stage.wait_for(result.ready, TIMEOUT_S)
    runs = sum(run.task_id == result.id for run in stage.runs())
    came = "runs again" if runs == 2 and result.successful() else f"lost in state {result.state}"
    lock = lock_after(stage, task)
    return came if lock == "released" else f"{came}, lock {lock}"


def side_by_side(stage: Stage, results: Sequence[Any]) -> str:
    """Check whether other tasks start while the first one runs, then let it finish, and describe how they ran."""
    others = results[1:]
    stage.wait_for(lambda: len(stage.runs()) > 1 or (others and all(was_handled(other) for other in others)), OVERLAP_TIMEOUT_S)
    stage.open_gate()
    is_over = stage.wait_for(lambda: all(result.ready() for result in results), TIMEOUT_S)
    stage.wait_for(lambda: len(stage.runs()) > 1, OVERLAP_TIMEOUT_S)
    return how_they_ran(stage.runs()) + ("" if is_over else ", one hangs")


def how_they_ran(runs: Sequence[Run]) -> str:
    if len(runs) < 2:
        return "one runs"
    if any(earlier.end is None or later.start < earlier.end for earlier, later in itertools.pairwise(runs)):
        return "both run at once"
    return "one after the other"


def was_handled(result: Any) -> bool:
    """Whether a worker has handled the task and reported its state."""
    return bool(result.state != states.PENDING)


def canvas(stage: Stage, result: Any) -> str:
    """Describe the outcome of a chain or a chord, given its last result."""
    stage.open_gate()
    parts = [result]
    while parts[-1].parent is not None:
        parts.append(parts[-1].parent)
    stage.wait_for(lambda: result.ready() or any(part.failed() for part in parts), TIMEOUT_S)
    if result.successful():
        return "completes"
    return "fails" if any(part.failed() for part in parts) else "hangs"
