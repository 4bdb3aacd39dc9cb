"""Decides what happens to a message that cannot start, from its task's options and the cluster's answer.  Pure.

    wait    it is parked, and runs when it is its turn
    join    it is parked until the running task has ended, and then returns what that task returned
    skip    it succeeds with None
    fail    it fails with `SingletonConflict`

These options apply only to a *conflict*: another task really has the lock, or tasks fill the limit.  A holder that has finished its
work is none (`ending.py`), nor is a rate, a pause or a task whose turn it is.  Then the message waits.

If the broker delivers a task again while it runs, the second delivery is parked, whatever the options say.  It is deleted when the
first one has ended, and runs if the first one's process dies.
"""

import math
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from celery.exceptions import Ignore

from coord_celery.definition.options import GuardOptions
from coord_celery.errors import CoordUnavailable, SingletonConflict, SingletonError

_REASONS = {"rate": "rate_limit is reached", "paused": "its limit is paused"}


class Do(Enum):
    RUN = auto()
    #: Park the message until it can have all its needs.
    WAIT = auto()
    #: Park it until one lock is free, which it does not take as a need: that of a copy that runs, or of a workflow.
    WAIT_FOR_LOCK = auto()
    JOIN = auto()
    #: Send it to the broker again, after a pause.  It keeps its id, and uses up no retry.
    REQUEUE = auto()
    #: End it with a value, which is None if it is skipped.
    RETURN = auto()
    FAIL = auto()
    #: End it without a result: that belongs to another message with its task id.
    DROP = auto()


@dataclass(frozen=True, slots=True)
class Outcome:
    """What happens to a message."""

    do: Do
    value: Any = None
    error: Exception | None = None
    #: For logs, events and the state WAITING: what is in the way, which task, and why the message does not run.
    path: str = ""
    other: str | None = None
    reason: str = ""
    #: For a message that waits: for how many seconds at most, the time at which its `wait_timeout` ends, and how many other tasks
    #: may wait already.
    timeout: float | None = None
    deadline: int | None = None
    waiting_max: int | None = None

    @property
    def comes_again(self) -> bool:
        return self.do in (Do.WAIT, Do.WAIT_FOR_LOCK, Do.JOIN, Do.REQUEUE)

    def get(self) -> Any:
        """Return or raise what Celery gets instead of the body's result.  Never `Retry`, which monitors count as a failure."""
        if self.do is Do.RETURN:
            return self.value
        raise self.error or Ignore(self.reason or f"it waits for {self.path}")


RUN = Outcome(Do.RUN)


def skip(reason: str, path: str = "", other: str | None = None) -> Outcome:
    return Outcome(Do.RETURN, path=path, other=other, reason=reason)


def fail(error: Exception, path: str = "", other: str | None = None) -> Outcome:
    return Outcome(Do.FAIL, error=error, path=path, other=other)


def requeue(options: GuardOptions, why: SingletonError) -> Outcome:
    """Return the outcome of a message that cannot wait in the cluster."""
    if isinstance(why, CoordUnavailable) and options.on_unavailable[1] == "fail":
        return fail(why)
    return Outcome(Do.REQUEUE, value=why, other=why.holder_task_id, reason=why.reason or str(why))


def timed_out(options: GuardOptions, key: str) -> Outcome:
    return fail(SingletonConflict(key, None, f"its turn did not come within {options.wait_timeout} s"))


@dataclass(frozen=True, slots=True)
class Message:
    """What the decision needs to know of a message."""

    task_id: str
    key: str
    #: The wall clock, and when its `wait_timeout` ends if it has waited before.
    now: float
    deadline: float | None = None
    has_waited: bool = False
    is_retry: bool = False
    #: Whether a publisher has sent it a second time.
    is_resent: bool = False
    #: Whether a running task with its id is another delivery of it, and not its earlier attempt or the task that it replaces.
    may_be_copy: bool = True
    has_parent: bool = False
    has_rate: bool = False
    has_one_need: bool = True
    is_stand_in: bool = False
    #: The task whose result its publisher has told it to take.
    joins: str | None = None
    #: The lock of the workflow of which it is a step, if it needs that lock itself.
    workflow: str = ""


class Whose(Enum):
    #: The lock of a singleton task's key.
    KEY = auto()
    #: The permits of a limited task that has no `limits`.
    OWN = auto()
    #: Any other limit, a rate or a pause.
    SHARED = auto()


@dataclass(frozen=True, slots=True)
class Seen:
    """What is in the way of a message."""

    #: As in `Blocked`.
    reason: str
    path: str
    whose: Whose
    holder: str | None = None
    #: Whether a holder has finished its work.
    is_ending: bool = False
    #: Whether the holder belongs to another project (`project.py`), and so is no duplicate; and whether that has our app's name.
    is_foreign: bool = False
    shares_queue: bool = False


