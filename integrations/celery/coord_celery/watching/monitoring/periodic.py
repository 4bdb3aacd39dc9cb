"""The one rule for periodic tasks: an entry is *missed* if it has had no success since it was due, for whatever reason.

A failure counts at once.  Otherwise the task gets `LATE_S` to reach a worker, and twice its usual time to succeed.  A `countdown`
adds to that.  Before its first success, it gets the time until it is due again, and at most `FIRST_RUN_S`.

A miss ends only when a run succeeds that the beat has published.  Until then, a new run only changes the cause.  So the alert for
an entry that fails each time keeps firing.  A task that raises `Ignore` or replaces itself counts as a success.

A workflow succeeds with its last step, and fails with any step.  If it ends with a group and stores no results, it has no last
step.  It then counts as a success when it has started, unless a step fails later.

An entry wrongly counts as missed if its workers lack the plugin, or use another namespace.
"""

import math
import time
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from coord_celery.beat.due_times import DUPLICATE
from coord_celery.beat.election import RESTART_S
from coord_celery.cluster.paths import WORKFLOW_TASK
from coord_celery.config.project import Project
from coord_celery.watching.monitoring.problem import (
    LATE_S,
    Kind,
    Level,
    Problem,
    Repair,
    ago,
    explain_error,
    first_names,
    quoted,
    quoted_detail,
)
from coord_celery.watching.monitoring.schedules import Entry, Schedule
from coord_celery.watching.monitoring.snapshot import Snapshot
from coord_celery.watching.reports.outcomes import Outcome, Run, Runs, entry_key, kind_key, shard_path
from coord_celery.worker.membership import BUSY
from coord_core.text import command_line, plural, show_duration

#: An entry that has never succeeded may take this many seconds, unless it is due again earlier.
FIRST_RUN_S = 3600.0
#: An entry that has left the schedule is reported until this many seconds after the first due time that it misses.
REMOVAL_REPORTED_S = 86_400.0
#: A run counts as queued for at most this many seconds: the backlog that seems to hold it up may be in another queue.
_QUEUED_S_MAX = 3600.0
#: Due times that differ by less than this many seconds are the same.
_SAME_DUE_S = 0.01

#: The outcomes of a run that has not ended.
_OPEN = (Outcome.STARTED, Outcome.WAITING, Outcome.DELAYED, Outcome.RETRIED)

# The values of `EntryState.cause`.
_FAILED = "it has failed"
_LOST = "its worker is gone"
_NOT_PUBLISHED = "the beat has not published it"
_NOT_STARTED = "no worker has started it"
_UNSENDABLE = "the beat could not send it"
_DUPLICATE = "an earlier task still has its key"
_SKIPPED = "the beat has skipped it"
_INTERNAL = "Celery could not store or pass on its result"
_RUNS_AGAIN = "it runs again"
_QUEUED_AGAIN = "it is queued again"
_NO_RESULT = "it has ended, and its result is not known"
_OUTCOME_TEXTS: Mapping[str, str] = {
    Outcome.FAILED: _FAILED,
    Outcome.EXPIRED: "it expired before a worker could start it",
    Outcome.REVOKED: "it was revoked",
    Outcome.SKIPPED: "it was skipped",
    Outcome.RETRIED: "it waits for a retry",
    Outcome.STARTED: "it still runs",
    Outcome.WAITING: "it waits for a lock or a limit",
    Outcome.DELAYED: "it waits for its ETA, or for a free worker",
}

#: By `Entry.inactive`: the statement for one entry, the statement for several, and the advice.
_INACTIVE = {
    "removed": (
        "periodic task has left the schedule",
        "periodic tasks have left the schedule",
        "check `beat_schedule`, and the beat's log for a refused entry",
    ),
    "disabled": ("periodic task is disabled", "periodic tasks are disabled", "run {enable}"),
}

