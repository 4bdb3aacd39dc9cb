"""What has changed lately: the configuration of workers, what they log, and how tasks behave.

Most trouble starts with a change.  So a problem lists the changes of its task, and a change that looks harmful is a notice itself.
"""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from operator import attrgetter
from weakref import WeakKeyDictionary

from coord_celery.monitoring.behavior import differences_of
from coord_celery.monitoring.history import History
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import LATE_S, LONG_S, REPORTED_S, Kind, Problem, ago, first_names, quoted
from coord_celery.monitoring.states import RECENT_S
from coord_celery.monitoring.statistics import grouped
from coord_celery.paths import WORKFLOW_TASK, resource_at
from coord_celery.reports.configuration import PACKAGES, SETTINGS, ChangedOption

#: The behavior of this many kinds is compared, those that have run last.
KINDS_MAX = 200
#: The comparison takes at most this share of the time.  In between, its last result is used.
_TIME_SHARE_MAX = 0.03
#: A message is a change if it is logged this many times, and twice as often as in any earlier burst.
MESSAGES_MIN = 3
#: A problem lists this many changes of its task.  The worst one also lists as many that can affect all tasks.
LISTED_MAX = 3


@dataclass(frozen=True, slots=True)
class Change:
    at: float
    namespace: str
    #: The name of the task; "" if it can affect all.
    task: str
    #: A sentence without its full stop.
    text: str
    #: What to do, if it looks harmful and goes on.
    advice: str = ""
    kind: Kind = Kind.BEHAVIOR


_compared = WeakKeyDictionary[History, tuple[float, list[Change]]]()


def changes_of(found: Namespace) -> list[Change]:
    """Return the changes of the last day, causes before their effects."""
    changes = list(_of_configuration(found))
    for history in found.histories.values():
        changes += (*_of_logs(history, found), *_cached_behavior(history, found))
    changes += _of_starts(found)
    return [each for each in changes if each.at > time.time() - RECENT_S]


def with_changes(found: Namespace, problems: Sequence[Problem], changes: Sequence[Change]) -> Iterator[Problem]:
    """Yield the problems, and one for each other task that has a harmful change.  `problems`: the worst first."""
    left = grouped((each for each in changes if each.at > time.time() - REPORTED_S), attrgetter("task"))
    general = left.pop("", [])
    settings = [each for each in general if not each.advice]
    listed = [(problem, left.pop(_task_of(problem, found), [])) for problem in problems]
    for own in (*left.values(), *([each] for each in general)):
        if first := next((each for each in own if each.advice), None):
            to_do = f"That started {ago(first.at)} ago. {first.advice}"
            problem = Problem("notice", first.kind, first.text, to_do, found.path, "kind" if first.task else "workers", first.task)
            listed.append((problem, [each for each in own if each is not first]))
    worst = next((problem for problem, _ in listed if problem.kind is not Kind.UNKNOWN), None)
    for problem, own in listed:
        shown = own[:LISTED_MAX] + (settings[:LISTED_MAX] if problem is worst else [])
        yield replace(problem, changes=tuple(f"Changed {ago(each.at)} ago: {each.text}" for each in shown))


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
        yield Change(burst.first, found.path, source.name, text, advice if burst.last > time.time() - pause_s else "", Kind.LOGGED)


def _cached_behavior(history: History, found: Namespace) -> Iterator[Change]:
    """Visitors share a history, and their paths of its namespace can differ."""
    valid_until_s, changes = _compared.get(history, (0.0, []))
    if time.monotonic() >= valid_until_s:
        started_s, changes = time.thread_time(), list(_of_behavior(history, found))
        _compared[history] = time.monotonic() + (time.thread_time() - started_s) / _TIME_SHARE_MAX, changes
    return (replace(each, namespace=found.path) for each in changes)


def _of_behavior(history: History, found: Namespace) -> Iterator[Change]:
    started = (each for each in reversed(history.tasks.values()) if each.deliveries and each.name != WORKFLOW_TASK)
    for name, records in islice(grouped(started, attrgetter("name")).items(), KINDS_MAX):
        goes_on = records[0].deliveries[-1].last > time.time() - LONG_S
        for since, text, advice, _ in differences_of(records) if name else ():
            caller = "" if records[0].entry else found.describe_caller(name)
            to_do = f"{advice}. It is called{caller}" if caller else advice
            yield Change(since, found.path, name, f"{name} {text}", to_do if advice and goes_on else "")
