"""Recognises the copies of a message, so that each message runs once.

A broker delivers a message again if it is not acknowledged in time.  With Redis that time is the visibility timeout, and it also
passes while a worker keeps the message until its ETA, or until a pool process has time.  So several workers can have a copy of one
message, and a busy worker may start its copy hours after the others.

All copies have the same message id.  When a run has ended and there may be copies, the cluster remembers the id, and drops copies
that come later.  Retries, and tasks that are published again with the same task id, are new messages with new ids.

A message can have copies only if

- the broker marks it as redelivered,
- workers have kept it for a good part of the visibility timeout (`HELD_PART`),
- its worker has lost its connection to the broker since the message arrived,
- RabbitMQ may have dropped that connection without the worker noticing (`may_have_lost_connection`),
- its worker has failed to renew its lease in Redis since then, or has renewed half a period late, or is shutting down,
- it was parked, because it may be parked, or sent to the broker, twice (`parking.py`),
- a worker has sent it back to the broker, because that worker may have died before it acknowledged the original,
- it was a pending call, which a dispatcher may send twice, or the cluster has sent its task again (`pending/duplicate.py`),
- a beat has published it to a broker that may get it from the next beat, too (`beat/broker.py`).  Its id is the task's id, or
- it starts a workflow.  Then a copy is no more likely, but would repeat all steps.

Other tasks store nothing.  An id is remembered for as long as workers have kept the message, plus two visibility timeouts.  So
the cluster has at most `1 + 2 / HELD_PART` times as many ids as the workers have messages.  Each takes about 100 bytes.  A task
that was sent again takes up two ids for a day.  If a copy is only possible, and not likely, its id is remembered for
`REMEMBERED_S`.

If a worker dies after it has parked a message or sent it back, and before it acknowledges it, RabbitMQ delivers it again at once.
Redis does that after the visibility timeout, when the cluster may have forgotten the id.  So there, the worker that gets the
later message acknowledges the earlier one, too.
"""

import time
from typing import Any

from celery import Task

from coord_celery.brokers.redis.adapter.faults import acknowledge_tag
from coord_celery.cluster.paths import WORKFLOW_TASK, app_path
from coord_celery.messages.headers import (
    ATTEMPT_HEADER,
    FORMER_HEADER,
    HELD_HEADER,
    OUTBOX_HEADER,
    RECEIVED,
    ParkedHeader,
    is_resent_id,
    message_id_of,
    original_id,
    resent_id,
)
from coord_core import Client
from coord_core.protocol.pending import SENT_AGAIN, SENT_AGAIN_MS

#: The broker may have redelivered a message if workers have kept it for this fraction of the visibility timeout.  The fraction is
#: far below 1, because a worker may be slow to acknowledge.
HELD_PART = 1 / 3

#: How long the cluster remembers that a task was resent, and that this task has run, in seconds.  The second of the task's two
#: messages can arrive this much later.
SENT_AGAIN_S = SENT_AGAIN_MS / 1000

#: How long the cluster remembers the run of a task that had to wait or was requeued, in seconds, if no other copies of its message
#: are likely.  At a thousand such tasks a second, these records take up two thirds of the values that a cluster can store.
REMEMBERED_S = 600.0

#: RabbitMQ can have dropped a connection unnoticed if a worker has kept a message with `acks_late` for this many seconds, whether
#: it has waited or run.  Other messages are not recorded: they are many, and a loss of the connection rarely hits one.
UNNOTICED_LOSS_S = 10.0


def is_redelivered(request: Any) -> bool:
    """Return whether the broker has marked the running task's message as redelivered."""
    return bool((request.delivery_info or {}).get("redelivered"))


def may_be_redelivered(request: Any) -> bool:
    """Like `is_redelivered`, but also for a message that has lost the broker's mark, because it was parked or requeued since."""
    return is_redelivered(request) or HELD_HEADER in (request.headers or {})


def was_worker_cut_off(task: Task) -> bool:
    """Return whether the running task's message may be back in its queue, because this worker was silent or cut off."""
    received_at = task.request.get(RECEIVED)
    if received_at is None:
        return False
    return bool(task.app.coord_link.renewals().has_lapsed_since(received_at))


