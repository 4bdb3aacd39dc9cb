"""Lets the next waiting task proceed if the message of the one before it is lost.

A task that keeps the order of its key keeps its turn for a day, because a broker's backlog can take hours.  But if the queue is
purged, or a worker is killed with the message, all tasks of its key would wait that long.

No broker can be queried for a certain message.  So a key's turns count as lost if the last one was sent `LOST_S` ago, its queue is
empty, and no worker has prefetched a task of its name.  If that is wrong, the task still runs, but later ones may overtake it.
"""

import logging
import threading
import time
from typing import NamedTuple

from celery import Celery

from coord_celery.adapter.request import prefetched_here, runs_tasks
from coord_celery.messages import TaskMessage, queue_of
from coord_celery.paths import is_lock_of
from coord_celery.waiting.parking import parking_path
from coord_core import Client, errors

logger = logging.getLogger("coord.celery")

#: In seconds: how long after it was sent a message can count as lost, how often that is checked, and how long workers can reply.
LOST_S, CHECK_S, _REPLY_TIMEOUT_S = 60.0, 5.0, 2.0
_KEYS_MAX = 1_000


class _Sent(NamedTuple):
    at_s: float
    #: The message's queue; None if another worker has sent it, or it may go to several queues.
    queue: str | None = None
    task: str | None = None
    task_id: str | None = "unknown"


class LostTurns:
    """A thread that runs while the dispatcher is active: `with LostTurns(app, client) as turns: turns.record_sent(...)`."""

    def __init__(self, app: Celery, client: Client) -> None:
        self._app = app
        self._lot = client.parking(parking_path(app))
        #: The last message sent to the broker for each key, until its task starts.
        self._sent: dict[str, _Sent] = {}
        self._stopping = threading.Event()

    def __enter__(self) -> "LostTurns":
        threading.Thread(target=self._run, name="coord-lost-turns", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()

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
        empty = set(filter(self._is_queue_empty, {sent.queue for sent in late.values()}))
        if not empty or (prefetched := self._prefetched_task_names()) is None:
            return
        for key, sent in late.items():
            is_prefetched = sent.task in prefetched or any(is_lock_of(name, key) for name in prefetched)
            if sent.queue in empty and not is_prefetched and self._sent[key] is sent and self._lot.call_next(key).missing:
                what = "has not come back from the broker, and may be lost; the next one goes on"
                logger.warning("the task that has waited for %s (id %s) %s", key, sent.task_id, what)

    def _run(self) -> None:
        while not self._stopping.wait(CHECK_S):
            try:
                self.check()
            except Exception as error:  # noqa: BLE001 - each broker has its own
                is_routine = isinstance(error, errors.CoordError) and not isinstance(error, errors.RequestError)
                logger.log(logging.DEBUG if is_routine else logging.WARNING, "cannot look for lost turns, trying again: %s", error)

    def _is_queue_empty(self, queue: str | None) -> bool:
        with self._app.connection_for_read() as connection:
            connection.ensure_connection(max_retries=1)
            for name in [queue] if queue else list(self._app.amqp.queues):
                with connection.channel() as channel:
                    try:
                        if channel.queue_declare(name, passive=True).message_count:
                            return False
                    except connection.channel_errors as error:
                        if "NOT_FOUND" not in str(error):  # in Redis, an empty queue does not exist
                            raise
        return True

    def _prefetched_task_names(self) -> set[str] | None:
        """Return the tasks that workers have received and not started, as far as they answer; None if even this one is too busy."""
        with self._app.connection_for_write() as connection:
            if not (self._app.conf.worker_enable_remote_control and connection.supports_exchange_type("fanout")):
                return prefetched_here()
            replies = self._app.control.inspect(timeout=_REPLY_TIMEOUT_S, connection=connection).reserved(safe=True) or {}
        if not replies and runs_tasks():
            return None
        return {request["name"] for requests in replies.values() if isinstance(requests, list) for request in requests}