_IF_LOST = "If its message is lost, run {run}"
_ADVICE = {
    _OUTCOME_TEXTS[Outcome.RETRIED]: _IF_LOST,
    _OUTCOME_TEXTS[Outcome.WAITING]: _IF_LOST,
    _OUTCOME_TEXTS[Outcome.DELAYED]: _IF_LOST,
    _OUTCOME_TEXTS[Outcome.EXPIRED]: "Give it a longer `expires`, or more workers",
    _OUTCOME_TEXTS[Outcome.STARTED]: "If it hangs, stop it",
    _LOST: "Check what it has done before you run it again",
    _NO_RESULT: "The workflow's lock is gone, as after the loss of a worker. Check what it has done before you run it again",
    _NOT_PUBLISHED: "Check that the beat can reach the broker; its log says why it cannot publish",
    _NOT_STARTED: "Its queue has a backlog or no worker, a `rate_limit` holds it back, the beat uses another broker, or it is lost",
    _INTERNAL: "It may have done its work",
    _SKIPPED: 'No beat could publish it in time, and its `catch_up` is "skip"',
    _UNSENDABLE: "The beat's log has the error",
    _DUPLICATE: "That task may wait in a backlog. If it hangs, or its message is lost, free the key",
}


@dataclass(frozen=True, slots=True)
class EntryState:
    entry: Entry
    runs: Runs
    #: The first due time after its last success; None if there is none, or that is not known.
    due: float | None = None
    #: Why it has had no success since, and the run that shows this.
    cause: str = ""
    run: Run | None = None
    is_missed: bool = False
    #: Whether a run is requested, queued, waiting or running, so that another one would double it.
    is_under_way: bool = False
    #: Whether that run is within its usual time, and the failure that it follows.
    is_in_time: bool = False
    earlier_failure: Run | None = None

    @property
    def is_starving(self) -> bool:
        """Whether it is missed because no worker has started it, or the earlier task that has its key."""
        return self.is_missed and self.cause in (_NOT_STARTED, _DUPLICATE)

    @property
    def text(self) -> str:
        """The cause, as pages show it."""
        if self.cause == _NOT_STARTED and not self.is_missed:
            return "it is about to start"  # a worker may have started it, and not reported that yet
        return self.cause


def has_open_workflow(snapshot: Snapshot) -> bool:
    """Return whether a periodic workflow has a run whose end is not reported."""
    return any(_open_run(runs) for runs in snapshot.outcomes.values() if runs.task == WORKFLOW_TASK)


def entry_states(schedule: Schedule, snapshot: Snapshot) -> list[EntryState]:
    path = schedule.path.removeprefix(snapshot.namespace)
    worker_ids = {worker.info.id for worker in snapshot.workers if worker.info}
    recorded_since = snapshot.recorded_since
    backlog_since = _backlog_since(snapshot)
    locked_tasks = {reserved.resource.task for reserved in snapshot.reserved.values() if reserved.state == "locked"}

    states = []
    for entry in schedule.entries:
        key = entry_key(path, entry.name)
        # Stored outcomes of calls that a beat of release 0.4 has published lack the path of the schedule.
        runs_without_path = snapshot.outcomes.get(entry_key("", entry.name), Runs())
        runs = runs_without_path.merged(snapshot.outcomes.get(key, Runs()))

        since = max(recorded_since, snapshot.outcomes_since.get(shard_path(key), 0))
        is_worker_gone = _is_worker_gone(runs.other, worker_ids, schedule, snapshot)
        is_locked = runs.task in locked_tasks
        states.append(judge(entry, runs, since, is_worker_gone=is_worker_gone, backlog_since=backlog_since, is_locked=is_locked))
    return states


def _is_worker_gone(run: Run | None, worker_ids: Container[str], schedule: Schedule, snapshot: Snapshot) -> bool:
    """Return whether a started run is known to have lost its worker.  A workflow has no worker, so its lock counts instead."""
    if run is None or run.outcome != Outcome.STARTED:
        return False
    if run.worker:
        return run.worker not in worker_ids and not snapshot.has_more_workers
    return schedule.lock_holders is not None and run.task_id not in schedule.lock_holders


def _backlog_since(snapshot: Snapshot) -> float:
    """Return from when on a message may still wait for a worker.  Any queue counts, because that of an entry is not known."""
    if not snapshot.workers:
        return 0.0

    times = list[float]()
    for report in snapshot.reports.values():
        times += [queue.filled_at for queue in report.queues if queue.messages]
    for worker in snapshot.workers:
        if worker.info and worker.info.activity == BUSY:
            times.append(worker.info.activity_since)
    return min(times, default=math.inf)


