"""The one rule for periodic tasks: an entry is *missed* if it has had no success since it was due, for whatever reason.

A failure counts at once.  Otherwise the task gets `LATE_S` to start, and twice its usual time to end.  A new run does not
end a miss until it succeeds: it only changes the cause.  So the alert for an entry that fails each time keeps firing.
"""

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from coord_celery.beat.due_times import DUPLICATE
from coord_celery.beat.election import RESTART_S
from coord_celery.monitoring.problem import LATE_S, Kind, Problem, Repair, ago, explain_error, first_names, plural, quoted
from coord_celery.monitoring.schedules import Entry, Schedule
from coord_celery.monitoring.snapshot import Snapshot
from coord_celery.paths import WORKFLOW_TASK
from coord_celery.project import Project
from coord_celery.reports.outcomes import Outcome, Run, Runs, entry_key, kind_key, shard_path
from coord_celery.worker.membership import BUSY
from coord_core.text import show_duration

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

_FAILED = "it has failed"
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
_LOST, _NOT_PUBLISHED, _NOT_STARTED = "its worker is gone", "the beat has not published it", "no worker has started it"
_UNSENDABLE, _DUPLICATE = "the beat could not send it", "an earlier task still has its key"
_SKIPPED, _INTERNAL = "the beat has skipped it", "Celery could not store or pass on its result"
_RUNS_AGAIN, _QUEUED_AGAIN = "it runs again", "it is queued again"
_NO_RESULT = "it has ended, and its result is not known"

_INACTIVE = {
    "removed": (
        "periodic task has left the schedule",
        "periodic tasks have left the schedule",
        "check `beat_schedule`, and the beat's log for a refused entry",
    ),
    "disabled": ("periodic task is disabled", "periodic tasks are disabled", "run `celery -A APP coord beat enable NAME`"),
}

_IF_LOST = "If its message is lost, run `celery -A APP coord beat run NAME`"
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
        """The cause.  At first, a start may only lack its report."""
        return "it is about to start" if self.cause == _NOT_STARTED and not self.is_missed else self.cause


def has_open_workflow(snapshot: Snapshot) -> bool:
    """Return whether a periodic workflow has a run whose end is not reported."""
    return any(runs.task == WORKFLOW_TASK and _open_run(runs) for runs in snapshot.outcomes.values())


def entry_states(schedule: Schedule, snapshot: Snapshot) -> list[EntryState]:
    path, workers = schedule.path.removeprefix(snapshot.namespace), {each.info.id for each in snapshot.workers if each.info}
    found, recorded_since, backlog_since = [], snapshot.recorded_since, _backlog_since(snapshot)

    def is_gone(runs: Runs) -> bool:
        run = runs.other
        if run is None or run.outcome != Outcome.STARTED:
            return False
        if run.worker:
            return run.worker not in workers and not snapshot.has_more_workers
        return schedule.lock_holders is not None and run.task_id not in schedule.lock_holders

    for entry in schedule.entries:
        key = entry_key(path, entry.name)
        runs = snapshot.outcomes.get(entry_key("", entry.name), Runs()).merged(snapshot.outcomes.get(key, Runs()))
        since = max(recorded_since, snapshot.outcomes_since.get(shard_path(key), 0))
        found.append(judge(entry, runs, since, is_worker_gone=is_gone(runs), backlog_since=backlog_since))
    return found


def _backlog_since(snapshot: Snapshot) -> float:
    """Return from when on a message may still wait for a worker.  Any queue counts, because that of an entry is not known."""
    if not snapshot.workers:
        return 0.0
    times = [queue.filled_at for report in snapshot.reports.values() for queue in report.queues if queue.messages]
    times += [each.info.activity_since for each in snapshot.workers if each.info and each.info.activity == BUSY]
    return min(times, default=math.inf)


