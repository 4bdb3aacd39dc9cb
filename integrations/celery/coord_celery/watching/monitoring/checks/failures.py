"""Tasks that end without a success."""

import time
from collections.abc import Iterator, Mapping
from operator import attrgetter

from coord_celery.cluster.paths import WORKFLOW_TASK
from coord_celery.watching.monitoring.arguments import shown_error, shown_key
from coord_celery.watching.monitoring.history import TaskRecord
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import LATE_S, LONG_S, Kind, Level, Problem, ago, explain_error, quoted, quoted_detail
from coord_celery.watching.monitoring.states import RECENT_S
from coord_celery.watching.monitoring.statistics import grouped
from coord_celery.watching.monitoring.task_info import PENDING, State
from coord_celery.watching.reports.outcomes import LETTERS, RECENT_MAX, Outcome, Run, Runs, time_of
from coord_celery.watching.reports.pacing import success_delay_s
from coord_celery.worker.stopped_tasks import STOPPED_BY_COORD
from coord_core.text import plural

#: This many failures in a row are reported at once.  With this many separate streaks of failures, a task fails now and then.
FAILURES = 3
#: Fewer failures than this can all be on one worker by chance.
FAILURES_ON_ONE_WORKER = 10
#: A task whose last run has failed is reported for this many seconds, which covers a weekend.
FAILED_S = 3 * 86_400.0
#: A single failure is a warning for this many seconds, which covers a night.  Then it is a notice.
WARNED_S = 12 * 3_600.0
#: A call is reported if it has been retried this many times, and the last retry followed an error.
RETRIES = 5
#: A call that is retried without an error polls for something.  It is reported after this many retries.
POLLS = 100

#: For each outcome that is neither a success nor a failure: what has happened to the calls, and the advice.
_NOT_RUN: Mapping[str, tuple[str, str]] = {
    Outcome.REVOKED: (
        "were revoked",
        "Find what calls `revoke`, or the plugin's command `purge`. Workers also drop a new call that has the id of a revoked one",
    ),
    Outcome.SKIPPED: ("were skipped", "Its options say to skip a call whose lock or limit is not free"),
    Outcome.RETRIED: ("ended with a retry", "Each retry repeats what the task has done before the error"),
    Outcome.IGNORED: ("raised `Ignore`, or replaced themselves", "Check the task's code: it has no result, and no next step"),
}

_COMPARE_WORKERS = "Check whether the two differ in their code, their settings or their machine"


def check_failures(namespace: Namespace) -> Iterator[Problem]:
    """Report each kind of task that fails or expires.  It is reported if it has failed:

    - `FAILURES` times in a row;
    - once, with no success in the next `LATE_S`; or
    - in a tenth of its last `RECENT_MAX` runs, and at least three times.

    This is a warning for up to `FAILED_S`.  After `WARNED_S`, a single failure is only a notice.  Errors from outside the tasks'
    code, as a rule from the result backend, are reported together as one problem.

    With hundreds of workers, it can take minutes to notice a task that fails in only some of its runs.  In the pool `threads`, a
    broken result backend looks like tasks that hang, until the worker is restarted.  In the pool `prefork`, Celery replaces an
    exception that cannot be pickled with a base class, and only the traceback has the original.
    """
    runs_by_kind = namespace.snapshot.runs_by_kind
    missed_run_ids = _missed_run_ids(namespace)
    internal_failures = dict[str, Run]()

    latest_first = sorted(runs_by_kind.items(), key=lambda item: -time_of(item[1].failure))
    for name, runs in latest_first:
        failure = runs.failure
        if failure is None or failure.at < time.time() - FAILED_S:
            continue
        if name == WORKFLOW_TASK and failure.detail.partition(": ")[0] in runs_by_kind:
            continue  # the step is reported, with the name of its task

        description = _describe_failures(runs, failure.at)
        is_missed_run = failure.task_id in missed_run_ids
        if not description and not is_missed_run:
            continue
        if failure.is_internal:
            internal_failures[name] = failure
        elif not is_missed_run:
            yield _failing_task(name, description, runs, failure, namespace)

    if internal_failures:
        yield _failing_backend(internal_failures, namespace)


def _missed_run_ids(namespace: Namespace) -> set[str]:
    """Return the ids of the tasks that `periodic.py` reports."""
    task_ids = set[str]()
    for states in namespace.entries.values():
        for state in states:
            if state.is_missed:
                task_ids.update(run.task_id for run in (state.run, state.earlier_failure) if run)
    return task_ids


