"""Applies `rate_limit`: how often the runs of a key start, on all workers together.

A rate limiter of the cluster allows the starts, evenly spaced.  A task that is too early takes a place in a line, goes back to the
broker, and comes again when it is its turn.  So many tasks can wait without asking all the time, and starts follow each other as
fast as the rate allows.

The line is a second rate limiter.  Its bucket holds the places of the next minutes: what is missing in it are the tasks in front.
The line only saves work; the first limiter decides.
"""

import math
import random

from coord_celery.errors import SingletonConflict
from coord_celery.messages import ATTEMPT_HEADER
from coord_celery.paths import rate_path
from coord_celery.running import conflict_policy
from coord_celery.running.run_state import RunState
from coord_core import Client
from coord_core.protocol.limiters import BURST_MAX

#: The length of the line, in seconds, and the longest pause.  A worker has the message during the pause, so this is shorter than
#: Redis waits for an acknowledgement (1 h).
LINE_S = 300.0
#: The line is a little slower than the rate, so that a task that comes late does not make all others late.
_LINE_SPEED = 0.95
#: How long a task whose turn it is waits for the one in front, in seconds.  It takes up a worker meanwhile.
_WAIT_S = 0.3


def apply_rate_limit(run: RunState) -> None:
    """Raise `Retry` if `rate_limit` is reached; the broker delivers the task again after a pause."""
    rate = run.options.starts_a_second
    if not rate:
        return
    client, path = run.task.coord_link.client(), rate_path(run.task.name, run.key)
    limiter = client.rate_limiter(path, rate, run.options.starts_at_once)
    was_in_line = ATTEMPT_HEADER in (run.request.headers or {})
    if not limiter.acquire(timeout=None if run.is_call else _WAIT_S if was_in_line else 0):
        run.release_lock()
        pause_s = _join_line(client, f"{path}/line", rate * _LINE_SPEED)
        conflict_policy.requeue(run, SingletonConflict(run.key, None, "rate_limit is reached"), pause_s=pause_s)


def _join_line(client: Client, path: str, rate: float) -> float:
    """Take a place in the line, and return the seconds until it is its turn."""
    places = min(BURST_MAX, max(1, math.ceil(rate * LINE_S)))
    line = client.rate_limiter(path, rate, places)
    if not line.try_acquire():
        return LINE_S * random.uniform(0.5, 1)
    state = line.state()
    return min(LINE_S, (state.burst - state.level) / rate)