def judge(
    entry: Entry, runs: Runs, recorded_since: float, *, is_worker_gone: bool = False, backlog_since: float = math.inf
) -> EntryState:
    """`recorded_since`: from when on a success would be known.  `is_worker_gone`: for a workflow, whether its lock is."""
    if entry.inactive:
        return EntryState(entry, runs)
    current = None if is_worker_gone else _open_run(runs)
    is_queued = _is_queued(entry, runs, backlog_since)
    state = EntryState(entry, runs, is_under_way=is_queued or current is not None)
    due = _first_open_due_time(entry, runs, recorded_since)
    if due is None:
        return state
    failure, other = (run if run is not None and run.due >= due - 1 else None for run in (runs.failure, runs.other))
    interval = (entry.next or math.inf) - (entry.last or 0)
    delay_s = next((run.delay for run in (other, runs.success) if run is not None and run.delay), 0)
    usual_s = LATE_S + delay_s + (2 * runs.longest if runs.success else min(interval, FIRST_RUN_S))
    if entry.is_overdue:
        return replace(state, due=due, cause=_NOT_PUBLISHED, is_missed=True)
    if failure is not None and _open_run(runs) is None:
        run, cause, allowed_s = failure, _cause_of_failure(failure), 0.0
    elif other is not None:
        run = other
        cause, allowed_s = _cause_of_other(other, usual_s, is_worker_gone=is_worker_gone)
    else:
        run = None
        cause, allowed_s = _cause_without_run(entry, usual_s, delay_s)
    is_late = not allowed_s or time.time() - due >= allowed_s
    state = replace(state, due=due, cause=cause, run=run, is_missed=is_late or failure is not None)
    if current is not None:
        return _with_current_run(state, current, failure, usual_s)
    if is_queued and run is not None:
        return replace(state, cause=_QUEUED_AGAIN, run=None, is_in_time=True, earlier_failure=failure)
    return state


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


def _cause_without_run(entry: Entry, usual_s: float, delay_s: float) -> tuple[str, float]:
    """As `_cause_of_other`, if no worker has reported a run."""
    if entry.skipped is not None:
        return _SKIPPED, 0.0
    if entry.unsent == DUPLICATE:
        return _DUPLICATE, usual_s
    if entry.unsent:
        return _UNSENDABLE, 0.0
    return _NOT_STARTED, LATE_S + delay_s  # some brokers keep a message until its ETA


def _with_current_run(state: EntryState, current: Run, failure: Run | None, usual_s: float) -> EntryState:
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
    delay_s = max((run.delay for run in reported), default=0)
    if time.time() > entry.last + delay_s + _QUEUED_S_MAX:
        return False
    return min(time.time(), backlog_since) < entry.last + delay_s + LATE_S


def _first_open_due_time(entry: Entry, runs: Runs, recorded_since: float) -> float | None:
    success, failure = runs.success, runs.failure
    met = max(entry.enabled_at, 0 if success is None else max(success.at, success.due))
    if success and failure and failure.task_id == success.task_id and failure.at >= success.at:
        met = max(entry.enabled_at, failure.due - 1)  # a workflow that ends with a group may fail after its call has returned
    candidates = [run.due for run in (failure, runs.other) if run is not None and run.due > met]
    if entry.last is not None and entry.last > (start := max(met, recorded_since)):
        first = entry.due_after(start) or entry.last
        if success is None and entry.next is not None:  # the entry may be newer than the records
            first = max(first, entry.last - (entry.runs - 1) * max(0.0, entry.next - entry.last))
        candidates.append(min(first, entry.last))
    if entry.skipped is not None and entry.skipped > met:
        candidates.append(entry.skipped)
    if entry.is_overdue and entry.next is not None:
        candidates.append(entry.next)
    return min(candidates, default=None)