def _failing_task(name: str, description: str, runs: Runs, failure: Run, namespace: Namespace) -> Problem:
    cause, advice = explain_error(failure.detail)
    if workers := _only_failing_worker(runs, namespace):
        failing, succeeding = workers
        description = f"fails only on {failing}, and {description}"
        advice = f"It succeeds on {succeeding}. {_COMPARE_WORKERS}"

    statement = f"{name} {description}{cause}"
    to_do = _describe_error(failure, namespace)
    if advice:
        to_do += f". {advice}"
    return Problem(_level_of(runs, failure), Kind.FAILURES, statement, to_do, namespace.path, about="kind", subject=name)


def _failing_backend(failures: Mapping[str, Run], namespace: Namespace) -> Problem:
    """`failures`: by the name of the task, the latest first."""
    name, last = next(iter(failures.items()))
    statement = f"Celery could not store or pass on the result of {name}"
    if len(failures) > 1:
        statement += f" and {plural(len(failures) - 1, 'other task')}"

    to_do = (
        f"{quoted_detail(last.detail)}, {ago(last.at)} ago. The error came from outside the task's code, which may have done its "
        "work. Check the result backend, the broker for the next step of a chain, and hooks such as `on_success`"
    )
    level = _level_of(namespace.snapshot.runs_by_kind[name], last)
    return Problem(level, Kind.RESULT_BACKEND, statement, to_do, namespace.path, about="kind", subject=name)


def _level_of(runs: Runs, failure: Run) -> Level:
    keeps_failing = runs.recent.endswith("ff")
    if keeps_failing or failure.at > time.time() - WARNED_S:
        return "warning"
    return "notice"


def _describe_error(failure: Run, namespace: Namespace) -> str:
    error = quoted_detail(failure.detail)
    if failure.outcome == Outcome.EXPIRED:
        error = "It expired before a worker could start it"

    record = namespace.record_of(failure.task_id)
    if record and record.key:
        key = record.key if record.name == WORKFLOW_TASK else shown_key(record.key)
        return f"{error}, for the key {quoted(key)}"
    return error


def _only_failing_worker(runs: Runs, namespace: Namespace) -> tuple[str, str] | None:
    """If all recent failures were on one worker, and another one succeeds, return the names of the two."""
    if runs.failure is None or runs.success is None:
        return None
    if runs.failed_there < max(FAILURES_ON_ONE_WORKER, runs.recent.count("f")):
        return None
    _, _, after_first_failure = runs.recent.partition("f")
    if "s" not in after_first_failure:
        return None

    names = {worker.info.id: worker.info.name for worker in namespace.snapshot.workers if worker.info is not None}
    failing = names.get(runs.failure.worker)
    succeeding = names.get(runs.success.worker)
    if not failing or not succeeding:
        return None
    if failing == succeeding:
        return None
    return failing, succeeding


def _describe_failures(runs: Runs, failed_at: float) -> str:
    """Return how a kind of task fails; "" if that is no problem."""
    if _is_failing_now(runs, failed_at):
        in_a_row = _failures_in_a_row(runs)
        if in_a_row <= 1:
            return f"failed {ago(failed_at)} ago"
        if in_a_row >= RECENT_MAX:
            return f"has failed at least {in_a_row} times in a row, last {ago(failed_at)} ago"
        return f"has failed {in_a_row} times in a row, last {ago(failed_at)} ago"

    # One outage that is over is no problem.  It is still reported briefly, because a broken worker looks the same: its failures
    # are stored in batches.
    reported_s = RECENT_S if _failure_streaks(runs) >= FAILURES else LATE_S
    if runs.fails_often and failed_at > time.time() - reported_s:
        return f"has failed in {runs.recent.count('f')} of its last {len(runs.recent)} runs, last {ago(failed_at)} ago"
    return ""


