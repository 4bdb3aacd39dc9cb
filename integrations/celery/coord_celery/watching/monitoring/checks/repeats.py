"""Tasks that run more than once, because the broker delivers a message again."""

import time
from collections.abc import Iterator, Sequence
from operator import attrgetter

from coord_celery.watching.monitoring.history import Delivery, TaskRecord
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import REPORTED_S, Kind, Problem, ago
from coord_celery.watching.monitoring.states import Liveness
from coord_celery.watching.monitoring.statistics import grouped
from coord_core.text import command_line, plural, show_duration

#: A message is meant to come again if its run was cut off.  That is reported when it has been started this many times.
STARTS_MAX = 3


#: A task, and the runs of one of its messages, the earliest first.
_Repeat = tuple[TaskRecord, list[Delivery]]


def check_repeats(namespace: Namespace) -> Iterator[Problem]:
    """Warn for `REPORTED_S` about messages whose task has run more than once.  Needs events.

    A second run is reported if a worker still had the message.  Otherwise the task must have started `STARTS_MAX` times.  A retry
    does not count, because it is another message.
    """
    repeats_by_name = dict[str, list[_Repeat]]()
    for record in namespace.records_since(time.time() - REPORTED_S):
        if len(record.deliveries) <= 1:
            continue
        runs = _runs_of_one_message(record)
        if len(runs) > 1:
            repeats_by_name.setdefault(record.name, []).append((record, runs))

    liveness = Liveness(namespace.snapshot)
    for repeats in repeats_by_name.values():
        kept = [(record, runs) for record, runs in repeats if _was_kept(runs[0], runs[1], liveness)]
        if kept:
            yield _early_redelivery(kept, namespace)
            continue

        record, runs = max(repeats, key=lambda repeat: len(repeat[1]))
        if len(runs) >= STARTS_MAX:
            yield _redelivery_loop(record, runs, namespace)


def _early_redelivery(repeats: Sequence[_Repeat], namespace: Namespace) -> Problem:
    """Return one problem for tasks of one kind.  It describes the last of them."""
    record, runs = repeats[-1]
    original, copy = runs[:2]
    if original.due > copy.first:
        reason = "for its ETA"
    elif original.acks_late:
        reason = "while it ran"
    else:
        reason = "before it started"

    interval_s = max(1, round(copy.first - original.first))
    statement = (
        f"{plural(len(repeats), 'call')} of {record.name} ran more than once: the broker delivered the message again "
        f"after {show_duration(interval_s)}, although a worker kept it {reason}"
    )
    to_do = (
        "With Redis, set `coord_redeliver_after` in all workers, or raise it if a worker was frozen for that long. Otherwise make "
        "the broker's `visibility_timeout` longer than every countdown and run, in all workers; with RabbitMQ, its "
        "`consumer_timeout`. A lost connection has the same effect. A `@singleton_task` drops such copies"
    )
    return Problem("warning", Kind.REPEATED, statement, to_do, namespace.path, about="task", subject=record.id)


def _redelivery_loop(record: TaskRecord, runs: Sequence[Delivery], namespace: Namespace) -> Problem:
    *earlier, last = runs
    has_worker_survived = any(run.end for run in earlier)
    cause = "its process is killed, or it rejects its message" if has_worker_survived else "its worker dies"
    statement = f"One call of {record.name} has been started again and again: each time {cause}, and it goes back to the queue"
    to_do = (
        f"The last start was {ago(last.started)} ago. Check its arguments and its use of memory. To end the loop: "
        f"`{command_line('celery -A APP control revoke', record.id)}`"
    )
    return Problem("warning", Kind.REPEATED, statement, to_do, namespace.path, about="task", subject=record.id)


def _runs_of_one_message(record: TaskRecord) -> list[Delivery]:
    """Return the deliveries that have called the task's body, for the message that has the most."""
    most_runs = list[Delivery]()
    for (_, sent_at), deliveries in grouped(record.deliveries, attrgetter("retries", "sent")).items():
        if not sent_at and not any(delivery.redelivered for delivery in deliveries):
            continue  # these may be separate calls with the same id
        runs = [delivery for delivery in deliveries if _is_known_to_have_run(delivery)]
        runs = [run for run in runs if not run.details.comes_again]  # after these, coord has sent the task again, not the broker
        if len(runs) > len(most_runs):
            most_runs = runs
    return sorted(most_runs, key=attrgetter("first"))


def _is_known_to_have_run(delivery: Delivery) -> bool:
    """Return whether a delivery is known to have called the task's body."""
    if not delivery.started or delivery.details.not_run:
        return False
    if delivery.locks:
        return bool(delivery.end)  # until it has ended, it may yet be dropped as a copy
    return True


def _was_kept(original: Delivery, copy: Delivery, liveness: Liveness) -> bool:
    """Return whether a worker still had the message when the broker delivered it again."""
    if original.end:
        return original.last > copy.first
    has_all_events = original.last > original.worker.gap
    return liveness.is_alive(original.worker) and has_all_events
