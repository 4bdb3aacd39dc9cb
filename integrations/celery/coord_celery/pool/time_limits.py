"""The time limits of a message.  The main process passes those of its command line on to the pool."""

import math
import os
from typing import Any

#: With an underscore, because a node that inherits an unknown variable `COORD_...` takes it for a mistyped setting.
_VARIABLE = "_COORD_CELERY_TIME_LIMITS"


def pass_on(worker: Any) -> None:
    """Main process: call it before the pool starts."""
    os.environ[_VARIABLE] = f"{worker.time_limit or math.inf} {worker.soft_time_limit or math.inf}"


def forget() -> None:
    os.environ.pop(_VARIABLE, None)


def shortest_s(task: Any, request: Any) -> float:
    """Return the hard or the soft time limit, whichever comes first; infinity if there is none."""
    hard_of_call, soft_of_call = request.timelimit or (None, None)
    hard_of_worker, soft_of_worker = os.environ.get(_VARIABLE, "inf inf").split()
    hard = hard_of_call or task.time_limit or hard_of_worker
    soft = soft_of_call or task.soft_time_limit or soft_of_worker
    return min(float(hard), float(soft))
