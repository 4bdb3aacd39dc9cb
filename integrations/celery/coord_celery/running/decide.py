"""Decides what happens to a message that cannot start, from its task's options and the cluster's answer.  Pure.

    wait    it is parked, and runs when it is its turn
    join    it is parked until the running task has ended, and then returns what that task returned
    skip    it succeeds with None
    fail    it fails with `SingletonConflict`

These options apply only to a *conflict*: another task really has the lock, or tasks fill the limit.  A holder that has finished its
work is no conflict (`ending.py`), and neither is the run that has made the call, a rate, a pause or a task whose turn it is.  In
these cases the message waits.

If the broker delivers a task again while it runs, the second delivery is parked, whatever the options say.  It is deleted when the
first one has ended, and runs if the first one's process dies.
"""

import math
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Literal

from celery.exceptions import Ignore

from coord_celery.definition.options import GuardOptions
from coord_celery.errors import CoordUnavailable, SingletonConflict, SingletonError

#: The values of `Blocked.reason`, which explains them.  "done", "served" and "replaced" need no decision.
type Reason = Literal["copy", "full", "parked", "paused", "rate"]

_DESCRIPTIONS: dict[Reason, str] = {"rate": "rate_limit is reached", "paused": "its limit is paused"}


class Action(Enum):
    RUN = auto()
    #: Park the message until it can have all its needs.
    WAIT = auto()
    #: Park it until one lock is free, which it does not take as a need: that of a copy that runs, of a workflow, or of a
    #: run that may serve it.
    WAIT_FOR_LOCK = auto()
    JOIN = auto()
    #: Send it to the broker again, after a pause.  It keeps its id, and uses up no retry.
    REQUEUE = auto()
    #: End it with a value, which is None if it is skipped.
    RETURN = auto()
    FAIL = auto()
    #: End it without a result: that belongs to another message with its task id, or the main process stores REVOKED.
    DROP = auto()


@dataclass(frozen=True, slots=True)
class Outcome:
    """What happens to a message."""

    action: Action
    #: For RETURN, the result.  For REQUEUE, the error that has caused it.
    value: Any = None
    error: Exception | None = None
    #: For logs, events and the state WAITING: the lock or limit that is in the way.
    path: str = ""
    #: The id of the task that is in the way, or that does this message's work.
    other: str | None = None
    #: Why the message does not run.
    reason: str = ""
    #: For how many seconds the message waits at most.
    timeout: float | None = None
    #: When its `wait_timeout` ends, by the wall clock.
    deadline: int | None = None
    #: The message is not parked if this many tasks wait already.
    waiting_max: int | None = None
    #: For REQUEUE: whether a key or limit function has failed.  The message then gives up its turn, so that others go on.
    is_function_error: bool = False

    @property
    def comes_again(self) -> bool:
        return self.action in (Action.WAIT, Action.WAIT_FOR_LOCK, Action.JOIN, Action.REQUEUE)

    def get(self) -> Any:
        """Return or raise what Celery gets instead of the body's result.  Never `Retry`, which monitors count as a failure."""
        if self.action is Action.RETURN:
            return self.value
        if self.error is not None:
            raise self.error
        raise Ignore(self.reason or f"it waits for {self.path}")


RUN = Outcome(Action.RUN)


def skip(reason: str, path: str = "", other: str | None = None) -> Outcome:
    return Outcome(Action.RETURN, path=path, other=other, reason=reason)


def fail(error: Exception, path: str = "", other: str | None = None) -> Outcome:
    return Outcome(Action.FAIL, error=error, path=path, other=other)


def requeue(options: GuardOptions, error: SingletonError) -> Outcome:
    """Return the outcome of a message that cannot wait in the cluster."""
    if isinstance(error, CoordUnavailable) and options.rules.fails_in_outage:
        return fail(error)
    return Outcome(Action.REQUEUE, value=error, other=error.holder_task_id, reason=error.reason or str(error))


def timed_out(options: GuardOptions, key: str) -> Outcome:
    return fail(SingletonConflict(key, reason=f"its turn did not come within {options.wait_timeout} s"))


