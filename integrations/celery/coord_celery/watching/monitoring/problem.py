"""`Problem`: one reason why tasks do not run, and what to do.  Texts have commands in `backquotes`."""

import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Literal

from coord_celery.pool.shared_state import StopCause
from coord_celery.watching.monitoring.arguments import shown_detail
from coord_celery.worker.stopped_tasks import REASONS, STOPPED_BY_COORD
from coord_core.text import command_line, show_duration

#: error: tasks cannot start until somebody acts.  warning: work has failed, is late, was lost or has run twice.
#: notice: a healthy app has this, too, but it may explain a wait.
Level = Literal["error", "warning", "notice"]
LEVELS = ("error", "warning", "notice")

#: Seconds after which a queued task, a handler, or a task that blocks other calls counts as late.
LATE_S = 30.0
#: A wait of this many seconds is a warning.
LONG_S = 300.0
#: An incident that is over, and may need a repair, is reported for this many seconds.
REPORTED_S = 3600.0
#: A quoted text is cut off after this many characters.
_QUOTED_MAX = 160

#: How a command of Celery starts in a text.  `with_app` puts the app's module in.
_CELERY = "celery -A APP"
APP_NOTE = "Set `CELERY_APP` to the module of your app, or add your usual `-A` to the command"

START_A_WORKER = "If one runs, its log says why it cannot reach coord. If not, start one: `celery -A APP worker`"

_MISSING_ROW = (
    "it does not find its row",
    "If the row is there later, the call was published before its transaction had committed",
)
#: The cause and the advice, by the name of an exception.
_KNOWN_ERRORS = {
    "NotRegistered": ("a worker does not know this task", "It discards the message. Deploy the task there, or check its queue"),
    "ContentDisallowed": (
        "a worker refuses its serializer",
        "It discards the message. Check `task_serializer` and `accept_content`",
    ),
    "WorkerLostError": ("its process was killed", "The usual reason is a lack of memory"),
    "DoesNotExist": _MISSING_ROW,
    "NoResultFound": _MISSING_ROW,
}
_SEE_EVENTS = "If an operator has done that, the console's page Events says who and why"
#: The advice for a task that coord has killed.
_ADVICE_FOR_STOPS = {
    StopCause.SESSION_NOT_RENEWED: (
        "coord was down or out of reach, or the worker was frozen. To let tasks survive a longer outage, raise `coord_session_ttl`"
    ),
    StopCause.SESSION_ENDED: _SEE_EVENTS,
    StopCause.WORKFLOW_NOT_RENEWED: "coord did not answer, or the task kept the GIL for too long. Raise the workflow's `hold`",
    StopCause.LOCK_TAKEN: _SEE_EVENTS,
    StopCause.COPY_RUNS: "Its worker was frozen or cut off, so the broker has delivered the message again",
}


class Kind(StrEnum):
    """What a problem is about.  Metrics and `why --json` have these names, so they do not change.

    These names are retired, and must not get another meaning: behavior, duplicates, fewer_slots, leftover, more_calls,
    no_calls, overtaken, shared_error and slow_task.
    """

    CLUSTER_FULL = "cluster_full"
    BROKER = "broker"
    NO_WORKER = "no_worker"
    QUEUE_WITHOUT_WORKER = "queue_without_worker"
    UNSENT_CALLS = "unsent_calls"
    LOST_CALLS = "lost_calls"
    RESTARTS = "restarts"
    FROZEN = "frozen"
    HELD = "held"
    QUEUE_STALLED = "queue_stalled"
    BLOCKED_WORKER = "blocked_worker"
    RESULT_BACKEND = "result_backend"
    REPEATED = "repeated"
    BACKLOG = "backlog"
    NO_BEAT = "no_beat"
    SECOND_BEAT = "second_beat"
    MISSED_RUN = "missed_run"
    FAILURES = "failures"
    RETRIES = "retries"
    NOT_RUN = "not_run"
    LONG_TASK = "long_task"
    BLOCKED_KEY = "blocked_key"
    LOST_TASKS = "lost_tasks"
    WORKER_GONE = "worker_gone"
    LIMIT_PAUSED = "limit_paused"
    WAITING = "waiting"
    LOGGED = "logged"
    DELAYED = "delayed"
    REFUSED = "refused"
    HANDLERS = "handlers"
    LEFT_SCHEDULE = "left_schedule"
    #: Something could not be checked.
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Repair:
    """An action of the console that may fix a problem."""

    action: Literal["resume", "free", "run", "dismiss"]
    #: The path of the limit, lock or schedule, or that of the namespace's apps.
    path: str
    #: The id of the task that has the key, or the name of the entry or the worker.
    subject: str = ""