def may_have_lost_connection(task: Task) -> bool:
    """Return whether RabbitMQ may have dropped the connection that has delivered the running task's message, unnoticed so far.

    RabbitMQ then delivers the message again at once.  A worker notices a silent loss only when heartbeats stay away.  The pool
    `solo` neither sends nor reads them while a task runs, so one long task also endangers the short ones that were prefetched with
    it.
    """
    link = task.app.coord_link
    received_at = task.request.get(RECEIVED)
    if received_at is None or not link.settings.uses_rabbitmq:
        return False
    if link.has_solo_pool:
        return True
    return bool(task.acks_late and time.time() - received_at >= UNNOTICED_LOSS_S)


def acknowledge_former(message: Any) -> None:
    """Main process: acknowledge the earlier message of a task that was parked or sent back, if the broker is Redis."""
    former = (message.headers or {}).get(FORMER_HEADER)
    if isinstance(former, str):
        acknowledge_tag(message.channel, former)


def can_have_copies(task: Task) -> bool:
    """Return whether there can be another copy of the running task's message, apart from `may_have_lost_connection`."""
    request = task.request
    headers = request.headers or {}
    was_sent_back = ParkedHeader.from_headers(headers) is not None or ATTEMPT_HEADER in headers or OUTBOX_HEADER in headers
    message_id = message_id_of(request)
    return (
        was_sent_back
        or is_resent_id(message_id)
        or message_id == request.id  # a beat has published it
        or task.name == WORKFLOW_TASK
        or is_delivered_again(task)
    )


def is_delivered_again(task: Task) -> bool:
    """Return whether the broker has probably delivered the running task's message more than once.

    If the message is marked as redelivered, or its lease has lapsed, `held_s` counts a whole visibility timeout.
    """
    return held_s(task) >= HELD_PART * _visibility_timeout_s(task)


def remembered_s(task: Task, message_id: str | None) -> float:
    """Return for how many seconds to remember that the running task's message has run, with this id."""
    if is_resent_id(message_id):
        return SENT_AGAIN_S
    least_s: float = max(REMEMBERED_S, task.coord_options.rules.cooldown_s)
    if not is_delivered_again(task):
        return least_s
    return max(least_s, held_s(task) + 2 * _visibility_timeout_s(task))


def held_s(task: Task) -> float:
    """Return for how many seconds workers have kept the running task's message, as far as this worker knows."""
    request = task.request
    now = time.time()
    here_s = now - request.get(RECEIVED, now)
    earlier = (request.headers or {}).get(HELD_HEADER)
    elsewhere_s = earlier if isinstance(earlier, int | float) else 0.0
    if is_redelivered(request) or was_worker_cut_off(task):
        elsewhere_s = max(elsewhere_s, _visibility_timeout_s(task))
    return max(0.0, here_s) + max(0.0, elsewhere_s)


def held_long_s(task: Task) -> float | None:
    """Return `held_s` if it is so long that there may be copies of the message; otherwise None."""
    return held_s(task) if is_delivered_again(task) else None


def run_record_path(task: Task, message_id: str) -> str:
    """Return the path of the value that exists for some time after this message, or a copy of it, has run."""
    return record_path_of_app(task.app.main, message_id)


def record_path_of_app(app_name: str | None, message_id: str) -> str:
    return app_path(app_name, f"called/{message_id}")


def message_lock_path(task: Task, message_id: str) -> str:
    """Return the path of the lock that keeps copies of a message apart if its task has no lock."""
    return f"{run_record_path(task, original_id(message_id))}/lock"


def record_run(task: Task, client: Client, message_id: str) -> None:
    """Remember that this message has run, if the release of the lock does not store it."""
    client.value(run_record_path(task, message_id)).set(b"", ttl=remembered_s(task, message_id))


def message_id_to_run(task: Task, client: Client, message_id: str) -> str | None:
    """Return the id with which this message can run; None if it, or a copy of it, has run."""
    record = client.value(run_record_path(task, message_id)).get()
    if record is None:
        return message_id
    if record.value == SENT_AGAIN:
        return message_id_to_run(task, client, resent_id(message_id))
    return None


def _visibility_timeout_s(task: Task) -> float:
    timeout_s: float = task.app.coord_link.settings.visibility_timeout_s
    return timeout_s
