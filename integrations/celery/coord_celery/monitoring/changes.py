"""What has changed lately: the configuration of workers, their starts, and with `coord_events_logs` what they log.

A problem lists the changes of its own task.  A new log message is a notice itself, while it goes on.
"""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter

from coord_celery.monitoring.history import History
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import LATE_S, LONG_S, REPORTED_S, Kind, Problem, ago, first_names, quoted
from coord_celery.monitoring.states import RECENT_S
from coord_celery.monitoring.statistics import grouped
from coord_celery.paths import resource_at
from coord_celery.reports.configuration import PACKAGES, SETTINGS, ChangedOption

#: A message is a change if it is logged this many times, and twice as often as in any earlier burst.
MESSAGES_MIN = 3
#: A problem lists this many changes of its task.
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


def changes_of(found: Namespace) -> list[Change]:
    """Return the changes of the last day, causes before their effects."""
    changes = list(_of_configuration(found))
    for history in found.histories.values():
        changes += _of_logs(history, found)
    changes += _of_starts(found)
    return [each for each in changes if each.at > time.time() - RECENT_S]


def with_changes(found: Namespace, problems: Sequence[Problem], changes: Sequence[Change]) -> Iterator[Problem]:
    """Yield the problems with the changes of their tasks, and notices for other new log messages.  `problems`: the worst first."""
    by_task = grouped((each for each in changes if each.at > time.time() - REPORTED_S), attrgetter("task"))
    general = by_task.pop("", [])
    for problem in problems:
        yield _with_listed(problem, by_task.pop(_task_of(problem, found), []))
    for own in by_task.values():
        if logged := next((each for each in own if each.advice), None):
            own.remove(logged)
            yield _with_listed(_notice_of(logged), own)
    yield from (_notice_of(each) for each in general if each.advice)


def _with_listed(problem: Problem, changes: Sequence[Change]) -> Problem:
    return replace(problem, changes=tuple(f"Changed {ago(each.at)} ago: {each.text}" for each in changes[:LISTED_MAX]))


def _notice_of(logged: Change) -> Problem:
    to_do = f"That started {ago(logged.at)} ago. {logged.advice}"
    return Problem("notice", Kind.LOGGED, logged.text, to_do, logged.namespace, "kind" if logged.task else "workers", logged.task)


def _task_of(problem: Problem, found: Namespace) -> str:
    if problem.about == "task" and (record := found.record_of(problem.subject)):
        return record.name
    if problem.about == "lock" and (resource := resource_at(problem.subject)):
        return resource.task
    return problem.subject if problem.about == "kind" else problem.task


def _of_configuration(found: Namespace) -> Iterator[Change]:
    """The workers of all queues report the same change."""
    in_order = sorted(found.snapshot.changed_options, key=attrgetter("at"))
    distinct = {(each.subject, each.name, each.old, each.new): each for each in in_order}.values()
    newest_first = sorted(distinct, key=lambda each: (-each.at, each.subject == PACKAGES))
    for (at, worker, subject), options in grouped(newest_first, attrgetter("at", "worker", "subject")).items():
        task = "" if subject in (SETTINGS, PACKAGES) else subject
        whose = f"{task} now has" if task else "Workers now have"
        yield Change(at, found.path, task, f"{whose} {first_names(list(map(_describe, options)), 6)}, as reported by {worker}")


def _of_starts(found: Namespace) -> Iterator[Change]:
    """Report the latest workers that have joined a running app.  That is all that is known of a deploy which only changes code."""
    starts = {each.info.name: each.since for each in found.snapshot.workers if each.info and each.since}
    last = max(starts.values(), default=0)
    if names := sorted(
        name for name, since in starts.items() if since > max(last - LONG_S, found.snapshot.recorded_since + LATE_S)
    ):
        which = f"The worker {names[0]} has" if len(names) == 1 else f"The workers {first_names(names)} have"
        yield Change(last, found.path, "", f"{which} started, or connected again")


def _describe(option: ChangedOption) -> str:
    sign, unset = (" ", "not installed") if option.subject == PACKAGES else ("=", "the default")
    new = quoted(option.name + sign + option.new) if option.new else f"no {quoted(option.name)}"
    return f"{new} (was {quoted(option.old) if option.old else unset})"


def _of_logs(history: History, found: Namespace) -> Iterator[Change]:
    since = max(history.since, history.logs.since, *(report.since for report in found.snapshot.reports.values()))
    for source, burst in sorted(history.logs.bursts.items(), key=lambda each: (not each[0].is_error, -each[1].last)):
        if burst.number < max(MESSAGES_MIN, 2 * burst.usual):
            continue
        pause_s = LATE_S + 3 * (burst.last - burst.first) / burst.number
        if burst.first < since + pause_s:
            continue  # it may always have been logged
        who, what = source.name or "A worker", "errors" if source.is_error else "warnings"
        text = f"{who} has begun to log {what} like {quoted(burst.text)}"
        advice = f"The logger {quoted(source.logger)} has had {burst.number:,} of them, the last on {burst.host}"
        yield Change(burst.first, found.path, source.name, text, advice if burst.last > time.time() - pause_s else "")
