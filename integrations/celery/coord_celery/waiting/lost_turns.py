"""Lets the next waiting task proceed if the message of the one before it is lost.

A task that keeps the order of its key keeps its turn for a day, because a broker's backlog can take hours.  But if the queue is
purged, or a worker is killed with the message, all tasks of its key would wait that long.

No broker can be queried for a certain message.  So a key's turns count as lost if the last one was sent `LOST_S` ago, its queue is
empty, and no worker has prefetched a task of its name.  If that is wrong, the task still runs, but later ones may overtake it.
"""

import logging
import time
from typing import NamedTuple

from celery import Celery

from coord_celery.adapter.remote_control import ask_workers
from coord_celery.adapter.request import prefetched_here, runs_tasks
from coord_celery.brokers import connections
from coord_celery.brokers.rabbitmq.adapter.confirms import without_confirmations
from coord_celery.cluster.paths import is_lock_of, without_key
from coord_celery.messages.task_message import TaskMessage, queue_of
from coord_celery.waiting.parking import keys_of, parking_path
from coord_celery.watching.reports.queue_lengths import QueueLengths
from coord_celery.watching.reports.queues import AppReport, QueueReport, declared_queues, report_path
from coord_celery.worker.watch import Watch
from coord_core import Client

logger = logging.getLogger("coord.celery")

#: How long after it was sent a message can count as lost, in seconds.
LOST_S = 60.0
#: The interval of the checks, in seconds.
CHECK_S = 5.0
#: How long a check waits for the replies of the workers, in seconds.
_REPLY_TIMEOUT_S = 2.0
#: How many keys one request reads.
_KEYS_MAX = 1_000
#: A queue that the app does not declare is ignored when it has had no worker for this many seconds.  It may never be empty again.
_ABANDONED_S = 600.0


class _SentMessage(NamedTuple):
    at_s: float
    #: The message's queue; None if another worker has sent it, or it may go to several queues.
    queue: str | None = None
    task: str | None = None
    task_id: str | None = "unknown"


class LostTurns(Watch):
    """Checks periodically for lost messages.  The dispatcher calls `record_sent` for each task that it sends."""

    def __init__(self, app: Celery, client: Client) -> None:
        super().__init__(thread_name="coord-lost-turns", job="look for lost turns", interval_s=CHECK_S)
        self._app = app
        self._lot = client.parking(parking_path(app))
        self._report = client.value(report_path(app.main))
        #: The last message sent to the broker for each key, until its task starts.
        self._sent: dict[str, _SentMessage] = {}

    def record_sent(self, key: str, message: TaskMessage) -> None:
        if message.options.get("exchange"):
            queue = queue_of(self._app, message.options)
        else:
            queue = message.options.get("routing_key")
        headers = message.headers
        self._sent[key] = _SentMessage(at_s=time.monotonic(), queue=queue, task=headers.get("task"), task_id=headers.get("id"))

    def check(self) -> None:
        """Let the next tasks proceed where messages are lost.  Raises the errors of the cluster and of the broker."""
        overdue = self._overdue_messages()
        if not overdue:
            return
        empty_queues = self._empty_queues({sent.queue for sent in overdue.values()})
        if not empty_queues:
            return
        prefetched = self._prefetched_task_names()
        if prefetched is None:
            return

        for key, sent in overdue.items():
            if self._stopping.is_set():  # the next dispatcher may have sent a later task of the key
                return
            if sent.queue not in empty_queues:
                continue
            if self._sent[key] is not sent:  # the dispatcher has sent another task of the key during this check
                continue
            may_be_prefetched = sent.task in prefetched or any(is_lock_of(name, key) for name in prefetched)
            if may_be_prefetched:
                continue

            if self._lot.call_next(key).missing:
                problem = "has not come back from the broker, and may be lost; the next one goes on"
                logger.warning("the task that has waited for %s (id %s) %s", without_key(key), sent.task_id, problem)

    def _overdue_messages(self) -> dict[str, _SentMessage]:
        """Update `_sent` from the cluster, and return the messages that were sent at least `LOST_S` ago, by their keys."""
        sent_before = self._sent.copy()
        now_s = time.monotonic()
        called_keys = {status.key for status in keys_of(self._lot, page_size=_KEYS_MAX) if status.called > status.stalled}

        # Forget the tasks that have started.  Keep a message that the dispatcher has recorded while the keys were read.
        for key in sent_before.keys() - called_keys:
            if self._sent[key] is sent_before[key]:
                del self._sent[key]

        overdue = {}
        for key in called_keys:
            sent = self._sent.setdefault(key, _SentMessage(at_s=now_s))
            if sent.at_s + LOST_S <= now_s:
                overdue[key] = sent
        return overdue

    def _empty_queues(self, queues: set[str | None]) -> set[str | None]:
        """Return the queues that are known to be empty.  None stands for all queues of the app."""
        empty = set()
        with connections.opened(connections.for_reading(self._app)) as connection:
            lengths = QueueLengths(connection)
            for queue in queues:
                names = [queue] if queue else self._all_queues()
                if all(map(lengths.is_empty, names)):
                    empty.add(queue)
        return empty

    def _all_queues(self) -> list[str]:
        """Return the queues that the app declares, and those that any of its workers has consumed lately."""
        names = {*self._app.amqp.queues, *declared_queues(self._app)}
        stored = self._report.get()
        report = None if stored is None else AppReport.decode(stored.value)
        if report is not None:
            names.update(queue.name for queue in report.queues if _is_in_use(queue))
        return sorted(names)

    def _prefetched_task_names(self) -> set[str] | None:
        """Return the names of the tasks that workers have received and not started.

        Only workers that reply count.  Return None if even this worker is too busy to reply.
        """
        connection = connections.for_writing(self._app)
        has_remote_control = self._app.conf.worker_enable_remote_control and connection.supports_exchange_type("fanout")
        if not has_remote_control:
            return prefetched_here()

        without_confirmations(connection)
        with connections.opened(connection):
            replies = ask_workers(self._app, connection, "reserved", _REPLY_TIMEOUT_S)
        if not replies and runs_tasks():
            return None

        names: set[str] = set()
        for reply in replies:
            if isinstance(reply, list):
                names.update(request["name"] for request in reply)
        return names


def _is_in_use(queue: QueueReport) -> bool:
    if queue.left_at is None:
        return False
    has_worker = queue.left_at == 0
    return has_worker or time.time() < queue.left_at + _ABANDONED_S
