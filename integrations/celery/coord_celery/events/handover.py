"""Hands events to the broker if a worker shuts down before it could publish them.

They travel as calls of the task `EVENTS_TASK`, in a queue that the worker has consumed.  So they need no queue, connection or
permission of their own.  The worker that gets such a call publishes its events (`coord_celery/tasks/events_task.py`).
"""

import base64
import json
import zlib
from collections.abc import Iterator, Sequence

from celery import Celery
from celery.utils.nodenames import WORKER_DIRECT_EXCHANGE

from coord_celery.brokers import connections
from coord_celery.cluster.paths import EVENTS_TASK
from coord_celery.events.records import encode
from coord_core import OutgoingMessage
from coord_core.text import plural

#: The longest argument of one call, unless one task's events need more.  Every broker accepts a message with that.
PACKED_BYTES_MAX = 128 * 1024


def hand_over(app: Celery, records: Sequence[OutgoingMessage]) -> None:
    """Return when the broker has these records of the topic.  Raises the errors of the broker."""
    queue = _queue_of(app)
    with connections.opened(connections.for_writing(app)) as connection:
        for count, packed in _in_calls(records):
            shown = f"({plural(count, 'event')})"
            app.send_task(
                EVENTS_TASK, (packed,), argsrepr=shown, queue=queue, connection=connection, ignore_result=True, retry=False
            )


def unpack(packed: str) -> list[OutgoingMessage]:
    """Return the records in the argument of a call."""
    lines = zlib.decompress(base64.b64decode(packed)).splitlines()
    return [encode(json.loads(line)) for line in lines]


def _in_calls(records: Sequence[OutgoingMessage]) -> Iterator[tuple[int, str]]:
    """Yield the number of records and the argument of each call.  Calls can run in any order, so a task's events stay in one."""
    packed = base64.b64encode(zlib.compress(b"\n".join(record.payload for record in records))).decode()
    tasks = list(dict.fromkeys(record.key for record in records))
    if len(packed) <= PACKED_BYTES_MAX or len(tasks) == 1:
        yield len(records), packed
        return
    earlier = set(tasks[: len(tasks) // 2])
    yield from _in_calls([record for record in records if record.key in earlier])
    yield from _in_calls([record for record in records if record.key not in earlier])


def _queue_of(app: Celery) -> str:
    """Return the worker's queue that most likely keeps a consumer: the default one, or else one that other workers can share."""
    default = str(app.conf.task_default_queue)
    shared = [
        str(name)
        for name, queue in app.amqp.queues.consume_from.items()
        if not queue.auto_delete and queue.exchange != WORKER_DIRECT_EXCHANGE
    ]
    return default if default in shared or not shared else shared[0]