@dataclass(frozen=True, slots=True)
class Problem:
    level: Level
    kind: Kind
    #: One short line, without a full stop.
    statement: str
    #: The details and the advice, without the last full stop.
    to_do: str
    namespace: str
    #: The kind of console page that has the details of the problem.  A task is identified by its id, a kind of task and a
    #: queue by their names, and a lock, schedule or topic by its path.
    about: Literal["task", "kind", "state", "workers", "lock", "schedule", "topic", "lot"]
    subject: str = ""
    repair: Repair | None = None
    #: The name of its task, if `subject` does not tell it.
    task: str = ""
    #: What has changed lately, and may be its cause.
    changes: Sequence[str] = ()
    #: Problems of one kind with the same group have the same advice.  It is usually the name of the task; (): there is no group.
    advice_group: tuple[str, ...] = ()
    #: The details without the advice, for all but the first problem of a group.
    details: str = ""


def without_repeated_advice(problems: Iterable[Problem]) -> Iterator[Problem]:
    """Yield the problems for a list that people read.  Only the first of each group keeps its advice, so `to_do` can be empty."""
    advised = set[tuple[str, ...]]()
    for problem in problems:
        group = (problem.namespace, problem.kind, *problem.advice_group)
        if problem.advice_group and group in advised:
            yield replace(problem, to_do=problem.details)
        else:
            advised.add(group)
            yield problem


def with_app(text: str, module: str) -> str:
    """Return a text whose commands name the app's module.  If that is not known, they have no `-A`."""
    program = command_line("celery", options={"-A": module}) if module else "celery"
    return text.replace(_CELERY, program)


def with_commands_for(problem: Problem, module: str) -> Problem:
    """Return the problem with commands that work when they are copied."""
    to_do = with_app(problem.to_do, module)
    if not module and to_do != problem.to_do:
        to_do = sentences(to_do, APP_NOTE)
    return replace(problem, to_do=to_do, details=with_app(problem.details, module))


def sentences(*texts: str) -> str:
    """Join the texts that are not empty, without the last full stop."""
    return ". ".join(filter(None, texts))


def first_names(names: Sequence[str], most: int = 3) -> str:
    if len(names) > most:
        names = [*names[:most], "…"]
    return ", ".join(names)


def ago(when: float) -> str:
    return show_duration(round(time.time() - when))


def quoted(text: str) -> str:
    """Return a program's text, such as an exception, as code."""
    excerpt = text[:_QUOTED_MAX].rstrip(".").replace("`", "'")
    if len(text) > _QUOTED_MAX:
        excerpt += "…"
    return f"`{excerpt}`"


def quoted_detail(detail: str) -> str:
    """Return a `Run.detail` as code, without the call's arguments."""
    return quoted(shown_detail(detail))


def explain_error(detail: str) -> tuple[str, str]:
    """Return what a well-known error means, for the end of a statement, and the advice.  Both are "" for others."""
    if detail.startswith(f"WorkerLostError: {STOPPED_BY_COORD}"):
        return ": coord stopped that run", _advice_for_stop(detail)
    for name, (cause, advice) in _KNOWN_ERRORS.items():
        if detail.startswith(name):
            return f": {cause}", advice
    return "", ""


def _advice_for_stop(detail: str) -> str:
    for cause, reason in REASONS.items():
        if reason in detail:
            return _ADVICE_FOR_STOPS[cause]
    return "The worker's log says why"