def decide(options: GuardOptions, message: Message, seen: Seen) -> Outcome:
    how = options._when_limit_is_full if seen.whose is Whose.SHARED else options._conflict
    if seen.reason == "copy" and seen.whose is Whose.OWN:
        return requeue(options, SingletonConflict(message.key, message.task_id, "the broker has delivered it twice"))
    if seen.reason == "copy" or (seen.holder == message.task_id and message.may_be_copy and seen.whose is not Whose.SHARED):
        return Outcome(Do.WAIT_FOR_LOCK, path=seen.path, other=message.task_id)
    if message.workflow:
        why = "the task is a step of the workflow that has this lock, and would wait for itself"
        return fail(SingletonConflict(message.workflow, None, why))
    if seen.whose is Whose.KEY and seen.holder != message.task_id:
        if message.is_stand_in and seen.holder is None:
            return requeue(options, SingletonConflict(message.key, None, "a task that has waited goes first"))
        if message.is_stand_in:
            return Outcome(Do.JOIN, path=seen.path, other=seen.holder)
        if seen.holder is not None and (seen.holder == message.joins or (how == "join" and _is_conflict(message, seen))):
            return Outcome(Do.JOIN, path=seen.path, other=seen.holder, timeout=options.wait_timeout)
    if how in ("skip", "fail") and _is_conflict(message, seen):
        if seen.whose is Whose.SHARED:
            why, error = f"the limit {seen.path} is reached", SingletonConflict(seen.path, seen.holder, "the limit is reached")
        else:
            why, error = (
                f"task {seen.holder} has the lock, or its cooldown is not over",
                SingletonConflict(message.key, seen.holder),
            )
        return skip(why, seen.path, seen.holder) if how == "skip" else fail(error, seen.path, seen.holder)
    return _wait(options, message, seen, _waiting_max(options, message, seen, how))


def _is_conflict(message: Message, seen: Seen) -> bool:
    """A task that has waited for a limit may have waited for a rate, and a retry for its last attempt.  Both go on waiting."""
    is_another = seen.reason == "full" and seen.holder not in (None, message.task_id) and not seen.is_ending
    return is_another and not (message.has_waited and (message.is_retry or seen.whose is not Whose.KEY))


def _wait(options: GuardOptions, message: Message, seen: Seen, waiting_max: int | None) -> Outcome:
    """`wait_timeout` counts for all waits of a message together."""
    timeout, deadline = options.wait_timeout, None
    if (seen.is_ending or seen.is_foreign) and message.has_one_need:
        timeout = None
    elif timeout is None:
        timeout = None if seen.whose is Whose.SHARED else options._parked_s  # at its timeout, a task loses its place in the queue
    elif message.deadline is None:
        deadline = math.ceil(message.now + timeout)
    elif message.deadline <= message.now:
        return timed_out(options, message.key)
    else:
        timeout = min(timeout, message.deadline - message.now)
    reason = _REASONS.get(seen.reason, "")
    return Outcome(Do.WAIT, None, None, seen.path, seen.holder, reason, timeout, deadline, waiting_max)


def _waiting_max(options: GuardOptions, message: Message, seen: Seen, how: str) -> int | None:
    """Return how many tasks may wait already; None: any number."""
    # The task that waits may be the first message of a task that was sent again, or belong to the other project.
    if message.is_retry or message.has_waited or message.is_resent or seen.shares_queue:
        return None
    is_behind_rate = message.has_rate and seen.whose is not Whose.KEY
    if seen.reason in _REASONS or (seen.reason == "parked" and (how != "wait" or is_behind_rate)):
        return None
    if seen.whose is Whose.SHARED:
        return options._waiting_at_limit_max if how == "wait" else None
    if how == "wait" or (how == "join" and not seen.is_ending):
        return options._waiting_max
    # One task waits, and does the work of further ones that a conflict would skip.  A step of a chain has its own work.
    return None if seen.is_ending and (message.has_parent or how == "join") else 1


def when_queue_is_full(options: GuardOptions, key: str, waiting: Outcome) -> Outcome:
    """Return the outcome of a message that cannot wait, because `waiting_max` tasks do that will run."""
    why = "a task already waits" if waiting.waiting_max == 1 else f"{waiting.waiting_max} tasks already wait"
    if options._conflict == "fail":
        return fail(SingletonConflict(key, waiting.other, why), waiting.path, waiting.other)
    return skip(why, waiting.path, waiting.other)
