"""Tasks that run more than once, because the broker delivers a message again."""

import time
from collections.abc import Iterator
from operator import attrgetter

from coord_celery.monitoring.history import Delivery, TaskRecord
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import REPORTED_S, Kind, Problem, ago, plural
from coord_celery.monitoring.states import Liveness
from coord_celery.monitoring.statistics import grouped
from coord_core.text import command_line, show_duration

#: A message is meant to come again if its run was cut off.  That is reported when it has been started this many times.
STARTS_MAX = 3


def check_repeats(found: Namespace) -> Iterator[Problem]:
    """Report messages whose task has run more than once.  A retry is another message."""
    liveness = Liveness(found.snapshot)
    several = (record for record in found.records_since(time.time() - REPORTED_S) if len(record.deliveries) > 1)
    repeated = ((record, runs) for record in several if len(runs := _runs_of_one_message(record)) > 1)
    for name, tasks in grouped(repeated, lambda each: each[0].name).items():
        if twice := [(record, runs) for record, runs in tasks if _was_kept(runs[0], runs[1], liveness)]:
            record, runs = twice[-1]
            reason = "for its ETA" if runs[0].due > runs[1].first else "while it ran" if runs[0].acks_late else "before it started"
            statement = (
                f"{plural(len(twice), 'call', 'calls')} of {name} ran more than once: the broker delivered the message again after "
                f"{show_duration(max(1, round(runs[1].first - runs[0].first)))}, although a worker kept it {reason}"
            )
            to_do = (
                "Make the broker's `visibility_timeout` longer than every countdown and run, in all workers; with RabbitMQ, its "
                "`consumer_timeout`. A lost connection has the same effect. A `@singleton_task` drops such copies"
            )
            yield Problem("warning", Kind.REPEATED, statement, to_do, found.path, "task", record.id)
        record, runs = max(tasks, key=lambda each: len(each[1]))
        if len(runs) >= STARTS_MAX and not twice:
            ends = {run.end for run in runs[:-1]}
            cause = "its worker dies" if ends == {""} else "its process is killed, or it rejects its message"
            statement = f"One call of {name} has been started again and again: each time {cause}, and it goes back to the queue"
            to_do = (
                f"The last start was {ago(runs[-1].started)} ago. Check its arguments and its use of memory. To end the loop: "
                f"`{command_line('celery -A APP control revoke', record.id)}`"
            )
            yield Problem("warning", Kind.REPEATED, statement, to_do, found.path, "task", record.id)


def _runs_of_one_message(record: TaskRecord) -> list[Delivery]:
    """Return the deliveries that have called the task's body, for the message that has the most.

    Until a task with a lock has ended, it is not known whether it runs or is dropped as a copy.
    """
    messages = grouped(record.deliveries, attrgetter("retries", "sent"))
    ran = (
        [each for each in deliveries if each.started and not each.details.not_run and (each.end or not each.locks)]
        for (_, sent), deliveries in messages.items()
        if sent or any(each.redelivered for each in deliveries)
    )
    most: list[Delivery] = max(ran, key=len, default=[])
    return sorted(most, key=attrgetter("first"))


def _was_kept(first: Delivery, second: Delivery, liveness: Liveness) -> bool:
    """Whether a worker still had the message when the broker delivered it again."""
    return first.last > second.first if first.end else liveness.is_alive(first.worker) and first.last > first.worker.gap
