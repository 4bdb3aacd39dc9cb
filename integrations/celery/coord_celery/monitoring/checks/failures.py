"""Tasks that end without a success."""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from operator import attrgetter

from coord_celery.monitoring.history import TaskRecord
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import (
    LATE_S,
    LONG_S,
    REPORTED_S,
    Kind,
    Level,
    Problem,
    ago,
    explain_error,
    first_names,
    plural,
    quoted,
)
from coord_celery.monitoring.states import RECENT_S
from coord_celery.monitoring.statistics import grouped
from coord_celery.monitoring.task_info import PENDING, State
from coord_celery.paths import WORKFLOW_TASK
from coord_celery.reports.outcomes import LETTERS, RECENT_MAX, Outcome, Run, Runs

#: This many failures of a task in a row are reported at once.  Fewer are reported when the last one is `LATE_S` old.  A task is
#: also reported if it has failed in a tenth of its last runs, and still fails, or has begun to fail at least this many times.
FAILURES = 3
#: Fewer failures than this can all be on one worker by chance.
FAILURES_ON_ONE_WORKER = 10
#: A single failure is a notice at once if failures were this many times rarer before.
RARER = 10
#: A task whose last run has failed is reported for this many seconds, which covers a weekend.
FAILED_S = 3 * 86_400.0
#: A task is reported if it has been retried this many times: after an error, and without one, as a task that polls.
RETRIES, POLLS = 5, 100

#: For each outcome that is neither a success nor a failure: what has happened to the calls, and the advice.
_NOT_RUN: Mapping[str, tuple[str, str]] = {
    Outcome.REVOKED: ("were revoked", "Find what calls `revoke`. Workers also drop a new call that has the id of a revoked one"),
    Outcome.SKIPPED: ("were skipped", "Its options say to skip a call whose lock or limit is not free"),
    Outcome.RETRIED: ("ended with a retry", "Each retry repeats what the task has done before the error"),
    Outcome.IGNORED: ("raised `Ignore`, or replaced themselves", "Check the task's code: it has no result, and no next step"),
}

_COMPARE_WORKERS = "Check whether the two differ in their code, their settings or their machine"


def check_failures(found: Namespace) -> Iterator[Problem]:
    kinds, now = found.snapshot.runs_by_kind, time.time()
    periodic = {state.run.task_id for states in found.entries.values() for state in states if state.is_missed and state.run}
    internal, by_error = dict[str, Run](), defaultdict[str, list[Problem]](list)
    for name, runs in sorted(kinds.items(), key=lambda each: -getattr(each[1].failure, "at", 0)):
        failure = runs.failure
        if failure is None or failure.at < now - FAILED_S:
            continue
        if name == WORKFLOW_TASK and failure.detail.partition(": ")[0] in kinds:
            continue  # the step is reported, with the name of its task
        what = _describe_failures(runs, failure.at)
        if not what and failure.task_id not in periodic and _has_begun_to_fail(runs, failure):
            statement = f"{name} has begun to fail: {plural(runs.recent.count('f'), 'time', 'times')}, last {ago(failure.at)} ago"
            yield Problem("notice", Kind.FAILURES, statement, _describe_error(failure, found), found.path, "kind", name)
        elif failure.is_internal and (what or failure.task_id in periodic):
            internal[name] = failure
        elif what:
            cause, advice = explain_error(failure.detail)
            if workers := _only_failing_worker(runs, found):
                what, advice = f"fails only on {workers[0]}, and {what}", f"It succeeds on {workers[1]}. {_COMPARE_WORKERS}"
            to_do = ". ".join(filter(None, (_describe_error(failure, found), advice)))
            # Without events, only the type of an exception is known.
            has_text = "(" in failure.detail.removesuffix("()") and "TimeLimitExceeded" not in failure.detail
            error = failure.detail if has_text and failure.at > now - LONG_S and not (workers or cause) else name
            by_error[error].append(Problem("warning", Kind.FAILURES, f"{name} {what}{cause}", to_do, found.path, "kind", name))
    for error, (first, *more) in by_error.items():
        statement = f"{first_names([each.subject for each in (first, *more)])} fail with the same error: {quoted(error)}"
        if more:
            to_do = f"{_first_to_fail(error, found)}They may share a service or a setting, or one may leak what their process needs"
            yield replace(first, kind=Kind.SHARED_ERROR, statement=statement, to_do=f"{to_do}. {first.statement}")
        elif getattr(kinds[first.subject].failure, "task_id", "") not in periodic:
            yield first
    if internal:
        name, last = next(iter(internal.items()))
        others = f" and {plural(len(internal) - 1, 'other task', 'other tasks')}" if len(internal) > 1 else ""
        to_do = (
            f"{quoted(last.detail)}, {ago(last.at)} ago. The error came from outside the task's code, which may have done its "
            "work. Check the result backend, the broker for the next step of a chain, and hooks such as `on_success`"
        )
        statement = f"Celery could not store or pass on the result of {name}{others}"
        yield Problem("warning", Kind.RESULT_BACKEND, statement, to_do, found.path, "kind", name)


def _first_to_fail(error: str, found: Namespace) -> str:
    """Return a sentence with the kind that had this error first in the last hour; "" without events."""
    since = time.time() - REPORTED_S
    first = min(
        (task for task in found.tasks if task.exception.startswith(error) and task.since > since),
        key=attrgetter("since"),
        default=None,
    )
    return "" if first is None else f"{first.name} had it first, {ago(first.since)} ago. "


def _has_begun_to_fail(runs: Runs, failure: Run) -> bool:
    """Whether it has just failed, and its last runs have `RARER` times the share of failures of its earlier ones."""
    recent, successes = runs.recent.count("f"), runs.counts.get(Outcome.SUCCEEDED, 0)
    earlier = runs.counts.get(Outcome.FAILED, 0) + runs.counts.get(Outcome.EXPIRED, 0) - recent
    return failure.at > time.time() - LATE_S and successes >= RARER and recent * successes > RARER * earlier * len(runs.recent)