def check_schedule(schedule: Schedule, states: Sequence[EntryState], snapshot: Snapshot) -> Iterator[Problem]:
    active, namespace = [state for state in states if not state.entry.inactive], snapshot.namespace
    missed = sorted((state for state in active if state.is_missed), key=lambda state: state.due or 0)
    unpublished = [state for state in missed if state.cause == _NOT_PUBLISHED]
    late = f"{unpublished[0].entry.name} was due {ago(unpublished[0].entry.next or 0)} ago. " if unpublished else ""
    has_no_beat = schedule.leader is None and bool(active)
    may_be_restarting = schedule.has_just_stopped and not unpublished
    if has_no_beat and may_be_restarting:
        to_do = f"It may be restarting. This becomes an error unless a beat runs within {show_duration(RESTART_S)}"
        yield Problem("notice", Kind.NO_BEAT, "The beat has just shut down", to_do, namespace, "schedule", schedule.path)
    elif has_no_beat:
        statement = f"No beat runs, so {plural(len(active), 'periodic task is', 'periodic tasks are')} not published"
        to_do = f"{late}Start one: `celery -A APP beat -S coord`"
        yield Problem("error", Kind.NO_BEAT, statement, to_do, namespace, "schedule", schedule.path)
    elif unpublished:
        statement = f"The beat does not publish {plural(len(unpublished), 'periodic task', 'periodic tasks')}"
        yield Problem("error", Kind.NO_BEAT, statement, late + _ADVICE[_NOT_PUBLISHED], namespace, "schedule", schedule.path)
    explained = {_NOT_PUBLISHED} if snapshot.workers else {_NOT_PUBLISHED, _NOT_STARTED}  # a worker may run, and be cut off
    project = Project() if schedule.leader is None else Project.of_owner(schedule.leader)
    if any(state.is_starving for state in missed) and snapshot.has_only_other_workers(project):
        explained |= {_NOT_STARTED, _DUPLICATE}
        statement = f"The beat publishes to {project}, but the workers use {Project.of_owner(snapshot.workers[0].owner)}"
        to_do = "Give both the same `broker_url`. If the beat belongs to another project, start a worker of that one"
        yield Problem("error", Kind.BROKER, statement, to_do, namespace, "schedule", schedule.path)
    yield from (_missed_run(schedule, state, snapshot) for state in missed if state.cause not in explained)
    for inactive, (one, many, advice) in _INACTIVE.items():
        if names := [state.entry.name for state in states if state.entry.inactive == inactive and _has_just_left(state.entry)]:
            statement = f"{plural(len(names), one, many)}: {first_names(names)}"
            to_do = f"If that is not meant, {advice}. The notice ends by itself"
            yield Problem("notice", Kind.LEFT_SCHEDULE, statement, to_do, namespace, "schedule", schedule.path)
    for entry in (state.entry for state in active if state.entry.former):
        if entry.changed_at > time.time() - REMOVAL_REPORTED_S and (wait_s := (entry.next or 0) - time.time()) > LATE_S:
            statement = f"The schedule of {entry.name} has changed from {quoted(entry.former)} to {quoted(entry.text)}"
            to_do = f"That was {ago(entry.changed_at)} ago. It is due in {show_duration(round(wait_s))}. The notice ends by itself"
            yield Problem("notice", Kind.LEFT_SCHEDULE, statement, to_do, namespace, "schedule", schedule.path)
    if doubled := [state.entry.name for state in active if _has_second_beat(state, snapshot)]:
        statement = f"A second beat, which is not coord's, also publishes {first_names(doubled)}"
        to_do = "So these tasks can run twice. Stop it, or start it with `-S coord`. It may be a worker with `--beat`"
        yield Problem("warning", Kind.SECOND_BEAT, statement, to_do, namespace, "schedule", schedule.path)
    if active and not snapshot.reports:
        to_do = "No worker has reported. Workers need `init_app(app)`, and the namespace of the beat"
        statement = "It is not known whether the periodic tasks succeed"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, namespace, "schedule", schedule.path)


def _has_just_left(entry: Entry) -> bool:
    last = entry.last or entry.enabled_at
    return (entry.due_after(last) or last) > time.time() - REMOVAL_REPORTED_S


def _has_second_beat(state: EntryState, snapshot: Snapshot) -> bool:
    """Whether another beat has published the entry's task since this one's last run but one, or since its only run."""
    entry, runs = state.entry, snapshot.outcomes.get(kind_key(state.runs.task))
    if runs is None or entry.last is None or entry.next is None:
        return False
    return runs.other_beat > entry.last - (entry.next - entry.last if entry.runs > 1 else 0) - LATE_S


def _missed_run(schedule: Schedule, state: EntryState, snapshot: Snapshot) -> Problem:
    entry, run = state.entry, state.run
    facts = [f"It was due {ago(state.due or 0)} ago"]
    if run is not None and run.outcome == Outcome.STARTED and state.runs.success and state.cause != _LOST:
        facts[0] += f", and usually takes up to {show_duration(max(1.0, state.runs.longest))}"
    if detail := run.detail if run is not None else entry.unsent if state.cause == _UNSENDABLE else "":
        facts[0] += f": {quoted(detail)}"
    what, advice = f"has not succeeded: {state.cause}", _ADVICE.get(state.cause, "")
    if state.cause == _FAILED:
        meaning, advice = explain_error(detail)
        what = f"has failed{meaning}"
    elif (failure := state.earlier_failure) is not None:
        meaning, advice = explain_error(failure.detail)
        what = f"{state.cause.removeprefix('it ')} after a failure{meaning}"
        facts.append(f"It failed {ago(failure.at)} ago: {quoted(failure.detail or failure.outcome)}")
    return Problem(
        "warning",
        Kind.MISSED_RUN,
        f"The periodic task {entry.name} {what}",
        ". ".join([*facts, *filter(None, [advice])]),
        snapshot.namespace,
        "schedule",
        schedule.path,
        _repair_for(schedule, state, snapshot),
        task=state.runs.task,
    )


def _repair_for(schedule: Schedule, state: EntryState, snapshot: Snapshot) -> Repair | None:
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
    return Repair("run", schedule.path, state.entry.name)