def _is_failing_now(runs: Runs, failed_at: float) -> bool:
    """Return whether the failures since the last success are old enough, or many enough, to be reported."""
    if runs.success is not None and runs.success.at >= failed_at:
        return False
    late_before = time.time() - LATE_S
    if failed_at < late_before:
        return True

    in_a_row = _failures_in_a_row(runs)
    if in_a_row < FAILURES:
        return False
    if failed_at > late_before and _failure_streaks(runs) > FAILURES:
        # A task that fails now and then has streaks by chance.  This one counts only if no earlier one was half as long.
        half_streak = "f" * (in_a_row // 2)
        return half_streak not in runs.recent.rstrip("f")
    return True


def _failures_in_a_row(runs: Runs) -> int:
    return len(runs.recent) - len(runs.recent.rstrip("f"))


def _failure_streaks(runs: Runs) -> int:
    """Return how many separate streaks of failures the recent runs have."""
    return f"s{runs.recent}".count("sf")


def check_retries(namespace: Namespace) -> Iterator[Problem]:
    """Warn about unfinished calls with `RETRIES` retries after an error, or `POLLS` without one.  Needs events."""
    retried = []
    errors = dict[str, str]()
    for task in namespace.tasks:
        if task.retries < RETRIES or task.state not in (State.RUNNING, *PENDING):
            continue
        errors[task.id] = _last_error(namespace.record_of(task.id))
        if errors[task.id] or task.retries >= POLLS:
            retried.append(task)

    retried.sort(key=attrgetter("retries"), reverse=True)
    for name, tasks in grouped(retried, attrgetter("name")).items():
        verb = "is" if len(tasks) == 1 else "are"
        statement = f"{plural(len(tasks), 'task')} of {name} {verb} retried again and again"
        to_do = f"Up to retry {tasks[0].retries:,}"
        for task in tasks:
            if errors[task.id]:
                to_do += f": {quoted(shown_error(errors[task.id]))}"
                break
        yield Problem("warning", Kind.RETRIES, statement, to_do, namespace.path, about="task", subject=tasks[0].id)


def _last_error(record: TaskRecord | None) -> str:
    """Return the exception of a task's last retry; "" if it had none."""
    if record is None:
        return ""
    for delivery in reversed(record.deliveries):
        if delivery.end != "task-retried":
            continue
        if delivery.exception == "None":  # Celery's text for a retry without an exception
            return ""
        return delivery.exception
    return ""


def check_other_outcomes(namespace: Namespace) -> Iterator[Problem]:
    """Report each kind of task whose calls are revoked, skipped, ignored or retried instead of succeeding.

    It is a notice if an outcome has occurred `FAILURES` times since the last success, and twice as often as between any earlier
    successes.  It becomes a warning when the last success is older than `LONG_S` plus twice the usual run time.

    It is also a notice if a fifth of the last runs, and at least `FAILURES`, have ended with a retry.  Both problems end `LONG_S`
    after the last such outcome.
    """
    for name, runs in namespace.snapshot.runs_by_kind.items():
        last = runs.other
        if last is None or last.outcome not in _NOT_RUN:
            continue
        if last.at < time.time() - LONG_S or name == WORKFLOW_TASK:
            continue
        if last.outcome == Outcome.RETRIED and not last.detail:
            continue  # a retry without an exception: the task polls
        yield from _check_other_outcome(name, runs, last, namespace)


def _check_other_outcome(name: str, runs: Runs, last: Run, namespace: Namespace) -> Iterator[Problem]:
    letter = LETTERS[last.outcome]
    description, to_do = _NOT_RUN[last.outcome]
    if last.detail.startswith(f"WorkerLostError: {STOPPED_BY_COORD}"):
        _, to_do = explain_error(last.detail)
    if last.detail:
        to_do = f"{quoted_detail(last.detail)}. {to_do}"

    *earlier_streaks, streak = (outcomes.count(letter) for outcomes in runs.ends.split("s"))
    is_long_streak = streak >= max(FAILURES, 2 * max(earlier_streaks, default=0))
    count = runs.ends.count(letter)
    is_frequent = count >= max(FAILURES, len(runs.ends) / 5)

    level: Level = "notice"
    if is_long_streak and _lacks_success(runs, last, workers=len(namespace.snapshot.workers)):
        since = f"for {ago(runs.success.at)}" if runs.success else "yet"
        statement = f"{name} has not succeeded {since}: {streak} of its last runs {description}"
        if runs.success and runs.success.at < time.time() - LONG_S - 2 * runs.longest:
            level = "warning"
    elif is_frequent and last.outcome == Outcome.RETRIED:
        statement = f"{count} of the last {len(runs.ends)} runs of {name} {description} after an error"
    else:
        return
    yield Problem(level, Kind.NOT_RUN, statement, to_do, namespace.path, about="kind", subject=name)


def _lacks_success(runs: Runs, last: Run, *, workers: int) -> bool:
    """Return whether another success should have happened before the last run, and would have been stored by now."""
    if runs.success is None:
        return last.outcome != Outcome.IGNORED  # some tasks always end with `Ignore`
    expected_at = runs.success.at + LATE_S + 2 * runs.longest
    would_be_stored = expected_at < time.time() - success_delay_s(workers)
    return last.at > expected_at and would_be_stored