def judge(
    entry: Entry,
    runs: Runs,
    recorded_since: float,
    *,
    is_worker_gone: bool = False,
    backlog_since: float = math.inf,
    is_locked: bool = False,
) -> EntryState:
    """Decide whether an entry is missed, and why.

    `recorded_since`: from when on a success would be known.
    `is_worker_gone`: whether the started run has lost its worker or, if it is a workflow, its lock.
    `backlog_since`: from when on a message may still wait for a worker.
    `is_locked`: whether a pending call of its task waits for its lock, which no worker can report.
    """
    if entry.inactive:
        return EntryState(entry, runs)

    current = None if is_worker_gone else _open_run(runs)
    is_queued = _is_queued(entry, runs, backlog_since)
    due = _first_open_due_time(entry, runs, recorded_since)
    state = EntryState(entry, runs, due=due, is_under_way=is_queued or current is not None)
    if due is None:
        return state
    if entry.is_overdue:
        return replace(state, cause=_NOT_PUBLISHED, is_missed=True)

    failure = _unless_due_before(runs.failure, due)
    other = _unless_due_before(runs.other, due)
    delay_s = _delay_s(other, runs.success)
    usual_s = LATE_S + delay_s + _allowed_runtime_s(entry, runs)

    if failure is not None and _open_run(runs) is None:
        run = failure
        cause = _cause_of_failure(failure)
        allowed_s = 0.0
    elif other is not None:
        run = other
        cause, allowed_s = _cause_of_other(other, usual_s, is_worker_gone=is_worker_gone)
    else:
        run = None
        cause, allowed_s = _cause_without_run(entry, usual_s, delay_s, is_locked=is_locked)

    is_late = not allowed_s or time.time() - due >= allowed_s
    state = replace(state, cause=cause, run=run, is_missed=is_late or failure is not None)
    if current is not None:
        return _with_current_run(state, current, failure, usual_s)
    if is_queued and run is not None:
        return replace(state, cause=_QUEUED_AGAIN, run=None, is_in_time=True, earlier_failure=failure)
    return state


def _unless_due_before(run: Run | None, due: float) -> Run | None:
    """Return the run, unless it belongs to an earlier due time."""
    if run is not None and run.due >= due - 1:
        return run
    return None


def _delay_s(*runs: Run | None) -> float:
    """Return the entry's `countdown`, from the first of these runs that has one."""
    for run in runs:
        if run is not None and run.delay:
            return run.delay
    return 0


def _allowed_runtime_s(entry: Entry, runs: Runs) -> float:
    if runs.success:
        return 2 * runs.longest
    if not entry.next:
        return FIRST_RUN_S
    interval_s = entry.next - (entry.last or 0)
    return min(interval_s, FIRST_RUN_S)


def _cause_of_failure(failure: Run) -> str:
    if failure.is_internal:
        return _INTERNAL
    return _OUTCOME_TEXTS.get(failure.outcome, _FAILED)


def _cause_of_other(run: Run, usual_s: float, *, is_worker_gone: bool) -> tuple[str, float]:
    """Return why a run has not succeeded, and for how many seconds after the due time that is allowed."""
    if is_worker_gone and run.worker:
        return _LOST, 0.0
    if is_worker_gone:
        return _NO_RESULT, usual_s  # a workflow releases its lock before its success is stored
    if run.outcome == Outcome.REVOKED:
        return _OUTCOME_TEXTS[run.outcome], 0.0
    return _OUTCOME_TEXTS.get(run.outcome, "it has not ended"), usual_s


def _cause_without_run(entry: Entry, usual_s: float, delay_s: float, *, is_locked: bool) -> tuple[str, float]:
    """As `_cause_of_other`, if no worker has reported a run."""
    if entry.skipped is not None:
        return _SKIPPED, 0.0
    if entry.unsent == DUPLICATE:
        return _DUPLICATE, usual_s
    if entry.unsent:
        return _UNSENDABLE, 0.0
    if is_locked:
        return _OUTCOME_TEXTS[Outcome.WAITING], usual_s
    return _NOT_STARTED, LATE_S + delay_s  # some brokers keep a message until its ETA