@dataclass(frozen=True, slots=True)
class Message:
    """What the decision needs to know of a message."""

    task_id: str
    key: str
    #: The wall clock.
    now: float
    #: When its `wait_timeout` ends, if it has waited before.
    deadline: float | None = None
    has_waited: bool = False
    #: Whether it has waited for another task's result, and not in the queue of its key.
    has_joined: bool = False
    #: Whether it is a part of a canvas.
    is_step: bool = False
    is_retry: bool = False
    #: Whether coord has stopped its task, and sent it again.
    is_repeat: bool = False
    #: Whether a publisher has sent it a second time.
    is_resent: bool = False
    #: Whether a running task with its id is another delivery of it, and not its earlier attempt or the task that it replaces.
    may_be_copy: bool = True
    has_parent: bool = False
    has_rate: bool = False
    has_one_need: bool = True
    is_stand_in: bool = False
    #: Whether it was sent without a check for duplicates, and may be served by another run (`unchecked.py`).
    is_unchecked: bool = False
    #: The task whose result its publisher has told it to take.
    joins: str | None = None
    #: The lock of the workflow of which it is a step, if it needs that lock itself.
    workflow: str = ""


class BlockerKind(Enum):
    #: The lock of a singleton task's key.
    KEY = auto()
    #: The permits of a limited task that has no `limits`.
    OWN_PERMITS = auto()
    #: Any other limit, a rate or a pause.
    SHARED = auto()


@dataclass(frozen=True, slots=True)
class Blocker:
    """What is in the way of a message."""

    reason: Reason
    path: str
    kind: BlockerKind
    holder: str | None = None
    #: Whether a holder has finished its work, or has made this call.
    is_ending: bool = False
    #: Whether the holder belongs to another project (`config/project.py`), and so is no duplicate.
    is_foreign: bool = False
    #: Whether that project's app has the same name as ours, so that the tasks of both wait in one queue.
    shares_queue: bool = False


def decide(options: GuardOptions, message: Message, blocker: Blocker) -> Outcome:
    """Return the outcome of a message that the cluster has refused."""
    if blocker.reason == "copy" and blocker.kind is BlockerKind.OWN_PERMITS:
        return requeue(options, SingletonConflict(message.key, message.task_id, "the broker has delivered it twice"))
    if _is_copy(message, blocker):
        return Outcome(Action.WAIT_FOR_LOCK, path=blocker.path, other=message.task_id)
    if message.workflow:
        reason = "the task is a step of the workflow that has this lock, and would wait for itself"
        return fail(SingletonConflict(message.workflow, reason=reason))

    policy = _conflict_policy(options, blocker)
    if blocker.kind is BlockerKind.KEY and blocker.holder != message.task_id:
        if message.is_stand_in:
            return _decide_stand_in(options, message, blocker)
        if _joins_holder(message, blocker, policy):
            return Outcome(Action.JOIN, path=blocker.path, other=blocker.holder, timeout=options.wait_timeout)
        if _waits_as_duplicate(options, message, blocker, policy):
            return Outcome(Action.WAIT_FOR_LOCK, path=blocker.path, other=blocker.holder, timeout=options.wait_timeout)
    if policy in ("skip", "fail") and _is_conflict(message, blocker):
        return _skip_or_fail(message, blocker, policy)
    return _wait(options, message, blocker, _waiting_max(options, message, blocker, policy))


def _waits_as_duplicate(options: GuardOptions, message: Message, blocker: Blocker, policy: str) -> bool:
    """Whether the message waits outside the queue of its key.  It will probably not run, so no call may be skipped for it."""
    if not message.is_unchecked or blocker.reason != "full":
        return False
    return policy == "wait" or not options.rules.cooldown_s  # in a cooldown, the holder may have ended long ago


def _conflict_policy(options: GuardOptions, blocker: Blocker) -> str:
    """Return what the options say for a conflict with this blocker: wait, join, skip or fail."""
    if blocker.kind is BlockerKind.SHARED:
        return options.rules.when_limit_is_full
    return options.rules.conflict


def _is_copy(message: Message, blocker: Blocker) -> bool:
    """Whether another delivery of this message is running."""
    if blocker.reason == "copy":
        return True
    if blocker.kind is BlockerKind.SHARED:
        return False
    return blocker.holder == message.task_id and message.may_be_copy


def _decide_stand_in(options: GuardOptions, message: Message, blocker: Blocker) -> Outcome:
    if blocker.holder is None:
        return requeue(options, SingletonConflict(message.key, reason="a task that has waited goes first"))
    return Outcome(Action.JOIN, path=blocker.path, other=blocker.holder)


