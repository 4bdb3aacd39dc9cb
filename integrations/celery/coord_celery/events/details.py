"""What the plugin adds to Celery's events: the field `coord`, and five types of events.

Celery's events do not show that a task was parked or skipped, nor for which key.  Only the pool process knows that.  It attaches
`Details` to the outcome that it returns to the main process anyway, so they cost no call of the cluster, and are in the last event
of the delivery.

Rule: names never change, because a topic has the events of several releases.  Readers ignore fields that they do not know.
"""

from typing import Any

import msgspec

#: The names of the event fields that hold `Details` and `WorkerInfo.id`.
DETAILS, WORKER_ID = "coord", "worker_id"

#: Event types for outcomes that Celery has no event for: the task was put in the cluster to wait for a lock, or has raised
#: `Ignore`.
PARKED, IGNORED = "coord-parked", "coord-ignored"
#: Event type for calls that a publisher has dropped as duplicates of a task.  The field `count` has their number.
DUPLICATE = "coord-duplicate"
#: Event type for calls that a publisher has sent, or has failed to send.  It has their `uuids`, and the fields of `calls.Route`.
#: These events have a topic of their own below the events topic, because programs that read that expect the events of workers.
SENT, SENT_TOPIC = "coord-sent", "/sent"
#: Event type and topic for log messages.  It has the fields of `calls.LogSource`, their `count`, and the `text` of the first.
LOGGED, LOGS_TOPIC = "coord-logged", "/logs"


class Details(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The content of the field `coord`."""

    # Fields of the event `task-received`.

    #: When the call was published, in seconds of the publisher's clock.
    sent: float = 0
    #: The beat entry that has published the task.
    entry: str = ""
    acks_late: bool = False
    #: Whether the task holds a lock or a permit for as long as it runs.
    locks: bool = False
    #: Whether the cluster keeps a record of the run if its worker dies.
    has_will: bool = False
    #: A checksum of the arguments, as the event shows them.
    fingerprint: int = 0
    #: Whether the broker says that it has delivered the message before.
    redelivered: bool = False
    #: Celery's own `rate_limit` for the task in this worker.
    rate_limit: str = ""
    #: The routing key, which as a rule is the name of the queue; and the bytes of the message's body.
    queue: str = ""
    size: int = 0

    # Fields of the last event of a delivery.  `key` is also in `task-received`, if the publisher has reserved the key.  The key
    # of a workflow is the path of its lock.

    key: str = ""
    #: Whether the task's body was not called.
    not_run: bool = False
    #: Whether the task will be delivered again: it waits in the cluster, or was sent back to the broker.
    comes_again: bool = False
    #: The path of the lock or limit that was not free, and the task that had it.
    waits_for: str = ""
    other: str = ""
    #: Why the task was skipped, or sent back to the broker.
    reason: str = ""

    #: In `task-failed`: whether another worker has published the event, because the task was lost with its own (`losses.py`).
    lost: bool = False

    #: In `task-started`: the id of the process that runs the task.
    process: int = 0

    #: In `task-received` of a workflow's step: the task id of the workflow's call.
    workflow: str = ""

    def field(self) -> dict[str, Any]:
        """Return the details as fields of an event."""
        content = msgspec.to_builtins(self)
        return {DETAILS: content} if content else {}