def _with_current_run(state: EntryState, current: Run, failure: Run | None, usual_s: float) -> EntryState:
    """Mark the entry as in time while its current run has not taken longer than usual."""
    if time.time() - current.due >= usual_s:
        return state
    if failure is not None and current.outcome == Outcome.STARTED:
        state = replace(state, cause=_RUNS_AGAIN)
    return replace(state, is_in_time=True, earlier_failure=failure)


def _open_run(runs: Runs) -> Run | None:
    """Return the latest run, if no end of it is reported."""
    run = runs.other
    if run is None or run.outcome not in _OPEN:
        return None
    for end in filter(None, (runs.success, runs.failure)):
        is_own_end = (end.due, end.task_id) == (run.due, run.task_id)  # a workflow can end before its start is reported
        if is_own_end or (end.due, end.at) >= (run.due, run.at):
            return None
    return run


def _is_queued(entry: Entry, runs: Runs, backlog_since: float) -> bool:
    """Return whether a run is on its way to a worker.  If it is late although nothing is in its way, its message counts as lost."""
    if entry.is_publishing:
        return True
    if entry.last is None or entry.unsent:
        return False

    reported = list(filter(None, (runs.success, runs.failure, runs.other)))
    if any(run.due > entry.last - _SAME_DUE_S for run in reported):
        return False

    ready_at = entry.last + max((run.delay for run in reported), default=0)
    if time.time() > ready_at + _QUEUED_S_MAX:
        return False
    late_at = ready_at + LATE_S
    return time.time() < late_at or backlog_since < late_at


def _first_open_due_time(entry: Entry, runs: Runs, recorded_since: float) -> float | None:
    """Return the first due time that has had no success; None if there is none, or that is not known."""
    settled_until = max(entry.enabled_at, _succeeded_until(runs))
    due_times = []
    for run in (runs.failure, runs.other):
        if run is not None and run.due > settled_until:
            due_times.append(run.due)

    published = _first_published_due_time(entry, runs, after=max(settled_until, recorded_since))
    if published is not None:
        due_times.append(published)
    if entry.skipped is not None and entry.skipped > settled_until:
        due_times.append(entry.skipped)
    if entry.is_overdue and entry.next is not None:
        due_times.append(entry.next)
    return min(due_times, default=None)


def _succeeded_until(runs: Runs) -> float:
    """Return the time up to which the last success covers all due times."""
    success = runs.success
    if success is None:
        return 0

    failure = runs.failure
    if failure is not None:
        # A workflow that ends with a group may fail after its call has returned.
        is_same_run = failure.task_id == success.task_id
        if is_same_run and failure.at >= success.at:
            return failure.due - 1
    return max(success.at, success.due)


def _first_published_due_time(entry: Entry, runs: Runs, *, after: float) -> float | None:
    if entry.last is None or entry.last <= after:
        return None

    first = entry.due_after(after) or entry.last
    if runs.success is None and entry.next is not None:
        # The entry may be newer than the records, so estimate when it first ran.
        interval_s = max(0.0, entry.next - entry.last)
        first = max(first, entry.last - (entry.runs - 1) * interval_s)
    return min(first, entry.last)


def check_schedule(schedule: Schedule, states: Sequence[EntryState], snapshot: Snapshot) -> Iterator[Problem]:
    """Report the problems of a schedule's beat, and of its entries."""
    active = [state for state in states if not state.entry.inactive]
    missed = [state for state in active if state.is_missed]
    missed.sort(key=lambda state: state.due or 0)

    yield from _check_beat(schedule, active, missed, snapshot.namespace)
    yield from _check_missed_runs(schedule, missed, snapshot)
    yield from _check_inactive_entries(schedule, states, snapshot.namespace)
    yield from _check_changed_entries(schedule, active, snapshot.namespace)
    yield from _check_second_beat(schedule, active, snapshot)

    if active and not snapshot.reports:
        statement = "It is not known whether the periodic tasks succeed"
        to_do = "No worker has reported. Workers need `init_app(app)`, and the namespace of the beat"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, snapshot.namespace, about="schedule", subject=schedule.path)


