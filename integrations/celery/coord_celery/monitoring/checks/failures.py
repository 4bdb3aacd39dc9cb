"""Tasks that end without a success."""

import time
from collections.abc import Iterator, Mapping
from operator import attrgetter

from coord_celery.monitoring.history import TaskRecord
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import (
    LATE_S,
    LONG_S,
    Kind,
    Level,
    Problem,
    ago,
    explain_error,
    plural,
    quoted,
)
from coord_celery.monitoring.states import RECENT_S
from coord_celery.monitoring.statistics import grouped
from coord_celery.monitoring.task_info import PENDING, State
from coord_celery.paths import WORKFLOW_TASK
from coord_celery.reports.outcomes import LETTERS, RECENT_MAX, Outcome, Run, Runs
from coord_celery.reports.pacing import success_delay_s

#: This many failures of a task in a row are reported at once.  Fewer are reported when the last one is `LATE_S` old.  A task is
#: also reported if it has failed in a tenth of its last runs, and either still fails or has done so in this many spells.
FAILURES = 3
#: Fewer failures than this can all be on one worker by chance.
FAILURES_ON_ONE_WORKER = 10
#: A task whose last run has failed is reported for this many seconds, which covers a weekend.
FAILED_S = 3 * 86_400.0
#: A single failure is a warning for this many seconds, which covers a night.  Then it is a notice.
WARNED_S = 12 * 3_600.0
#: A task is reported if it has been retried this many times: after an error, and without one, as a task that polls.
RETRIES, POLLS = 5, 100

#: For each outcome that is neither a success nor a failure: what has happened to the calls, and the advice.
_NOT_RUN: Mapping[str, tuple[str, str]] = {
    Outcome.REVOKED: (
        "were revoked",
        "Find what calls `revoke` or `celery coord purge`. Workers also drop a new call that has the id of a revoked one",
    ),
    Outcome.SKIPPED: ("were skipped", "Its options say to skip a call whose lock or limit is not free"),
    Outcome.RETRIED: ("ended with a retry", "Each retry repeats what the task has done before the error"),
    Outcome.IGNORED: ("raised `Ignore`, or replaced themselves", "Check the task's code: it has no result, and no next step"),
}

_COMPARE_WORKERS = "Check whether the two differ in their code, their settings or their machine"


def check_failures(found: Namespace) -> Iterator[Problem]:
    kinds = found.snapshot.runs_by_kind
    missed = [state for states in found.entries.values() for state in states if state.is_missed]
    periodic = {run.task_id for state in missed for run in (state.run, state.earlier_failure) if run}
    internal = dict[str, Run]()
    for name, runs in sorted(kinds.items(), key=lambda each: -getattr(each[1].failure, "at", 0)):
        failure = runs.failure
        if failure is None or failure.at < time.time() - FAILED_S:
            continue
        if name == WORKFLOW_TASK and failure.detail.partition(": ")[0] in kinds:
            continue  # the step is reported, with the name of its task
        what = _describe_failures(runs, failure.at)
        is_missed_run = failure.task_id in periodic
        if failure.is_internal and (what or is_missed_run):
            internal[name] = failure
        elif what and not is_missed_run:
            yield _failing_task(name, what, runs, failure, found)
    if internal:
        yield _failing_backend(internal, found)


def _failing_task(name: str, what: str, runs: Runs, failure: Run, found: Namespace) -> Problem:
    cause, advice = explain_error(failure.detail)
    if workers := _only_failing_worker(runs, found):
        what = f"fails only on {workers[0]}, and {what}"
        advice = f"It succeeds on {workers[1]}. {_COMPARE_WORKERS}"
    to_do = ". ".join(filter(None, (_describe_error(failure, found), advice)))
    return Problem(_level_of(runs, failure), Kind.FAILURES, f"{name} {what}{cause}", to_do, found.path, "kind", name)


def _failing_backend(failures: Mapping[str, Run], found: Namespace) -> Problem:
    """`failures`: by the name of the task, the latest first."""
    name, last = next(iter(failures.items()))
    others = f" and {plural(len(failures) - 1, 'other task', 'other tasks')}" if len(failures) > 1 else ""
    statement = f"Celery could not store or pass on the result of {name}{others}"
    to_do = (
        f"{quoted(last.detail)}, {ago(last.at)} ago. The error came from outside the task's code, which may have done its "
        "work. Check the result backend, the broker for the next step of a chain, and hooks such as `on_success`"
    )
    level = _level_of(found.snapshot.runs_by_kind[name], last)
    return Problem(level, Kind.RESULT_BACKEND, statement, to_do, found.path, "kind", name)


def _level_of(runs: Runs, failure: Run) -> Level:
    keeps_failing = runs.recent.endswith("ff")
    if keeps_failing or failure.at > time.time() - WARNED_S:
        return "warning"
    return "notice"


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
    is_often = runs.fails_often and failed_at > time.time() - reported_s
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
    """Report an outcome that has left a task without a success, and frequent retries after errors."""
    for name, runs in found.snapshot.runs_by_kind.items():
        last = runs.other
        if last is None or last.outcome not in _NOT_RUN:
            continue
        if last.at < time.time() - LONG_S or name == WORKFLOW_TASK:
            continue
        if last.outcome == Outcome.RETRIED and not last.detail:
            continue  # a retry without an exception: the task polls
        yield from _check_other_outcome(name, runs, last, found)


def _check_other_outcome(name: str, runs: Runs, last: Run, found: Namespace) -> Iterator[Problem]:
    letter = LETTERS[last.outcome]
    what, to_do = _NOT_RUN[last.outcome]
    if last.detail:
        to_do = f"{quoted(last.detail)}. {to_do}"
    *earlier, in_a_row = (spell.count(letter) for spell in runs.ends.split("s"))
    is_long_spell = in_a_row >= max(FAILURES, 2 * max(earlier, default=0))
    number, total = runs.ends.count(letter), len(runs.ends)
    if is_long_spell and _lacks_success(runs, last, workers=len(found.snapshot.workers)):
        since = f"for {ago(runs.success.at)}" if runs.success else "yet"
        statement = f"{name} has not succeeded {since}: {in_a_row} of its last runs {what}"
        has_lasted = runs.success is not None and runs.success.at < time.time() - LONG_S - 2 * runs.longest
        yield Problem("warning" if has_lasted else "notice", Kind.NOT_RUN, statement, to_do, found.path, "kind", name)
    elif last.outcome == Outcome.RETRIED and number >= max(FAILURES, total / 5):
        statement = f"{number} of the last {total} runs of {name} {what} after an error"
        yield Problem("notice", Kind.NOT_RUN, statement, to_do, found.path, "kind", name)


def _lacks_success(runs: Runs, last: Run, *, workers: int) -> bool:
    if runs.success is None:
        return last.outcome != Outcome.IGNORED  # some tasks always end with `Ignore`
    expected_at = runs.success.at + LATE_S + 2 * runs.longest
    would_be_stored = expected_at < time.time() - success_delay_s(workers)
    return last.at > expected_at and would_be_stored