def _joins_holder(message: Message, blocker: Blocker, policy: str) -> bool:
    if blocker.holder is None:
        return False
    if blocker.holder == message.joins:
        return True
    return policy == "join" and _is_conflict(message, blocker)


def _skip_or_fail(message: Message, blocker: Blocker, policy: str) -> Outcome:
    if blocker.kind is BlockerKind.SHARED:
        reason = f"the limit {blocker.path} is reached"
        error = SingletonConflict(blocker.path, blocker.holder, "the limit is reached")
    else:
        reason = f"task {blocker.holder} has the lock, or its cooldown is not over"
        error = SingletonConflict(message.key, blocker.holder)
    if policy == "skip":
        return skip(reason, path=blocker.path, other=blocker.holder)
    return fail(error, path=blocker.path, other=blocker.holder)


def _is_conflict(message: Message, blocker: Blocker) -> bool:
    """Whether another task that is still working has the lock, or fills the limit."""
    if blocker.reason != "full" or blocker.is_ending:
        return False
    if blocker.holder in (None, message.task_id):
        return False
    if message.is_repeat:  # its duplicates and the rest of its chain wait for its result
        return False
    if not message.has_waited:
        return True
    # A task that has waited for a limit may have waited for a rate, and a retry for its last attempt.  Both go on waiting.
    return blocker.kind is BlockerKind.KEY and not message.is_retry


def _wait(options: GuardOptions, message: Message, blocker: Blocker, waiting_max: int | None) -> Outcome:
    """Return the outcome of a message that waits.  `wait_timeout` counts for all waits of a message together."""
    timeout = options.wait_timeout
    deadline = None
    holder_is_no_conflict = blocker.is_ending or blocker.is_foreign
    if holder_is_no_conflict and message.has_one_need:
        timeout = None
    if timeout is not None:
        if message.deadline is None:
            deadline = math.ceil(message.now + timeout)
        elif message.deadline <= message.now:
            return timed_out(options, message.key)
        else:
            timeout = min(timeout, message.deadline - message.now)

    return Outcome(
        Action.WAIT,
        path=blocker.path,
        other=blocker.holder,
        reason=_DESCRIPTIONS.get(blocker.reason, ""),
        timeout=timeout,
        deadline=deadline,
        waiting_max=waiting_max,
    )


def _waiting_max(options: GuardOptions, message: Message, blocker: Blocker, policy: str) -> int | None:
    """Return how many tasks may wait already; None: any number."""
    if _is_never_skipped(message, blocker, policy):
        return None
    if blocker.kind is BlockerKind.SHARED:
        return options.rules.waiting_at_limit_max if policy == "wait" else None
    if message.is_step and options.rules.merges_waiting:
        return None
    if policy == "wait":
        return options.rules.waiting_max
    if policy == "join":
        return None if blocker.is_ending else options.rules.waiting_max
    if blocker.is_ending and message.has_parent:
        return None  # a step of a chain has its own work
    return 1  # one task waits, and does the work of further ones that a conflict would skip


def _is_never_skipped(message: Message, blocker: Blocker, policy: str) -> bool:
    """Whether the message waits, however many other tasks wait already."""
    if message.is_retry or message.is_repeat or message.is_unchecked:
        return True
    if message.has_waited and not message.has_joined:
        return True
    # The task that waits may be the first message of a task that was sent again, or belong to the other project.
    if message.is_resent or blocker.shares_queue:
        return True
    if blocker.reason == "parked":
        is_behind_rate = message.has_rate and blocker.kind is not BlockerKind.KEY
        return is_behind_rate or policy != "wait"
    return blocker.reason in ("rate", "paused")


def when_queue_is_full(options: GuardOptions, key: str, waiting: Outcome) -> Outcome:
    """Return the outcome of a message that cannot wait, because `waiting_max` tasks wait already."""
    reason = "a task already waits" if waiting.waiting_max == 1 else f"{waiting.waiting_max} tasks already wait"
    if options.rules.conflict == "fail":
        return fail(SingletonConflict(key, waiting.other, reason), path=waiting.path, other=waiting.other)
    return skip(reason, path=waiting.path, other=waiting.other)