def _describe_error(failure: Run, found: Namespace) -> str:
    error = "It expired before a worker could start it" if failure.outcome == Outcome.EXPIRED else quoted(failure.detail)
    record = found.record_of(failure.task_id)
    return f"{error}, for the arguments {quoted(record.arguments)}" if record and record.arguments else error


def _only_failing_worker(runs: Runs, found: Namespace) -> tuple[str, str] | None:
    """If all recent failures were on one worker, and another one succeeds, return the names of the two."""
    names = {worker.info.id: worker.info.name for worker in found.snapshot.workers if worker.info is not None}
    failing, succeeding = (names.get(run.worker) if run else None for run in (runs.failure, runs.success))
    is_only = "s" in runs.recent.partition("f")[2] and runs.failed_there >= max(FAILURES_ON_ONE_WORKER, runs.recent.count("f"))
    return (failing, succeeding) if is_only and failing and succeeding and failing != succeeding else None


def _describe_failures(runs: Runs, failed_at: float) -> str:
    """Return how a kind of task fails; "" if that is no problem."""
    is_last = runs.success is None or runs.success.at < failed_at
    in_a_row = max(1, len(runs.recent) - len(runs.recent.rstrip("f"))) if is_last else 0
    failed, beginnings = runs.recent.count("f"), f"s{runs.recent}".count("sf")
    # A task that fails now and then also does so several times in a row.
    is_chance = beginnings > FAILURES and "f" * (in_a_row // 2) in runs.recent.rstrip("f") and failed_at > time.time() - LATE_S
    if (in_a_row >= FAILURES and not is_chance) or (in_a_row and failed_at < time.time() - LATE_S):
        number = f"{'at least ' if in_a_row >= RECENT_MAX else ''}{in_a_row}"
        return f"has failed {number} times in a row, last {ago(failed_at)} ago" if in_a_row > 1 else f"failed {ago(failed_at)} ago"
    # One outage that is over is no problem.  But a broken worker looks like one, because its failures are stored in batches.
    reported_s = RECENT_S if beginnings >= FAILURES else LATE_S
    is_often = failed >= max(FAILURES, len(runs.recent) / 10) and failed_at > time.time() - reported_s
    return f"has failed in {failed} of its last {len(runs.recent)} runs, last {ago(failed_at)} ago" if is_often else ""


def check_retries(found: Namespace) -> Iterator[Problem]:
    retried = (task for task in found.tasks if task.retries >= RETRIES and task.state in (State.RUNNING, *PENDING))
    errors = {task.id: (task, _last_error(found.record_of(task.id))) for task in retried}
    often = (task for task, error in errors.values() if error or task.retries >= POLLS)
    for name, tasks in grouped(sorted(often, key=attrgetter("retries"), reverse=True), attrgetter("name")).items():
        statement = f"{plural(len(tasks), 'task', 'tasks')} of {name} {'is' if len(tasks) == 1 else 'are'} retried again and again"
        exception = next((f": {quoted(error)}" for task in tasks if (error := errors[task.id][1])), "")
        yield Problem(
            "warning", Kind.RETRIES, statement, f"Up to retry {tasks[0].retries:,}{exception}", found.path, "task", tasks[0].id
        )


def _last_error(record: TaskRecord | None) -> str:
    """Return the exception of a task's last retry.  Celery reports "None" if that had none."""
    retries = (each for each in reversed(record.deliveries if record else ()) if each.end == "task-retried")
    return next(("" if each.exception == "None" else each.exception for each in retries), "")


def check_other_outcomes(found: Namespace) -> Iterator[Problem]:
    """Report an outcome that has become twice as frequent as ever, or has left a task without a success for long.

    Frequent retries are reported even if they are usual.  Those without an exception never are: that task polls.
    """
    now = time.time()
    for name, runs in found.snapshot.runs_by_kind.items():
        last, success = runs.other, runs.success
        if last is None or last.outcome not in _NOT_RUN or last.at < now - LONG_S or name == WORKFLOW_TASK:
            continue
        if (has_error := last.outcome == Outcome.RETRIED) and not last.detail:
            continue
        letter, (what, advice) = LETTERS[last.outcome], _NOT_RUN[last.outcome]
        *earlier, in_a_row = (spell.count(letter) for spell in runs.ends.split("s"))
        number, total = runs.ends.count(letter), len(runs.ends)
        is_unusual = number * sum(runs.counts.values()) >= 2 * runs.counts.get(last.outcome, 0) * total
        # Some tasks always end with `Ignore`.
        is_overdue = last.at > success.at + LATE_S + 2 * runs.longest if success else last.outcome != Outcome.IGNORED
        detail = f"{quoted(last.detail)}. " if last.detail else ""
        if is_overdue and in_a_row >= max(FAILURES, 2 * max(earlier, default=0)):
            since = f"for {ago(success.at)}" if success else "yet"
            statement = f"{name} has not succeeded {since}: {in_a_row} of its last runs {what}"
            level: Level = "warning" if success and success.at < now - LONG_S - 2 * runs.longest else "notice"
            yield Problem(level, Kind.NOT_RUN, statement, detail + advice, found.path, "kind", name)
        elif (is_unusual or has_error) and number >= max(FAILURES, total / 5) and last.at > now - LATE_S:
            statement = (
                f"{number} of the last {total} runs of {name} {what}{' after an error' if has_error else ', far more than usual'}"
            )
            yield Problem("notice", Kind.NOT_RUN, statement, detail + advice, found.path, "kind", name)
