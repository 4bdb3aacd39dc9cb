"""What has changed lately: the configuration of workers, their starts, and with `coord_events_logs` what they log.

A problem lists the changes of its own task.  A new log message is a notice itself, while it goes on.
"""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter

from coord_celery.cluster.paths import resource_at
from coord_celery.watching.monitoring.history import History
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import LATE_S, LONG_S, REPORTED_S, Kind, Problem, ago, first_names, quoted
from coord_celery.watching.monitoring.states import RECENT_S
from coord_celery.watching.monitoring.statistics import grouped
from coord_celery.watching.reports.configuration import PACKAGES, SETTINGS, ChangedOption

#: A message is a change if it is logged this many times, and twice as often as in any earlier burst.
MESSAGES_MIN = 3
#: A problem lists up to this many changes of its task, from the last `REPORTED_S`.
LISTED_MAX = 3


@dataclass(frozen=True, slots=True)
class Change:
    at: float
    namespace: str
    #: The name of the task; "" if it can affect all.
    task: str
    #: A sentence without its full stop.
    text: str
    #: For a log message that goes on: where to find it.
    advice: str = ""
    #: For a message that a task has logged: its text, which can have the task's arguments.
    excerpt: str = ""


def changes_of(namespace: Namespace) -> list[Change]:
    """Return the changes of the last day, causes before their effects."""
    changes = list(_configuration_changes(namespace))
    for history in namespace.histories.values():
        changes += _new_log_messages(history, namespace)
    changes += _worker_starts(namespace)
    return [change for change in changes if change.at > time.time() - RECENT_S]


def with_changes(namespace: Namespace, problems: Sequence[Problem], changes: Sequence[Change]) -> Iterator[Problem]:
    """Yield the problems with the changes of their tasks, and notices for other new log messages.

    `problems`: the worst first.  Only the first problem of a task lists its changes.
    """
    recent = (change for change in changes if change.at > time.time() - REPORTED_S)
    changes_by_task = grouped(recent, attrgetter("task"))
    general_changes = changes_by_task.pop("", [])

    for problem in problems:
        task_changes = changes_by_task.pop(_task_of(problem, namespace), [])
        yield _with_listed(problem, task_changes)

    # The remaining tasks have no problem.
    for task_changes in changes_by_task.values():
        log_messages = [change for change in task_changes if change.advice]
        if log_messages:
            task_changes.remove(log_messages[0])
            yield _with_listed(_notice_of(log_messages[0]), task_changes)

    for change in general_changes:
        if change.advice:
            yield _notice_of(change)


def _with_listed(problem: Problem, changes: Sequence[Change]) -> Problem:
    lines = tuple(f"Changed {ago(change.at)} ago: {change.text}" for change in changes[:LISTED_MAX])
    return replace(problem, changes=lines)


def _notice_of(message: Change) -> Problem:
    to_do = f"That started {ago(message.at)} ago. {message.advice}"
    if message.task:
        return Problem("notice", Kind.LOGGED, message.text, to_do, message.namespace, about="kind", subject=message.task)
    return Problem("notice", Kind.LOGGED, message.text, to_do, message.namespace, about="workers")


def _task_of(problem: Problem, namespace: Namespace) -> str:
    """Return the name of the problem's task; "" if it has none."""
    if problem.about == "kind":
        return problem.subject
    if problem.about == "task":
        record = namespace.record_of(problem.subject)
        if record is not None:
            return record.name
    if problem.about == "lock":
        resource = resource_at(problem.subject)
        if resource is not None:
            return resource.task
    return problem.task


def _configuration_changes(namespace: Namespace) -> Iterator[Change]:
    """Yield the changes of settings, options and packages, the newest first.

    A worker is compared with the last one that had the same queues.  Workers store only numbers, names and the server of a URL.  So
    a change of code, of the app's own settings, of `task_queues`, or of a route that is a plain string is not noticed.
    """
    # The workers of each set of queues report the same change.  Only the latest report is kept.
    oldest_first = sorted(namespace.snapshot.changed_options, key=attrgetter("at"))
    distinct = {(option.subject, option.name, option.old, option.new): option for option in oldest_first}
    newest_first = sorted(distinct.values(), key=lambda option: (-option.at, option.subject == PACKAGES))

    for (at, worker, subject), options in grouped(newest_first, attrgetter("at", "worker", "subject")).items():
        task = "" if subject in (SETTINGS, PACKAGES) else subject
        opening = f"{task} now has" if task else "Workers now have"
        values = first_names([_describe_option(option) for option in options], most=6)
        yield Change(at, namespace.path, task=task, text=f"{opening} {values}, as reported by {worker}")


def _describe_option(option: ChangedOption) -> str:
    if option.subject == PACKAGES:
        separator = " "
        unset = "not installed"
    else:
        separator = "="
        unset = "the default"

    old = quoted(option.old) if option.old else unset
    if not option.new:
        return f"no {quoted(option.name)} (was {old})"
    return f"{quoted(option.name + separator + option.new)} (was {old})"


def _worker_starts(namespace: Namespace) -> Iterator[Change]:
    """Report the latest workers that have joined a running app.  That is all that is known of a deploy which only changes code."""
    starts = dict[str, float]()
    for worker in namespace.snapshot.workers:
        if worker.info and worker.since:
            starts[worker.info.name] = worker.since
    if not starts:
        return

    last_start = max(starts.values())
    deploy_start = max(last_start - LONG_S, namespace.snapshot.recorded_since + LATE_S)
    names = sorted(name for name, started_at in starts.items() if started_at > deploy_start)
    if not names:
        return

    opening = f"The worker {names[0]} has" if len(names) == 1 else f"The workers {first_names(names)} have"
    yield Change(last_start, namespace.path, task="", text=f"{opening} started, or connected again")


def _new_log_messages(history: History, namespace: Namespace) -> Iterator[Change]:
    """Yield the messages that were logged `MESSAGES_MIN` times in a burst, and twice as often as in any earlier burst.

    A pause of `logs.PAUSE_S` ends a burst.  Until an earlier burst is recorded, an app's usual warnings can seem new.
    """
    report_starts = [report.since for report in namespace.snapshot.reports.values()]
    recorded_since = max(history.since, history.logs.since, *report_starts)
    errors_first = sorted(history.logs.bursts.items(), key=lambda item: (not item[0].is_error, -item[1].last))

    for source, burst in errors_first:
        if burst.number < max(MESSAGES_MIN, 2 * burst.usual):
            continue
        # The longest silence to expect while the message goes on: three times its mean interval, and a margin.
        silence_s = LATE_S + 3 * (burst.last - burst.first) / burst.number
        if burst.first < recorded_since + silence_s:
            continue  # it may always have been logged

        severity = "errors" if source.is_error else "warnings"
        text = f"A worker has begun to log {severity} like {quoted(burst.text)}"
        excerpt = ""
        if source.name:
            text = f"{source.name} has begun to log {severity} in {quoted(source.place.partition(' ')[0])}"
            excerpt = burst.text
        advice = ""
        if burst.last > time.time() - silence_s:
            advice = f"The logger {quoted(source.logger)} has had {burst.number:,} of them, the last on {burst.host}"
        yield Change(burst.first, namespace.path, task=source.name, text=text, advice=advice, excerpt=excerpt)
