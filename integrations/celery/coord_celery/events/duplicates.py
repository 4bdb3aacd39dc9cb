"""Records the calls that a publisher has not sent, because another task had their key.

A duplicate must not wait for a write.  So a thread publishes their numbers, at most once a second, and the last ones when the
program exits.  They are for people: if the cluster does not answer, or the process is killed, they are lost.
"""

import atexit
import logging
import socket
import time
from collections import Counter, defaultdict
from typing import NamedTuple

from coord_celery.events.details import DUPLICATE, Details
from coord_celery.events.records import Event, encode, identify, in_batches
from coord_celery.link import AppLink
from coord_core import errors
from coord_core.client.runtime import forks
from coord_core.client.runtime.greenlets import RLock, start_thread

logger = logging.getLogger("coord.celery")

PAUSE_S = 1.0
#: For how many tasks duplicates are recorded in one pause.
TASKS_MAX = 1_000


class _Original(NamedTuple):
    """The task that has the key."""

    link: AppLink
    name: str
    key: str
    task_id: str


class Duplicates:
    """The duplicates of this process that are not recorded yet."""

    def __init__(self) -> None:
        self._reset()
        forks.in_child(self._reset)

    def _reset(self) -> None:
        self._counts = Counter[_Original]()
        self._is_scheduled = False
        # Reentrant, because a signal handler may publish a task.
        self._counting, self._publishing = RLock(), RLock()

    def add(self, link: AppLink, name: str, key: str, task_id: str) -> None:
        """Count a call of the task `name` that was not sent because of the task with this id."""
        if not (task_id and link.settings.events_topic):
            return
        original = _Original(link, name, key, task_id)
        with self._counting:
            if original in self._counts or len(self._counts) < TASKS_MAX:
                self._counts[original] += 1
            was_scheduled, self._is_scheduled = self._is_scheduled, True
        if not was_scheduled:
            try:
                start_thread(self._publish_later, "coord-duplicates")
            except RuntimeError:  # the program exits, or has too many threads
                self._is_scheduled = False

    def publish(self) -> None:
        with self._publishing:  # at the exit, this waits for the thread
            with self._counting:
                counts, self._counts = self._counts, Counter()
            events = defaultdict[AppLink, list[Event]](list)
            for original, count in counts.items():
                events[original.link].append(_event(original, count))
            for link, own in events.items():
                try:
                    for batch in in_batches(map(encode, own)):
                        link.client().topic(link.settings.events_topic).publish_all(batch)
                except errors.CoordError as error:
                    logger.debug("duplicates of %d tasks are not recorded: %s", len(own), error)

    def _publish_later(self) -> None:
        time.sleep(PAUSE_S)
        with self._publishing:  # if the cluster is slow, at most one more thread waits here
            self._is_scheduled = False
            self.publish()


def _event(original: _Original, count: int) -> Event:
    event = {"type": DUPLICATE, "uuid": original.task_id, "name": original.name, "count": count}
    return identify(event | {"hostname": socket.gethostname(), "timestamp": time.time(), **Details(key=original.key).field()})


duplicates = Duplicates()
atexit.register(duplicates.publish)