def _check_beat(
    schedule: Schedule, active: Sequence[EntryState], missed: Sequence[EntryState], namespace: str
) -> Iterator[Problem]:
    """Report an error if no beat runs, or if it has not published an entry `schedules.OVERDUE_S` after its due time.

    For `RESTART_S` after a shutdown, a missing beat is only a notice, unless an entry is overdue.  The error also stays for an app
    that was removed, until its entries are disabled.
    """
    if not active:
        return

    overdue = [state.entry for state in missed if state.cause == _NOT_PUBLISHED]
    level: Level = "error"
    if schedule.leader is not None:
        if not overdue:
            return
        statement = f"The beat does not publish {plural(len(overdue), 'periodic task')}"
        to_do = _ADVICE[_NOT_PUBLISHED]
    elif schedule.has_just_stopped and not overdue:
        level = "notice"
        statement = "The beat has just shut down"
        to_do = f"It may be restarting. This becomes an error unless a beat runs within {show_duration(RESTART_S)}"
    else:
        statement = f"No beat runs, so {plural(len(active), 'periodic task is', 'periodic tasks are')} not published"
        to_do = "Start one: `celery -A APP beat -S coord`"

    if overdue:
        to_do = f"{overdue[0].shown_name} was due {ago(overdue[0].next or 0)} ago. {to_do}"
    yield Problem(level, Kind.NO_BEAT, statement, to_do, namespace, about="schedule", subject=schedule.path)


def _check_missed_runs(schedule: Schedule, missed: Sequence[EntryState], snapshot: Snapshot) -> Iterator[Problem]:
    """Warn about each missed entry, unless a problem of the beat, the workers or the broker explains it."""
    explained_causes = {_NOT_PUBLISHED}
    if not snapshot.workers:
        explained_causes.add(_NOT_STARTED)  # a worker that is cut off from the cluster may have started it

    project = Project() if schedule.leader is None else Project.of_owner(schedule.leader)
    is_starving = any(state.is_starving for state in missed)
    if is_starving and snapshot.has_only_other_workers(project):
        explained_causes |= {_NOT_STARTED, _DUPLICATE}
        statement = f"The beat publishes to {project}, but the workers use {Project.of_owner(snapshot.workers[0].owner)}"
        to_do = "Give both the same `broker_url`. If the beat belongs to another project, start a worker of that one"
        yield Problem("error", Kind.BROKER, statement, to_do, snapshot.namespace, about="schedule", subject=schedule.path)

    for state in missed:
        if state.cause not in explained_causes:
            yield _missed_run(schedule, state, snapshot)


def _check_inactive_entries(schedule: Schedule, states: Sequence[EntryState], namespace: str) -> Iterator[Problem]:
    """Report removed, refused and disabled entries as a notice.  `REMOVAL_REPORTED_S` says for how long."""
    for reason, (one, many, advice) in _INACTIVE.items():
        entries = [state.entry for state in states if state.entry.inactive == reason]
        names = [entry.shown_name for entry in entries if _has_just_left(entry)]
        if names:
            statement = f"{plural(len(names), one, many)}: {first_names(names)}"
            remedy = advice.format(enable=_beat_command("enable", names[0]))
            to_do = f"If that is not meant, {remedy}. The notice ends by itself"
            yield Problem("notice", Kind.LEFT_SCHEDULE, statement, to_do, namespace, about="schedule", subject=schedule.path)


def _beat_command(verb: str, name: str) -> str:
    return f"`{command_line(f'celery -A APP coord beat {verb}', name)}`"


def _has_just_left(entry: Entry) -> bool:
    last = entry.last or entry.enabled_at
    first_missed = entry.due_after(last) or last
    return first_missed > time.time() - REMOVAL_REPORTED_S


