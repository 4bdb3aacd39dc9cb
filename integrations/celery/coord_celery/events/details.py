"""What the plugin adds to Celery's events: the field `coord`, and three types of events.

Celery's events do not say that a task was parked or skipped, nor for which key.  Only the pool process knows that.  It attaches
`Details` to the outcome that it returns to the main process anyway, so they cost no call of the cluster, and are in the last event
of the delivery.

Rule: names never change, because a topic has the events of several releases.  Readers ignore fields that they do not know.
"""

from typing import Any, TypeVar

import msgspec

#: The field of an event that has `Details`, and the one that has `WorkerInfo.id`.
DETAILS, WORKER_ID = "coord", "worker_id"

#: A delivery has ended without an event of Celery: its task was parked, or has raised `Ignore`.
PARKED, IGNORED = "coord-parked", "coord-ignored"
#: A publisher has not sent `count` calls, because this task had their key.
DUPLICATE = "coord-duplicate"

_T = TypeVar("_T")


class LimitInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """A limit that a task has declared."""

    #: The path of a `Limit`; "" for the task's own.
    path: str = ""
    #: How many tasks run at a time.  0: any number, or a function of the arguments decides.
    limit: int = 0
    rate: str = ""
    has_keys: bool = False


class Details(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The content of the field `coord`."""

    # In `task-received`.

    #: When the call was published, in seconds of the publisher's clock.
    sent: float = 0
    #: The entry of a beat that has published it.
    entry: str = ""
    acks_late: bool = False
    #: Whether it holds a lock or a permit for as long as it runs.
    locks: bool = False
    limits: tuple[LimitInfo, ...] = ()

    # In the last event of a delivery.  `task-received` has the key too, if the publisher has reserved it.

    key: str = ""
    #: Its body was not called.
    not_run: bool = False
    #: Its message was parked, or sent back to the broker.
    comes_again: bool = False
    #: The path of the lock or limit that was not free, and the task that had it.
    waits_for: str = ""
    other: str = ""
    #: Why it was skipped, or sent back to the broker.
    reason: str = ""

    def field(self) -> dict[str, Any]:
        """Return them as fields of an event."""
        content = msgspec.to_builtins(self)
        return {DETAILS: content} if content else {}


class _Runtime(float):
    """The seconds that a task has taken.  Of a success, Celery passes on only these and the text of the result."""

    coord_details: Details


def attach(outcome: _T, details: Details) -> _T:
    """Pool process: return the outcome of Celery's tracer, with the details."""
    found: Any = outcome
    if found.info:
        found.retval.coord_details = details
        return outcome
    runtime = _Runtime(found.runtime or 0)
    runtime.coord_details = details
    with_details: _T = found._replace(runtime=runtime)
    return with_details


def attached_to(carrier: object) -> Details:
    """Main process: return the details of an `ExceptionInfo` or a runtime."""
    return getattr(carrier, "coord_details", None) or Details()
