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

from coord_celery import connections
from coord_celery.adapter.remote_control import ask_workers
from coord_celery.adapter.request import prefetched_here, runs_tasks
from coord_celery.messages import TaskMessage, queue_of
from coord_celery.paths import is_lock_of
from coord_celery.reports.queue_lengths import QueueLengths
from coord_celery.reports.queues import AppReport, QueueReport, declared_queues, report_path
from coord_celery.waiting.parking import parking_path
from coord_celery.worker.watch import Watch
from coord_core import Client

logger = logging.getLogger("coord.celery")

#: In seconds: how long after it was sent a message can count as lost, how often that is checked, and how long workers can reply.
LOST_S, CHECK_S, _REPLY_TIMEOUT_S = 60.0, 5.0, 2.0
_KEYS_MAX = 1_000
#: A queue that the app does not declare is ignored when it has had no worker for this many seconds.  It may never be empty again.
_ABANDONED_S = 600.0


class _Sent(NamedTuple):
    at_s: float
    #: The message's queue; None if another worker has sent it, or it may go to several queues.
    queue: str | None = None
    task: str | None = None
    task_id: str | None = "unknown"


class LostTurns(Watch):
    """The dispatcher calls `record_sent` for each task."""

    def __init__(self, app: Celery, client: Client) -> None:
        super().__init__(thread_name="coord-lost-turns", job="look for lost turns", interval_s=CHECK_S)
        self._app = app
        self._lot = client.parking(parking_path(app))
        self._report = client.value(report_path(app.main))
        #: The last message sent to the broker for each key, until its task starts.
        self._sent: dict[str, _Sent] = {}

    def record_sent(self, key: str, message: TaskMessage) -> None:
        queue = queue_of(self._app, message.options) if message.options.get("exchange") else message.options.get("routing_key")
        self._sent[key] = _Sent(time.monotonic(), queue, message.headers.get("task"), message.headers.get("id"))

    def check(self) -> None:
        """Let the next tasks proceed where messages are lost.  Raises the errors of the cluster and of the broker."""
        before, called, after, now_s = self._sent.copy(), set[str](), "", time.monotonic()
        while (status := self._lot.info(_KEYS_MAX, after)) is not None and status.keys:
            called.update(each.key for each in status.keys if each.called)
            after = status.keys[-1].key
        for key in before.keys() - called:
            if self._sent[key] is before[key]:
                del self._sent[key]
        late = {key: sent for key in called if (sent := self._sent.setdefault(key, _Sent(now_s))).at_s + LOST_S <= now_s}
        if not late:
            return
        empty = self._empty_queues({sent.queue for sent in late.values()})
        if not empty or (prefetched := self._prefetched_task_names()) is None:
            return
        for key, sent in late.items():
            if self._stopping.is_set():  # the next dispatcher may have sent a later task of the key
                return
            if sent.queue not in empty or self._sent[key] is not sent:
                continue
            if sent.task in prefetched or any(is_lock_of(name, key) for name in prefetched):
                continue
            if self._lot.call_next(key).missing:
                what = "has not come back from the broker, and may be lost; the next one goes on"
                logger.warning("the task that has waited for %s (id %s) %s", key, sent.task_id, what)

    def _empty_queues(self, queues: set[str | None]) -> set[str | None]:
        """Return those that are known to be empty.  None stands for all queues of the app."""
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
        if stored is not None and (report := AppReport.decode(stored.value)):
            names.update(queue.name for queue in report.queues if _is_in_use(queue))
        return sorted(names)

    def _prefetched_task_names(self) -> set[str] | None:
        """Return the tasks that workers have received and not started, as far as they answer; None if even this one is too busy."""
        connection = connections.for_writing(self._app)
        if not (self._app.conf.worker_enable_remote_control and connection.supports_exchange_type("fanout")):
            return prefetched_here()
        with connections.opened(connection):
            replies = ask_workers(self._app, connection, "reserved", _REPLY_TIMEOUT_S)
        if not replies and runs_tasks():
            return None
        return {request["name"] for requests in replies if isinstance(requests, list) for request in requests}


def _is_in_use(queue: QueueReport) -> bool:
    if queue.left_at is None:
        return False
    return queue.left_at == 0 or time.time() < queue.left_at + _ABANDONED_S