def _check_changed_entries(schedule: Schedule, active: Sequence[EntryState], namespace: str) -> Iterator[Problem]:
    """Report a changed schedule as a notice until `LATE_S` before the entry's next run, for at most `REMOVAL_REPORTED_S`."""
    now = time.time()
    for state in active:
        entry = state.entry
        if not entry.former or entry.next is None:
            continue

        wait_s = entry.next - now
        if entry.changed_at > now - REMOVAL_REPORTED_S and wait_s > LATE_S:
            statement = f"The schedule of {entry.shown_name} has changed from {quoted(entry.former)} to {quoted(entry.text)}"
            to_do = f"That was {ago(entry.changed_at)} ago. It is due in {show_duration(round(wait_s))}. The notice ends by itself"
            yield Problem("notice", Kind.LEFT_SCHEDULE, statement, to_do, namespace, about="schedule", subject=schedule.path)


def _check_second_beat(schedule: Schedule, active: Sequence[EntryState], snapshot: Snapshot) -> Iterator[Problem]:
    """Warn if a beat that is not coord's also publishes the task of an entry.

    That beat is noticed only if it marks its messages, as django-celery-beat and Celery's beat do.
    """
    names = [state.entry.shown_name for state in active if _has_second_beat(state, snapshot)]
    if names:
        statement = f"A second beat, which is not coord's, also publishes {first_names(names)}"
        to_do = "So these tasks can run twice. Stop it, or start it with `-S coord`. It may be a worker with `--beat`"
        yield Problem("warning", Kind.SECOND_BEAT, statement, to_do, snapshot.namespace, about="schedule", subject=schedule.path)


def _has_second_beat(state: EntryState, snapshot: Snapshot) -> bool:
    """Return whether another beat has published the task since the entry's second-to-last run, or since its only run."""
    entry = state.entry
    if entry.last is None or entry.next is None:
        return False
    runs = snapshot.outcomes.get(kind_key(state.runs.task))
    if runs is None:
        return False

    since = entry.last
    if entry.runs > 1:
        since -= entry.next - entry.last
    return runs.other_beat > since - LATE_S


def _missed_run(schedule: Schedule, state: EntryState, snapshot: Snapshot) -> Problem:
    to_do = f"It was due {ago(state.due or 0)} ago"
    if _may_be_running(state) and state.runs.success:
        to_do += f", and usually takes up to {show_duration(max(1.0, state.runs.longest))}"
    detail = _detail_of(state)
    if detail:
        to_do += f": {quoted_detail(detail)}"

    failure = state.earlier_failure
    if state.cause == _FAILED:
        meaning, advice = explain_error(detail)
        description = f"has failed{meaning}"
    elif failure is not None:
        meaning, advice = explain_error(failure.detail)
        description = f"{state.cause.removeprefix('it ')} after a failure{meaning}"
        to_do += f". It failed {ago(failure.at)} ago: {quoted_detail(failure.detail or failure.outcome)}"
    else:
        advice = _ADVICE.get(state.cause, "").format(run=_beat_command("run", state.entry.shown_name))
        description = f"has not succeeded: {state.cause}"
    if advice:
        to_do += f". {advice}"

    return Problem(
        level="warning",
        kind=Kind.MISSED_RUN,
        statement=f"The periodic task {state.entry.shown_name} {description}",
        to_do=to_do,
        namespace=snapshot.namespace,
        about="schedule",
        subject=schedule.path,
        repair=_repair_for(schedule, state, snapshot),
        task=state.runs.task,
    )


def _may_be_running(state: EntryState) -> bool:
    if state.run is None or state.cause == _LOST:
        return False
    return state.run.outcome == Outcome.STARTED


def _detail_of(state: EntryState) -> str:
    """Return the error or the reason that a worker or the beat has stored for a missed run."""
    if state.run is not None:
        return state.run.detail
    if state.cause == _UNSENDABLE:
        return state.entry.unsent
    return ""


def _repair_for(schedule: Schedule, state: EntryState, snapshot: Snapshot) -> Repair | None:
    """Offer to free the key of a late run, or else to run the entry now, unless that could run it twice."""
    if state.is_in_time:
        return None
    if state.run is not None:
        holding = snapshot.holdings.get(state.run.task_id)
        if holding is not None and holding.path.endswith("/lock"):
            return Repair("free", holding.path, state.run.task_id)
    if state.is_under_way or schedule.leader is None:
        return None
    if state.cause in (_DUPLICATE, _INTERNAL):  # another run would be dropped again, or would repeat the work
        return None
    return Repair("run", schedule.path, state.entry.shown_name)
