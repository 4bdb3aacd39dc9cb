"""Checks that a revoked call stays revoked when its worker is replaced.

The promise is for a message that the old worker has returned to the broker.  Any other one is a first delivery for the new worker.
"""

from collections.abc import Iterator

from tests.coord_celery.generated.history import History, first


def check_revoked(history: History) -> Iterator[str]:
    restart = first(history.lines, "restart")
    if restart is None:
        return

    before = history.lines[: restart.position]
    revoked_ids = {line.task_id for line in before if line.event in ("revoke", "terminate")}
    for run in history.deliveries:
        events = [line.event for line in before if (line.call, line.retries) == (run.call, run.retries)]
        was_returned = "received" in events and "prerun" not in events
        if was_returned and run.is_run and run.lines[0].task_id in revoked_ids:
            yield f"revoked: call {run.call} has run on the next worker"
